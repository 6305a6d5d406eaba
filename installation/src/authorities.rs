//! The certificate authorities (CAs) that all hubs share, and that can be replaced (decision 0040).
//!
//! An installation starts with the root CA of `meridian init`. That root has to be replaceable, because a removed hub still
//! has CA keys on its disk. The record (the list of machines that every node has) therefore contains the newer CAs, with
//! each private key encrypted for each hub. Clients and etcd trust separate roots, so etcd's root can change without
//! affecting clients.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::keys::{Key, PublicKey, issuer_names};

/// How many retired roots the links still accept, including the installation's first root.
const RETIRED_MAX: usize = 8;

/// A CA whose key every hub can decrypt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedCa {
    #[serde(rename = "public")]
    pub(crate) public: PublicKey,
    /// The certificate of the CA's root, which may be the CA's own certificate.
    #[serde(rename = "root")]
    pub(crate) root: String,
    /// The CA's certificate chain without the root.
    #[serde(rename = "issuers")]
    pub(crate) issuers: String,
    /// The CA's private key, encrypted for each hub.
    #[serde(rename = "sealed")]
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

/// The CAs that have replaced the root of `meridian init` and the hubs' own CAs below that root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    /// The CA that issues certificates under the root that clients trust.
    #[serde(rename = "current")]
    pub(crate) current: Option<SharedCa>,
    /// The new root. During a rotation clients trust both roots, and afterwards only this root.
    #[serde(rename = "next")]
    pub(crate) next: Option<SharedCa>,
    /// The certificate of `next` from the operator's CA.
    #[serde(rename = "next_endorsement")]
    pub(crate) next_endorsement: String,
    /// The only root that etcd trusts.
    #[serde(rename = "etcd")]
    pub(crate) etcd: Option<SharedCa>,
    /// etcd's previous root, which a member trusts until it has restarted.
    #[serde(rename = "former_etcd")]
    pub(crate) former_etcd: Option<SharedCa>,
    /// The root of `meridian init`, and the most recently retired roots. Stored topology records were signed under these roots.
    #[serde(rename = "retired")]
    pub(crate) retired: Vec<String>,
}

impl Authorities {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The CAs to which each certificate needs a further path, in addition to its path to the clients' root.
    pub(crate) fn further(&self) -> impl Iterator<Item = &SharedCa> {
        [&self.next, &self.etcd, &self.former_etcd]
            .into_iter()
            .flatten()
    }

    /// Encrypts all CA keys for exactly these `hubs`. `own` is the node key of a hub that can already decrypt them.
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

    /// Makes `next` the current CA, and adds the former `root` to the retired roots.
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
        // The path to the clients' root must come first, because OpenSSL tries only the first path.
        let is_first = |ca: &SharedCa| names.get(1) == Some(&ca.public.ca_name("nodes"));
        ensure!(
            wanted.all(|key| names.contains(&key.ca_name("nodes")))
                && self.current.iter().all(is_first),
            "the installation has a new CA"
        );
        Ok(())
    }
}
