//! The writer's own keyspace, one batch ahead of what readers see.
//!
//! Owns the evaluation of writes: each on top of those before it, durable or not. Invariant: every
//! change made here is among the steps handed out, in order. It writes no disk and answers nobody.

use meridian_etcd_api::EtcdError;
use meridian_keyspace::{
    Change, KeyRange, Keyspace, LeaseId, Revision,
    lease::Leases,
    txn::{DeleteOp, Op, Txn},
};
use std::{sync::Arc, time::Duration};

use super::{
    disk::Mutation,
    job::{Granted, AppliedTxn},
    published::update_attachments,
};

/// etcd's bounds on a TTL, in seconds: the least is one and a half election timeouts of a second,
/// rounded up.
const TTL_SECS_MIN: i64 = 2;
const TTL_SECS_MAX: i64 = 9_000_000_000;

/// Time stands still here: only which leases exist matters.
const NO_TIME: Duration = Duration::ZERO;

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

    /// The steps since the last call, in order.
    pub(super) fn take_mutations(&mut self) -> Vec<Mutation> {
        std::mem::take(&mut self.mutations)
    }

    /// One operation outside any transaction. A put's lease is looked at before its key, as etcd
    /// does; inside a transaction it is the other way round.
    pub(super) fn single(&mut self, op: Op) -> Result<AppliedTxn, EtcdError> {
        if let Op::Put(put) = &op
            && !put.lease.is_none()
            && !self.leases.exists(put.lease)
        {
            return Err(EtcdError::LEASE_NOT_FOUND);
        }
        self.transact(&single_op(op))
    }

    pub(super) fn transact(&mut self, txn: &Txn) -> Result<AppliedTxn, EtcdError> {
        let leases = &self.leases;
        let (answer, change) = self
            .keyspace
            .transact(txn, &|id| leases.exists(id))
            .map_err(EtcdError::from)?;
        if let Some(change) = change {
            self.record(change);
        }
        Ok(AppliedTxn {
            response: answer,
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

    /// Grants a lease; id zero takes a free one.
    pub(super) fn grant(&mut self, id: LeaseId, ttl_secs: i64) -> Result<Granted, EtcdError> {
        if ttl_secs > TTL_SECS_MAX {
            return Err(EtcdError::LEASE_TTL_TOO_LARGE);
        }
        let id = if id.is_none() { self.free_id() } else { id };
        let ttl_secs = ttl_secs.max(TTL_SECS_MIN);
        self.leases
            .grant(id, ttl_secs, NO_TIME)
            .map_err(|_| EtcdError::LEASE_EXISTS)?;
        self.mutations.push(Mutation::Grant { id, ttl_secs });
        Ok(Granted {
            id,
            ttl_secs,
            revision: self.revision(),
        })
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

    pub(super) fn expire(&mut self, ids: &[LeaseId]) -> Result<Revision, EtcdError> {
        for id in ids {
            if self.leases.exists(*id) {
                self.revoke(*id)?;
            }
        }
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

/// The transaction that does just `op`.
pub(super) fn single_op(op: Op) -> Txn {
    Txn {
        compare: Vec::new(),
        success: vec![op],
        failure: Vec::new(),
    }
}
