//! TLS configurations that are loaded from PEM files and reloaded when the files change.
//!
//! All of them use the aws-lc-rs provider. If changed files are invalid, the previous ones stay in use.

mod advice;
mod nodes;
pub mod pem;
mod pinned;
mod reload;
mod revocations;
mod server;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::{WantsClientCert, WebPkiServerVerifier},
    crypto::CryptoProvider,
};
use rustls_pki_types::CertificateDer;

pub use advice::describe;
use pem::SYSTEM_AUTHORITIES;
pub use pem::TlsError;
use pinned::Pinned;
pub(crate) use reload::{ExpiryMonitor, reload_all};
pub use reload::{METRICS, Reloading, publish_expiry, reload_file};
pub use revocations::{Revocations, fingerprint};
pub use server::serve;
pub use server::{ClientAuth, Protocol, ReloadableServer, Stream, server_config};

/// A client's configuration; the files are read again when they change.
pub type ReloadableClient = Reloading<ClientConfig>;

/// A certificate chain and its private key, as files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// PEM: the certificate, then its issuers.
    pub cert: PathBuf,
    /// PEM: the private key (PKCS#8, PKCS#1 or SEC1, not encrypted).
    pub key: PathBuf,
}

/// Installs aws-lc-rs as the default provider of the process, unless there already is one.
pub fn install_provider() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// Returns the subject's common name, unless it is missing or empty. If there are several, returns the last
/// one, as etcd does.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// Loads a gRPC client's configuration. Without `ca`, it trusts the system's CAs.
pub fn client_config(
    ca: Option<&Path>,
    identity: Option<Identity>,
) -> Result<ReloadableClient, TlsError> {
    reloading_client(ca, identity, read_client)
}

/// Like [`client_config`], but refuses a certificate with a common name, also when it is reloaded.
pub fn anonymous_client_config(
    ca: Option<&Path>,
    identity: Option<Identity>,
) -> Result<ReloadableClient, TlsError> {
    reloading_client(ca, identity, |ca, identity| {
        let config = read_client(ca, identity)?;
        // Checks the loaded certificate, because the file may have changed again.
        let loaded = config.client_auth_cert_resolver.resolve(&[], &[]);
        let is_anonymous = loaded.and_then(|loaded| {
            let (_, parsed) = x509_parser::parse_x509_certificate(loaded.cert.first()?).ok()?;
            let mut names = parsed.subject().iter_common_name();
            Some(names.all(|name| name.as_slice().is_empty()))
        });
        match identity {
            Some(identity) if is_anonymous != Some(true) => Err(TlsError::new(
                &identity.cert,
                "certificate refused: it has a common name, and etcd would run every forwarded call \
                 without a token as that user",
                "use a certificate without a common name, and set home.user for this node's own calls",
            )),
            _ => Ok(config),
        }
    })
}

fn reloading_client(
    ca: Option<&Path>,
    identity: Option<Identity>,
    read: fn(&Path, Option<&Identity>) -> Result<ClientConfig, TlsError>,
) -> Result<ReloadableClient, TlsError> {
    let ca = ca.map_or_else(system_authorities, |ca| Ok(ca.to_owned()))?;
    let mut files = vec![ca.clone()];
    files.extend(
        identity
            .iter()
            .flat_map(|id| [id.cert.clone(), id.key.clone()]),
    );
    Reloading::new(files, move || read(&ca, identity.as_ref()))
}

/// Returns the crypto provider.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Starts the configuration of a client that trusts the CAs in the file `ca`, and `more_authorities`.
///
/// A server may also present one of the file's certificates as its own.
pub fn client_builder(
    ca: &Path,
    more_authorities: &[CertificateDer<'_>],
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    Ok(trusting(
        authorities(ca)?,
        pem::certificates(ca)?,
        more_authorities,
    ))
}

/// Like [`client_builder`], with the text of the file. Returns `None` if that has no usable certificate.
pub fn client_builder_from_pem(
    text: &str,
    more_authorities: &[CertificateDer<'_>],
) -> Option<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let certificates = pem::parse_certificates(text).ok()?;
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(certificates.clone());
    (added > 0).then(|| trusting(roots, certificates, more_authorities))
}

/// `roots` must not be empty. A server may also present one of the `pinned` certificates.
fn trusting(
    mut roots: RootCertStore,
    pinned: Vec<CertificateDer<'static>>,
    more_authorities: &[CertificateDer<'_>],
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    roots.add_parsable_certificates(more_authorities.iter().cloned());
    let verifier = Pinned {
        certificates: pinned,
        inner: WebPkiServerVerifier::builder_with_provider(roots.into(), provider())
            .build()
            .expect("there is a CA, and no revocation list"),
    };
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("aws-lc-rs supports the default protocol versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
}

fn read_client(ca: &Path, identity: Option<&Identity>) -> Result<ClientConfig, TlsError> {
    let builder = client_builder(ca, &[])?;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain = pem::chain(&identity.cert)?;
            let key = pem::private_key(&identity.key)?;
            builder
                .with_client_auth_cert(chain, key)
                .map_err(|e| key_error(identity, e))?
        }
    };
    config.alpn_protocols = vec!["h2".into()];
    Ok(config)
}

fn key_error(identity: &Identity, error: rustls::Error) -> TlsError {
    let problem = match error {
        rustls::Error::InconsistentKeys(_) => {
            format!(
                "is not the key of the certificate in {}",
                identity.cert.display()
            )
        }
        other => other.to_string(),
    };
    TlsError::new(
        &identity.key,
        problem,
        "use a certificate and the key it was issued for",
    )
}

/// Reads the CA certificates in a PEM file. Fails if there are none.
pub fn authorities(ca: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(pem::certificates(ca)?);
    if added == 0 {
        let remedy = "use a PEM file of CA certificates";
        return Err(TlsError::new(
            ca,
            "contains no usable CA certificate",
            remedy,
        ));
    }
    Ok(roots)
}

fn system_authorities() -> Result<PathBuf, TlsError> {
    let found = SYSTEM_AUTHORITIES
        .iter()
        .map(Path::new)
        .find(|path| path.is_file());
    found.map(Path::to_owned).ok_or_else(|| {
        let remedy = "install the package ca-certificates or configure a CA file";
        TlsError::new(
            Path::new(SYSTEM_AUTHORITIES[0]),
            "system CA bundle not found",
            remedy,
        )
    })
}

#[cfg(test)]
mod tests;
