//! Issues the certificates of machines and clients on a hub, and writes the roots that a machine trusts (decision 0040).
//!
//! Several roots can be in use at once: the clients' root, its successor during a rotation, and etcd's current and previous
//! roots. A machine's certificate chain has a path to each of them, so machines can change over to a new root in any order.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow};
use meridian_runtime::tls::fingerprint;
use meridian_runtime::tls::pem::parse_certificate;
use rcgen::PublicKeyData;

use super::{CERTIFICATE, Directory, ETCD_ROOT, FORMAT, ISSUERS, LINK_ROOTS};
use crate::{
    authorities::SharedCa,
    clients::{ClientCertificate, Clients, DAY_MS},
    etcd::ARBITER_NAME,
    invitation::placeholder,
    keys::{HUB_NAME, Key, PublicKey, check_prefixes, split_certificates},
    protocol::{HubRequest, hash},
    record::{DEPTH_MAX, Machine, Record, Role},
};

/// The extension of the files with [`Clients`] that have not been added to the installation's record yet.
const UNLISTED: &str = "clients";

/// How long a gateway that needs another certificate waits for a hub. The hubs may be starting at the same time.
const RENEWAL_WAIT: Duration = Duration::from_secs(30);

/// The CA with which a hub issues certificates that clients accept.
pub(super) struct Issuer {
    pub(super) key: Key,
    /// The CA's certificate chain without the root.
    pub(super) chain: String,
}

impl Issuer {
    pub(super) fn depth(&self) -> u8 {
        split_certificates(&self.chain)
            .count()
            .try_into()
            .unwrap_or(u8::MAX)
    }
}

impl Directory {
    /// Returns the key of the root that clients trust.
    pub fn root(&self) -> Result<PublicKey> {
        PublicKey::of_pem(&self.read(Self::ROOT)?)
    }

    /// Like [`Self::root`], but returns the key of the new root during a rotation.
    pub fn newest_root(&self) -> Result<PublicKey> {
        PublicKey::of_pem(
            split_certificates(&self.read(Self::ROOT)?)
                .last()
                .unwrap_or_default(),
        )
    }

    /// Whether the installation has or has had this root.
    pub(crate) fn knows_root(&self, root: &PublicKey) -> bool {
        let all: String = [Self::ROOT, LINK_ROOTS]
            .iter()
            .flat_map(|file| self.read(file))
            .collect();
        split_certificates(&all).any(|pem| PublicKey::of_pem(pem).is_ok_and(|key| key == *root))
    }

    /// Returns the root certificate with which the installation was created.
    pub(super) fn first_root(&self) -> Result<String> {
        let stored = self.stored_record().unwrap_or_default();
        match stored.authorities.retired.into_iter().next() {
            Some(first) => Ok(first),
            None => {
                let file = self.read(Self::ROOT)?;
                let first = split_certificates(&file).next();
                Ok(first
                    .with_context(|| format!("{} has no certificate", Self::ROOT))?
                    .to_owned())
            }
        }
    }

    /// Returns the root certificate that clients trust according to `record`.
    pub(crate) fn root_in(&self, record: &Record) -> Result<String> {
        match &record.authorities.current {
            Some(ca) => Ok(ca.root.clone()),
            None => self.first_root(),
        }
    }

    /// Returns the CA file for clients according to `record`.
    pub fn roots_in(&self, record: &Record) -> Result<String> {
        let next = record.authorities.next.as_ref();
        Ok(self.root_in(record)? + next.map_or("", |ca| &ca.root))
    }

    pub(super) fn store_roots(&self, record: &Record) -> Result<()> {
        let all = &record.authorities;
        let roots = self.roots_in(record)?;
        self.write(LINK_ROOTS, roots.clone() + &all.retired.concat())?;
        self.write(ETCD_ROOT, all.etcd.as_ref().map_or(&roots, |ca| &ca.root))?;
        self.write(Self::ROOT, roots)
    }

