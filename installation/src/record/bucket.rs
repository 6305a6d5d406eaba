//! The changes of the record (the installation's list of machines) that choose the arbiter's store: an etcd cluster of three
//! machines, or a bucket (decision 0055).
//!
//! The arbiter grants the home its lease (its time-limited right to serve), and two arbiters must never both grant a lease. So the
//! caller closes the arbiter in use before it stores any of these changes. This module does no I/O.

use meridian_site::BucketAddress;
use serde::{Deserialize, Serialize};

use super::Record;
use crate::keys::PublicKey;

/// The arbiter's object in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArbiterBucket {
    /// Where the bucket is.
    #[serde(rename = "address")]
    pub address: BucketAddress,
    /// The name of the object. The name is random, so that no other installation and no other generation uses the same object.
    #[serde(rename = "object")]
    pub object: String,
    /// The version of the record that has made this object the arbiter, or zero before that.
    #[serde(rename = "generation")]
    pub generation: i64,
}

impl ArbiterBucket {
    /// Chooses a new object in the bucket at `address`.
    pub(crate) fn new(address: BucketAddress) -> Self {
        Self {
            address,
            object: format!("meridian-arbiter-{:016x}", fastrand::u64(..)),
            generation: 0,
        }
    }
}

impl Record {
    /// Whether the home needs a lease.
    pub fn has_arbiter(&self) -> bool {
        self.arbiter_in_use().is_some()
    }

    /// Returns the generation of the cluster or of the bucket from which the home needs a lease.
    pub(crate) fn arbiter_in_use(&self) -> Option<i64> {
        match &self.bucket {
            Some(bucket) => Some(bucket.generation),
            None => self.uses_arbiter_cluster.then_some(self.arbiter_generation),
        }
    }

    /// Makes `bucket` the arbiter. The record's version must be new.
    pub(crate) fn use_bucket(&mut self, bucket: ArbiterBucket) {
        self.dissolve_arbiter_cluster();
        self.bucket = Some(ArbiterBucket {
            generation: self.version,
            ..bucket
        });
    }

    /// Makes the cluster the arbiter. All three of its members must be voters.
    pub(crate) fn use_arbiter_cluster(&mut self) {
        self.uses_arbiter_cluster = true;
        self.bucket = None;
    }

    /// Leaves the home without an arbiter until a new cluster has formed, if a cluster can form. The record's version must be new.
    pub(crate) fn drop_arbiter(&mut self, founder: &PublicKey, running: &[PublicKey]) {
        self.bucket = None;
        self.replace_arbiter(founder, running);
    }

    /// Stops using the bucket without having closed it. The home closes the bucket when it can.
    pub(super) fn abandon_bucket(&mut self) {
        if let Some(bucket) = self.bucket.take() {
            self.abandoned_bucket = Some(bucket);
        }
    }
}
