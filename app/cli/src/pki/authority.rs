//! Creates the CA and signs certificates and revocation lists. All keys are ECDSA P-256.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use meridian_delegate::{NodeName, link::prefix_uri};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, DnsName, pem::PemObject};
use x509_parser::extensions::GeneralName;

pub(super) const AUTHORITY_DAYS: u32 = 3650;
const AUTHORITY_NAME: &str = "Meridian development authority";

/// Certificates are backdated for nodes whose clocks are behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

const DAY: Duration = Duration::from_secs(86_400);

/// The TLS server name of every node.
const NODE_SERVER_NAME: &str = "node.meridian.internal";

/// The TLS server name of nodes that may be hubs.
const HUB_SERVER_NAME: &str = "hub.meridian.internal";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Privilege {
    /// A gateway or mirror.
    Node,
    /// A gateway that may access only keys with these prefixes.
    Restricted(Vec<String>),
    Hub,
}

impl Privilege {
    /// Returns whether `certificate` (PEM) is restricted to prefixes, and `self` allows other keys.
    pub(super) fn exceeds_prefixes_of(&self, certificate: &str) -> Result<bool> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
        let names = parsed.subject_alternative_name()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let allowed = Vec::from_iter(names.filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(&prefix_uri(b"")) => Some(*uri),
            _ => None,
        }));
        // Percent-encoding works byte by byte, so `starts_with` gives the same result on the URIs
        // as on the key prefixes.
        let is_allowed = |prefix: &String| {
            let uri = prefix_uri(prefix.as_bytes());
            allowed.iter().any(|old| uri.starts_with(*old))
        };
        Ok(match self {
            _ if allowed.is_empty() => false,
            Self::Restricted(prefixes) => !prefixes.iter().all(is_allowed),
            Self::Node | Self::Hub => true,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) node: NodeName,
    pub(crate) privilege: Privilege,
    pub(crate) days: u32,
    /// Additional names, for the client and admin ports.
    pub(crate) hosts: Vec<SanType>,
}

/// Parses an IP address or a DNS name. Rejects wildcards and the names that grant rights on a link.
pub(super) fn host(text: &str) -> Result<SanType> {
    if let Ok(address) = text.parse() {
        return Ok(SanType::IpAddress(address));
    }
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    DnsName::try_from(name.as_str())
        .context("expected a DNS name or an IP address, without a port")?;
    if name.ends_with(".meridian.internal") {
        bail!("names under meridian.internal are reserved");
    }
    Ok(SanType::DnsName(name.try_into()?))
}

/// A certificate and its key, as PEM.
pub(crate) struct PemPair {
    pub(crate) cert: String,
    pub(crate) key: String,
}

