//! Promotes the standby of a standalone mirror to an ordinary cluster, by restoring the original TTL of each lease.
//!
//! On a standby, every lease has extra TTL, the *hold*, so that it does not expire while the mirror is down. etcd cannot change a
//! TTL, and revoking a lease deletes its keys. So a promotion takes these steps:
//!
//! 1. Record in a reserved key that a promotion has started.
//! 2. Revoke the *marker*, the lease that identifies a standby, which stops any running mirror. On a parity standby, also rewrite
//!    the guard (the key that each transaction of the mirror compares), so that no late transaction of the mirror applies.
//! 3. Detach the keys from their leases. The same transaction lists those keys in a *journal* on the standby.
//! 4. For each journal entry, grant its leases again with their original TTLs, reattach the keys and delete the entry.
//! 5. Record that the promotion is complete.
//!
//! A promotion can be interrupted at any point and run again, because a detached key is always in the journal. Keys keep their
//! value and `create_revision`, which locks and elections depend on. A key that a client writes meanwhile keeps that client's value
//! and lease.

mod journal;

use std::{
    collections::{BTreeSet, HashSet},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{
    CallError,
    cluster::{
        Cluster, KeyCondition, KeyLeaseChange, LeaseMove, LeaseState, MoveMarker, RangePage,
        RangeRead, WriteOp, is_lease_id_taken, is_lease_missing, {self},
    },
};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, prefix_end};
use meridian_revlog::topology;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::journal::{
    DetachedLease, JournalBuilder, JournalEntry, entry_key, next_entry_number, to_json,
};
use crate::{
    clusters::{modified_at, put_op},
    leases::{
        hold::{
            Hold, LOGICAL_MARKER, MARKER, PromotionState, Stage, current_hold,
            current_logical_hold, original_ttl, override_id, override_ttl, promotion_key,
            read_promotion, standby_ttl,
        },
        renew::{list_since, renew_all, renew_leases},
    },
    reserved::{
        GUARD, MARKER_CHECK, PROMOTION, {self},
    },
    retry::{Failure, Retry, with_retries},
};

const CONCURRENT_READS: usize = 32;
const CONCURRENT_GRANTS: usize = 16;

/// The retries for granting a lease again. etcd's leader can report detached keys as attached for some milliseconds, until it
/// applies the commit.
const REGRANT_RETRY: Retry = Retry::with_delays(20, 1000).attempts(8);

/// The attempts to reattach an entry's keys. A short lease can expire between its grant and the reattachment.
const ATTACH_ATTEMPTS: u32 = 8;

/// How often leases are renewed during a promotion: a quarter of etcd's minimum TTL.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for one round of renewals. Enough for about 100,000 leases.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

/// Options for [`run`].
#[derive(Clone, Debug, Default)]
pub struct PromoteOptions {
    /// The hold, for a standby whose marker lease is missing.
    pub hold: Option<Duration>,

    /// Limits the promotion to the leases of one logical mirror.
    pub logical: Option<LogicalScope>,
}

/// The part of a cluster that a logical mirror writes to.
#[derive(Clone, Debug)]
pub struct LogicalScope {
    /// The mirror's name.
    pub mirror: String,
    /// A lease is promoted only if all its keys are in these ranges.
    pub ranges: Vec<KeyRange>,
}

/// The steps of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Detaching keys from their leases.
    Detaching,
    /// Granting the leases again and reattaching their keys.
    Granting,
    /// Recording that the promotion is complete.
    Finishing,
}

/// The progress of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromoteProgress {
    /// The current step.
    pub step: Step,
    /// Leases processed while detaching, or journal entries while granting.
    pub done: u64,
    /// The final value of `done`.
    pub total: u64,
}

/// What one run of a promotion changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct PromotionReport {
    /// Leases whose original TTL was restored.
    pub leases: u64,
    /// Keys reattached to them.
    pub keys: u64,
    /// Keys not reattached, because a client wrote them meanwhile.
    pub keys_skipped: u64,
    /// Leases that have no hold, do not belong to the mirror, or have a key of more than 300 KiB.
    pub leases_skipped: u64,
    /// Whether the topology record of the former home was deleted.
    pub topology_removed: bool,
}

