//! Signs messages with a node's link certificate, and verifies that a hub has signed a message.
//!
//! TLS authenticates only the direct peer. A message that is stored or passed on by other nodes, such as the topology
//! record that names the home, needs a signature of its own. A hub is a node whose certificate lets it serve an etcd
//! cluster.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_runtime::tls::{Reloading, TlsError, authorities, pem, provider};
use rustls::{
    SignatureScheme,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use crate::{
    config::LinkConfig,
    identity::{HUB_NAME, node_name},
    name::NodeName,
    tls,
    verify::{Members, explain},
};

/// The longest certificate chain in a signature.
const CHAIN_MAX: usize = 8;

/// Signs and verifies with the certificate files of a [`LinkConfig`], and reloads the files when they change.
pub struct SigningKeys(Reloading<Keys>);

/// A signature, with the certificates that are needed to verify it.
pub struct MessageSignature {
    /// The signing time in seconds since 1970. The signature does not cover this field.
    pub time: u64,
    /// The signer's certificate and its issuers: DER in base64.
    pub certificates: Vec<String>,
    /// The TLS signature scheme.
    pub scheme: u16,
    /// The signature in base64.
    pub value: String,
}

/// The hub that has signed a message. It may have been removed since: see [`SigningKeys::is_member`].
pub struct SigningHub {
    /// The name in the hub's certificate.
    pub name: NodeName,
    certificate: CertificateDer<'static>,
}

struct Keys {
    members: Members,
    own: CertifiedKey,
    /// This node's chain as it appears in a signature.
    certificates: Vec<String>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl SigningKeys {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`] if a file cannot be used.
    pub fn open(config: LinkConfig) -> Result<Self, TlsError> {
        let mut files = vec![config.ca.clone(), config.cert.clone(), config.key.clone()];
        files.extend(config.members.clone());
        Ok(Self(Reloading::new(files, move || Keys::read(&config))?))
    }

    /// Signs `message` with this node's key.
    ///
    /// The same key signs TLS handshakes. Start `message` with a fixed context string, so that the signature is valid for
    /// no other purpose.
    ///
    /// # Errors
    /// Returns the reason why the private key cannot sign.
    pub fn sign(&self, message: &[u8]) -> Result<MessageSignature, String> {
        let keys = self.0.current();
        let schemes = keys.verifier.supported_verify_schemes();
        let signer = keys.own.key.choose_scheme(&schemes);
        let signer = signer.ok_or("this node's key has an unsupported type")?;
        let value = signer.sign(message).map_err(|error| error.to_string())?;
        Ok(MessageSignature {
            time: UnixTime::now().as_secs(),
            certificates: keys.certificates.clone(),
            scheme: signer.scheme().into(),
            value: STANDARD.encode(value),
        })
    }

    /// Checks that a hub has signed `message`. The hub's certificate must be valid now, or at `valid_at` in seconds
    /// since 1970.
    ///
    /// # Errors
    /// What is wrong with the certificate or the signature.
    pub fn verify(
        &self,
        message: &[u8],
        signature: &MessageSignature,
        valid_at: Option<u64>,
    ) -> Result<SigningHub, String> {
        const MALFORMED: &str = "its signature is malformed";
        let decode = |text: &String| STANDARD.decode(text).map_err(|_| MALFORMED);
        let chain = signature.certificates.iter().take(CHAIN_MAX);
        let chain = chain.map(|text| decode(text).map(CertificateDer::from));
        let chain = chain.collect::<Result<Vec<_>, _>>()?;
        let (certificate, issuers) = chain.split_first().ok_or(MALFORMED)?;
        let signer = node_name(certificate).map_err(|_| MALFORMED)?;

        let keys = self.0.current();
        let verifier = &keys.verifier;
        let time = match valid_at {
            Some(seconds) => UnixTime::since_unix_epoch(Duration::from_secs(seconds)),
            None => UnixTime::now(),
        };
        let hub = HUB_NAME.try_into().expect("the hub name is a DNS name");
        if let Err(error) = verifier.verify_server_cert(certificate, issuers, &hub, &[], time) {
            let reason = explain(&error);
            return Err(format!(
                "the certificate of {signer} is not accepted: {reason}"
            ));
        }

        let certificate = EndEntityCert::try_from(certificate).map_err(|_| MALFORMED)?;
        let value = decode(&signature.value)?;
        let schemes = provider().signature_verification_algorithms.mapping.iter();
        let is_valid = schemes
            .filter(|(scheme, _)| *scheme == SignatureScheme::from(signature.scheme))
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|with| certificate.verify_signature(*with, message, &value).is_ok());
        if !is_valid {
            return Err("its signature does not match its contents".to_owned());
        }
        Ok(SigningHub {
            name: signer,
            certificate: chain[0].clone(),
        })
    }

    /// Whether [`LinkConfig::members`] admits `hub`.
    pub fn is_member(&self, hub: &SigningHub) -> bool {
        self.0.current().members.admit(&hub.certificate)
    }

    /// Whether `certificates`, from a [`MessageSignature`], are this node's current chain.
    pub fn is_own(&self, certificates: &[String]) -> bool {
        self.0.current().certificates == certificates
    }
}

impl Keys {
    fn read(config: &LinkConfig) -> Result<Self, TlsError> {
        let LinkConfig { ca, cert, key, .. } = config;
        let roots = Arc::new(authorities(ca)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| TlsError::new(ca, error, "add a CA certificate"))?;
        let chain = pem::certificates(cert)?;
        let members = config.members.as_deref().map(Members::read).transpose()?;
        Ok(Self {
            members: members.unwrap_or_default(),
            certificates: chain.iter().map(|der| STANDARD.encode(der)).collect(),
            own: CertifiedKey::from_der(chain, pem::private_key(key)?, &provider())
                .map_err(|error| tls::mismatch(key, cert, error))?,
            verifier,
        })
    }
}
