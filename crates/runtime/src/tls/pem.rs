//! Reads certificates, keys and revocation lists from PEM files.

use std::path::{Path, PathBuf};

use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
    pem::{self, PemObject},
};

const FILE_BYTES_MAX: u64 = 4 << 20;

pub(super) const VERSION_1: &str = "is an X.509 v1 certificate, and only v3 is supported";
pub(super) const VERSION_1_FIX: &str =
    "issue it again with an extension, such as subjectAltName or extendedKeyUsage";

/// The CA bundles of common Linux distributions.
pub(super) const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// A certificate, key or token file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}; {remedy}", shown(path))]
pub struct TlsError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub problem: String,
    /// How to fix it.
    pub remedy: &'static str,
}

impl TlsError {
    /// Creates an error for the file at `path`.
    pub fn new(path: &Path, problem: impl ToString, remedy: &'static str) -> Self {
        Self {
            path: path.to_owned(),
            problem: problem.to_string(),
            remedy,
        }
    }
}

/// Returns `path` for a message, unless it may be the secret itself.
fn shown(path: &Path) -> String {
    let name = path.to_string_lossy();
    let has_directory = path.is_absolute()
        && path
            .parent()
            .is_some_and(|dir| dir.parent().is_some() && dir.exists());
    if has_directory || crate::secrets::is_path(Path::new(""), &name) {
        name.into_owned()
    } else {
        "the file that was named".to_owned()
    }
}

/// Why a text is not usable PEM. Unlike the library's errors, it quotes nothing, because the text may contain a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(&'static str);

impl From<pem::Error> for Malformed {
    fn from(error: pem::Error) -> Self {
        Self(match error {
            pem::Error::IllegalSectionStart { .. } => {
                "its BEGIN line is damaged, or its line breaks are lost"
            }
            pem::Error::MissingSectionEnd { .. } => {
                "its END line is missing, or its line breaks are lost"
            }
            pem::Error::Base64Decode(_) => "a block is not valid Base64",
            pem::Error::NoItemsFound => "it has no block of the expected kind",
            _ => "it cannot be decoded",
        })
    }
}

/// Parses all certificates in a text.
pub fn parse_certificates(
    text: impl AsRef<[u8]>,
) -> Result<Vec<CertificateDer<'static>>, Malformed> {
    parse_all(&normalize(text.as_ref()), "CERTIFICATE")
}

/// Returns PEM text as the library expects it. The library skips a block whose first line starts with a space or with a byte-order
/// mark, which `cat` leaves in the middle of a bundle. Text outside the blocks may have any encoding.
pub fn normalize(bytes: &[u8]) -> String {
    let (text, _) = crate::text::decode_lossy(bytes);
    let lines = text
        .lines()
        .map(|line| line.trim_start_matches('\u{feff}').trim());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Parses all blocks with this `label`. Fails if the library has skipped one.
fn parse_all<T: PemObject>(text: &str, label: &str) -> Result<Vec<T>, Malformed> {
    let blocks: Vec<_> = T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>()?;
    let expected = text
        .replace('\0', "")
        .matches(&format!("-----BEGIN {label}-----"))
        .count();
    if blocks.len() < expected {
        return Err(Malformed(
            "a BEGIN line does not start its line, or a part of the file is UTF-16",
        ));
    }
    Ok(blocks)
}

/// Parses the first certificate in a text.
pub fn parse_certificate(text: &str) -> Result<CertificateDer<'static>, Malformed> {
    Ok(CertificateDer::from_pem_slice(
        normalize(text.as_bytes()).as_bytes(),
    )?)
}

/// Reads all certificates in a file. Fails if there are none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const REMEDY: &str = "use a PEM file with -----BEGIN CERTIFICATE----- blocks";
    let parsed = parse_certificates(read_file(path)?);
    let chain = parsed.map_err(|e| TlsError::new(path, malformed(e), REMEDY))?;
    if chain.is_empty() {
        return Err(TlsError::new(path, "contains no certificate", REMEDY));
    }
    Ok(chain)
}

