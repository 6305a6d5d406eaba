//! Detects writes that bypass the hub, by comparing the revision log with the responses to its calls.
//!
//! A successful write costs one atomic operation. Unmatched revisions are sampled into bounded queues.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    time::Duration,
};

use meridian_etcd_api::{
    Method,
    fields::{Fields, header_revision},
};
use meridian_keyspace::{Commit, Record, Revision};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{CallError, Reply};

/// How long a direct write is reported.
pub const DIRECT_WRITE_WINDOW: Duration = Duration::from_secs(300);

/// Maximum time between a write's appearance in the log and its response.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How far apart in time a call with an unknown outcome and its revision can be.
const UNKNOWN_OUTCOME_WINDOW: Duration = Duration::from_secs(30);

const ACKNOWLEDGED_SLOTS: u64 = 1 << 15;
const PENDING_MAX: usize = 256;
const SAMPLES_MAX: usize = 256;
const UNKNOWN_OUTCOMES_MAX: usize = 4096;
const KEY_BYTES_MAX: usize = 1024;
const TXN_DEPTH_MAX: u32 = 16;

// Protobuf field numbers, named after their message and field.
const DELETE_DELETED: u32 = 2;
const TXN_RESPONSES: u32 = 3;
const OP_PUT: u32 = 2;
const OP_DELETE: u32 = 3;
const OP_TXN: u32 = 4;

/// A revision that no call through the hub created.
#[derive(Clone, Debug)]
pub struct DirectWrite {
    /// The revision.
    pub revision: Revision,
    /// One of its keys, truncated to 1 KiB.
    pub key: Vec<u8>,
    /// Whether it only deleted keys. A lease expiry looks the same in the log.
    pub is_delete: bool,
    /// When it appeared in the log.
    pub time: Instant,
}

/// Finds the revisions that no call through the hub created.
pub struct WriteAudit {
    /// Revisions from write responses, indexed by revision modulo the length.
    acknowledged: Box<[AtomicI64]>,
    /// Whether a Lock or Campaign call was forwarded. Their responses do not name the revision of their key.
    forwards_locks: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last revision examined; none until the cluster's revision has been read.
    position: Option<Revision>,
    /// One record of each revision whose response may still arrive.
    pending: VecDeque<(Instant, Record)>,
    puts: VecDeque<DirectWrite>,
    /// Separate from `puts`, so that expiring leases cannot displace sampled puts.
    deletes: VecDeque<DirectWrite>,
    /// For each call with an unknown outcome, the time from its end to the end of the outage that may have delayed it.
    /// Such a call may have created a revision, so the report omits up to one put and one delete for each of them.
    unknown: VecDeque<RangeInclusive<Instant>>,
    /// When the log last had a new revision.
    last_commit: Option<Instant>,
}

/// A write in flight. Dropping it unfinished records an unknown outcome.
pub struct InFlightWrite<'a> {
    audit: &'a WriteAudit,
    method: Method,
    is_outcome_known: bool,
}

impl Default for WriteAudit {
    fn default() -> Self {
        Self {
            acknowledged: (0..ACKNOWLEDGED_SLOTS).map(|_| AtomicI64::new(0)).collect(),
            forwards_locks: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }
}

impl WriteAudit {
    /// Returns the last revision examined, or the maximum revision before the audit has started.
    pub fn position(&self) -> Revision {
        self.state
            .lock()
            .position
            .unwrap_or(Revision::new(i64::MAX))
    }

    /// Discards all findings and examines the revisions after `revision`.
    pub fn restart(&self, revision: Revision) {
        let mut state = self.state.lock();
        if state.position.is_some() {
            self.acknowledged
                .iter()
                .for_each(|slot| slot.store(0, Relaxed));
        }
        *state = State {
            position: Some(revision),
            ..State::default()
        };
    }