/// Signs certificates.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(super) fn create() -> Result<(Self, PemPair)> {
        let key = new_key()?;
        let params = authority_params()?;
        let cert = params
            .self_signed(&key)
            .context("cannot sign the CA certificate")?;
        let issued = PemPair {
            cert: cert.pem(),
            key: key.serialize_pem(),
        };
        let issuer = Issuer::new(params, key);
        Ok((Self { issuer }, issued))
    }

    /// Loads a CA that [`Authority::create`] created, and checks that the key matches the certificate.
    pub(super) fn open(files: &PemPair) -> Result<Self> {
        let key = KeyPair::from_pem(&files.key).context("cannot read the CA key")?;
        let cert = CertificateDer::from_pem_slice(files.cert.as_bytes())
            .context("cannot read the CA certificate")?;
        let params = authority_params()?;
        let expected = params.self_signed(&key).context("cannot use the CA key")?;
        let (_, expected) = x509_parser::parse_x509_certificate(expected.der())?;
        let (_, actual) =
            x509_parser::parse_x509_certificate(&cert).context("cannot parse ca.crt")?;
        if actual.subject().as_raw() != expected.subject().as_raw() {
            bail!("ca.crt was not created by `meridian pki init`");
        }
        if actual.public_key().raw != expected.public_key().raw {
            bail!("ca.key does not match ca.crt");
        }
        let issuer = Issuer::new(params, key);
        Ok(Self { issuer })
    }

    /// Signs a revocation list with the entries of `previous` and with `certificate`. All are PEM.
    pub(super) fn revocation_list(
        &self,
        previous: Option<&str>,
        certificate: Option<&str>,
    ) -> Result<String> {
        let validity = authority_params()?;
        let entry = |serial: &[u8], revocation_time| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        };
        let mut revoked_certs = Vec::new();
        if let Some(previous) = previous {
            let der = CertificateRevocationListDer::from_pem_slice(previous.as_bytes())
                .context("cannot parse ca.crl")?;
            let (_, list) = x509_parser::parse_x509_crl(&der).context("cannot parse ca.crl")?;
            let entries = list.iter_revoked_certificates();
            revoked_certs.extend(
                entries.map(|old| entry(old.raw_serial(), old.revocation_date.to_datetime())),
            );
        }
        if let Some(certificate) = certificate {
            let der = CertificateDer::from_pem_slice(certificate.as_bytes())
                .context("cannot parse the certificate")?;
            let (_, parsed) = x509_parser::parse_x509_certificate(&der)
                .context("cannot parse the certificate")?;
            // All CAs of `meridian pki init` have the same name, so only the signature identifies the issuer.
            let key =
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, self.issuer.key().public_key_raw());
            if key
                .verify(
                    parsed.tbs_certificate.as_ref(),
                    &parsed.signature_value.data,
                )
                .is_err()
            {
                bail!(
                    "this CA did not issue the certificate. Set --dir to the directory of the CA that did"
                );
            }
            // `not_before` is backdated, so this sum is the current time.
            let new = entry(parsed.raw_serial(), validity.not_before + CLOCK_SKEW_MAX);
            if revoked_certs
                .iter()
                .all(|old| old.serial_number != new.serial_number)
            {
                revoked_certs.push(new);
            }
        }
        let list = CertificateRevocationListParams {
            this_update: validity.not_before,
            next_update: validity.not_after,
            // Entries are never removed, so their count serves as the version number.
            crl_number: (revoked_certs.len() as u64 + 1).into(),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = list.signed_by(&self.issuer).and_then(|list| list.pem());
        signed.context("cannot sign the revocation list")
    }

    /// Issues a node certificate with a new key.
    pub(super) fn issue(&self, subject: &Subject) -> Result<PemPair> {
        let Subject {
            node,
            privilege,
            days,
            hosts,
        } = subject;
        let key = new_key()?;
        let mut params = params(&node.to_string(), *days)?;
        let uri = format!("meridian://{}/{}", node.region, node.name);
        let names = &mut params.subject_alt_names;
        names.push(SanType::URI(uri.try_into()?));
        names.push(SanType::DnsName(NODE_SERVER_NAME.try_into()?));
        names.extend_from_slice(hosts);
        match privilege {
            Privilege::Node => {}
            Privilege::Restricted(prefixes) => {
                for prefix in prefixes {
                    names.push(SanType::URI(prefix_uri(prefix.as_bytes()).try_into()?));
                }
            }
            Privilege::Hub => names.push(SanType::DnsName(HUB_SERVER_NAME.try_into()?)),
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        let cert = params
            .signed_by(&key, &self.issuer)
            .with_context(|| format!("cannot sign the certificate of {node}"))?;
        Ok(PemPair {
            cert: cert.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn new_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("cannot create a key")
}

fn authority_params() -> Result<CertificateParams> {
    let mut params = params(AUTHORITY_NAME, AUTHORITY_DAYS)?;
    // It signs nodes, not other authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(name: &str, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW_MAX);
    params.not_after = epoch + now + DAY * days;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_issuer_can_revoke_a_certificate() {
        let [(issuer, _), (other, _)] = [(); 2].map(|()| Authority::create().unwrap());
        let subject = Subject {
            node: NodeName {
                region: "eu".into(),
                name: "gateway-1".into(),
            },
            privilege: Privilege::Node,
            days: 1,
            hosts: Vec::new(),
        };
        let certificate = issuer.issue(&subject).unwrap().cert;
        issuer.revocation_list(None, Some(&certificate)).unwrap();
        let error = other.revocation_list(None, Some(&certificate)).unwrap_err();
        assert!(error.to_string().contains("did not issue"), "{error}");
    }
}
