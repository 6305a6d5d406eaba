//! The CAs that all hubs share, and that can be replaced (decision 0040).

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::keys::{Key, PublicKey, issuer_names};

/// How many retired roots the links know, including the first one.
const RETIRED_MAX: usize = 8;

/// A CA whose key every hub can decrypt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedCa {
    pub(crate) public: PublicKey,
    /// The certificate of its root, which may be its own.
    pub(crate) root: String,
    /// Its chain without the root.
    pub(crate) issuers: String,
    /// Its key, encrypted for each hub.
    sealed: BTreeMap<PublicKey, String>,
}

impl SharedCa {
    pub(crate) fn new(
        key: &Key,
        root: String,
        issuers: String,
        hubs: &[PublicKey],
    ) -> Result<Self> {
        let sealed = hubs.iter().map(|hub| Ok((hub.clone(), key.seal_for(hub)?)));
        Ok(Self {
            public: key.public(),
            root,
            issuers,
            sealed: sealed.collect::<Result<_>>()?,
        })
    }

    pub(crate) fn new_root(hubs: &[PublicKey]) -> Result<Self> {
        let key = Key::generate()?;
        Self::new(&key, key.certify_ca(&key.public())?, String::new(), hubs)
    }

    /// Decrypts the CA's key with a hub's node key.
    pub(crate) fn key(&self, hub: &Key) -> Result<Key> {
        hub.unseal(
            self.sealed
                .get(&hub.public())
                .context("this machine is not a hub")?,
        )
    }
}

/// What has replaced the root of `meridian init`, and the hubs' own CAs below it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    /// Under the root that clients trust.
    pub(crate) current: Option<SharedCa>,
    /// The root that clients trust too during a rotation, and alone afterwards.
    pub(crate) next: Option<SharedCa>,
    /// The certificate of `next` from the operator's CA.
    pub(crate) next_endorsement: String,
    /// The only root that etcd trusts.
    pub(crate) etcd: Option<SharedCa>,
    /// The one that a member trusts until it has restarted.
    pub(crate) former_etcd: Option<SharedCa>,
    /// The root of `meridian init`, and the last roots after it. Stored topology records are signed under them.
    pub(crate) retired: Vec<String>,
}

impl Authorities {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The CAs to which a certificate has a further path, after that to the clients' root.
    pub(crate) fn further(&self) -> impl Iterator<Item = &SharedCa> {
        [&self.next, &self.etcd, &self.former_etcd]
            .into_iter()
            .flatten()
    }

    /// Encrypts all keys for exactly these `hubs`. `own` is the node key of one that has them.
    pub(crate) fn share(&mut self, own: &Key, hubs: &[PublicKey]) -> Result<()> {
        let all = [
            &mut self.current,
            &mut self.next,
            &mut self.etcd,
            &mut self.former_etcd,
        ];
        for ca in all.into_iter().flatten() {
            for hub in hubs {
                if !ca.sealed.contains_key(hub) {
                    ca.sealed.insert(hub.clone(), ca.key(own)?.seal_for(hub)?);
                }
            }
            ca.sealed.retain(|hub, _| hubs.contains(hub));
        }
        Ok(())
    }

    /// Makes `next` the current CA, in place of the one under `root`.
    pub(crate) fn retire(&mut self, root: String) {
        self.current = self.next.take();
        self.retired.push(root);
        if self.retired.len() > RETIRED_MAX {
            self.retired.remove(1);
        }
    }

    /// Fails unless a machine's `chain` has a path to the clients' `root`, and to each further CA.
    pub(crate) fn check_paths(&self, chain: &str, root: &PublicKey) -> Result<()> {
        let names = issuer_names(chain)?;
        let mut wanted = self.further().map(|ca| &ca.public).chain([root]);
        // OpenSSL tries only the first path.
        let is_first = |ca: &SharedCa| names.get(1) == Some(&ca.public.ca_name("nodes"));
        ensure!(
            wanted.all(|key| names.contains(&key.ca_name("nodes")))
                && self.current.iter().all(is_first),
            "the installation has a new CA"
        );
        Ok(())
    }
}
