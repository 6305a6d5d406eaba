//! Certificates of a test's own making, as PEM files in its folder.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use meridian_delegate::{Congestion, LinkConfig, link::WINDOW_BYTES};
use meridian_revlog::topology::{KEY, KeyVersion, Topology};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType, date_time_ymd,
};

use crate::{ask, client::Client};

/// A certificate and its key, as files.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// What the certificate of a node of a link says.
#[derive(Clone, Debug)]
pub struct NodeCertificate {
    /// The region it names.
    pub region: String,
    /// The node it names.
    pub name: String,
    /// Whether it may be a hub.
    pub is_hub: bool,
    /// The year at whose beginning it ends, if not far away.
    pub expiry_year: Option<i32>,
}

impl NodeCertificate {
    /// Of an ordinary node of `region`.
    #[must_use]
    pub fn node(region: &str, name: &str) -> Self {
        Self {
            region: region.to_owned(),
            name: name.to_owned(),
            is_hub: false,
            expiry_year: None,
        }
    }

    /// Of a node that may be a hub.
    #[must_use]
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

/// What an authority has left in its folder, for who does not hold its key.
#[derive(Clone, Debug)]
pub struct IssuedFiles {
    /// Its own certificate.
    pub ca: PathBuf,
    stem: PathBuf,
}

impl IssuedFiles {
    /// The files of a node it has issued a certificate for.
    #[must_use]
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

/// An authority that issues certificates for 127.0.0.1.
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
    /// A new one, whose files lie in `dir` and begin with `name`.
    ///
    /// # Errors
    /// When a file cannot be written.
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

    /// What the authority `name` has left in `dir`.
    #[must_use]
    pub fn issued(dir: &Path, name: &str) -> IssuedFiles {
        IssuedFiles {
            ca: dir.join(format!("{name}.crt")),
            stem: dir.join(name),
        }
    }

    /// Its own certificate.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.dir.join(format!("{}.crt", self.name))
    }

    /// A certificate for this machine.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn issue(&self, name: &str) -> Result<Identity> {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
        // etcd takes a common name for a user's.
        params.distinguished_name = DistinguishedName::new();
        self.sign(name, params)
    }

    /// A client certificate whose common name is an etcd user.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn issue_user(&self, user: &str) -> Result<Identity> {
        let mut params = CertificateParams::new(Vec::new())?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, user);
        self.sign(user, params)
    }

    /// Issues a certificate for 127.0.0.1 whose common name and serial number are `name`.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn issue_named(&self, name: &str, valid_days: u64) -> Result<Identity> {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.serial_number = Some(name.as_bytes().to_vec().into());
        params.not_after = (SystemTime::now() + Duration::from_hours(24 * valid_days)).into();
        self.sign(name, params)
    }

    /// Appends a list that revokes certificates from [`Self::issue_named`] to the returned file.
    ///
    /// # Errors
    /// When the file cannot be written.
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

    /// A certificate for a node of a link.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn issue_node(&self, node: &NodeCertificate) -> Result<Identity> {
        let file = format!("{}-{}", node.region, node.name);
        self.sign(&file, node.params()?)
    }

    /// Writes a topology record to `etcd`, signed by a hub of the home that it names.
    ///
    /// # Errors
    /// If the record is malformed or etcd does not answer.
    pub async fn put_topology(&self, etcd: &Client, record: &str) -> Result<()> {
        let record = Topology::parse(record.as_bytes())?;
        let Identity { cert, key } =
            self.issue_node(&NodeCertificate::hub(&record.home, "signer"))?;
        let link = LinkConfig {
            ca: self.file(),
            crl: None,
            cert,
            key,
            window_bytes: WINDOW_BYTES,
            congestion: Congestion::default(),
        };
        let found = etcd.range(ask::get(KEY)).await?;
        let next = found.header.context("a header")?.revision + 1;
        let key = KeyVersion {
            create_revision: found.kvs.first().map_or(next, |kv| kv.create_revision),
            version: found.kvs.first().map_or(1, |kv| kv.version + 1),
        };
        let signed = link.trust()?.sign(record, key)?;
        etcd.put(ask::put(KEY, signed.to_bytes())).await?;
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
