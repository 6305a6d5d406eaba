//! Connections to what is checked, plain or over TLS.

use std::sync::{Arc, OnceLock};

use meridian_runtime::tls;
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::policy::Access;

/// Trusts the system's authorities, whose file has some hundred certificates: read once, and again
/// when it changes.
static SYSTEM_TRUST: OnceLock<tls::ReloadableClient> = OnceLock::new();

/// A connection of either kind.
pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// How a target's certificate is judged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tls<'a> {
    /// The name it must have.
    pub(super) name: &'a str,
    /// Whether whatever it shows will do.
    pub(super) skip_verify: bool,
    /// What is to be spoken on it, in ALPN's words; none for whatever the target speaks.
    pub(super) spoken: Option<&'static str>,
}

/// Connects; every permitted address of the name is tried in turn.
pub(super) async fn connect(
    access: Access<'_>,
    target: &str,
    tls: Option<Tls<'_>>,
) -> Result<Box<dyn Io>, String> {
    let addresses = access.resolve(target).await?;
    let stream = TcpStream::connect(&addresses[..]).await;
    let stream = stream.map_err(|error| format!("dial tcp {target}: {error}"))?;
    let Some(wanted) = tls else {
        return Ok(Box::new(stream));
    };
    let mut config = config(wanted.skip_verify)?;
    config.alpn_protocols = wanted.spoken.map(Into::into).into_iter().collect();
    let name = ServerName::try_from(wanted.name.to_owned());
    let name = name.map_err(|_| format!("{:?} is no server name", wanted.name))?;
    let connector = TlsConnector::from(Arc::new(config));
    let secured = connector.connect(name, stream).await;
    secured
        .map(|stream| Box::new(stream) as Box<dyn Io>)
        .map_err(|error| format!("tls: {error}"))
}

fn config(skip_verify: bool) -> Result<ClientConfig, String> {
    if !skip_verify {
        if let Some(trusting) = SYSTEM_TRUST.get() {
            return Ok(ClientConfig::clone(&trusting.current()));
        }
        let trusting = tls::client_config(None, None).map_err(|error| error.to_string())?;
        let trusting = SYSTEM_TRUST.get_or_init(|| trusting);
        return Ok(ClientConfig::clone(&trusting.current()));
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let anything = Arc::new(AcceptAnyCertificate(Arc::clone(&provider)));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(anything)
        .with_no_client_auth();
    Ok(config)
}

/// Takes any certificate: `TLSSkipVerify`, which the check's definition must ask for.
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