    pub(super) fn issuer(&self, record: &Record) -> Result<Issuer> {
        Ok(match &record.authorities.current {
            Some(ca) => Issuer {
                key: ca.key(&self.key(Self::NODE_KEY)?)?,
                chain: ca.issuers.clone(),
            },
            None => Issuer {
                key: self.key(Self::CA_KEY)?,
                chain: self.read(ISSUERS)?,
            },
        })
    }

    /// Returns a new certificate chain for `machine`. Only hubs can do that.
    pub(crate) fn certify(
        &self,
        record: &Record,
        machine: &Machine,
        now_ms: i64,
    ) -> Result<String> {
        let mut names: Vec<_> = machine.certified_hosts().collect();
        let placeholder = placeholder(&machine.host).map(|ip| ip.to_string());
        if machine.role != Role::Gateway {
            names.extend(placeholder.as_deref());
        }
        names.push("node.meridian.internal");
        // These two names grant rights: to act as a hub, and to connect to the arbiter's members.
        if machine.role == Role::Site {
            names.push(HUB_NAME);
        }
        if machine.role != Role::Gateway {
            names.push(ARBITER_NAME);
        }
        self.issue(record, |issuer| {
            let id = machine.id().to_string();
            issuer.certify_restricted(&machine.key, &id, &names, &machine.grant.prefixes, now_ms)
        })
    }