    /// Registers a call that is about to be sent, if it can create a revision.
    pub fn begin(&self, method: Method) -> Option<InFlightWrite<'_>> {
        match method {
            Method::KvPut
            | Method::KvDeleteRange
            | Method::KvTxn
            | Method::LockUnlock
            | Method::ElectionProclaim
            | Method::ElectionResign => Some(InFlightWrite {
                audit: self,
                method,
                is_outcome_known: false,
            }),
            Method::LockLock | Method::ElectionCampaign => {
                self.forwards_locks.store(true, Relaxed);
                None
            }
            _ => None,
        }
    }

    /// Notes that the cluster's log has been opened again. After an outage of any length, etcd applies the proposals
    /// that its members had stored, so the calls that failed when the log stopped may create their revisions now.
    pub fn resume(&self) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let last_commit = state.last_commit;
        for call in &mut state.unknown {
            if last_commit.is_none_or(|time| time <= *call.end() + UNKNOWN_OUTCOME_WINDOW) {
                *call = *call.start()..=now;
            }
        }
    }

    /// Examines the next commits of the cluster's log.
    pub fn observe(&self, commits: &[Commit]) {
        let now = Instant::now();
        let mut state = self.state.lock();
        self.settle(&mut state, now);
        for commit in commits {
            if state
                .position
                .is_none_or(|position| commit.revision <= position)
            {
                continue;
            }
            state.position = Some(commit.revision);
            state.last_commit = Some(now);
            if state.pending.len() == PENDING_MAX
                || self.is_acknowledged(commit.revision)
                || commit.records.iter().any(is_site_record)
            {
                continue;
            }
            let put = commit.records.iter().find(|record| !record.is_tombstone());
            if let Some(record) = put.or(commit.records.first()) {
                state.pending.push_back((now, record.clone()));
            }
        }
    }

    /// Returns a sample of the recent direct writes, oldest first. Waits up to a second for responses in flight.
    pub async fn report(&self) -> Vec<DirectWrite> {
        let start = Instant::now();
        loop {
            if let Some(writes) = self.report_if_settled(start) {
                return writes;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn report_if_settled(&self, until: Instant) -> Option<Vec<DirectWrite>> {
        let mut state = self.state.lock();
        self.settle(&mut state, Instant::now());
        if state
            .pending
            .front()
            .is_some_and(|(time, _)| *time <= until)
        {
            return None;
        }
        let mut writes = Vec::new();
        for samples in [&state.puts, &state.deletes] {
            let mut unknown = state.unknown.iter().peekable();
            for write in samples
                .iter()
                .filter(|write| write.time.elapsed() < DIRECT_WRITE_WINDOW)
            {
                while unknown
                    .next_if(|call| *call.end() + UNKNOWN_OUTCOME_WINDOW < write.time)
                    .is_some()
                {}
                if unknown
                    .next_if(|call| *call.start() <= write.time + UNKNOWN_OUTCOME_WINDOW)
                    .is_none()
                {
                    writes.push(write.clone());
                }
            }
        }
        writes.sort_by_key(|write| write.revision);
        Some(writes)
    }

    /// Drops the revisions whose responses have arrived, and samples those whose responses are overdue.
    fn settle(&self, state: &mut State, now: Instant) {
        state
            .pending
            .retain(|(_, record)| !self.is_acknowledged(record.mod_revision()));
        for samples in [&mut state.puts, &mut state.deletes] {
            samples.retain(|write| self.slot(write.revision).load(Relaxed) != write.revision.get());
        }
        while let Some((time, record)) = state
            .pending
            .pop_front_if(|(time, _)| *time + RESPONSE_DELAY_MAX <= now)
        {
            if self.forwards_locks.load(Relaxed) && is_lock_key(&record) {
                continue;
            }
            let is_delete = record.is_tombstone();
            let key = record.key().iter().copied().take(KEY_BYTES_MAX).collect();
            let samples = if is_delete {
                &mut state.deletes
            } else {
                &mut state.puts
            };
            let write = DirectWrite {
                revision: record.mod_revision(),
                key,
                is_delete,
                time,
            };
            push_bounded(samples, write, SAMPLES_MAX);
        }
    }

    /// Whether a write response carried `revision`. Also returns true if a later revision has reused the slot.
    fn is_acknowledged(&self, revision: Revision) -> bool {
        self.slot(revision).load(Relaxed) >= revision.get()
    }

    fn slot(&self, revision: Revision) -> &AtomicI64 {
        &self.acknowledged[(revision.get().unsigned_abs() % ACKNOWLEDGED_SLOTS) as usize]
    }
}

impl InFlightWrite<'_> {
    /// Records the response.
    pub fn finish(mut self, outcome: &Result<Reply, CallError>) {
        self.is_outcome_known = outcome.as_ref().err().is_none_or(CallError::is_final);
        if let Ok(reply) = outcome
            && let Some(revision) = created_revision(self.method, &reply.message)
        {
            self.audit.slot(revision).fetch_max(revision.get(), Relaxed);
        }
    }
}

impl Drop for InFlightWrite<'_> {
    fn drop(&mut self) {
        if !self.is_outcome_known {
            let mut state = self.audit.state.lock();
            let now = Instant::now();
            push_bounded(&mut state.unknown, now..=now, UNKNOWN_OUTCOMES_MAX);
        }
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max: usize) {
    if queue.len() == max {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Whether this is a key that a site writes to its own cluster, bypassing the hub by design. Returns false
/// for a logical mirror's checkpoint, so that the audit reports a logical mirror that writes to the home.
fn is_site_record(record: &Record) -> bool {
    record
        .key()
        .strip_prefix(b"meridian/v1/")
        .is_some_and(|name| {
            name == b"topology"
                || name.starts_with(b"mirror/") && !name.starts_with(b"mirror/logical/")
        })
}

/// etcd names the key of a lock or election after its lease.
fn is_lock_key(record: &Record) -> bool {
    let lease = record.fields().lease;
    !lease.is_none()
        && record
            .key()
            .ends_with(format!("{:x}", lease.get().unsigned_abs()).as_bytes())
}

/// Returns the revision that a call created, or `None` if the call changed nothing. In that case the response
/// header has another writer's revision.
pub fn created_revision(method: Method, response: &[u8]) -> Option<Revision> {
    let has_written = match method {
        Method::KvDeleteRange => has_deleted(response),
        Method::KvTxn => txn_has_written(response, TXN_DEPTH_MAX),
        _ => true,
    };
    if has_written {
        header_revision(response)
    } else {
        None
    }
}

fn txn_has_written(response: &[u8], depth: u32) -> bool {
    Fields(response).repeated(TXN_RESPONSES).any(|op| {
        let field = |number| Fields(op).bytes(number);
        field(OP_PUT).is_some()
            || field(OP_DELETE).is_some_and(has_deleted)
            || field(OP_TXN).is_some_and(|txn| depth == 0 || txn_has_written(txn, depth - 1))
    })
}

fn has_deleted(response: &[u8]) -> bool {
    Fields(response).varint(DELETE_DELETED).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTAGE: Duration = Duration::from_secs(65);

    fn commit(revision: i64) -> Commit {
        let revision = Revision::new(revision);
        let record = Record::new(meridian_keyspace::record::Fields {
            key: b"key",
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..Default::default()
        });
        Commit {
            revision,
            records: vec![record],
        }
    }

    fn audit_with_an_unknown_outcome() -> WriteAudit {
        let audit = WriteAudit::default();
        audit.restart(Revision::new(1));
        drop(audit.begin(Method::KvPut));
        audit
    }

    async fn direct_revisions(audit: &WriteAudit) -> Vec<i64> {
        let writes = audit.report().await;
        writes.iter().map(|write| write.revision.get()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_etcd_applies_after_a_long_outage_is_not_direct() {
        let audit = audit_with_an_unknown_outcome();
        sleep(OUTAGE).await;
        audit.resume();
        audit.observe(&[commit(2), commit(3)]);
        assert_eq!(direct_revisions(&audit).await, [3]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_unknown_outcome_hides_no_write_while_the_log_flows() {
        let audit = audit_with_an_unknown_outcome();
        sleep(OUTAGE).await;
        audit.observe(&[commit(2)]);
        sleep(OUTAGE).await;
        audit.resume();
        audit.observe(&[commit(3)]);
        assert_eq!(direct_revisions(&audit).await, [2, 3]);
    }
}
