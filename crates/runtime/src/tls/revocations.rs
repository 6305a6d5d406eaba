//! Revokes client certificates without a list that their CA has signed, because its key may be lost or stolen.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::Arc,
};

use aws_lc_rs::digest::{SHA256, digest};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::parse_x509_certificate;

use super::{TlsError, common_name, nodes, pem, pinned::verify_signatures};

const PREFIX: &str = "# meridian: ";

/// The client certificates that a port refuses. Its text belongs into the port's CA file, between the PEM blocks.
#[derive(Debug, Default)]
pub struct Revocations {
    /// Those with one of these common names, unless their validity starts after that Unix time in seconds.
    pub names: BTreeMap<String, i64>,
    /// Those with a CA in their chain that has one of these common names.
    pub issuers: BTreeSet<String>,
    /// The [`fingerprint`]s of the certificates that stay valid nevertheless.
    pub exceptions: BTreeSet<String>,
}

/// Returns the hexadecimal SHA-256 hash of a certificate without its signature, which anyone can vary.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let hash = digest(&SHA256, parsed.tbs_certificate.as_ref());
    Some(
        hash.as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect(),
    )
}

impl Revocations {
    pub(super) fn read(ca: &Path) -> Result<Self, TlsError> {
        let mut all = Self::default();
        let text = pem::read_file(ca)?;
        for line in text.lines().filter_map(|line| line.strip_prefix(PREFIX)) {
            all.add(line).ok_or_else(|| {
                TlsError::new(ca, format!("has the malformed line {line:?}"), "remove it")
            })?;
        }
        Ok(all)
    }

    fn add(&mut self, line: &str) -> Option<()> {
        match line.split_once(' ')? {
            ("revoked-name", rest) => {
                let (name, time) = rest.rsplit_once(' ')?;
                self.names.insert(name.to_owned(), time.parse().ok()?);
            }
            ("revoked-issuer", name) => _ = self.issuers.insert(name.to_owned()),
            ("except", hash) => _ = self.exceptions.insert(hash.to_owned()),
            _ => return None,
        }
        Some(())
    }

    /// Returns `None` if a certificate cannot be parsed.
    fn covers(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>]) -> Option<bool> {
        let is_empty = self.names.is_empty() && self.issuers.is_empty();
        if is_empty || self.exceptions.contains(&fingerprint(leaf)?) {
            return Some(false);
        }
        for certificate in issuers.iter().chain([leaf]) {
            let (_, parsed) = parse_x509_certificate(certificate).ok()?;
            let mut names = parsed
                .issuer()
                .iter_common_name()
                .flat_map(|name| name.as_str());
            if names.any(|name| self.issuers.contains(name)) {
                return Some(true);
            }
        }
        let (_, parsed) = parse_x509_certificate(leaf).ok()?;
        let revoked_at = common_name(leaf).and_then(|name| self.names.get(&name));
        Some(revoked_at.is_some_and(|time| parsed.validity().not_before.timestamp() <= *time))
    }
}

impl fmt::Display for Revocations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, time) in &self.names {
            writeln!(f, "{PREFIX}revoked-name {name} {time}")?;
        }
        for name in &self.issuers {
            writeln!(f, "{PREFIX}revoked-issuer {name}")?;
        }
        for hash in &self.exceptions {
            writeln!(f, "{PREFIX}except {hash}")?;
        }
        Ok(())
    }
}

/// Refuses revoked certificates, and those of machines, among those that `inner` accepts.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) revocations: Revocations,
    pub(super) inner: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(certificate, issuers, now)?;
        if issuers.iter().any(nodes::is_endorsement) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        match self.revocations.covers(certificate, issuers) {
            Some(false) => Ok(verified),
            Some(true) => Err(CertificateError::Revoked.into()),
            None => Err(CertificateError::BadEncoding.into()),
        }
    }

    verify_signatures!();
}
