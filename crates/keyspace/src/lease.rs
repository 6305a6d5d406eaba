//! Leases, their expiry times and their keys.
//!
//! The caller supplies the time, as a duration since any fixed origin. It also chooses lease ids,
//! limits TTLs, and deletes the keys of a revoked lease.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use crate::LeaseId;

/// The leases of one keyspace.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    by_key: HashMap<Arc<[u8]>, LeaseId>,
    by_expiry: BTreeSet<(Duration, LeaseId)>,
}

#[derive(Clone, Debug)]
struct Lease {
    granted: Duration,
    expires_at: Duration,
    keys: BTreeSet<Arc<[u8]>>,
}

/// The lease id is already in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("lease {0} already exists")]
pub struct LeaseExists(pub LeaseId);

/// The lease does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("lease {0} not found")]
pub struct LeaseNotFound(pub LeaseId);

impl Leases {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Grants a lease that expires `ttl_secs` after `now`. A negative TTL counts as zero.
    pub fn grant(&mut self, id: LeaseId, ttl_secs: i64, now: Duration) -> Result<(), LeaseExists> {
        if self.exists(id) {
            return Err(LeaseExists(id));
        }
        let granted = Duration::from_secs(u64::try_from(ttl_secs).unwrap_or(0));
        let expires_at = now.saturating_add(granted);
        self.leases.insert(
            id,
            Lease {
                granted,
                expires_at,
                keys: BTreeSet::new(),
            },
        );
        self.by_expiry.insert((expires_at, id));
        Ok(())
    }

    /// Removes a lease and returns its keys in order.
    pub fn revoke(&mut self, id: LeaseId) -> Option<Vec<Arc<[u8]>>> {
        let lease = self.leases.remove(&id)?;
        self.by_expiry.remove(&(lease.expires_at, id));
        for key in &lease.keys {
            self.by_key.remove(key);
        }
        Some(lease.keys.into_iter().collect())
    }

    /// Restarts the lease's TTL and returns it in seconds. An expired lease cannot be renewed.
    pub fn renew(&mut self, id: LeaseId, now: Duration) -> Option<i64> {
        let lease = self
            .leases
            .get_mut(&id)
            .filter(|lease| lease.expires_at > now)?;
        self.by_expiry.remove(&(lease.expires_at, id));
        lease.expires_at = now.saturating_add(lease.granted);
        self.by_expiry.insert((lease.expires_at, id));
        Some(seconds(lease.granted))
    }

    /// Moves `key` to the lease `id`. Changes nothing on error.
    pub fn attach(&mut self, key: &[u8], id: LeaseId) -> Result<(), LeaseNotFound> {
        if !self.exists(id) {
            return Err(LeaseNotFound(id));
        }
        if self.lease_of(key) == Some(id) {
            return Ok(());
        }
        self.detach(key);
        let key: Arc<[u8]> = key.into();
        let lease = self.leases.get_mut(&id).expect("looked up above");
        lease.keys.insert(Arc::clone(&key));
        self.by_key.insert(key, id);
        Ok(())
    }

    /// Detaches `key` from its lease, if it has one.
    pub fn detach(&mut self, key: &[u8]) {
        if let Some(id) = self.by_key.remove(key) {
            let lease = self
                .leases
                .get_mut(&id)
                .expect("keys are attached to leases that exist");
            lease.keys.remove(key);
        }
    }

    fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        self.by_key.get(key).copied()
    }

    /// Returns whether the lease exists. An expired lease exists until it is revoked.
    pub fn exists(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the time until the lease expires, or zero if it has expired.
    pub fn remaining(&self, id: LeaseId, now: Duration) -> Option<Duration> {
        self.leases
            .get(&id)
            .map(|lease| lease.expires_at.saturating_sub(now))
    }

    /// Returns the granted TTL in seconds.
    pub fn granted(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(&id).map(|lease| seconds(lease.granted))
    }

    /// Returns the lease's keys in order.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.leases
            .get(&id)
            .into_iter()
            .flat_map(|lease| lease.keys.iter().map(AsRef::as_ref))
    }

    /// Returns all lease ids in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = LeaseId> {
        self.leases.keys().copied()
    }

    /// Returns the leases that have expired but are not yet revoked, oldest first.
    pub fn expired(&self, now: Duration) -> Vec<LeaseId> {
        self.by_expiry
            .iter()
            .take_while(|(at, _)| *at <= now)
            .map(|(_, id)| *id)
            .collect()
    }

    /// Returns the earliest expiry time, which may be in the past.
    pub fn next_expiry(&self) -> Option<Duration> {
        self.by_expiry.first().map(|(at, _)| *at)
    }
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).expect("the TTL was converted from an i64")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Grant(i64, i64),
        Revoke(i64),
        Renew(i64),
        Attach(u8, i64),
        Detach(u8),
        AdvanceClock(u64),
        Sweep,
    }

    fn step() -> impl Strategy<Value = Step> {
        let id = 1i64..5;
        let key = b'a'..=b'e';
        prop_oneof![
            (id.clone(), -1i64..20).prop_map(|(id, ttl)| Step::Grant(id, ttl)),
            id.clone().prop_map(Step::Revoke),
            id.clone().prop_map(Step::Renew),
            (key.clone(), id).prop_map(|(key, id)| Step::Attach(key, id)),
            key.prop_map(Step::Detach),
            (0u64..8).prop_map(Step::AdvanceClock),
            Just(Step::Sweep),
        ]
    }

    /// The TTL and expiry time of each lease in seconds, and the lease of each key.
    #[derive(Default)]
    struct Model {
        leases: BTreeMap<i64, (u64, u64)>,
        keys: BTreeMap<u8, i64>,
    }

    impl Model {
        fn keys_of(&self, id: i64) -> Vec<Vec<u8>> {
            self.keys
                .iter()
                .filter(|(_, lease)| **lease == id)
                .map(|(key, _)| vec![*key])
                .collect()
        }

        fn revoke(&mut self, id: i64) -> Option<Vec<Vec<u8>>> {
            self.leases.remove(&id)?;
            let keys = self.keys_of(id);
            self.keys.retain(|_, lease| *lease != id);
            Some(keys)
        }
    }

    fn revoke(leases: &mut Leases, id: i64) -> Option<Vec<Vec<u8>>> {
        leases
            .revoke(LeaseId::new(id))
            .map(|keys| keys.iter().map(|key| key.to_vec()).collect())
    }

    fn apply(leases: &mut Leases, model: &mut Model, step: &Step, now: &mut u64) {
        let at = Duration::from_secs(*now);
        match *step {
            Step::Grant(number, ttl) => {
                let id = LeaseId::new(number);
                let granted = leases.grant(id, ttl, at);
                let ttl = ttl.max(0) as u64;
                let free = !model.leases.contains_key(&number);
                assert_eq!(granted, if free { Ok(()) } else { Err(LeaseExists(id)) });
                model.leases.entry(number).or_insert((ttl, *now + ttl));
            }
            Step::Revoke(id) => assert_eq!(revoke(leases, id), model.revoke(id)),
            Step::Renew(id) => {
                let expected = model
                    .leases
                    .get_mut(&id)
                    .filter(|(_, expiry)| *expiry > *now)
                    .map(|lease| {
                        lease.1 = *now + lease.0;
                        lease.0 as i64
                    });
                assert_eq!(leases.renew(LeaseId::new(id), at), expected);
            }
            Step::Attach(key, number) => {
                let id = LeaseId::new(number);
                if model.leases.contains_key(&number) {
                    assert_eq!(leases.attach(&[key], id), Ok(()));
                    model.keys.insert(key, number);
                } else {
                    assert_eq!(leases.attach(&[key], id), Err(LeaseNotFound(id)));
                }
            }
            Step::Detach(key) => {
                leases.detach(&[key]);
                model.keys.remove(&key);
            }
            Step::AdvanceClock(secs) => *now += secs,
            Step::Sweep => {
                let mut due: Vec<(u64, i64)> = model
                    .leases
                    .iter()
                    .filter(|(_, (_, expiry))| *expiry <= *now)
                    .map(|(id, (_, expiry))| (*expiry, *id))
                    .collect();
                due.sort_unstable();
                let expired: Vec<i64> = leases.expired(at).iter().map(|id| id.get()).collect();
                assert_eq!(expired, due.iter().map(|(_, id)| *id).collect::<Vec<_>>());
                for id in expired {
                    assert_eq!(revoke(leases, id), model.revoke(id));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn leases_match_the_model(steps in prop::collection::vec(step(), 1..150)) {
            let mut leases = Leases::new();
            let mut model = Model::default();
            let mut now = 0;
            for step in &steps {
                apply(&mut leases, &mut model, step, &mut now);
                prop_assert!(leases.ids().map(LeaseId::get).eq(model.leases.keys().copied()));
                let first = model.leases.values().map(|(_, expiry)| Duration::from_secs(*expiry)).min();
                prop_assert_eq!(leases.next_expiry(), first);
                for (number, (ttl, expiry)) in &model.leases {
                    let id = LeaseId::new(*number);
                    prop_assert_eq!(leases.granted(id), Some(*ttl as i64));
                    let left = Duration::from_secs(expiry.saturating_sub(now));
                    prop_assert_eq!(leases.remaining(id, Duration::from_secs(now)), Some(left));
                    let keys: Vec<Vec<u8>> = leases.keys(id).map(<[u8]>::to_vec).collect();
                    prop_assert_eq!(keys, model.keys_of(*number));
                }
                for key in b'a'..=b'e' {
                    let lease = model.keys.get(&key).map(|id| LeaseId::new(*id));
                    prop_assert_eq!(leases.lease_of(&[key]), lease);
                }
            }
        }
    }
}
