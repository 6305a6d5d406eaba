//! The server side of TLS, shared by all TCP ports: handshake, client certificates and revocation.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rustls::{
    ServerConfig,
    server::{
        NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier,
        danger::ClientCertVerifier,
    },
};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;

use super::{
    Identity, Reloading, TlsError, authorities, common_name, describe, key_error, nodes, pem,
    pinned::{Pinned, is_revoked},
    provider,
    reload::RELOAD_INTERVAL,
    revocations::{self, Revocations},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How a server verifies client certificates.
#[derive(Clone, Debug)]
pub struct ClientAuth {
    /// PEM file of the CAs that issue them. It may contain [`Revocations`].
    pub ca: PathBuf,
    /// PEM file with a revocation list for every CA in a client's chain.
    pub crl: Option<PathBuf>,
    /// Whether a client without a certificate is rejected. An invalid certificate always is.
    pub required: bool,
}

/// The application protocol of a port, for ALPN.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// HTTP/2 and HTTP/1.
    Http,
    /// HTTP/1 only.
    Http1,
    /// DNS over TLS.
    Dns,
    /// A protocol that does not use ALPN.
    Raw,
}

impl Protocol {
    fn alpn(self) -> Vec<Vec<u8>> {
        match self {
            Self::Http => vec!["h2".into(), "http/1.1".into(), "http/1.0".into()],
            Self::Http1 => vec!["http/1.1".into(), "http/1.0".into()],
            Self::Dns => vec!["dot".into()],
            Self::Raw => Vec::new(),
        }
    }
}

/// A server's TLS configuration, reloaded when its files change.
#[derive(Debug)]
pub struct ReloadableServer(Reloading<LoadedConfig>);

type ChainEdit = fn(&mut Vec<CertificateDer<'static>>);

struct LoadedConfig {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// An accepted connection, plaintext or encrypted.
pub type Stream<S> = Either<S, Box<TlsStream<S>>>;

impl ReloadableServer {
    /// Loads the files. Without `clients`, the server requests no client certificate.
    pub fn new(
        identity: Identity,
        clients: Option<ClientAuth>,
        protocol: Protocol,
    ) -> Result<Self, TlsError> {
        Self::with_chain(identity, clients, protocol, nodes::keep_first_path)
    }

    fn with_chain(
        identity: Identity,
        clients: Option<ClientAuth>,
        protocol: Protocol,
        edit: ChainEdit,
    ) -> Result<Self, TlsError> {
        let mut files = vec![identity.cert.clone(), identity.key.clone()];
        if let Some(clients) = &clients {
            files.push(clients.ca.clone());
            files.extend(clients.crl.clone());
        }
        Reloading::new(files, move || {
            load(&identity, clients.as_ref(), protocol, edit)
        })
        .map(Self)
    }

    /// Returns the configuration in use.
    pub fn current(&self) -> Arc<ServerConfig> {
        self.current_at(Instant::now())
    }

    pub(super) fn current_at(&self, now: Instant) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current_at(now).config)
    }

    /// Completes when a reloaded configuration rejects `chain`. `checked` is the configuration that
    /// accepted `chain` in the handshake.
    async fn wait_for_rejection(
        &self,
        chain: &[CertificateDer<'static>],
        mut checked: Arc<LoadedConfig>,
    ) -> rustls::Error {
        let Some((leaf, issuers)) = chain.split_first() else {
            return std::future::pending().await;
        };
        // As in etcd, expiry alone does not close a connection.
        let connected = UnixTime::now();
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let current = self.0.current();
            if !Arc::ptr_eq(&current, &checked)
                && let Err(error) = current
                    .verifier
                    .verify_client_cert(leaf, issuers, connected)
            {
                return error;
            }
            checked = current;
        }
    }
}