    /// Asks the hubs for a new certificate if this gateway's certificate has other prefixes than the record grants it.
    ///
    /// A running node renews its certificate by itself, but a gateway does not start if its protocols need more prefixes than the
    /// certificate has. If no hub issues a certificate, the gateway keeps the old one, and that check names what it lacks.
    pub(super) async fn renew_for_grant(&self, me: &Machine) -> Result<()> {
        let prefixes = &me.grant.prefixes;
        if prefixes.is_empty() || check_prefixes(&self.read(CERTIFICATE)?, prefixes).is_ok() {
            return Ok(());
        }
        match self.call(&HubRequest::Renew, RENEWAL_WAIT).await {
            Ok(reply) if check_prefixes(&reply.chain, prefixes).is_ok() => {
                self.write(CERTIFICATE, reply.chain)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns a certificate chain and its key, with which a client counts as the user `root` at a managed etcd.
    pub(crate) fn certify_etcd_root(&self, record: &Record) -> Result<String> {
        let key = Key::generate()?;
        Ok(self.issue(record, |issuer| issuer.certify_etcd_root(&key.public()))? + &key.to_pem())
    }

    /// Returns the certificate that `sign` makes, followed by its paths to all roots in use.
    fn issue(&self, record: &Record, sign: impl FnOnce(&Key) -> Result<String>) -> Result<String> {
        let mut issuer = self.issuer(record)?;
        // A certificate has only one issuer, so each root in use has to certify that issuer. The issuer's key would then
        // be valid under all those roots. So use a new key that signs only this certificate, and is then discarded.
        if !record.authorities.is_empty() && issuer.depth() < DEPTH_MAX {
            let key = Key::generate()?;
            let chain = issuer.key.certify_last_ca(&key.public())? + &issuer.chain;
            issuer = Issuer { key, chain };
        }
        let mut chain = sign(&issuer.key)? + &issuer.chain + &record.endorsement;
        for ca in record.authorities.further() {
            chain += &ca
                .key(&self.key(Self::NODE_KEY)?)?
                .certify_last_ca(&issuer.key.public())?;
        }
        Ok(chain)
    }

    /// Returns the chain of an intermediate CA for another hub. The chain is empty if the hubs share a CA.
    pub(crate) fn certify_ca(&self, record: &Record, key: &PublicKey) -> Result<String> {
        if record.authorities.current.is_some() {
            return Ok(String::new());
        }
        let issuer = self.issuer(record)?;
        Ok(issuer.key.certify_ca(key)? + &issuer.chain)
    }

    /// Encrypts the keys of the shared CAs in `record` for a new hub.
    ///
    /// If there is no shared CA yet and this hub's own CA is an intermediate CA, this creates a shared CA below it. The
    /// chains then stop growing with each hub that admits another hub.
    pub(crate) fn share_cas(&self, record: &mut Record) -> Result<()> {
        let hubs = record.hub_keys();
        let has_room = (1..DEPTH_MAX - 1).contains(&self.issuer(record)?.depth());
        if record.authorities.current.is_none() && has_room {
            let key = Key::generate()?;
            let issuers = self.certify_ca(record, &key.public())?;
            record.authorities.current =
                Some(SharedCa::new(&key, self.first_root()?, issuers, &hubs)?);
        }
        record.authorities.share(&self.key(Self::NODE_KEY)?, &hubs)
    }

    /// Returns a client's certificate, and its entry for [`HubRequest::AddClients`](crate::HubRequest::AddClients). Only hubs
    /// can do that.
    pub fn certify_client(
        &self,
        key: &impl PublicKeyData,
        name: &str,
        days: u32,
    ) -> Result<(String, Clients)> {
        let ca = self.key(Self::CA_KEY)?;
        let pem = ca.certify_client(key, name, days)?;
        let revoked = self.stored_record()?.clients.revoked;
        let entry = ClientCertificate {
            name: name.to_owned(),
            expires: meridian_runtime::unix_ms() + i64::from(days) * DAY_MS,
            days,
            ca: ca.public().id(),
            after: revoked.get(name).map_or(0, |last| last.time),
            pem: None,
        };
        let id = fingerprint(&parse_certificate(&pem)?);
        let clients = Clients {
            certificates: [(id.context("the certificate is malformed")?, entry)].into(),
            ..Clients::default()
        };
        Ok((pem, clients))
    }

    /// Stores `clients` until this machine's node has added them to the record. Returns the file.
    pub fn keep_unlisted(&self, clients: &Clients) -> Result<PathBuf> {
        let text = serde_json::to_vec(clients)?;
        let id: String = hash(&text)[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let file = format!("{id}.{UNLISTED}");
        self.write(&file, text)?;
        Ok(self.path(&file))
    }

    /// Returns the files from [`Self::keep_unlisted`].
    pub(crate) fn unlisted_files(&self) -> Vec<PathBuf> {
        let mut files = self.disk.list(&self.path);
        files.retain(|file| {
            file.extension()
                .is_some_and(|extension| extension == UNLISTED)
        });
        files
    }

    /// Adds the clients in those `files` to `record`.
    pub(crate) fn add_unlisted(
        &self,
        files: &[PathBuf],
        record: &mut Record,
        now: i64,
    ) -> Result<()> {
        for file in files {
            let json = match self.disk.read(file) {
                // The file is gone, because another request has already added its clients.
                Err(_) if !self.disk.exists(file)? => continue,
                result => result.with_context(|| {
                    format!(
                        "cannot read {}. Give it to the node's user, or delete it",
                        file.display()
                    )
                })?,
            };
            let repair = "Delete it. It lists client certificates and revocations, so repeat those that are then missing";
            let clients = FORMAT
                .decode(&json)
                .map_err(|error| anyhow!(error.explain(file.display(), repair)))?;
            record.add_clients(&clients, now)?;
        }
        Ok(())
    }

    pub(crate) fn remove_unlisted(&self, files: &[PathBuf]) -> Result<()> {
        Ok(files.iter().try_for_each(|file| self.disk.remove(file))?)
    }

    /// Returns the clients in `record`, together with the clients that this machine has not added to the record yet.
    pub fn known_clients(&self, mut record: Record) -> Result<Clients> {
        self.add_unlisted(
            &self.unlisted_files(),
            &mut record,
            meridian_runtime::unix_ms(),
        )?;
        Ok(record.clients)
    }
}
