//! The keyspace and leases in memory: the state that readers see, and the writer's pending state.

use std::{sync::Arc, time::Duration};

use meridian_etcd_api::EtcdError;
use meridian_home::ResponseHeader;
use meridian_keyspace::{
    Change, Commit, KeyRange, Keyspace, LeaseId, Revision, SharedKeyspace,
    lease::Leases,
    txn::{DeleteOp, Op, Txn},
};
use meridian_runtime::Watermark;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::disk::Mutation;

const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// etcd's limits. The minimum is 1.5 election timeouts, rounded up.
const TTL_SECS_MIN: i64 = 2;
const TTL_SECS_MAX: i64 = 9_000_000_000;

/// The stored state. A write is acknowledged only after it appears here, so all reads are linearizable.
pub(super) struct CommittedState {
    pub(super) identity: ResponseHeader,
    pub(super) keyspace: Arc<SharedKeyspace>,
    pub(super) leases: Mutex<Leases>,
    /// The revision of `keyspace`, to wait on.
    pub(super) watermark: Watermark,
    /// Wakes the expiry task.
    pub(super) lease_granted: Notify,
    started: Instant,
}

impl CommittedState {
    pub(super) fn new(
        identity: ResponseHeader,
        keyspace: Arc<SharedKeyspace>,
        leases: Leases,
    ) -> Self {
        let watermark = Watermark::new(keyspace.revision().get());
        Self {
            identity,
            keyspace,
            leases: Mutex::new(leases),
            watermark,
            lease_granted: Notify::new(),
            started: Instant::now(),
        }
    }

    pub(super) fn lease_clock(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn instant_of(&self, at: Duration) -> Instant {
        self.started
            .checked_add(at)
            .unwrap_or_else(|| self.started + LONG_TIMEOUT)
    }

    pub(super) fn header(&self) -> ResponseHeader {
        self.header_at(self.keyspace.revision())
    }

    pub(super) fn header_at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            revision,
            ..self.identity
        }
    }

    /// Applies mutations that the disk has.
    pub(super) fn publish(&self, mutations: &[Mutation]) {
        for mutation in mutations {
            match mutation {
                Mutation::Commit(change) => {
                    self.keyspace
                        .apply(Commit::from(&**change))
                        .expect("the writer publishes revisions in order");
                    update_attachments(&mut self.leases.lock(), change);
                }
                Mutation::Grant { id, ttl_secs } => {
                    let now = self.lease_clock();
                    let granted = self.leases.lock().grant(*id, *ttl_secs, now);
                    granted.expect("the writer grants free ids only");
                    self.lease_granted.notify_one();
                }
                Mutation::Revoke(id) => {
                    self.leases.lock().revoke(*id);
                }
                Mutation::Compact(revision) => self.keyspace.compact(Revision::new(*revision)),
            }
        }
        self.watermark.advance(self.keyspace.revision().get());
    }

    /// Waits for `revision` without a timeout.
    pub(super) async fn wait_for(&self, revision: Revision) {
        while self
            .watermark
            .wait_for(revision.get(), Instant::now() + LONG_TIMEOUT)
            .await
            .is_err()
        {}
    }
}

pub(super) fn update_attachments(leases: &mut Leases, change: &Change) {
    for event in &change.events {
        let fields = event.record.fields();
        if fields.lease.is_none() {
            leases.detach(fields.key);
        } else {
            attach(leases, fields.key, fields.lease);
        }
    }
}

/// The lease always exists: a put checks that, and a revocation deletes the lease's keys first.
pub(super) fn attach(leases: &mut Leases, key: &[u8], lease: LeaseId) {
    leases
        .attach(key, lease)
        .expect("a key in the keyspace has a lease that exists");
}

pub(super) struct TxnOutput {
    pub(super) response: meridian_keyspace::txn::TxnResult,
    pub(super) revision: Revision,
}

