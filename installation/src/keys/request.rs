//! Parses a client's certificate signing request (RFC 2986), so that a hub can issue a certificate without seeing the private key.

use anyhow::{Context, Result, ensure};
use meridian_runtime::tls::provider;
use rcgen::{
    PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256, PublicKeyData,
    SignatureAlgorithm,
};
use rustls::pki_types::{CertificateSigningRequestDer, pem::PemObject};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

const KEY_TYPES: &str = "Use RSA with at least 2048 bits, ECDSA with P-256 or P-384, or Ed25519";

/// The public key in a request. Nothing else in the request is used.
pub struct RequestedKey {
    bytes: Vec<u8>,
    algorithm: &'static SignatureAlgorithm,
}

impl RequestedKey {
    /// Parses a request. Fails unless the request is signed with its own key, and the gateways support that type of key.
    pub fn from_pem(request: &[u8]) -> Result<Self> {
        let der = CertificateSigningRequestDer::from_pem_slice(
            meridian_runtime::tls::pem::normalize(request).as_bytes(),
        )
        .ok();
        let der = der.context("it has no -----BEGIN CERTIFICATE REQUEST----- block. Create one with `openssl req -new`")?;
        let (_, parsed) = X509CertificationRequest::from_der(&der).context("it is malformed")?;
        let info = &parsed.certification_request_info;
        let bytes = &info.subject_pki.subject_public_key.data;
        let key = [
            &PKCS_ECDSA_P256_SHA256,
            &PKCS_ECDSA_P384_SHA384,
            &PKCS_ED25519,
            &PKCS_RSA_SHA256,
        ]
        .into_iter()
        .map(|algorithm| Self {
            bytes: bytes.to_vec(),
            algorithm,
        })
        .find(|key| key.subject_public_key_info() == info.subject_pki.raw)
        .with_context(|| format!("its key is not supported. {KEY_TYPES}"))?;
        let mut algorithms = provider().signature_verification_algorithms.all.iter();
        ensure!(
            algorithms.any(|algorithm| algorithm
                .verify_signature(bytes, info.raw, &parsed.signature_value.data)
                .is_ok()),
            "its signature is wrong or too weak. {KEY_TYPES}"
        );
        Ok(key)
    }
}

impl PublicKeyData for RequestedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine, prelude::BASE64_STANDARD};
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn request_yields_its_key_only_if_that_has_signed_it() -> Result<()> {
        for algorithm in [
            &PKCS_ECDSA_P256_SHA256,
            &PKCS_ECDSA_P384_SHA384,
            &PKCS_ED25519,
            &PKCS_RSA_SHA256,
        ] {
            let key = KeyPair::generate_for(algorithm)?;
            let request = CertificateParams::default().serialize_request(&key)?;
            let found = RequestedKey::from_pem(request.pem()?.as_bytes())?;
            assert_eq!(
                found.subject_public_key_info(),
                key.subject_public_key_info()
            );

            let mut altered = request.der().to_vec();
            *altered.last_mut().unwrap() ^= 1;
            let body = BASE64_STANDARD.encode(altered);
            let pem = format!(
                "-----BEGIN CERTIFICATE REQUEST-----\n{body}\n-----END CERTIFICATE REQUEST-----\n"
            );
            let error = RequestedKey::from_pem(pem.as_bytes()).err().unwrap();
            assert!(error.to_string().contains("signature"), "{error}");
        }
        Ok(())
    }
}