/// A promotion did not complete. It is always safe to run it again.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PromoteError {
    #[error(
        "this cluster has no marker lease, so it does not look like a standby. If it \
             is one, pass the mirror's lease_hold with --hold"
    )]
    NoMarker,
    #[error("the standby is already promoted, and its leases have their original TTLs")]
    AlreadyPromoted,
    #[error(
        "the promotion's key under meridian/v1/mirror/ was changed by another \
             client. Stop that client and run this again"
    )]
    Removed,
    #[error("{0} {1}. Finish the promotion with the release that has begun it")]
    Newer(String, meridian_format::FormatError),
    #[error("lease {0} keeps being granted again. Stop the mirror and run this again")]
    Contested(LeaseId),
    #[error("clients keep attaching keys to lease {0}. Stop them and run this again")]
    Busy(LeaseId),
    #[error(
        "the standby rejected a request: {0}. Restart its members with at least \
             --max-txn-ops=128 and --max-request-bytes=10485760, and run this again"
    )]
    Limits(CallError),
    #[error("a request to the standby failed: {0}. Run this again to resume")]
    Call(CallError),
}

impl From<CallError> for PromoteError {
    fn from(error: CallError) -> Self {
        match Failure::of(&error) {
            Failure::TooLarge | Failure::TooManyOps => Self::Limits(error),
            _ => Self::Call(error),
        }
    }
}

type Result<T, E = PromoteError> = std::result::Result<T, E>;
type OnProgress<'a> = &'a (dyn Fn(PromoteProgress) + Sync);

/// Promotes a standby whose mirror has stopped, or resumes an interrupted promotion.
///
/// The leases are renewed throughout, so clients have a full TTL to reconnect afterwards.
pub async fn run(
    standby: &Cluster,
    options: &PromoteOptions,
    progress: OnProgress<'_>,
) -> Result<PromotionReport> {
    let promotion = Promotion::new(standby, options, progress);
    let only = options.logical.as_ref().map(|_| &promotion.restored);
    renew_during(standby, only, promotion.run()).await
}

/// Decodes a journal entry, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_journal_entry(value: &[u8]) {
    let _ = JournalEntry::decode(value);
}

/// Renews leases during `work`, so that the leases that were restored early do not expire before it ends. Renews the leases in
/// `only` if it is set, and otherwise all leases.
async fn renew_during<T, E>(
    standby: &Cluster,
    only: Option<&Mutex<BTreeSet<LeaseId>>>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    // Failed renewals are ignored here. If a failure matters, the promotion itself fails and reports it.
    let renew = || async {
        let ids = only.map(|ids| ids.lock().iter().copied().collect());
        let _ = match ids {
            Some(ids) => timeout(RENEW_TIMEOUT, renew_leases(standby, ids)).await,
            None => timeout(RENEW_TIMEOUT, renew_all(standby)).await,
        };
    };
    let renew_forever = async {
        sleep(RENEW_INTERVAL).await;
        loop {
            let started = Instant::now();
            renew().await;
            sleep(RENEW_INTERVAL.max(started.elapsed() * 2)).await;
        }
    };
    let started = Instant::now();
    let result = tokio::select! {
        result = work => result?,
        never = renew_forever => never,
    };
    if started.elapsed() >= RENEW_INTERVAL {
        renew().await;
    }
    Ok(result)
}

struct Promotion<'a> {
    standby: &'a Cluster,
    options: &'a PromoteOptions,
    progress: OnProgress<'a>,
    /// The key that holds the [`PromotionState`].
    key: Vec<u8>,
    journal_prefix: Vec<u8>,
    restored: Mutex<BTreeSet<LeaseId>>,
}

impl<'a> Promotion<'a> {
    fn new(standby: &'a Cluster, options: &'a PromoteOptions, progress: OnProgress<'a>) -> Self {
        let key = promotion_key(options.logical.as_ref().map(|scope| &*scope.mirror));
        Self {
            standby,
            options,
            progress,
            journal_prefix: [&key[..], b"/"].concat(),
            key,
            restored: Mutex::default(),
        }
    }

