//! Verifies the certificates of a link's peers during the TLS handshake.
//!
//! The verifiers wrap webpki's. In addition to a valid chain, they require a node name in the certificate and an entry in
//! the list of members. Removing a node from that list is how its certificate is revoked. Each rejection is logged with its
//! reason.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use meridian_advice::Advice;
use meridian_runtime::tls::TlsError;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    server::{
        VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::{
    identity::{member_line_of, node_name, subject},
    metrics,
};

/// The lines of `LinkConfig::members`. Without that file, every valid certificate is accepted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members(Option<(PathBuf, BTreeSet<String>)>);

impl Members {
    pub(crate) fn read(path: &Path) -> Result<Self, TlsError> {
        let text = std::fs::read_to_string(path)
            .map_err(|error| TlsError::new(path, error, "make the file readable"))?;
        let lines = text.lines().map(str::to_owned).collect();
        Ok(Self(Some((path.to_owned(), lines))))
    }

    /// Whether the list contains `certificate`. Reads the file again before refusing, because the node may have just joined.
    pub(crate) fn admit(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some((path, lines)) = &self.0 else {
            return true;
        };
        member_line_of(certificate).is_some_and(|line| {
            lines.contains(&line)
                || std::fs::read_to_string(path)
                    .is_ok_and(|text| text.lines().any(|new| new == line))
        })
    }
}

#[derive(Debug)]
pub(crate) struct ServerVerifier(Arc<WebPkiServerVerifier>, Members);

#[derive(Debug)]
pub(crate) struct ClientVerifier(Arc<dyn ClientCertVerifier>, Members);

impl ClientVerifier {
    /// Whether the node of `certificate` is no longer a member.
    pub(crate) fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        !self.1.admit(certificate)
    }
}

/// Builds both verifiers.
pub(crate) fn verifiers(
    roots: RootCertStore,
    members: Members,
) -> Result<(Arc<ServerVerifier>, Arc<ClientVerifier>), VerifierBuilderError> {
    let roots = Arc::new(roots);
    let provider = meridian_runtime::tls::provider();
    let server =
        WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
    let client = WebPkiClientVerifier::builder_with_provider(roots, provider).build()?;
    Ok((
        Arc::new(ServerVerifier(server, members.clone())),
        Arc::new(ClientVerifier(client, members)),
    ))
}

fn check_and_log<T>(
    side: &'static str,
    members: &Members,
    certificate: &CertificateDer<'_>,
    verdict: Result<T, Error>,
) -> Result<T, Error> {
    let (reason, error) = match verdict {
        Err(error) => (explain(&error), error),
        Ok(verified) => match node_name(certificate) {
            Ok(_) if members.admit(certificate) => return Ok(verified),
            Ok(_) => (
                format!(
                    "its node is not part of this installation (`{}`)",
                    Advice::Status
                ),
                CertificateError::Revoked.into(),
            ),
            Err(nameless) => (
                nameless.to_string(),
                CertificateError::ApplicationVerificationFailure.into(),
            ),
        },
    };
    metrics::link_rejected("certificate");
    let subject = subject(certificate);
    tracing::warn!(%subject, side, %reason, "certificate rejected");
    Err(error)
}

pub(crate) fn explain(error: &Error) -> String {
    let Error::InvalidCertificate(error) = error else {
        return error.to_string();
    };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!(
                "it expired at {}; check the clocks, and that its node reaches a hub's TCP port to renew it",
                date(*not_after)
            )
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "it is not valid before {}; check the clocks of both nodes",
            date(*not_before)
        ),
        CertificateError::Revoked => "it is revoked".to_owned(),
        CertificateError::UnknownIssuer => {
            "it was issued by an unknown authority, probably that of another installation"
                .to_owned()
        }
        // webpki looks up authorities by name, and two authorities can have the same name.
        CertificateError::BadSignature => {
            "it was issued by an unknown authority with the name of this installation's".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "it is not for {}; only a machine of a site can be a hub",
            expected.to_str()
        ),
        error => error.to_string(),
    }
}

fn date(time: UnixTime) -> String {
    let since = std::time::Duration::from_secs(time.as_secs());
    match SystemTime::UNIX_EPOCH.checked_add(since) {
        Some(time) => humantime::format_rfc3339_seconds(time).to_string(),
        None => "an invalid time".to_owned(),
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = self
            .0
            .verify_server_cert(certificate, issuers, server_name, ocsp, now);
        check_and_log("server", &self.1, certificate, verdict)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verdict = self.0.verify_client_cert(certificate, issuers, now);
        check_and_log("client", &self.1, certificate, verdict)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
