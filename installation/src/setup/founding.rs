//! [`Founding`]: the logic of `meridian init`, which creates an installation on its first machine.
//!
//! The installation starts with an empty cluster, with an external cluster, or with the data of an archive. This module
//! only writes files: the keys, the root CA and the first record (the list of machines). The node creates the cluster when
//! it starts.

use std::path::PathBuf;

use meridian_site::BucketAddress;
use meridian_standby::bootstrap::Image;

use super::{
    error::{SetupError, Warning},
    new_machine::{NewMachine, read},
};
use crate::{
    directory::{Directory, restore::Backup},
    endorsement::endorse,
    etcd::find_etcd,
    keys::{PublicKey, only_certificates},
    record::{ClientCa, Machine, Record, Restore},
};

/// An installation that is about to be created.
pub struct Founding<'a> {
    first: NewMachine<'a>,
    /// The part of the first record that follows from the operator's files.
    record: Record,
}

/// What the operator chooses for a new installation.
pub struct InstallationOptions {
    /// The user as whom the hubs log in to etcd, and the file with its password.
    pub login: Option<(String, PathBuf)>,
    /// The file with a CA whose client certificates the gateways accept too.
    pub client_ca: Option<PathBuf>,
    /// The CA that certifies the installation's root.
    pub issuer: Option<Issuer>,
}

/// The files of one of the operator's own CAs.
pub struct Issuer {
    /// The CA's certificate, followed by the certificates of its issuers.
    pub cert: PathBuf,
    /// The CA's private key.
    pub key: PathBuf,
}

/// The archive that a new installation will write.
pub struct NewArchive {
    /// The archive's URL.
    pub url: String,
    /// The key that encrypts the archive.
    pub key: Vec<u8>,
    /// The CA of the bucket's server, if that is a private CA.
    pub ca: Option<Vec<u8>>,
}

/// What an archive gives a new installation.
pub struct Restored {
    /// Identifies the restore.
    pub restore: Restore,
    /// The settings and CAs of the old installation, if the archive has them.
    pub backup: Option<Backup>,
    /// The data.
    pub image: Image,
}

impl InstallationOptions {
    /// Returns the certificates in the file [`Self::client_ca`], if that is given. An empty file stands for no CA. Any other
    /// file must have a usable certificate.
    pub fn read_client_ca(&self) -> Result<Option<String>, SetupError> {
        let Some(file) = &self.client_ca else {
            return Ok(None);
        };
        let contents = read("--client-ca", file)?;
        if !contents.is_empty() {
            meridian_runtime::tls::authorities(file).map_err(SetupError::failed)?;
        }
        Ok(Some(only_certificates(
            &meridian_runtime::tls::pem::normalize(&contents),
        )))
    }
}

impl Issuer {
    /// Certifies the root CA with the key `root`, and returns the chain. Fails if clients would not accept `machine` with
    /// that chain.
    pub fn endorse(&self, root: &PublicKey, machine: &Machine) -> Result<String, SetupError> {
        let chain = endorse(root, &machine.host, &self.cert, &self.key);
        chain.map_err(|error| SetupError::UnusableIssuer(error.into()))
    }
}

impl<'a> Founding<'a> {
    /// Reads the operator's files. Writes nothing.
    pub fn new(
        mut first: NewMachine<'a>,
        options: &InstallationOptions,
    ) -> Result<Self, SetupError> {
        let mut record = Record {
            first: first.machine.region.clone(),
            ..Record::default()
        };
        if let Some(issuer) = &options.issuer {
            record.endorsement = issuer.endorse(&first.ca_key.public(), &first.machine)?;
        }
        if let Some(pem) = options.read_client_ca()? {
            record.set_own_client_ca(&pem).map_err(SetupError::failed)?;
        }
        if let Some((user, file)) = &options.login {
            first
                .files
                .push((Directory::PASSWORD, read("--password-file", file)?));
            record.user = Some(user.clone());
        }
        Ok(Self { first, record })
    }

    /// Returns the entry of the first machine.
    pub fn machine(&self) -> &Machine {
        &self.first.machine
    }

    /// Checks the ports, the disk and the etcd program. With `is_restore`, also checks that etcd's tool for restores is installed.
    pub async fn check(&self, is_restore: bool) -> Result<(), SetupError> {
        self.first.check().await?;
        if is_restore {
            let found = find_etcd(self.first.setup.options.etcd.as_deref()).await;
            let checked = found
                .map_err(SetupError::failed)?
                .check_restore_tool()
                .await;
            checked.map_err(SetupError::failed)?;
        }
        Ok(())
    }

    /// Fills the directory, unless this is a dry run, and returns the first machine. Call [`Self::check`] first.
    ///
    /// `has_auth` says whether the external cluster has authentication enabled. The `arbiter` is used once a second site has joined.
    pub async fn finish(
        mut self,
        has_auth: bool,
        arbiter: Option<BucketAddress>,
        archive: Option<NewArchive>,
        restored: Option<Restored>,
    ) -> Result<Machine, SetupError> {
        self.choose_root(
            restored
                .as_ref()
                .and_then(|restored| restored.backup.as_ref()),
        )?;
        let Self {
            mut first,
            mut record,
        } = self;
        let setup = first.setup;
        let dir = &setup.dir;
        if setup.options.is_dry_run {
            return Ok(first.machine);
        }
        first.machine.state.has_started = true;
        first.machine.state.founds_site = true;
        if let Some(archive) = &archive {
            first
                .files
                .push((Directory::ARCHIVE_KEY, archive.key.clone()));
            record.archive = Some(archive.url.clone());
        }
        let _lock = first.write_keys()?;
        let own_ca = first.ca_key.client_ca().map_err(SetupError::failed)?;
        let own_ca = ClientCa::new(Some(first.machine.key.clone()), own_ca);
        record.client_cas.insert(0, own_ca);
        record.machines.push(first.machine.clone());
        record.allows_password_clients = has_auth && setup.options.cert.is_none();
        match restored {
            Some(Restored {
                restore,
                backup,
                image,
            }) => {
                record.restore = Some(restore);
                let consequences = dir.restore(record, backup, image).await;
                for consequence in consequences.map_err(SetupError::failed)? {
                    setup.warn(Warning::Restore(consequence));
                }
            }
            None => dir.create(record).map_err(SetupError::failed)?,
        }
        if let Some(pem) = archive.and_then(|archive| archive.ca) {
            dir.set_archive_ca(&pem).map_err(SetupError::failed)?;
        }
        if let Some(bucket) = &arbiter {
            dir.set_arbiter_bucket(bucket).map_err(SetupError::failed)?;
        }
        first.write_config()?;
        Ok(first.machine)
    }

    /// Decides which root the installation gets: the root in the `backup` of a restore, or else a new root. Fails if the
    /// directory already has another root.
    fn choose_root(&mut self, backup: Option<&Backup>) -> Result<(), SetupError> {
        let setup = self.first.setup;
        let Some(backup) = backup else {
            return setup.check_root(&self.first.ca_key.public());
        };
        setup.check_root(&backup.root().map_err(SetupError::failed)?)?;
        if let Some(key) = backup.inherited_key().map_err(SetupError::failed)? {
            setup.warn(Warning::InheritedKey);
            self.first.ca_key = key;
        }
        Ok(())
    }
}
