//! Certificate authorities for tests. Certificates and keys are written as PEM files.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
pub use meridian_testkit::Identity;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};

/// The contents of a link certificate.
#[derive(Clone, Debug)]
pub struct NodeCertificate {
    pub region: String,
    pub name: String,
    /// If set, the certificate expires on 1 January of this year.
    pub expiry_year: Option<i32>,
}

impl NodeCertificate {
    pub fn node(region: &str, name: &str) -> Self {
        Self {
            region: region.to_owned(),
            name: name.to_owned(),
            expiry_year: None,
        }
    }

    fn params(&self) -> Result<CertificateParams> {
        let names = vec!["node.meridian.internal".to_owned()];
        let mut params = CertificateParams::new(names)?;
        let uri = format!("meridian://{}/{}", self.region, self.name);
        params
            .subject_alt_names
            .push(SanType::URI(uri.as_str().try_into()?));
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        if let Some(year) = self.expiry_year {
            params.not_before = date_time_ymd(year - 1, 1, 1);
            params.not_after = date_time_ymd(year, 1, 1);
        }
        Ok(params)
    }
}

pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
    name: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority whose files are in `dir` and start with `name`.
    pub fn new(dir: &Path, name: &str) -> Result<Self> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let authority = Self {
            issuer,
            dir: dir.to_owned(),
            name: name.to_owned(),
        };
        fs::write(authority.file(), authority.issuer.pem()).context("write an authority")?;
        Ok(authority)
    }

    /// Returns the authority with which the first hub of an installation certifies nodes. New files go to `dir`.
    pub fn of_hub(hub: &Path, dir: &Path) -> Result<Self> {
        let key = KeyPair::from_pem(&fs::read_to_string(hub.join("ca.key"))?)?;
        let der = CertificateDer::from_pem_file(hub.join("ca.crt"))?;
        let (_, root) = x509_parser::parse_x509_certificate(&der)?;
        let name = root
            .subject()
            .iter_common_name()
            .next()
            .context("no common name")?;
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name.as_str()?);
        let authority = Self {
            issuer: CertifiedIssuer::self_signed(params, key)?,
            dir: dir.to_owned(),
            name: "hub".to_owned(),
        };
        fs::copy(hub.join("ca.crt"), authority.file())?;
        Ok(authority)
    }

    /// Returns the path of the CA certificate.
    pub fn file(&self) -> PathBuf {
        self.dir.join(format!("{}.crt", self.name))
    }

    /// Issues a certificate for 127.0.0.1.
    pub fn issue(&self, name: &str) -> Result<Identity> {
        self.issue_for(name, &["127.0.0.1"])
    }

    /// Issues a certificate for these addresses and DNS names.
    pub fn issue_for(&self, name: &str, hosts: &[&str]) -> Result<Identity> {
        let mut params = CertificateParams::new(
            hosts
                .iter()
                .map(|host| host.to_string())
                .collect::<Vec<_>>(),
        )?;
        // etcd would treat a common name as a user name.
        params.distinguished_name = DistinguishedName::new();
        self.sign(name, params)
    }

    /// A client certificate whose common name is an etcd user.
    pub fn issue_user(&self, user: &str) -> Result<Identity> {
        let mut params = CertificateParams::new(Vec::new())?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, user);
        self.sign(user, params)
    }

    /// Issues a certificate for 127.0.0.1 whose common name and serial number are `name`.
    pub fn issue_named(&self, name: &str, valid_days: u64) -> Result<Identity> {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.serial_number = Some(name.as_bytes().to_vec().into());
        params.not_after = (SystemTime::now() + Duration::from_hours(24 * valid_days)).into();
        self.sign(name, params)
    }

    /// Revokes certificates from [`Self::issue_named`]. Appends a CRL to a file, and returns its path.
    pub fn revoke_named(&self, names: &[&str]) -> Result<PathBuf> {
        let path = self.file().with_extension("crl");
        let earlier = fs::read_to_string(&path).unwrap_or_default();
        let revoked = names.iter().map(|name| rcgen::RevokedCertParams {
            serial_number: name.as_bytes().to_vec().into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: (1 + earlier.len() as u64).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        fs::write(&path, earlier + &list.signed_by(&self.issuer)?.pem()?)?;
        Ok(path)
    }

    /// Returns a link certificate (PEM) for the private key in the file `key`.
    pub fn certify_node(&self, node: &NodeCertificate, key: &Path) -> Result<String> {
        let key = KeyPair::from_pem(&fs::read_to_string(key)?)?;
        Ok(node.params()?.signed_by(&key, &self.issuer)?.pem())
    }

    fn sign(&self, name: &str, params: CertificateParams) -> Result<Identity> {
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;
        let path = |extension: &str| self.dir.join(format!("{}-{name}.{extension}", self.name));
        let identity = Identity {
            cert: path("crt"),
            key: path("key"),
        };
        fs::write(&identity.cert, cert.pem()).context("write a certificate")?;
        fs::write(&identity.key, key.serialize_pem()).context("write a key")?;
        Ok(identity)
    }
}