/// The writer's state, including changes that are not stored yet. It does not track lease expiry.
pub(super) struct PendingState {
    keyspace: Keyspace,
    leases: Leases,
    compacted: i64,
    mutations: Vec<Mutation>,
}

impl PendingState {
    pub(super) fn new(keyspace: Keyspace, leases: Leases, compacted: i64) -> Self {
        Self {
            keyspace,
            leases,
            compacted,
            mutations: Vec::new(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.keyspace.revision()
    }

    pub(super) fn take_mutations(&mut self) -> Vec<Mutation> {
        std::mem::take(&mut self.mutations)
    }

    /// Like etcd, checks a plain put's lease before its key. A transaction checks the key first.
    pub(super) fn execute_single(&mut self, op: Op) -> Result<TxnOutput, EtcdError> {
        if let Op::Put(put) = &op
            && !put.lease.is_none()
            && !self.leases.exists(put.lease)
        {
            return Err(EtcdError::LEASE_NOT_FOUND);
        }
        self.transact(&single_op(op))
    }

    pub(super) fn transact(&mut self, txn: &Txn) -> Result<TxnOutput, EtcdError> {
        let leases = &self.leases;
        let (response, change) = self
            .keyspace
            .transact(txn, &|id| leases.exists(id))
            .map_err(EtcdError::from)?;
        if let Some(change) = change {
            self.record(change);
        }
        Ok(TxnOutput {
            response,
            revision: self.revision(),
        })
    }

    pub(super) fn compact(&mut self, revision: i64) -> Result<Revision, EtcdError> {
        if revision <= self.compacted {
            return Err(EtcdError::COMPACTED);
        }
        if revision > self.revision().get() {
            return Err(EtcdError::FUTURE_REVISION);
        }
        self.compacted = revision;
        self.keyspace.compact(Revision::new(revision));
        self.mutations.push(Mutation::Compact(revision));
        Ok(self.revision())
    }

    /// Grants a lease and returns its id and TTL. An id of zero selects an unused one.
    pub(super) fn grant(
        &mut self,
        id: LeaseId,
        ttl_secs: i64,
    ) -> Result<(LeaseId, i64), EtcdError> {
        if ttl_secs > TTL_SECS_MAX {
            return Err(EtcdError::LEASE_TTL_TOO_LARGE);
        }
        let id = if id.is_none() { self.free_id() } else { id };
        let ttl_secs = ttl_secs.max(TTL_SECS_MIN);
        self.leases
            .grant(id, ttl_secs, Duration::ZERO)
            .map_err(|_| EtcdError::LEASE_EXISTS)?;
        self.mutations.push(Mutation::Grant { id, ttl_secs });
        Ok((id, ttl_secs))
    }

    /// Ends a lease and deletes its keys, in key order, in one revision.
    pub(super) fn revoke(&mut self, id: LeaseId) -> Result<Revision, EtcdError> {
        if !self.leases.exists(id) {
            return Err(EtcdError::LEASE_NOT_FOUND);
        }
        let deletes = self.leases.keys(id).map(|key| {
            Op::Delete(DeleteOp {
                range: KeyRange::from_wire(key, &[]),
                prev_kv: false,
            })
        });
        let txn = Txn {
            compare: Vec::new(),
            success: deletes.collect(),
            failure: Vec::new(),
        };
        self.transact(&txn)?;
        self.leases.revoke(id);
        self.mutations.push(Mutation::Revoke(id));
        Ok(self.revision())
    }

    fn record(&mut self, change: Arc<Change>) {
        update_attachments(&mut self.leases, &change);
        self.mutations.push(Mutation::Commit(change));
    }

    fn free_id(&self) -> LeaseId {
        std::iter::repeat_with(|| LeaseId::new(fastrand::i64(1..)))
            .find(|id| !self.leases.exists(*id))
            .expect("2^63 ids outnumber the leases in memory")
    }
}

pub(super) fn single_op(op: Op) -> Txn {
    Txn {
        compare: Vec::new(),
        success: vec![op],
        failure: Vec::new(),
    }
}
