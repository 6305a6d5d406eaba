//! The changes of the record (the installation's list of machines) that revoke clients and replace root CAs (decision 0040).
//!
//! Replacing the clients' root takes two changes, so that no connection fails in between:
//!
//! 1. `rotate_root` creates the next root. Machines renew their certificates to be valid under both roots, and the operator
//!    gives clients the new root.
//! 2. `retire_root` makes the next root the only root.
//!
//! etcd has a separate root, which is replaced at once. Its members then restart, because etcd reads its root only at the
//! start. The record's version must be new for each of these changes.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use meridian_advice::Advice;
use meridian_runtime::tls::Revocations;

use super::{ClientCa, Record, Role, Rotations};
use crate::{
    authorities::SharedCa,
    clients::{Clients, DAY_MS, Revocation},
    etcd::Kind,
    keys::{PublicKey, only_certificates},
};

/// The size limit of the operator's own CA for client certificates, which every machine gets with the record.
const OWN_CLIENT_CA_BYTES_MAX: usize = 64 << 10;

/// Returns the message for [`Record::is_rotation_unannounced`].
pub(crate) fn unannounced_rotation() -> String {
    format!(
        "the removal of a stolen machine has created another root and another key for the archive, \
    which clients and your copy lack. Run `{}`, and follow its steps",
        Advice::CredentialsRotateRoot
    )
}

impl Record {
    /// Returns the version of the record after which a member of this kind must have started.
    ///
    /// Members have to restart after a revocation, because a running etcd keeps its connections and its root.
    pub fn restart_version(&self, kind: Kind) -> i64 {
        match kind {
            Kind::Site => self.site_restart,
            Kind::Arbiter => self.arbiter_restart,
        }
    }

    /// Whether a new root has been created, and the old root is not retired yet.
    pub fn is_rotating(&self) -> bool {
        self.authorities.next.is_some()
    }

    /// The endorsement of the newest root.
    pub fn newest_endorsement(&self) -> &str {
        if self.is_rotating() {
            &self.authorities.next_endorsement
        } else {
            &self.endorsement
        }
    }

    /// The keys of the sites' machines, including the machines that have not started.
    pub(crate) fn hub_keys(&self) -> Vec<PublicKey> {
        let hubs = self
            .machines
            .iter()
            .filter(|machine| machine.role == Role::Site);
        hubs.map(|hub| hub.key.clone()).collect()
    }

    pub(crate) fn replace_etcd_root(&mut self) -> Result<()> {
        let new = SharedCa::new_root(&self.hub_keys())?;
        self.authorities.former_etcd = self.authorities.etcd.replace(new);
        self.access_version = self.version;
        self.site_restart = self.version;
        self.arbiter_restart = self.version;
        Ok(())
    }

    /// Calls for new secrets, and creates the next root unless a rotation is already in progress.
    pub(crate) fn rotate_root(&mut self) -> Result<()> {
        // The archive needs a new key too, because it will store the private key of the new root.
        self.rotations = Rotations {
            hub_password: self.version,
            frontend_password: self.version,
            archive_key: self.version,
        };
        self.access_version = self.version;
        self.is_rotation_unannounced = false;
        if self.is_rotating() {
            return Ok(());
        }
        self.authorities.next = Some(SharedCa::new_root(&self.hub_keys())?);
        self.replace_etcd_root()
    }

    /// If this version begins a rotation, records that no operator has seen it begin.
    pub(crate) fn note_unattended_rotation(&mut self) {
        self.is_rotation_unannounced |= self.rotations.archive_key == self.version;
    }

    /// Replaces `root` with the root that has the key `next`. Does nothing if that has been done.
    pub(crate) fn retire_root(&mut self, root: String, next: &PublicKey) -> Result<()> {
        let all = &mut self.authorities;
        let is_next = |ca: &SharedCa| ca.public == *next;
        if all.current.iter().any(is_next) {
            return Ok(());
        }
        ensure!(
            all.next.iter().any(is_next),
            "there is no new root. Run `{}` first",
            Advice::CredentialsRotateRoot
        );
        ensure!(!self.is_rotation_unannounced, unannounced_rotation());
        ensure!(
            self.endorsement.is_empty() || !all.next_endorsement.is_empty(),
            "your own CA has not certified the new root, so its clients would reject all machines. Repeat your init \
             command with --issuer-cert and --issuer-key first"
        );
        self.endorsement = std::mem::take(&mut all.next_endorsement);
        all.retire(root);
        self.access_version = self.version;
        Ok(())
    }

    /// Returns the certificates of the operator's own CA for clients, or empty text if there is no such CA.
    pub(crate) fn own_client_ca(&self) -> String {
        let own = self.client_cas.iter().filter(|ca| !ca.is_listed());
        own.map(|ca| ca.pem.as_str()).collect()
    }

