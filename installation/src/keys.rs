//! Creates the keys of an installation, and signs and checks its certificates. All keys are ECDSA P-256.
//!
//! The first hub has the root CA, and every other hub has an intermediate CA. Each hub also has a separate CA for clients.
//! A CA's subject is derived from its public key, so the root's public key is enough to verify a certificate. That is why a
//! join token needs to contain only that key.

mod pinned;
pub(crate) mod request;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use aws_lc_rs::{
    digest::{SHA256, digest},
    encoding::AsBigEndian,
    signature::{
        ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, UnparsedPublicKey,
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};

use meridian_link::prefix_uri;
use meridian_runtime::tls::pem::{parse_certificate, parse_certificates};
use meridian_runtime::{
    tls::{common_name, provider},
    unix_secs, unix_time,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, RevokedCertParams, SanType, SerialNumber,
    SignatureAlgorithm, SigningKey,
};
use rustls::{
    RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    crypto::{
        aws_lc_rs::hpke::DH_KEM_P256_HKDF_SHA256_AES_256 as HPKE,
        hpke::{EncapsulatedSecret, Hpke, HpkePublicKey},
    },
    pki_types::UnixTime,
    server::ParsedCertificate,
};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;

/// The TLS server name of hubs.
pub(crate) const HUB_NAME: &str = "hub.meridian.internal";

/// The length of a [`PublicKey`].
pub(crate) const PUBLIC_KEY_BYTES: usize = 65;

/// The purpose in the name of a CA for the clients of plain etcd.
const PLAIN_CLIENTS: &str = "etcd clients";

const SEALING_CONTEXT: &[u8] = b"meridian CA key 1";

const DAY: Duration = Duration::from_secs(86_400);
const CA_DAYS: u32 = 7_300;

/// A node renews its certificate after a third of this time.
const NODE_DAYS: u32 = 90;

/// A public key: an uncompressed point, which is Base64 in JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(pub(crate) Vec<u8>);

impl TryFrom<String> for PublicKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let bytes = STANDARD
            .decode(text)
            .ok()
            .filter(|bytes| bytes.len() == PUBLIC_KEY_BYTES);
        bytes.map(Self).ok_or("expected a P-256 public key")
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        STANDARD.encode(key.0)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl PublicKey {
    /// Returns the key in a DER certificate, without verifying the certificate.
    pub(crate) fn of_certificate(der: &[u8]) -> Result<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)?;
        Ok(Self(parsed.public_key().subject_public_key.data.to_vec()))
    }

    pub(crate) fn of_pem(certificate: &str) -> Result<Self> {
        Self::of_certificate(&parse_certificate(certificate)?)
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.0);
        STANDARD
            .decode(signature)
            .is_ok_and(|signature| key.verify(message, &signature).is_ok())
    }

    /// Returns a trust store with the root CA that has this key.
    pub(crate) fn as_root(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.trust_anchor("nodes")?.der().clone())?;
        Ok(roots)
    }

    /// Returns a CA for the clients of plain etcd. The certificates of [`Key::certify_client`] are not valid under it.
    pub(crate) fn plain_client_ca(&self) -> Result<String> {
        Ok(self.trust_anchor(PLAIN_CLIENTS)?.pem())
    }

    /// Only the subject and the key of a trust anchor matter, so a temporary key can sign it.
    fn trust_anchor(&self, purpose: &str) -> Result<rcgen::Certificate> {
        let signer = Key::generate()?;
        Ok(self
            .ca_params(purpose)
            .signed_by(self, &signer.issuer(purpose))?)
    }

    /// The serial number of all node certificates for this key. They share the number, so that one entry in a revocation
    /// list revokes them all.
    pub(crate) fn serial(&self) -> SerialNumber {
        // The leading 1 keeps the number positive, as X.509 requires, and gives it a fixed length.
        SerialNumber::from_slice(&[&[1], &digest(&SHA256, &self.0).as_ref()[..15]].concat())
    }

    /// A hexadecimal hash of the key.
    pub(crate) fn id(&self) -> String {
        self.serial().to_string().replace(':', "")
    }

    /// The common name of the CA that has this key.
    pub(crate) fn ca_name(&self, purpose: &str) -> String {
        format!("Meridian {purpose} CA {}", self.id())
    }

    pub(crate) fn ca_params(&self, purpose: &str) -> CertificateParams {
        let mut params = params(DnType::CommonName, &self.ca_name(purpose), CA_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }
}

/// A private key.
pub struct Key(KeyPair);

impl Key {
    /// Creates a random key.
    pub fn generate() -> Result<Self> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Parses what [`Self::to_pem`] has returned.
    pub fn from_pem(pem: &str) -> Result<Self> {
        // The library's error may quote the key.
        let pair = (KeyPair::from_pem(pem).ok())
            .context("it is not a private key in PEM. Restore the file, with its line breaks")?;
        ensure!(
            pair.is_compatible(&PKCS_ECDSA_P256_SHA256),
            "Meridian has not created this key. Move it away, or choose another --dir"
        );
        Ok(Self(pair))
    }

