//! Estimates the permission checks that puts with a lease cause.
//!
//! Unless the user has the role `root`, etcd checks for each such put that the user may write every key of the lease
//! (`checkLeasePutsKeys`). It does so for both branches of a transaction, and applies no other write meanwhile.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use meridian_etcd_api::fields::Fields;
use meridian_keyspace::{LeaseId, Revision, SharedKeyspace};
use parking_lot::Mutex;
use tonic::Code;

use crate::{
    Call, CallError, Method, Outcome,
    call_class::DEPTH_MAX,
    operations::{bytes, number},
};

/// One check takes etcd 3.6 about 2.3 µs.
const CHECK_COST: u64 = 256;

/// The checks that one request may repeat. More would block etcd until its own timeout ends the request.
const REPEATED_CHECKS_MAX: u64 = 2 << 20;

/// How many finished calls are remembered for a replica that has stopped.
const FINISHED_MAX: usize = 4096;

/// The number of a call's puts with each lease.
#[derive(Clone, Default)]
pub(super) struct LeasedPuts(HashMap<LeaseId, u64>);

impl LeasedPuts {
    /// The numbers are the fields of etcd's `rpc.proto`, `v3lock.proto` and `v3election.proto`.
    pub(super) fn of(call: &Call) -> Self {
        let mut puts = Self::default();
        let message = &*call.message;
        match call.method {
            Method::KvPut => puts.add(number(message, 3)),
            Method::KvTxn => puts.add_transaction(message, DEPTH_MAX),
            Method::LockLock | Method::ElectionCampaign => puts.add(number(message, 2)),
            Method::ElectionProclaim => {
                for leader in Fields(message).repeated(1) {
                    puts.add(number(leader, 4));
                }
            }
            _ => {}
        }
        puts
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, lease: i64) {
        if lease != 0 {
            *self.0.entry(LeaseId::new(lease)).or_default() += 1;
        }
    }

    fn add_transaction(&mut self, transaction: &[u8], depth: u32) {
        let branch = |field| Fields(transaction).repeated(field);
        for operation in branch(2).chain(branch(3)) {
            self.add(number(bytes(operation, 2), 3));
            if depth > 0 {
                self.add_transaction(bytes(operation, 4), depth - 1);
            }
        }
    }
}

/// The puts that were sent to etcd, and that the replica does not show yet. Each may have added a key to its lease.
#[derive(Default)]
pub(super) struct PendingPuts {
    by_lease: HashMap<LeaseId, u64>,
    /// Those that etcd is done with, and the revision from which the replica shows them.
    finished: VecDeque<(Revision, LeasedPuts)>,
}

impl PendingPuts {
    /// Returns the cost of the checks for `puts`, if they were sent now.
    ///
    /// # Errors
    /// They would block etcd for many seconds.
    pub(super) fn cost(
        &mut self,
        puts: &LeasedPuts,
        replica: &SharedKeyspace,
    ) -> Result<u64, CallError> {
        self.forget_until(replica.revision());
        let mut checks = 0;
        let mut repeated = 0;
        for (lease, count) in &puts.0 {
            let stored = replica.read(|keyspace| keyspace.lease_len(*lease)) as u64;
            let keys = stored + self.by_lease.get(lease).unwrap_or(&0);
            checks += keys * count;
            repeated += keys * (count - 1);
        }
        if repeated > REPEATED_CHECKS_MAX {
            let text = "meridian: this transaction would block etcd, which checks all keys of a lease for each put \
                        with it. Use more leases with fewer keys each, or split the transaction";
            return Err(CallError::new(
                Code::ResourceExhausted,
                text,
                Outcome::NotSent,
            ));
        }
        Ok(checks * CHECK_COST)
    }

    fn forget_until(&mut self, shown: Revision) {
        while let Some((revision, puts)) = self.finished.front()
            && (*revision <= shown || self.finished.len() > FINISHED_MAX)
        {
            for (lease, count) in &puts.0 {
                let left = self.by_lease.remove(lease).unwrap_or(*count) - count;
                if left > 0 {
                    self.by_lease.insert(*lease, left);
                }
            }
            self.finished.pop_front();
        }
    }
}

/// Counts a call's puts as pending until it is dropped, and then until the replica has reached `written`.
pub(super) struct SentPuts {
    pending: Arc<Mutex<PendingPuts>>,
    puts: LeasedPuts,
    pub(super) written: Revision,
}

impl SentPuts {
    pub(super) fn new(pending: Arc<Mutex<PendingPuts>>, puts: LeasedPuts) -> Self {
        for (lease, count) in &puts.0 {
            *pending.lock().by_lease.entry(*lease).or_default() += count;
        }
        Self {
            pending,
            puts,
            written: Revision::ZERO,
        }
    }
}

impl Drop for SentPuts {
    fn drop(&mut self) {
        let puts = std::mem::take(&mut self.puts);
        self.pending.lock().finished.push_back((self.written, puts));
    }
}