    /// Replaces the operator's own CA for clients with the certificates in `pem`. Empty text removes that CA.
    pub(crate) fn set_own_client_ca(&mut self, pem: &str) -> Result<()> {
        ensure!(
            pem.len() <= OWN_CLIENT_CA_BYTES_MAX,
            "--client-ca is larger than 64 KiB. Pass only the CAs that issue your clients' certificates"
        );
        // The text becomes part of the ports' CA file, where anything else would be read as a revocation or an exception.
        ensure!(
            only_certificates(pem) == pem && (pem.is_empty() || PublicKey::of_pem(pem).is_ok()),
            "--client-ca must contain only certificates"
        );
        self.client_cas.retain(ClientCa::is_listed);
        if !pem.is_empty() {
            self.client_cas.push(ClientCa::new(None, pem.to_owned()));
        }
        self.access_version = self.version;
        Ok(())
    }

    /// Merges `new` into the list of clients, and drops the certificates of CAs that are gone.
    pub(crate) fn add_clients(&mut self, new: &Clients, now: i64) -> Result<()> {
        self.clients.merge(new, now)?;
        self.drop_orphaned_clients();
        Ok(())
    }

    pub(super) fn drop_orphaned_clients(&mut self) {
        let keys = self
            .client_cas
            .iter()
            .flat_map(|ca| PublicKey::of_pem(&ca.pem));
        let cas: BTreeSet<_> = keys.map(|key| key.id()).collect();
        self.clients
            .certificates
            .retain(|_, certificate| cas.contains(&certificate.ca));
    }

    /// Drops the client CAs of former hubs that have no valid certificate left.
    pub(super) fn drop_unused_cas(&mut self, now: i64) {
        let hubs = self.hub_keys();
        let valid = self
            .clients
            .certificates
            .values()
            .filter(|certificate| certificate.expires > now);
        let used: BTreeSet<_> = valid.map(|certificate| &certificate.ca).collect();
        self.client_cas.retain(|ca| {
            !ca.is_listed()
                || ca.hub.iter().all(|hub| hubs.contains(hub))
                || PublicKey::of_pem(&ca.pem).is_ok_and(|key| used.contains(&key.id()))
        });
    }

    /// Whether a certificate or a revocation has this name.
    pub fn lists_client(&self, name: &str) -> bool {
        let Clients {
            certificates,
            revoked,
        } = &self.clients;
        revoked.contains_key(name)
            || certificates
                .values()
                .any(|certificate| certificate.name == name)
    }

    /// Revokes all certificates that have been issued for `name`, listed or not.
    pub(crate) fn revoke_client(&mut self, name: &str, now: i64) -> Result<()> {
        let is_complete = self.client_cas.iter().all(|ca| ca.is_listed());
        ensure!(
            self.lists_client(name) || !is_complete,
            "no client has this name. `{}` shows them",
            Advice::CredentialsList
        );
        let last = self.clients.revoked.get(name).map_or(0, |last| last.time);
        let revocation = Revocation {
            time: now.max(last.saturating_add(1)),
            until: if is_complete {
                now
            } else {
                now + i64::from(Clients::DAYS_MAX) * DAY_MS
            },
        };
        let new = Clients {
            revoked: [(name.to_owned(), revocation)].into(),
            ..Clients::default()
        };
        // Make sure that the revocation ends every listed certificate. A stolen hub can list a certificate as issued after
        // any revocation.
        for certificate in self
            .clients
            .certificates
            .values_mut()
            .filter(|certificate| certificate.name == name)
        {
            certificate.after = certificate.after.min(revocation.time - 1);
        }
        self.access_version = self.version;
        self.add_clients(&new, now)
    }

    /// Returns the contents of the CA file of the client ports: the client CAs, followed by the revocations.
    pub(crate) fn client_ca_file(&self) -> Result<String> {
        ensure!(
            !self.client_cas.is_empty(),
            "the installation has no client CA"
        );
        let mut revocations = Revocations::default();
        let mut closed = BTreeSet::new();
        for ca in self.client_cas.iter().filter(|ca| ca.is_closed) {
            let key = PublicKey::of_pem(&ca.pem)?;
            revocations.issuers.insert(key.ca_name("clients"));
            closed.insert(key.id());
        }
        for (name, revocation) in &self.clients.revoked {
            revocations
                .names
                .insert(name.clone(), revocation.time / 1_000);
        }
        for (fingerprint, certificate) in &self.clients.certificates {
            if closed.contains(&certificate.ca)
                || self.clients.revoked.contains_key(&certificate.name)
            {
                revocations.exceptions.insert(fingerprint.clone());
            }
        }
        let cas: String = self
            .client_cas
            .iter()
            .map(|ca| ca.pem.clone() + "\n")
            .collect();
        Ok(format!("{cas}{revocations}"))
    }
}
