//! Says what to change after a failed handshake.

use super::pem::{VERSION_1, VERSION_1_FIX};

/// Parts of rustls's messages, and the fix. Other libraries pass these errors on only as text.
const FIXES: [(&[&str], &str); 9] = [
    (
        &["UnknownIssuer", "BadSignature"],
        "Add the CA that issued the peer's certificate to the CA file",
    ),
    (
        &["CaUsedAsEndEntity"],
        "The peer uses a CA's certificate as its own. Add exactly that certificate to the CA file",
    ),
    (
        &["NotValidForName", "not valid for name"],
        "Connect to a name that the certificate lists, or issue it again with this name as a subjectAltName",
    ),
    (
        &["certificate: Expired", "certificate expired"],
        "Renew the peer's certificate, or correct this machine's clock",
    ),
    (
        &["NotValidYet", "not valid yet"],
        "Correct the clock of this machine, or of the one that issued the certificate",
    ),
    (
        &["InvalidPurpose", "extended key usage"],
        "Issue the certificate again, with serverAuth and clientAuth as its extendedKeyUsage",
    ),
    (
        &["alert: CertificateRequired"],
        "The server requires a client certificate. Configure one, with its key",
    ),
    (
        &[
            "alert: BadCertificate",
            "alert: UnknownCA",
            "alert: Certificate",
        ],
        "The peer refused this side's certificate. Use a valid one from a CA that the peer trusts",
    ),
    (
        &["InvalidContentType", "tls handshake eof"],
        "Check that the peer uses TLS on this port. If it does not, use http://",
    ),
];

/// Returns the text of an error. If it is a common TLS error, adds what to change.
pub fn describe(error: &impl ToString) -> String {
    let text = error.to_string();
    if text.contains("UnsupportedCertVersion") {
        return format!("the peer's certificate {VERSION_1}; {VERSION_1_FIX}");
    }
    for (symptoms, fix) in FIXES {
        if symptoms.iter().any(|symptom| text.contains(symptom)) {
            return format!("{text}. {fix}");
        }
    }
    text
}