    /// Returns the private key as PEM.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key_raw().to_vec())
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Result<String> {
        Ok(STANDARD.encode(self.0.sign(message)?))
    }

    /// Encrypts this key for the holder of `recipient`, with HPKE (RFC 9180).
    pub(crate) fn seal_for(&self, recipient: &PublicKey) -> Result<String> {
        let recipient = HpkePublicKey(recipient.0.clone());
        let (secret, ciphertext) =
            HPKE.seal(SEALING_CONTEXT, &[], self.0.serialized_der(), &recipient)?;
        Ok(STANDARD.encode([secret.0, ciphertext].concat()))
    }

    /// Decrypts a key that [`Self::seal_for`] has encrypted for this key.
    pub(crate) fn unseal(&self, sealed: &str) -> Result<Self> {
        let bytes = STANDARD.decode(sealed)?;
        let (secret, ciphertext) = bytes
            .split_at_checked(PUBLIC_KEY_BYTES)
            .context("the sealed key is too short")?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, self.0.serialized_der())?;
        let own = pair.private_key().as_be_bytes()?.as_ref().to_vec();
        let secret = EncapsulatedSecret(secret.to_vec());
        let der = HPKE.open(&secret, SEALING_CONTEXT, &[], ciphertext, &own.into())?;
        Ok(Self(KeyPair::try_from(der)?))
    }

    fn issuer(&self, purpose: &str) -> Issuer<'static, &KeyPair> {
        Issuer::new(self.public().ca_params(purpose), &self.0)
    }

    /// Signs a CA certificate that allows `key` to certify nodes. If `key` is the signer's own key, the result is a root
    /// certificate.
    pub fn certify_ca(&self, key: &PublicKey) -> Result<String> {
        Ok(key
            .ca_params("nodes")
            .signed_by(key, &self.issuer("nodes"))?
            .pem())
    }

    /// Like [`Self::certify_ca`], for a CA that cannot certify further CAs.
    pub(crate) fn certify_last_ca(&self, key: &PublicKey) -> Result<String> {
        let mut params = key.ca_params("nodes");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        Ok(params.signed_by(key, &self.issuer("nodes"))?.pem())
    }

    /// Signs a node's certificate. The certificate has no common name, because etcd would take a common name for a user.
    pub fn certify_node(
        &self,
        key: &PublicKey,
        node: &str,
        hosts: &[&str],
        now_ms: i64,
    ) -> Result<String> {
        self.certify_restricted(key, node, hosts, &[], now_ms)
    }

    /// Like [`Self::certify_node`]. If there are `prefixes`, the node gets only the keys under them.
    pub(crate) fn certify_restricted(
        &self,
        key: &PublicKey,
        node: &str,
        hosts: &[&str],
        prefixes: &[String],
        now_ms: i64,
    ) -> Result<String> {
        let mut params = params(DnType::OrganizationName, "Meridian", NODE_DAYS);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1)
            + Duration::from_millis(now_ms.try_into()?)
            + DAY * NODE_DAYS;
        params.serial_number = Some(key.serial());
        params.subject_alt_names = CertificateParams::new(
            hosts
                .iter()
                .map(|host| host.to_string())
                .collect::<Vec<_>>(),
        )?
        .subject_alt_names;
        params
            .subject_alt_names
            .push(SanType::URI(format!("meridian://{node}").try_into()?));
        for prefix in prefixes {
            let uri = prefix_uri(prefix.as_bytes()).try_into()?;
            params.subject_alt_names.push(SanType::URI(uri));
        }
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        Ok(params.signed_by(key, &self.issuer("nodes"))?.pem())
    }

    /// Signs a client certificate for `key` that authenticates a hub to etcd as the user `root`.
    pub(crate) fn certify_etcd_root(&self, key: &PublicKey) -> Result<String> {
        let mut params = params(DnType::CommonName, "root", NODE_DAYS);
        params.subject_alt_names = vec![SanType::DnsName(HUB_NAME.try_into()?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(key, &self.issuer("nodes"))?.pem())
    }

    /// Returns the self-signed CA for clients. It is separate from the CA for nodes, so that no node can act as a client
    /// and no client as a node.
    pub fn client_ca(&self) -> Result<String> {
        Ok(self
            .public()
            .ca_params("clients")
            .self_signed(&self.0)?
            .pem())
    }

    /// Signs a client's certificate.
    pub fn certify_client(
        &self,
        key: &impl PublicKeyData,
        name: &str,
        days: u32,
    ) -> Result<String> {
        self.sign_client(key, name, days, "clients")
    }

    /// Signs a client's certificate under [`PublicKey::plain_client_ca`].
    pub(crate) fn certify_plain_client(
        &self,
        key: &PublicKey,
        name: &str,
        days: u32,
    ) -> Result<String> {
        self.sign_client(key, name, days, PLAIN_CLIENTS)
    }

    fn sign_client(
        &self,
        key: &impl PublicKeyData,
        name: &str,
        days: u32,
        purpose: &str,
    ) -> Result<String> {
        let mut params = params(DnType::CommonName, name, days);
        // Use a random serial number, because one key can have several client certificates.
        params.serial_number = Some(Self::generate()?.public().serial());
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(key, &self.issuer(purpose))?.pem())
    }

    /// Returns a DER revocation list for etcd, which compares only the serial numbers and checks no signature.
    pub(crate) fn revocation_list(
        &self,
        serials: impl Iterator<Item = SerialNumber>,
    ) -> Result<Vec<u8>> {
        let validity = self.public().ca_params("nodes");
        let entry = |serial_number| RevokedCertParams {
            serial_number,
            revocation_time: validity.not_before,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: validity.not_before,
            next_update: validity.not_after,
            crl_number: unix_secs().into(),
            issuing_distribution_point: None,
            revoked_certs: serials.map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer("nodes"))?.der().to_vec())
    }
}

