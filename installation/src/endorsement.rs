//! Makes the operator's own CA certify an installation's root, so that clients need to trust only the operator's CA.
//!
//! The result, the *endorsement*, is a certificate for the root's key and the operator's intermediate CAs. Every machine
//! appends it to its certificate chain.
//!
//! Machines keep trusting only the installation's root. So no other certificate from the operator's CA can open a link or
//! reach etcd, and the expiry of that CA affects only clients.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_runtime::{
    tls::{pem, provider},
    unix_ms,
};
use rcgen::{CertificateParams, Issuer, KeyIdMethod, KeyPair, SerialNumber, SigningKey};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{
    certificate::X509Certificate, extensions::ParsedExtension, parse_x509_certificate,
};

use crate::{
    invitation::placeholder,
    keys::{HUB_NAME, Key, PublicKey},
    record::DEPTH_MAX,
};

/// The size limit of an endorsement, which is part of every handshake and of the topology record.
const BYTES_MAX: usize = 10 << 10;

const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;

/// Certifies `root` with the CA in the files `cert` and `key`. Returns that certificate and the intermediate CAs in
/// `cert`, as PEM. Fails if clients would not accept a machine at `host`.
pub(crate) fn endorse(root: &PublicKey, host: &str, cert: &Path, key: &Path) -> Result<String> {
    let chain = pem::certificates(cert)?;
    let key = KeyPair::try_from(&pem::private_key(key)?)
        .context("the key is neither RSA, ECDSA nor Ed25519")?;
    let mut issuers = Vec::new();
    let mut intermediates = String::new();
    for (der, below) in chain.iter().zip(u32::from(DEPTH_MAX) + 1..) {
        let (_, issuer) = parse_x509_certificate(der)?;
        check_issuer(&issuer, below)?;
        if issuer.subject() != issuer.issuer() {
            intermediates += &to_pem(der);
        }
        issuers.push(issuer);
    }
    ensure!(
        *issuers[0].public_key().subject_public_key.data == *key.public_key_raw(),
        "the key is not that of the first certificate. Put the signing CA first, and its issuers after it"
    );
    // Test the CA with a temporary root key, because this machine may lack the private key of the real root.
    let stand_in = Key::generate()?;
    let trial = sign(&stand_in.public(), &issuers[0], &key)?;
    verify(&stand_in, host, &[&[trial][..], &chain].concat())?;
    let endorsement = to_pem(&sign(root, &issuers[0], &key)?) + &intermediates;
    check(&endorsement, root)?;
    Ok(endorsement)
}

/// Whether two results of [`endorse`] differ only in their signature.
pub(crate) fn has_same_issuer(first: &str, second: &str) -> bool {
    let contents = |chain: &str| {
        let all = pem::parse_certificates(chain).ok()?;
        let signed = |der: &CertificateDer<'_>| Some(elements(der).ok()?.first()?.to_vec());
        Some(all.iter().map(signed).collect::<Vec<_>>())
    };
    contents(first) == contents(second)
}

/// Fails unless every machine can append `endorsement` to its certificate chain.
pub(crate) fn check(endorsement: &str, root: &PublicKey) -> Result<()> {
    ensure!(
        endorsement.len() <= BYTES_MAX,
        "the chain has more than {BYTES_MAX} bytes. Use a CA that is closer to its root"
    );
    for der in pem::parse_certificates(endorsement)? {
        PublicKey::of_certificate(&der)?;
    }
    ensure!(
        PublicKey::of_pem(endorsement)? == *root,
        "the chain is for another installation"
    );
    Ok(())
}

/// Checks that `issuer` can have this many levels of CAs `below` it.
fn check_issuer(issuer: &X509Certificate<'_>, below: u32) -> Result<()> {
    let name = issuer.subject();
    let may_sign = issuer
        .key_usage()?
        .is_none_or(|usage| usage.value.key_cert_sign());
    ensure!(issuer.is_ca() && may_sign, "{name} is not a CA");
    ensure!(
        issuer.validity().is_valid(),
        "{name} has expired, or is not valid yet"
    );
    let limit = issuer
        .basic_constraints()?
        .and_then(|found| found.value.path_len_constraint);
    ensure!(
        limit.is_none_or(|limit| limit >= below),
        "{name} needs a path length of at least {below}. Use another CA, or give only the client ports \
         its certificates (docs/security.md)"
    );
    Ok(())
}