    async fn run(&self) -> Result<PromotionReport> {
        let mut promoted = PromotionReport::default();
        let (mut state, mut written) = self.start_or_resume().await?;
        if state.stage == Stage::Done {
            return Err(PromoteError::AlreadyPromoted);
        }
        self.revoke_markers().await?;
        let is_parity = self.options.logical.is_none();
        if is_parity {
            self.fence_mirror().await?;
        }
        if state.stage == Stage::Detaching {
            let hold = Hold::of_seconds(state.hold_s);
            promoted.leases_skipped = self.detach_all(hold, written).await?;
            (state, written) = self.advance(state, written, Stage::Granting).await?;
        }
        self.attach_all(Hold::of_seconds(state.hold_s), &mut promoted)
            .await?;
        self.report(Step::Finishing, 0, 1);
        if is_parity {
            // Delete the topology record. It names the former home, so hubs at this cluster would reject all requests.
            while let (_, Some(record)) = with_retries(|| self.standby.get(topology::KEY)).await? {
                delete_if_unchanged(self.standby, topology::KEY, record.mod_revision()).await?;
                promoted.topology_removed = true;
            }
        }
        self.advance(state, written, Stage::Done).await?;
        Ok(promoted)
    }

    fn report(&self, step: Step, done: u64, total: u64) {
        (self.progress)(PromoteProgress { step, done, total });
    }

    async fn read_state(&self) -> Result<(Option<PromotionState>, Revision)> {
        let (state, written) = with_retries(|| read_promotion(self.standby, &self.key)).await?;
        let newer = |error| PromoteError::Newer(self.key.escape_ascii().to_string(), error);
        Ok((state.transpose().map_err(newer)?, written))
    }

    /// Replaces the state that was written at revision `expected`, and returns the stored state. It reads the state back because
    /// the response may have been lost, or a concurrent promotion may have written first.
    async fn write_state(
        &self,
        state: PromotionState,
        expected: Revision,
    ) -> Result<(PromotionState, Revision)> {
        let key = self.key.clone();
        let value = to_json(&state);
        let marker = match expected {
            Revision::ZERO => MoveMarker::Put { key, value },
            written => MoveMarker::Replace {
                key,
                value,
                mod_revision: written,
            },
        };
        move_keys(self.standby, marker, Vec::new()).await?;
        let (state, written) = self.read_state().await?;
        Ok((state.ok_or(PromoteError::Removed)?, written))
    }

    /// Stores the next stage.
    async fn advance(
        &self,
        state: PromotionState,
        written: Revision,
        stage: Stage,
    ) -> Result<(PromotionState, Revision)> {
        // Keys are detached by now, so continue even if someone has deleted or damaged the state.
        let expected = match self.read_state().await? {
            (Some(_), _) => written,
            (None, current) => current,
        };
        self.write_state(PromotionState { stage, ..state }, expected)
            .await
    }

    async fn start_or_resume(&self) -> Result<(PromotionState, Revision)> {
        if self.options.logical.is_none() {
            self.discard_mirrored_state().await?;
        }
        let (state, written) = self.read_state().await?;
        if let Some(state) = state {
            return Ok((state, written));
        }
        let hold = match self.options.logical {
            None => with_retries(|| current_hold(self.standby)).await?,
            Some(_) => with_retries(|| current_logical_hold(self.standby)).await?,
        };
        let hold = hold.or(self.options.hold.map(Hold::of));
        let (header, _) = with_retries(|| self.standby.get(&self.key)).await?;
        let state = PromotionState {
            cluster_id: header.cluster_id,
            hold_s: hold.ok_or(PromoteError::NoMarker)?.seconds(),
            stage: Stage::Detaching,
        };
        self.write_state(state, written).await
    }

