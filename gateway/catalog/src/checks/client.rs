//! Connects to the target of a health check, optionally over TLS.

use std::sync::{Arc, OnceLock};

use meridian_runtime::{address::HostPort, connect, tls};
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

use super::policy::Access;
use crate::model::{CheckDefinition, or_default};

/// The error's message becomes the output of a critical check.
pub(super) type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Connects to the first permitted address of `target` that accepts. Uses TLS if ALPN protocols are given,
/// even an empty list.
pub(super) async fn connect(
    access: Access<'_>,
    definition: &CheckDefinition,
    target: &str,
    alpn: Option<&[&str]>,
) -> Result<Either<TcpStream, TlsStream<TcpStream>>> {
    let addresses = access.resolve(target).await?;
    let stream = connect::tcp(&addresses[..]).await;
    let stream = stream.map_err(|error| format!("dial tcp {target}: {error}"))?;
    let Some(alpn) = alpn else {
        return Ok(Either::Left(stream));
    };
    let mut config = tls_config(definition.tls_skip_verify)?;
    config.alpn_protocols = alpn.iter().map(|&protocol| protocol.into()).collect();
    let address: HostPort = target
        .parse()
        .map_err(|error| format!("{target:?} {error}"))?;
    let name = or_default(&definition.tls_server_name, address.host());
    let name = ServerName::try_from(name.to_owned())
        .map_err(|_| format!("invalid server name {name:?}"))?;
    let stream = TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await;
    Ok(Either::Right(
        stream.map_err(|error| format!("tls: {error}"))?,
    ))
}

fn tls_config(skip_verify: bool) -> Result<ClientConfig> {
    // The system's CA bundle is too large to parse for every probe.
    static SYSTEM_TRUST: OnceLock<tls::ReloadableClient> = OnceLock::new();
    if skip_verify {
        let builder = ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()?;
        let verifier = Arc::new(AcceptAnyCertificate(tls::provider()));
        return Ok(builder
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth());
    }
    let trust = match SYSTEM_TRUST.get() {
        Some(trust) => trust,
        None => tls::client_config(None, None).map(|loaded| SYSTEM_TRUST.get_or_init(|| loaded))?,
    };
    Ok(ClientConfig::clone(&trust.current()))
}

/// Implements `TLSSkipVerify`.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
