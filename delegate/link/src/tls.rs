//! Builds the TLS configuration of links from the certificate files: TLS 1.3 with mandatory client certificates.
//!
//! Session resumption and 0-RTT are disabled, at the cost of one round trip per reconnect. rustls does not verify
//! certificates on resumption, so a session ticket would outlive an expired or revoked certificate. 0-RTT data could be
//! replayed.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
};

use meridian_runtime::tls::{Reloading, TlsError, authorities, pem, provider};
use quinn::{
    ClientConfig, ServerConfig, TransportConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use rustls::{client::Resumption, server::NoServerSessionStorage, version::TLS13};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{
    config::{LinkConfig, transport_config},
    identity::NodeIdentity,
    name::NodeName,
    verify::{ClientVerifier, Members, ServerVerifier, verifiers},
};

const ALPN: &[u8] = b"meridian/1";

/// Limits on queued connection attempts. A ClientHello takes one or two packets.
const INCOMING_MAX: usize = 1_024;
const INCOMING_BYTES: u64 = 16 << 10;
const INCOMING_BYTES_TOTAL: u64 = 4 << 20;

pub(crate) struct TlsConfig {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: ClientConfig,
    pub(crate) verifier: Arc<ClientVerifier>,
    pub(crate) identity: NodeIdentity,
}

/// Loads the certificate files, and reloads them when they change.
pub(crate) fn reloading(
    config: &LinkConfig,
    me: &NodeName,
) -> Result<Reloading<TlsConfig>, TlsError> {
    let transport = transport_config(config.window_bytes, config.congestion);
    let mut files = vec![config.ca.clone(), config.cert.clone(), config.key.clone()];
    files.extend(config.members.clone());
    let config = config.clone();
    let me = me.clone();
    // A reloaded certificate must allow the same key prefixes, because the replica contains only those keys.
    let first_scope = OnceLock::new();
    Reloading::new(files, move || {
        let tls = read(&config, &me, &transport)?;
        let scope = &tls.identity.scope;
        if first_scope.get_or_init(|| scope.clone()) != scope {
            let problem = "allows different key prefixes than the certificate in use";
            return Err(TlsError::new(&config.cert, problem, "restart this node"));
        }
        Ok(tls)
    })
}

impl LinkConfig {
    /// Checks the certificate files, and returns the name and rights in the certificate. Fails if the certificate does not
    /// name `me`.
    pub fn identity(&self, me: &NodeName) -> Result<NodeIdentity, TlsError> {
        Ok(read(self, me, &Arc::default())?.identity)
    }
}

fn read(
    config: &LinkConfig,
    me: &NodeName,
    transport: &Arc<TransportConfig>,
) -> Result<TlsConfig, TlsError> {
    let LinkConfig { ca, cert, key, .. } = config;
    let chain = pem::chain(cert)?;
    let identity = check_name(cert, &chain, me)?;
    let private = pem::private_key(key)?;
    let members = config
        .members
        .as_deref()
        .map(Members::read)
        .transpose()?
        .unwrap_or_default();
    let (server_verifier, client_verifier) = verifiers(authorities(ca)?, members)
        .map_err(|error| TlsError::new(ca, error, "add a CA certificate"))?;
    let mismatch = |error: rustls::Error| mismatch(key, cert, error);
    let client = client(server_verifier, chain.clone(), private.clone_key()).map_err(mismatch)?;
    let server = server(client_verifier.clone(), chain, private).map_err(mismatch)?;
    let mut client = ClientConfig::new(Arc::new(client));
    client.transport_config(transport.clone());
    let mut server = ServerConfig::with_crypto(Arc::new(server));
    server
        .transport_config(transport.clone())
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_TOTAL);
    Ok(TlsConfig {
        server: Arc::new(server),
        client,
        verifier: client_verifier,
        identity,
    })
}

fn check_name(
    path: &Path,
    chain: &[CertificateDer<'static>],
    me: &NodeName,
) -> Result<NodeIdentity, TlsError> {
    const REMEDY: &str = "correct [node], or join again with an empty directory";
    match NodeIdentity::of(&chain[0]) {
        Ok(identity) if identity.name == *me => Ok(identity),
        Ok(NodeIdentity { name, .. }) => {
            let problem = format!("is the certificate of {name}, but this node is {me}");
            Err(TlsError::new(path, problem, REMEDY))
        }
        Err(error) => {
            let problem = format!("is not a node certificate: {error}");
            Err(TlsError::new(path, problem, REMEDY))
        }
    }
}

fn client(
    verifier: Arc<ServerVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<QuicClientConfig, rustls::Error> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        // The custom verifier runs all of webpki's checks and adds its own.
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    let config = QuicClientConfig::try_from(config);
    Ok(config.expect("aws-lc-rs supports QUIC's initial cipher suite"))
}

fn server(
    verifier: Arc<ClientVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<QuicServerConfig, rustls::Error> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    let config = QuicServerConfig::try_from(config);
    Ok(config.expect("aws-lc-rs supports QUIC's initial cipher suite"))
}

pub(crate) fn mismatch(key: &Path, cert: &Path, error: rustls::Error) -> TlsError {
    let problem = match error {
        rustls::Error::InconsistentKeys(_) => {
            format!("is not the key of the certificate in {}", cert.display())
        }
        error => error.to_string(),
    };
    let remedy = "use the key that the certificate was issued for";
    TlsError::new(key, problem, remedy)
}