/// Issues a machine's certificate with `ca`, and verifies it as a client would that trusts the last certificate of `chain`.
fn verify(ca: &Key, host: &str, chain: &[CertificateDer<'static>]) -> Result<()> {
    let (anchor, intermediates) = chain.split_last().context("the chain is empty")?;
    let mut roots = RootCertStore::empty();
    roots.add(anchor.clone())?;
    let placeholder = placeholder(host).map(|ip| ip.to_string());
    let mut names = vec![host, HUB_NAME];
    names.extend(placeholder.as_deref());
    let leaf = ca.certify_node(&Key::generate()?.public(), "region/name", &names, unix_ms())?;
    let leaf = pem::parse_certificate(&leaf)?;
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(&leaf)?,
        &roots,
        intermediates,
        UnixTime::now(),
        provider().signature_verification_algorithms.all,
    )
    .with_context(|| format!(
        "clients would reject its certificates. Check the order of the chain, and that it permits {host} and meridian.internal, and for a DNS name also 100::/64"
    ))
}

fn sign(
    root: &PublicKey,
    issuer: &X509Certificate<'_>,
    key: &KeyPair,
) -> Result<CertificateDer<'static>> {
    let inputs = digest(
        &SHA256,
        &[&root.0, issuer.tbs_certificate.as_ref()].concat(),
    );
    let serial = [&[1], &inputs.as_ref()[..16]].concat();
    let mut params = root.ca_params("nodes");
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_after = issuer.validity().not_after.to_datetime();
    params.use_authority_key_identifier_extension = false;
    let mut placeholder = CertificateParams::default();
    for extension in issuer.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            placeholder.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            params.use_authority_key_identifier_extension = true;
        }
    }
    let draft = params.signed_by(root, &Issuer::new(placeholder, key))?;

    // Replace the issuer's name in the DER, and sign again. Clients compare names byte by byte, and rcgen cannot write a
    // name that repeats an attribute, as in DC=example,DC=org.
    let mut parts = elements(draft.der())?;
    let mut fields = elements(parts[0])?;
    // The issuer follows the version, the serial number and the algorithm.
    fields[3] = issuer.subject().as_raw();
    let signed = encode(SEQUENCE, &fields.concat())?;
    let signature = encode(BIT_STRING, &[vec![0], key.sign(&signed)?].concat())?;
    parts[0] = &signed;
    parts[2] = &signature;
    Ok(encode(SEQUENCE, &parts.concat())?.into())
}

/// Splits a DER sequence.
fn elements(sequence: &[u8]) -> Result<Vec<&[u8]>> {
    use x509_parser::der_parser::asn1_rs::{Any, FromDer};
    let mut rest = Any::from_der(sequence)?.1.data;
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest)?;
        all.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Ok(all)
}

/// Returns a DER element.
fn encode(tag: u8, contents: &[u8]) -> Result<Vec<u8>> {
    let header = match u16::try_from(contents.len())?.to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    Ok([&header, contents].concat())
}

fn to_pem(der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|line| STANDARD.encode(line) + "\n")
        .collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertifiedIssuer, DnType, GeneralSubtree, IsCa, NameConstraints};

    use super::*;

    /// Endorses a root with an intermediate CA, and verifies the result against the root of that CA.
    fn endorse_with(key: KeyPair, change: impl Fn(&mut CertificateParams)) -> Result<()> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let top = CertifiedIssuer::self_signed(params.clone(), KeyPair::generate()?)?;
        params
            .distinguished_name
            .push(DnType::CommonName, "intermediate");
        change(&mut params);
        let file = tempfile::NamedTempFile::new()?;
        let pems = [
            params.signed_by(&key, &top)?.pem(),
            top.pem(),
            key.serialize_pem(),
        ];
        std::fs::write(&file, pems.concat())?;
        let root = Key::generate()?;
        let endorsement = endorse(&root.public(), "a.example.org", file.path(), file.path())?;
        assert!(!endorsement.contains("PRIVATE"));
        let chain = endorsement + &top.pem();
        let chain = pem::parse_certificates(chain)?;
        assert_eq!(chain.len(), 3);
        verify(&root, "a.example.org", &chain).unwrap();
        Ok(())
    }

    #[test]
    fn clients_of_the_operators_root_accept_machines() {
        for algorithm in [
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_RSA_SHA256,
            &rcgen::PKCS_ED25519,
        ] {
            endorse_with(KeyPair::generate_for(algorithm).unwrap(), |_| {}).unwrap();
        }
    }

    #[test]
    fn ca_is_refused_if_clients_would_reject_its_chains() {
        let refused = |reason, change: fn(&mut CertificateParams)| {
            let error = endorse_with(KeyPair::generate().unwrap(), change).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        };
        refused("not a CA", |ca| ca.is_ca = IsCa::ExplicitNoCa);
        refused("path length", |ca| {
            ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))
        });
        refused("expired", |ca| {
            ca.not_after = rcgen::date_time_ymd(2001, 1, 1)
        });
        refused("permits", |ca| {
            ca.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".into())],
                excluded_subtrees: Vec::new(),
            })
        });
    }
}
