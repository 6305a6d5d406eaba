//! Certificate authorities for tests. Certificates and keys are written as PEM files.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use meridian_delegate::{Congestion, LinkConfig, link::WINDOW_BYTES};
use meridian_revlog::topology::{KEY, KeyVersion, Topology};
pub use meridian_testkit::Identity;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType, date_time_ymd,
};

use crate::{client::Client, request};

/// The contents of a link certificate.
#[derive(Clone, Debug)]
pub struct NodeCertificate {
    pub region: String,
    pub name: String,
    pub is_hub: bool,
    /// If set, the certificate expires on 1 January of this year.
    pub expiry_year: Option<i32>,
}

impl NodeCertificate {
    pub fn node(region: &str, name: &str) -> Self {
        Self {
            region: region.to_owned(),
            name: name.to_owned(),
            is_hub: false,
            expiry_year: None,
        }
    }

    pub fn hub(region: &str, name: &str) -> Self {
        Self {
            is_hub: true,
            ..Self::node(region, name)
        }
    }

    fn params(&self) -> Result<CertificateParams> {
        let mut names = vec!["node.meridian.internal".to_owned()];
        if self.is_hub {
            names.push("hub.meridian.internal".to_owned());
        }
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

/// Paths of the files that an [`Authority`] has written.
#[derive(Clone, Debug)]
pub struct IssuedFiles {
    pub ca: PathBuf,
    stem: PathBuf,
}

impl IssuedFiles {
    pub fn identity(&self, region: &str, name: &str) -> Identity {
        let path = |extension: &str| {
            let stem = self.stem.display();
            PathBuf::from(format!("{stem}-{region}-{name}.{extension}"))
        };
        Identity {
            cert: path("crt"),
            key: path("key"),
        }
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

    /// Returns the paths of the files that the authority `name` has written to `dir`.
    pub fn issued_files(dir: &Path, name: &str) -> IssuedFiles {
        IssuedFiles {
            ca: dir.join(format!("{name}.crt")),
            stem: dir.join(name),
        }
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
        let mut params =
            CertificateParams::new(Vec::from_iter(hosts.iter().map(|host| host.to_string())))?;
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

    pub fn issue_node(&self, node: &NodeCertificate) -> Result<Identity> {
        let file = format!("{}-{}", node.region, node.name);
        self.sign(&file, node.params()?)
    }

    /// Writes a topology record to `etcd`, signed by a hub of the home that it names.
    pub async fn put_topology(&self, etcd: &Client, record: &str) -> Result<()> {
        let record = Topology::parse(record.as_bytes())?;
        let Identity { cert, key } =
            self.issue_node(&NodeCertificate::hub(&record.home, "signer"))?;
        let link = LinkConfig {
            ca: self.file(),
            crl: None,
            members: None,
            cert,
            key,
            window_bytes: WINDOW_BYTES,
            congestion: Congestion::default(),
            failure_grace: std::time::Duration::ZERO,
        };
        let found = etcd.range(request::get(KEY)).await?;
        let next = found.header.context("no header")?.revision + 1;
        let key = KeyVersion {
            create_revision: found.kvs.first().map_or(next, |kv| kv.create_revision),
            version: found.kvs.first().map_or(1, |kv| kv.version + 1),
        };
        let signed = link.trust()?.sign(record, key)?;
        etcd.put(request::put(KEY, signed.to_bytes())).await?;
        Ok(())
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