/// Splits PEM that Meridian has written into its certificates.
pub(crate) fn split_certificates(pem: &str) -> impl Iterator<Item = &str> {
    pem.split_inclusive("-----END CERTIFICATE-----\n")
        .filter(|block| block.contains("-----BEGIN"))
}

/// Whether `pem` is nothing but the certificate that [`Key::client_ca`] makes for `key`.
pub(crate) fn is_client_ca(pem: &str, key: &PublicKey) -> bool {
    let name = key.ca_name("clients");
    let subject = parse_certificate(pem)
        .ok()
        .and_then(|der| common_name(&der));
    // In a port's CA file, lines that start with `# meridian: ` list revoked client certificates. A CA must not bring such lines
    // with it.
    !pem.contains('#')
        && subject.as_ref() == Some(&name)
        && issuer_names(pem).is_ok_and(|all| all == [name])
}

/// Fails unless the CA `root` (PEM) has certified `key` as a hub's in `chain` (PEM). The certificate may have expired.
pub(crate) fn check_hub(chain: &str, key: &PublicKey, root: &str) -> Result<()> {
    let chain = parse_certificates(chain)?;
    let (leaf, issuers) = chain.split_first().context("the chain is empty")?;
    ensure!(
        PublicKey::of_certificate(leaf)? == *key,
        "the certificate is for another key"
    );
    let parsed = ParsedCertificate::try_from(leaf)?;
    verify_server_name(&parsed, &HUB_NAME.try_into()?)?;
    let start = x509_parser::parse_x509_certificate(leaf)?
        .1
        .validity()
        .not_before
        .timestamp();
    Ok(verify_server_cert_signed_by_trust_anchor(
        &parsed,
        &PublicKey::of_pem(root)?.as_root()?,
        issuers,
        UnixTime::since_unix_epoch(Duration::from_secs(start.try_into()?)),
        provider().signature_verification_algorithms.all,
    )?)
}

/// Returns the common name of the issuer of each certificate in a PEM chain.
pub(crate) fn issuer_names(chain: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for der in parse_certificates(chain)? {
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
        names.push(
            parsed
                .issuer()
                .iter_common_name()
                .flat_map(|name| name.as_str())
                .collect(),
        );
    }
    Ok(names)
}

/// Fails if a node certificate (PEM) is unreadable, is not for `host`, or should be renewed at the Unix time `now_ms`.
pub(crate) fn check_fresh(certificate: &str, host: &str, now_ms: i64) -> Result<()> {
    let now = now_ms / 1_000;
    let der = parse_certificate(certificate).context("it is not PEM")?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
    verify_server_name(&ParsedCertificate::try_from(&der)?, &host.try_into()?)?;
    ensure!(
        parsed.validity().not_before.timestamp() <= now,
        "it is not valid yet"
    );
    let left = parsed.validity().not_after.timestamp() - now;
    ensure!(
        left > i64::from(NODE_DAYS) * 86_400 * 2 / 3,
        "it expires in {} days",
        left / 86_400
    );
    Ok(())
}

/// Fails unless a node certificate (PEM) is restricted to exactly these `prefixes`.
pub(crate) fn check_prefixes(certificate: &str, prefixes: &[String]) -> Result<()> {
    let der = parse_certificate(certificate)?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
    let names = parsed
        .subject_alternative_name()?
        .context("it has no names")?;
    let found = names
        .value
        .general_names
        .iter()
        .filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(&prefix_uri(b"")) => Some(*uri),
            _ => None,
        });
    ensure!(
        found.eq(prefixes.iter().map(|prefix| prefix_uri(prefix.as_bytes()))),
        "it is for other prefixes"
    );
    Ok(())
}

fn params(kind: DnType, name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    // A fixed start date keeps the certificate valid if this machine's clock is ahead, or if another machine's clock is behind.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + unix_time() + DAY * days;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(kind, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params
}

/// Returns only the certificates in a PEM text. An operator's file may also contain a key, which must not get into the
/// record that all machines receive.
pub(crate) fn only_certificates(text: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = text
        .split_inclusive(END)
        .filter(|block| block.ends_with(END));
    let blocks = blocks.filter_map(|block| {
        let start = block.rfind("-----BEGIN CERTIFICATE-----")?;
        Some(format!("{}\n", &block[start..]))
    });
    blocks.collect()
}