/// Loads an HTTP server's configuration, with all certificates in `cert`. With `client_ca`, clients need a certificate from that CA.
pub fn server_config(
    cert: &Path,
    key: &Path,
    client_ca: Option<&Path>,
) -> Result<ReloadableServer, TlsError> {
    let identity = Identity {
        cert: cert.to_owned(),
        key: key.to_owned(),
    };
    let clients = client_ca.map(|ca| ClientAuth {
        ca: ca.to_owned(),
        crl: None,
        required: true,
    });
    ReloadableServer::with_chain(identity, clients, Protocol::Http, |_| {})
}

/// Runs `handler` on an accepted connection, after a handshake if the port has TLS.
///
/// The handler also receives the common name of the verified client certificate. It is cancelled
/// when that certificate is revoked or its CA is removed.
pub async fn serve<S, F>(
    tls: Option<&ReloadableServer>,
    stream: S,
    handler: impl FnOnce(Stream<S>, Option<String>) -> F,
) where
    S: AsyncRead + AsyncWrite + Unpin,
    F: Future,
{
    let Some(tls) = tls else {
        handler(Either::Left(stream), None).await;
        return;
    };
    let loaded = tls.0.current();
    let handshake = TlsAcceptor::from(Arc::clone(&loaded.config)).accept(stream);
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => Box::new(stream),
        Ok(Err(error)) => return report_failure(&error),
        Err(_) => return tracing::debug!("TLS handshake timed out"),
    };
    let chain = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .to_vec();
    let name = chain.first().and_then(common_name);
    tokio::select! {
        biased;
        error = tls.wait_for_rejection(&chain, loaded) => {
            tracing::info!(client = name, %error, "connection closed: client certificate no longer accepted");
        }
        _ = handler(Either::Right(stream), name.clone()) => {}
    }
}

/// Logs a failed handshake. A refused X.509 v1 certificate is a warning, because other servers accept it and the
/// client gets only an unspecific alert.
fn report_failure(error: &std::io::Error) {
    static WARNED: AtomicU64 = AtomicU64::new(0);
    let error = describe(error);
    let now = crate::unix_secs();
    if error.contains(pem::VERSION_1) && WARNED.swap(now, Ordering::Relaxed) != now {
        tracing::warn!(%error, "TLS handshake failed");
    } else {
        tracing::debug!(%error, "TLS handshake failed");
    }
}

fn load(
    identity: &Identity,
    clients: Option<&ClientAuth>,
    protocol: Protocol,
    edit: ChainEdit,
) -> Result<LoadedConfig, TlsError> {
    let mut chain = pem::chain(&identity.cert)?;
    edit(&mut chain);
    let verifier = clients.map_or_else(|| Ok(WebPkiClientVerifier::no_client_auth()), verifier)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("aws-lc-rs supports the default protocol versions")
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_single_cert(chain, pem::private_key(&identity.key)?)
        .map_err(|error| key_error(identity, error))?;
    config.alpn_protocols = protocol.alpn();
    if clients.is_some() {
        // A resumed session skips verification, so it would outlive an expired or revoked certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(LoadedConfig {
        config: Arc::new(config),
        verifier,
    })
}

fn verifier(clients: &ClientAuth) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let ClientAuth { ca, crl, required } = clients;
    let roots = Arc::new(authorities(ca)?);
    let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
    let mut certificates = pem::certificates(ca)?;
    if let Some(crl) = crl {
        let lists = pem::revocation_lists(crl)?;
        certificates.retain(|certificate| !is_revoked(certificate, &lists));
        builder = builder.with_crls(lists);
    }
    if !required {
        builder = builder.allow_unauthenticated();
    }
    let inner = builder.build().map_err(|error| match (&error, crl) {
        (VerifierBuilderError::InvalidCrl(_), Some(crl)) => TlsError::new(
            crl,
            error,
            "use version 2 revocation lists with a CRL number",
        ),
        _ => TlsError::new(ca, error, "use a PEM file of CA certificates"),
    })?;
    Ok(Arc::new(revocations::Verifier {
        revocations: Revocations::read(ca)?,
        inner: Arc::new(Pinned {
            certificates,
            inner,
        }),
    }))
}
