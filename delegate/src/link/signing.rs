//! Signs and verifies topology records with the link's certificate files.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_revlog::topology::{KeyVersion, Keyring, Signature, Trust, Validity};
use meridian_runtime::tls::{Reloading, TlsError, authorities, pem, provider};
use rustls::{
    SignatureScheme,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::{
    LinkConfig,
    identity::{HUB_NAME, node_name},
    verify::reason,
};

/// The longest certificate chain in a record.
const CHAIN_MAX: usize = 8;

impl LinkConfig {
    /// Returns the signer and verifier of topology records. It reloads the files when they change.
    ///
    /// # Errors
    /// [`TlsError`] if a file cannot be used.
    pub fn trust(&self) -> Result<Trust, TlsError> {
        Ok(Trust::new(Arc::new(LinkKeyring::open(self.clone())?)))
    }
}

struct LinkKeyring(Reloading<Keys>);

struct Keys {
    own: CertifiedKey,
    /// The own chain as it appears in a signature.
    certificates: Vec<String>,
    with_crls: Arc<WebPkiServerVerifier>,
    without_crls: Arc<WebPkiServerVerifier>,
}

impl LinkKeyring {
    fn open(config: LinkConfig) -> Result<Self, TlsError> {
        let mut files = vec![config.ca.clone(), config.cert.clone(), config.key.clone()];
        files.extend(config.crl.clone());
        Reloading::new(files, move || Keys::read(&config)).map(Self)
    }
}

impl Keys {
    fn read(config: &LinkConfig) -> Result<Self, TlsError> {
        let LinkConfig {
            ca, crl, cert, key, ..
        } = config;
        let roots = Arc::new(authorities(ca)?);
        let verifier = |crls: Vec<_>| {
            let remedy = "use a version 2 revocation list";
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
                .with_crls(crls)
                .allow_unknown_revocation_status()
                .build()
                .map_err(|error| TlsError::new(crl.as_ref().unwrap_or(ca), error, remedy))
        };
        let crls = crl.as_deref().map(pem::revocation_lists).transpose()?;
        let chain = pem::certificates(cert)?;
        Ok(Self {
            certificates: chain.iter().map(|der| STANDARD.encode(der)).collect(),
            own: CertifiedKey::from_der(chain, pem::private_key(key)?, &provider())
                .map_err(|error| super::tls::mismatch(key, cert, error))?,
            with_crls: verifier(crls.unwrap_or_default())?,
            without_crls: verifier(Vec::new())?,
        })
    }
}

impl Keyring for LinkKeyring {
    fn sign(&self, message: &[u8], key: KeyVersion) -> Result<Signature, String> {
        let keys = self.0.current();
        let schemes = keys.with_crls.supported_verify_schemes();
        let signer = keys.own.key.choose_scheme(&schemes);
        let signer = signer.ok_or("link.key has an unsupported type")?;
        let value = signer.sign(message).map_err(|error| error.to_string())?;
        Ok(Signature {
            key,
            time: UnixTime::now().as_secs(),
            certificates: keys.certificates.clone(),
            scheme: signer.scheme().into(),
            value: STANDARD.encode(value),
        })
    }

    fn verify(
        &self,
        message: &[u8],
        signature: &Signature,
        validity: Validity,
    ) -> Result<String, String> {
        const MALFORMED: &str = "its signature is malformed";
        let decode = |text: &String| STANDARD.decode(text).map_err(|_| MALFORMED);
        let chain = signature.certificates.iter().take(CHAIN_MAX);
        let chain = chain.map(|text| decode(text).map(CertificateDer::from));
        let chain = chain.collect::<Result<Vec<_>, _>>()?;
        let (certificate, issuers) = chain.split_first().ok_or(MALFORMED)?;
        let signer = node_name(certificate).map_err(|_| MALFORMED)?;

        let keys = self.0.current();
        let signed_at = UnixTime::since_unix_epoch(Duration::from_secs(signature.time));
        let (verifier, time) = match validity {
            Validity::Now => (&keys.with_crls, UnixTime::now()),
            Validity::WhenSigned => (&keys.without_crls, signed_at),
        };
        let hub = HUB_NAME.try_into().expect("the hub name is a DNS name");
        if let Err(error) = verifier.verify_server_cert(certificate, issuers, &hub, &[], time) {
            let cause = reason(&error);
            return Err(format!(
                "the certificate of {signer} is not accepted: {cause}"
            ));
        }

        let certificate = EndEntityCert::try_from(certificate).map_err(|_| MALFORMED)?;
        let value = decode(&signature.value)?;
        let schemes = provider().signature_verification_algorithms.mapping.iter();
        let is_valid = schemes
            .filter(|(scheme, _)| *scheme == SignatureScheme::from(signature.scheme))
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|with| certificate.verify_signature(*with, message, &value).is_ok());
        match is_valid {
            true => Ok(signer.region),
            false => Err("its signature does not match its contents".to_owned()),
        }
    }

    fn is_own(&self, signature: &Signature) -> bool {
        self.0.current().certificates == signature.certificates
    }
}

#[cfg(test)]
mod tests;
