//! Accepts a peer whose own certificate is in the CA file, as Go's TLS does.
//!
//! `openssl req -x509` marks its certificate as a CA, and webpki refuses such a certificate from a peer. Only the
//! search for an issuer is skipped here: the name, the dates, the purpose and the handshake's signature are checked.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use x509_parser::{extensions::ExtendedKeyUsage, parse_x509_certificate, parse_x509_crl};

/// A verifier that also accepts certain certificates without an issuer.
#[derive(Debug)]
pub(super) struct Pinned<V: ?Sized> {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    pub(super) inner: Arc<V>,
}

/// Whether a list has the certificate's serial number. Input that cannot be parsed counts as revoked.
pub(super) fn is_revoked(
    certificate: &CertificateDer<'_>,
    lists: &[CertificateRevocationListDer<'_>],
) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else {
        return true;
    };
    lists.iter().any(|list| match parse_x509_crl(list) {
        Ok((_, list)) => list
            .iter_revoked_certificates()
            .any(|revoked| *revoked.serial() == parsed.serial),
        Err(_) => true,
    })
}

fn check_dates_and_purpose(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
    has_purpose: fn(&ExtendedKeyUsage<'_>) -> bool,
) -> Result<(), CertificateError> {
    let (_, parsed) =
        parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let usage = parsed
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > parsed.validity().not_after.timestamp() {
        Err(CertificateError::Expired)
    } else if usage.is_some_and(|usage| !usage.value.any && !has_purpose(usage.value)) {
        Err(CertificateError::InvalidPurpose)
    } else {
        Ok(())
    }
}

/// Leaves the handshake's signature to the inner verifier. Both traits have these methods.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner
                .verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner
                .verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

pub(super) use verify_signatures;

impl ServerCertVerifier for Pinned<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.certificates.contains(certificate) {
            return self
                .inner
                .verify_server_cert(certificate, issuers, name, ocsp, now);
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        check_dates_and_purpose(certificate, now, |usage| usage.server_auth)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Pinned<dyn ClientCertVerifier> {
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
        if !self.certificates.contains(certificate) {
            return self.inner.verify_client_cert(certificate, issuers, now);
        }
        check_dates_and_purpose(certificate, now, |usage| usage.client_auth)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