/// Reads a node's own certificate, followed by its issuers.
pub fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain = certificates(path)?;
    if x509_parser::parse_x509_certificate(&chain[0]).is_ok_and(|(_, own)| own.version().0 == 0) {
        return Err(TlsError::new(path, VERSION_1, VERSION_1_FIX));
    }
    Ok(chain)
}

/// Reads all certificate revocation lists in a PEM file, newest first: rustls consults only the
/// first list of each issuer.
pub fn revocation_lists(
    path: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    const REMEDY: &str = "use a PEM file with -----BEGIN X509 CRL----- blocks";
    let parsed = parse_all::<CertificateRevocationListDer<'_>>(&read_file(path)?, "X509 CRL");
    let mut lists = parsed.map_err(|e| TlsError::new(path, malformed(e), REMEDY))?;
    if lists.is_empty() {
        return Err(TlsError::new(path, "contains no revocation list", REMEDY));
    }
    lists.sort_by_cached_key(|der| {
        let list = x509_parser::parse_x509_crl(der).ok();
        std::cmp::Reverse(list.map(|(_, list)| (list.crl_number().cloned(), list.last_update())))
    });
    Ok(lists)
}

/// Reads the first unencrypted private key in a file.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    const REMEDY: &str = "use a PEM file with a -----BEGIN PRIVATE KEY----- block";
    let text = read_file(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound if text.contains("BEGIN ENCRYPTED") => {
            let remedy = "decrypt it first with `openssl pkey -in FILE -out FILE.plain`";
            TlsError::new(path, "the private key is encrypted", remedy)
        }
        pem::Error::NoItemsFound => TlsError::new(path, "contains no private key", REMEDY),
        other => TlsError::new(path, malformed(other.into()), REMEDY),
    })
}

fn malformed(error: Malformed) -> String {
    format!("is not well-formed PEM ({error})")
}

pub(super) fn read_file(path: &Path) -> Result<String, TlsError> {
    const REMEDY: &str = "check the path and the file's permissions";
    let unreadable =
        |e: std::io::Error| TlsError::new(path, format!("cannot be read ({e})"), REMEDY);
    let bytes = std::fs::metadata(path).map_err(unreadable)?.len();
    if bytes > FILE_BYTES_MAX {
        let problem = format!("has {bytes} bytes, more than the {FILE_BYTES_MAX} allowed");
        return Err(TlsError::new(path, problem, "use a PEM file"));
    }
    Ok(normalize(&std::fs::read(path).map_err(unreadable)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::tests::with_marks;

    #[test]
    fn secret_in_place_of_a_path_is_not_quoted() {
        for (name, is_quoted) in [
            ("7a04c1e9d2", false),
            ("c2Vj/cmV0+A==", false),
            ("ca.crt", true),
            ("/no/such", true),
        ] {
            let error = certificates(Path::new(name)).unwrap_err().to_string();
            assert_eq!(error.contains(name), is_quoted, "{error}");
        }
    }

    #[test]
    fn bundle_gives_every_certificate_or_an_error() {
        let pem = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        let count = |bytes: &[u8]| parse_certificates(bytes).ok().map(|all| all.len());
        let marked = with_marks(&pem.replace('\n', "\r\n"));
        for bytes in &marked {
            assert_eq!(count(bytes), Some(1));
        }
        let indented = format!("  {}", pem.replace('\n', " \n  "));
        let latin1 = [b"# Stra\xdfe\n", pem.as_bytes()].concat();
        for (second, expected) in [
            (&marked[0][..], Some(2)),
            (indented.as_bytes(), Some(2)),
            (&latin1, Some(2)),
            (&marked[1], None),
            (format!("ca: {pem}").as_bytes(), None),
        ] {
            assert_eq!(count(&[pem.as_bytes(), second].concat()), expected);
        }
        assert_eq!(count(pem.trim().repeat(2).as_bytes()), None);
    }
}
