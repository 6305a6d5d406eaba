//! Gives a write its turn against the writes of other gateways, however much nearer to the home they are.
//!
//! A write that keeps losing stores a *claim* on what it has read. A new write of those keys first waits for the claims that
//! its replica has. It waits only once, so that a stream of claims cannot hold it back either.

use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use meridian_home::cluster::{Guard, WriteOp};
use meridian_keyspace::{LeaseId, Revision};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Store;
use crate::{catalog::Topic, error::Result, keys, model::to_json};

/// Enough for several round trips from any region. If the claimant dies, the other writes wait this long.
const CLAIM_TTL: Duration = Duration::from_secs(4);

/// A stored claim of this gateway.
pub(super) struct Claim {
    pub(super) lease: LeaseId,
    started: Instant,
}

impl Claim {
    pub(super) fn has_expired(&self) -> bool {
        self.started.elapsed() >= CLAIM_TTL
    }

    pub(super) fn deletion(&self) -> WriteOp {
        let key = keys::claim(self.lease).into();
        WriteOp::Delete { key }
    }
}

/// The keys that start with some bytes. It has only their hash, because a gateway may read claims without the right to
/// read those keys.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Claimed {
    #[serde(rename = "length")]
    length: usize,
    #[serde(rename = "hash")]
    hash: u32,
}

impl Claimed {
    fn new(prefix: &[u8]) -> Self {
        let hash = digest(&SHA256, prefix);
        let start = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        Self {
            length: prefix.len(),
            hash: u32::from_be_bytes(*start),
        }
    }

    fn of(guard: &Guard) -> Self {
        match guard {
            Guard::ModifiedAt { key, .. }
            | Guard::ModifiedSince { key, .. }
            | Guard::Value { key, .. } => Self::new(key),
            Guard::NotModifiedAfter { key, end, .. } => {
                let common = key.iter().zip(end).take_while(|(a, b)| a == b).count();
                Self::new(&key[..common])
            }
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        (key.get(..self.length)).is_some_and(|start| Self::new(start) == *self)
    }
}

impl Store {
    /// Stores a claim on the keys of `guards`, and returns its revision. `claim` is also set if the outcome is unknown.
    pub(super) async fn claim(
        &self,
        guards: &[Guard],
        claim: &mut Option<Claim>,
    ) -> Result<Revision> {
        let started = Instant::now();
        let lease = self.grant_lease(CLAIM_TTL).await?;
        *claim = Some(Claim { lease, started });
        let mut claimed: Vec<_> = guards.iter().map(Claimed::of).collect();
        claimed.dedup();
        let put = WriteOp::Put {
            key: keys::claim(lease).into(),
            value: to_json(&claimed).into(),
            lease,
        };
        let response = self.engine.cluster().transact(&[], &[put]).await?;
        Ok(response.header.revision)
    }

    /// Returns the keys of the claims that `ops` would violate.
    pub(super) fn claims_against(&self, ops: &[WriteOp]) -> Vec<Vec<u8>> {
        let mut claims = Vec::new();
        if let Some(replica) = self.engine.replica() {
            keys::scan(&replica, keys::CLAIMS.as_bytes(), |record| {
                // A claim without a lease, as an undo can leave it, would never end.
                claims.extend((!record.fields().lease.is_none()).then(|| record.clone()));
            });
        }
        claims.retain(|record| {
            let claimed: Vec<Claimed> =
                serde_json::from_slice(record.fields().value).unwrap_or_default();
            (claimed.iter()).any(|claimed| ops.iter().any(|op| claimed.contains(op.key())))
        });
        claims.iter().map(|record| record.key().to_vec()).collect()
    }

    /// Waits until the present claims against `ops` have ended.
    pub(super) async fn wait_for_claims(&self, ops: &[WriteOp]) {
        let waiter = self.catalog.waiter([Topic::Claims]);
        let claims = self.claims_against(ops);
        let exists = |key: &Vec<u8>| {
            let replica = self.engine.replica();
            replica.is_some_and(|replica| replica.read(|keys| keys.get(key).is_some()))
        };
        let waiting = async {
            while claims.iter().any(exists) {
                waiter.changed().await;
            }
        };
        // A failover extends leases.
        let _ = timeout(CLAIM_TTL, waiting).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_covers_the_keys_of_a_guard_without_naming_them() {
        let revision = Revision::ZERO;
        let key = Guard::ModifiedAt {
            key: "kv/secret".into(),
            revision,
        };
        let tree = Guard::NotModifiedAfter {
            key: "kv/secret/".into(),
            end: "kv/secret0".into(),
            revision,
        };
        for (guard, covered) in [(key, "kv/secret"), (tree, "kv/secret/a")] {
            let stored = String::from_utf8(to_json(&Claimed::of(&guard))).unwrap();
            assert!(!stored.contains("secret"));
            let claimed: Claimed = serde_json::from_str(&stored).unwrap();
            assert!(claimed.contains(covered.as_bytes()));
            assert!(!claimed.contains(b"kv/others/a") && !claimed.contains(b"kv"));
        }
    }
}