    /// Discards promotion state and journal entries that were mirrored from the home, and stores the
    /// initial state of a new promotion instead.
    ///
    /// A promotion revokes the marker lease before it changes anything. So while that lease exists,
    /// there is nothing to resume, whatever the keys contain.
    async fn discard_mirrored_state(&self) -> Result<()> {
        let end = prefix_end(&self.journal_prefix).expect("the prefix ends with a slash");
        let page = self
            .list_keys(KeyRange::from_wire(PROMOTION, &end), 1)
            .await?;
        if page.records.is_empty() {
            return Ok(());
        }
        let Some(hold) = with_retries(|| current_hold(self.standby)).await? else {
            return Ok(());
        };
        // If the home was once promoted, its promotion key was mirrored here. That is normal, and
        // `read_promotion` skips it because it has another cluster id. Warn about anything else.
        let (state, _) = with_retries(|| read_promotion(self.standby, &self.key)).await?;
        if state.is_some() || page.count > 1 {
            reserved::report_ignored(PROMOTION, "no promotion has started on this standby");
        }
        let state = PromotionState {
            cluster_id: page.header.cluster_id,
            hold_s: hold.seconds(),
            stage: Stage::Detaching,
        };
        let ops = [
            WriteOp::DeleteRange {
                key: self.journal_prefix.clone().into(),
                end: end.into(),
            },
            put_op(PROMOTION, to_json(&state)),
            // This put makes the transaction fail if the marker is gone. The read of the marker above was not linearizable.
            WriteOp::Put {
                key: MARKER_CHECK.into(),
                value: Bytes::new(),
                lease: MARKER,
            },
        ];
        match with_retries(|| self.standby.transact(&[], &ops)).await {
            Err(error) if !is_lease_missing(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Revokes the marker leases, unless another logical mirror still needs them.
    async fn revoke_markers(&self) -> Result<()> {
        if self.options.logical.is_some() {
            let prefix = reserved::checkpoint("");
            for checkpoint in self.list_keys(KeyRange::prefix(&prefix), 0).await?.records {
                let key = reserved::logical_promotion(&checkpoint.key()[prefix.len()..]);
                let (state, _) = with_retries(|| read_promotion(self.standby, &key)).await?;
                if state.is_none() {
                    return Ok(());
                }
            }
            with_retries(|| self.standby.lease_revoke(LOGICAL_MARKER)).await?;
        }
        with_retries(|| self.standby.lease_revoke(MARKER)).await?;
        Ok(())
    }

    /// Rewrites the guard, so that no late transaction of the mirror can match. A partitioned
    /// member can hold raft proposals for hours and forward them later (decision 0011).
    async fn fence_mirror(&self) -> Result<()> {
        loop {
            let (_, guard) = with_retries(|| self.standby.get(GUARD)).await?;
            let guard = guard.as_ref().map(Record::fields).unwrap_or_default();
            let steps = [&cluster::Step {
                expect: vec![modified_at(GUARD, guard.mod_revision)],
                ops: vec![put_op(GUARD, guard.value.to_vec())],
            }];
            if with_retries(|| self.standby.commit_step(&steps))
                .await?
                .committed_step
                .is_some()
            {
                return Ok(());
            }
        }
    }

    async fn list_keys(&self, range: KeyRange, limit: i64) -> Result<RangePage> {
        let read = RangeRead {
            keys_only: true,
            limit,
            ..RangeRead::of(range)
        };
        Ok(with_retries(|| self.standby.range(read.clone())).await?)
    }

    /// Moves the keys of all leases that have the hold into the journal. Returns how many leases it
    /// skipped.
    async fn detach_all(&self, hold: Hold, started: Revision) -> Result<u64> {
        let mut ids = with_retries(|| list_since(started, || self.standby.leases())).await?;
        // On a parity standby, the logical marker is an ordinary lease copied from the home.
        ids.retain(|id| *id != MARKER && (*id != LOGICAL_MARKER || self.options.logical.is_none()));
        let all: HashSet<LeaseId> = ids.iter().copied().collect();
        let mut number = self.next_number().await?;
        let mut builder = JournalBuilder::default();
        let mut overrides = Vec::new();
        let mut done = 0;
        let mut skipped = 0;
        let mut leases = stream::iter(ids)
            .map(|id| self.read_lease(id, &all))
            .buffered(CONCURRENT_READS);
        while let Some(lease) = leases.try_next().await? {
            done += 1;
            let Some((id, lease, overridden)) = lease else {
                continue;
            };
            match overridden.or(original_ttl(lease.granted_ttl, hold)) {
                Some(ttl) if self.is_eligible(&lease) => {
                    overrides.extend(overridden.map(|_| override_id(id)));
                    let standby_ttl = overridden.map(|_| lease.granted_ttl);
                    for entry in builder.push(id, ttl, standby_ttl, lease.keys) {
                        self.detach(&entry, &mut number).await?;
                    }
                }
                _ => skipped += 1,
            }
            self.report(Step::Detaching, done, all.len() as u64);
        }
        if let Some(entry) = builder.flush() {
            self.detach(&entry, &mut number).await?;
        }
        for id in overrides {
            with_retries(|| self.standby.lease_revoke(id)).await?;
        }
        Ok(skipped)
    }

    /// Reads a lease and its TTL override (see [`override_id`]). Returns `None` if the lease is gone
    /// or is itself an override.
    async fn read_lease(
        &self,
        id: LeaseId,
        all: &HashSet<LeaseId>,
    ) -> Result<Option<(LeaseId, LeaseState, Option<i64>)>> {
        let lease = with_retries(|| self.standby.lease_time_to_live(id, true)).await?;
        let mut paired = None;
        if all.contains(&override_id(id)) {
            paired =
                with_retries(|| self.standby.lease_time_to_live(override_id(id), false)).await?;
        }
        let stored_ttl = |lease: &LeaseState| override_ttl(lease.granted_ttl);
        let lease = lease.filter(|lease| paired.is_none() || stored_ttl(lease).is_none());
        Ok(lease.map(|lease| (id, lease, paired.as_ref().and_then(stored_ttl))))
    }

    /// Returns whether this promotion must restore the lease's TTL.
    fn is_eligible(&self, lease: &LeaseState) -> bool {
        let is_in_scope = self.options.logical.as_ref().is_none_or(|scope| {
            let is_within = |key: &Vec<u8>| scope.ranges.iter().any(|range| range.contains(key));
            !lease.keys.is_empty() && lease.keys.iter().all(is_within)
        });
        is_in_scope && journal::fits(&lease.keys)
    }

    /// Returns the number that follows the journal's last entry.
    async fn next_number(&self) -> Result<u32> {
        let journal = KeyRange::prefix(&self.journal_prefix);
        let existing = self.list_keys(journal, 0).await?.records;
        Ok(next_entry_number(&self.journal_prefix, &existing))
    }

    /// Moves keys that clients have attached to an already detached lease into new journal entries.
    async fn detach_again(&self, lease: &DetachedLease) -> Result<()> {
        let current = with_retries(|| self.standby.lease_time_to_live(lease.id, true)).await?;
        let current = current.unwrap_or_default();
        if !current.keys.is_empty() && !self.is_eligible(&current) {
            // The lease now has keys that this promotion must not touch. They may belong to another logical mirror, which needs the
            // hold.
            return Err(PromoteError::Busy(lease.id));
        }
        let mut builder = JournalBuilder::default();
        let mut entries = builder.push(lease.id, lease.ttl, lease.standby_ttl, current.keys);
        entries.extend(builder.flush());
        let mut number = self.next_number().await?;
        for entry in entries {
            self.detach(&entry, &mut number).await?;
        }
        Ok(())
    }

    /// Detaches an entry's keys and stores it under the next free number, in one transaction.
    async fn detach(&self, entry: &JournalEntry, number: &mut u32) -> Result<()> {
        let value = to_json(entry);
        loop {
            let key = entry_key(&self.journal_prefix, *number);
            *number += 1;
            let marker = MoveMarker::Put {
                key: key.clone(),
                value: value.clone(),
            };
            let changes = entry.changes(|id| (KeyCondition::HasLease(id), LeaseId::NONE));
            if move_keys(self.standby, marker, changes).await?.is_some() {
                return Ok(());
            }
            // Either a response was lost, or a concurrent promotion has used the number.
            let (_, stored) = with_retries(|| self.standby.get(&key)).await?;
            if stored.is_some_and(|stored| stored.fields().value == value) {
                return Ok(());
            }
        }
    }

    async fn attach_all(&self, hold: Hold, promoted: &mut PromotionReport) -> Result<()> {
        let first = RangeRead {
            limit: 1,
            ..RangeRead::of(KeyRange::prefix(&self.journal_prefix))
        };
        let mut total = None;
        loop {
            let page = with_retries(|| self.standby.range(first.clone())).await?;
            let remaining = page.count.unsigned_abs();
            let total = *total.get_or_insert(remaining);
            self.report(Step::Granting, total.saturating_sub(remaining), total);
            match page.records.first() {
                Some(stored) => self.attach(stored, hold, promoted).await?,
                None => return Ok(()),
            }
        }
    }

    /// Restores an entry's leases, then reattaches its keys and deletes it in one transaction.
    async fn attach(
        &self,
        stored: &Record,
        hold: Hold,
        promoted: &mut PromotionReport,
    ) -> Result<()> {
        let entry = JournalEntry::decode(stored.fields().value).unwrap_or_else(|| {
            reserved::report_ignored(stored.key(), "it is not a promotion record");
            JournalEntry::default()
        });
        for attempt in 1..=ATTACH_ATTEMPTS {
            let grants: Vec<_> = entry
                .leases
                .iter()
                .map(|lease| self.restore_ttl(lease, hold))
                .collect();
            let mut grants = stream::iter(grants).buffer_unordered(CONCURRENT_GRANTS);
            while let Some(is_changed) = grants.try_next().await? {
                promoted.leases += u64::from(is_changed);
            }
            let key = stored.key().to_vec();
            let written = stored.mod_revision();
            let changes = entry.changes(|id| (KeyCondition::ModifiedAt(written), id));
            let keys = changes.len();
            match move_keys(
                self.standby,
                MoveMarker::Remove {
                    key,
                    mod_revision: written,
                },
                changes,
            )
            .await
            {
                Err(error) if is_lease_missing(&error) && attempt < ATTACH_ATTEMPTS => continue,
                Err(error) => return Err(error.into()),
                Ok(Some(attached)) => {
                    promoted.keys += attached as u64;
                    promoted.keys_skipped += keys.saturating_sub(attached) as u64;
                }
                // The entry was already removed: a response was lost, or a concurrent promotion was first.
                Ok(None) => {}
            }
            break;
        }
        Ok(())
    }

    /// Grants a lease again with its original TTL. Returns `false` if that was already done.
    async fn restore_ttl(&self, lease: &DetachedLease, hold: Hold) -> Result<bool> {
        let standby = self.standby;
        let id = lease.id;
        let extended_ttl = lease.standby_ttl.unwrap_or(standby_ttl(lease.ttl, hold));
        let regrant = || async {
            match with_retries(|| standby.lease_time_to_live(id, true)).await? {
                Some(current) if current.granted_ttl != extended_ttl => return Ok(false),
                Some(current) if !journal::fits(&current.keys) => return Ok(false),
                Some(current) if !current.keys.is_empty() => return Err(PromoteError::Busy(id)),
                Some(_) => _ = with_retries(|| standby.lease_revoke(id)).await?,
                None => {}
            }
            match with_retries(|| standby.lease_grant(id, lease.ttl)).await {
                Ok(_) => Ok(true),
                Err(error) if is_lease_id_taken(&error) => Err(PromoteError::Contested(id)),
                Err(error) => Err(error.into()),
            }
        };
        let is_race = |result: &Result<bool>| {
            matches!(
                result,
                Err(PromoteError::Busy(_) | PromoteError::Contested(_))
            )
        };
        let mut result = REGRANT_RETRY.run(regrant, is_race).await;
        if matches!(result, Err(PromoteError::Busy(_))) {
            self.detach_again(lease).await?;
            result = REGRANT_RETRY.run(regrant, is_race).await;
        }
        let is_changed = result?;
        self.restored.lock().insert(id);
        Ok(is_changed)
    }
}

/// Changes the leases of keys, and writes or deletes one more key, in a single transaction. `marker`
/// describes that key, and is unrelated to the marker lease.
///
/// Returns the number of keys changed, or `None` if the condition in `marker` failed. That
/// condition makes the call safe to repeat.
async fn move_keys(
    cluster: &Cluster,
    marker: MoveMarker,
    changes: Vec<KeyLeaseChange>,
) -> Result<Option<usize>, CallError> {
    let request = LeaseMove { marker, changes };
    let result = with_retries(|| cluster.move_leases(&request)).await?;
    Ok(result.map(|result| result.keys))
}

async fn delete_if_unchanged(cluster: &Cluster, key: &[u8], written: Revision) -> Result<()> {
    let key = key.to_vec();
    move_keys(
        cluster,
        MoveMarker::Remove {
            key,
            mod_revision: written,
        },
        Vec::new(),
    )
    .await?;
    Ok(())
}
