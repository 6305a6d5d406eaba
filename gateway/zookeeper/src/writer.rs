//! All writes to the home: journal entries, heartbeats and checkpoints.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use meridian_engine::{Engine, Reader, waves::Waves};
use meridian_home::{
    EtcdError, Outcome,
    cluster::{Guard, WriteOp},
};
use meridian_keyspace::{LeaseId, Record, Revision};
use meridian_revlog::topology::KEY as TOPOLOGY_KEY;
use meridian_runtime::audit::{AUTHOR, Author};
use meridian_runtime::trace::{Span, SpanKind};
use meridian_runtime::{Backoff, limits::Charge, unix_ms};
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::{sleep, sleep_until, timeout},
};

use crate::{
    connection_handle::{ConnectionHandle, Phase},
    journal::EntryHeader,
    jute::Raw,
    metrics::{APPEND_SECONDS, BACKLOG, HOME_ERRORS},
    state::{EXPIRY_DELAY, State},
    store::{CHECKPOINT, FAILOVER, GATEWAYS, JOURNAL, Writes, id_key},
};

/// Commands are combined into entries of up to this size.
pub(crate) const BATCH_BYTES: usize = 256 << 10;

const BATCHES_IN_FLIGHT_MAX: usize = 64;

/// The submissions that are taken from their queue at once.
const RECEIVED_MAX: usize = 1024;

/// Client writes wait when the backlog (changes that no checkpoint has stored yet) reaches this size.
pub(crate) const BACKLOG_BYTES_MAX: usize = 32 << 20;

/// The gateway that wrote the oldest entry writes a checkpoint after this delay or at this backlog.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(250);
const CHECKPOINT_BYTES: usize = 32 << 10;
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pause after a checkpoint. Under load it makes the next one larger, which costs etcd less per key.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(20);

/// An entry is written together with a heartbeat if the last one is this old.
const HEARTBEAT_AGE: Duration = Duration::from_millis(500);

/// How often health checks may ask whether the home is full, and how long they wait for the response.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// If it does not, another gateway takes over after one to two times this delay.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);

/// The timeout of a commit. It exceeds the time for which a hub queues writes during a switchover.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(35);

/// The gateway counts as cut off when the home has not confirmed its replica for this long.
pub(crate) const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(3);

/// ZooKeeper's usual `syncLimit`. An election in etcd, a switchover and the restart of a hub take less.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const FAILOVER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How often a task checks a condition that has no notification.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Consecutive commands of one connection. A connection has one submission in flight at a time,
/// which keeps its writes in order although batches can overtake each other.
pub(crate) struct Submission {
    pub(crate) conn: Arc<ConnectionHandle>,
    pub(crate) commands: Vec<u8>,
    /// The large values that they refer to.
    pub(crate) values: Writes,
    pub(crate) _charge: Charge,
}

impl Submission {
    fn bytes(&self) -> usize {
        self.commands.len() + self.values.bytes
    }
}

pub(crate) enum WriteError {
    /// Nothing was written.
    Retryable,
    /// The transaction was rejected, or its outcome is unknown.
    Failed,
}

pub(crate) struct Writer {
    pub(crate) engine: Arc<Engine>,
    pub(crate) state: Arc<State>,
    /// The error of the last write, if it failed, and when an error was last logged.
    last_failure: Mutex<(Option<String>, Option<Instant>)>,
    /// The number of entries that were sent.
    entries: AtomicU64,
    /// Whether etcd refused the last write because of its quota.
    is_full: AtomicBool,
    space_check_due: Mutex<Instant>,
    space_check_wanted: Notify,
    space_check_done: Notify,
}

impl Writer {
    pub(crate) fn new(engine: Arc<Engine>, state: Arc<State>) -> Self {
        Self {
            engine,
            state,
            last_failure: Mutex::default(),
            entries: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            space_check_due: Mutex::new(Instant::now()),
            space_check_wanted: Notify::new(),
            space_check_done: Notify::new(),
        }
    }

    /// Returns whether the replica may be served.
    pub(crate) fn is_ready(&self) -> bool {
        self.engine.is_readable_by(Reader::Node)
            && !self.state.has_unknown_format.load(Ordering::SeqCst)
    }

    /// Returns whether the gateway has lost contact with the home, and no automatic failover can restore it.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_staler_than(CUT_OFF_TIMEOUT.max(self.engine.failover_timeout()))
    }

    /// Returns whether the gateway has been cut off for so long that its clients should try another.
    pub(crate) fn must_disconnect(&self) -> bool {
        match self.engine.staleness() {
            Some(staleness) => staleness > DISCONNECT_TIMEOUT && self.is_cut_off(),
            // The staleness is unknown for one round trip after a rollback.
            None => !self.engine.has_leader(),
        }
    }

    pub(crate) fn is_staler_than(&self, limit: Duration) -> bool {
        self.engine
            .staleness()
            .is_none_or(|staleness| staleness > limit + self.engine.probe_interval())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_cut_off() || self.is_full()
    }

    fn may_check_space(&self) -> bool {
        let is_due = Instant::now() >= *self.space_check_due.lock();
        is_due && self.is_ready() && !self.is_cut_off()
    }

    /// Updates [`Self::is_full`] without a client's write. A slow check continues in the background.
    pub(crate) async fn check_space(&self) {
        let done = self.space_check_done.notified();
        if self.may_check_space() {
            self.space_check_wanted.notify_one();
            let _ = timeout(SPACE_CHECK_INTERVAL, done).await;
        }
    }

    /// Checks on request, and while the home is full. A full etcd refuses a put even if its guard fails.
    pub(crate) async fn run_space_checks(&self) {
        loop {
            let wanted = timeout(SPACE_CHECK_INTERVAL, self.space_check_wanted.notified()).await;
            if (wanted.is_ok() || self.is_full()) && self.may_check_space() {
                let never = [self.guard(CHECKPOINT, Revision::new(i64::MAX))];
                let _ = self.commit(&never, self.heartbeat()).await;
                *self.space_check_due.lock() = Instant::now() + SPACE_CHECK_INTERVAL;
                self.space_check_done.notify_waiters();
            }
        }
    }

    /// Returns why writes fail, if one has failed recently and none has succeeded since.
    pub(crate) fn recent_error(&self) -> Option<String> {
        let (error, logged) = self.last_failure.lock().clone();
        if logged.is_some_and(|time| time.elapsed() < 2 * WARNING_INTERVAL) {
            error
        } else {
            None
        }
    }

    /// Appends the submitted commands to the journal.
    pub(crate) async fn run_batches(&self, mut queue: mpsc::Receiver<Submission>) {
        let mut in_flight = FuturesUnordered::new();
        let mut waves = Waves::default();
        let mut waiting = Vec::<Submission>::new();
        let mut waiting_bytes = 0;
        loop {
            let now = tokio::time::Instant::now();
            let has_capacity = in_flight.len() < BATCHES_IN_FLIGHT_MAX;
            let due = waves.delay(waiting.len(), now);
            let is_full = waiting_bytes >= BATCH_BYTES;
            if !waiting.is_empty() && has_capacity && (due.is_none() || is_full) {
                let mut bytes = 0;
                let fitting = waiting.iter().take_while(|next| {
                    bytes += next.bytes();
                    bytes <= BATCH_BYTES
                });
                let count = fitting.count().max(1);
                let batch: Vec<_> = waiting.drain(..count).collect();
                waiting_bytes -= batch.iter().map(Submission::bytes).sum::<usize>();
                waves.note_sent(count, now);
                in_flight.push(self.send(batch).map(move |()| count));
                continue;
            }
            let before = waiting.len();
            tokio::select! {
                Some(count) = in_flight.next() => waves.note_returned(count),
                count = queue.recv_many(&mut waiting, RECEIVED_MAX), if !is_full => {
                    if count == 0 {
                        return;
                    }
                    waiting_bytes += waiting[before..].iter().map(Submission::bytes).sum::<usize>();
                }
                () = sleep_until(due.unwrap_or(now)), if before > 0 && has_capacity => {}
            }
        }
    }

    async fn send(&self, mut batch: Vec<Submission>) {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
        loop {
            // Read the epoch before checking which connections are open. A rollback closes them before
            // the new epoch's topology record is applied, so their writes never get the new epoch.
            let epoch = self.epoch();
            let creates_ephemeral =
                |submission: &&Submission| submission.conn.shared.lock().creates_ephemeral;
            if batch
                .iter()
                .any(|submission| creates_ephemeral(&submission))
                && self
                    .state
                    .journal
                    .read()
                    .failover_in_grace_period()
                    .is_some()
            {
                // These creates bypassed the pipeline's check for the grace period: they were submitted
                // before the failover, or batched behind another write.
                batch
                    .iter()
                    .filter(creates_ephemeral)
                    .for_each(|submission| submission.conn.close(Phase::Aborted));
            }
            batch.retain(|submission| submission.conn.is_open());
            if batch.is_empty() {
                return;
            }
            if let Ok(epoch) = epoch
                && self.state.journal.read().backlog_bytes < BACKLOG_BYTES_MAX
            {
                let mut commands = Vec::new();
                let mut values = Writes::default();
                for submission in &batch {
                    commands.extend_from_slice(&submission.commands);
                    values.extend(&submission.values);
                }
                match self.append(epoch, &commands, values, None).await {
                    Ok(()) => return,
                    Err(WriteError::Retryable) => {}
                    // A lost connection is how ZooKeeper reports an unknown outcome.
                    Err(WriteError::Failed) => {
                        return batch
                            .iter()
                            .for_each(|failed| failed.conn.close(Phase::Aborted));
                    }
                }
            }
            backoff.pause().await;
        }
    }

    /// Returns the epoch for new entries: the home's, or a later one after a restore.
    pub(crate) fn entry_epoch(&self) -> i64 {
        (self.engine.epoch().get() as i64).max(self.state.journal.read().restored_epoch)
    }

    /// Returns the epoch for new entries, and a guard that fails if the write reaches the home of a later epoch.
    pub(crate) fn epoch(&self) -> Result<(i64, Option<Guard>), WriteError> {
        if !self.is_ready() {
            return Err(WriteError::Retryable);
        }
        let replica = self.engine.replica().ok_or(WriteError::Retryable)?;
        let revision = replica.read(|keys| {
            keys.get(TOPOLOGY_KEY)
                .map_or(Revision::ZERO, Record::mod_revision)
        });
        if revision > self.engine.revision() {
            // The engine has not read the record yet.
            return Err(WriteError::Retryable);
        }
        Ok((
            self.entry_epoch(),
            (self.engine.epoch().get() > 0).then(|| Guard::ModifiedAt {
                key: TOPOLOGY_KEY.into(),
                revision,
            }),
        ))
    }

    /// Writes one journal entry, together with its large values and any heartbeat that is due.
    pub(crate) async fn append(
        &self,
        (epoch, epoch_guard): (i64, Option<Guard>),
        commands: &[u8],
        mut writes: Writes,
        guard: Option<Guard>,
    ) -> Result<(), WriteError> {
        let started = Instant::now();
        if self.state.heartbeat_age() >= HEARTBEAT_AGE {
            writes.extend(&self.heartbeat());
        }
        let number = self.entries.fetch_add(1, Ordering::Relaxed);
        let key = format!("{}{number:x}", self.entry_prefix());
        let time_ms = unix_ms();
        writes.put(key, (EntryHeader { epoch, time_ms }, Raw(commands)));
        // The entry must not reach a restored cluster before this gateway has noticed the restore.
        let (revision, restored_epoch) = {
            let journal = self.state.journal.read();
            (journal.checkpoint_revision, journal.restored_epoch)
        };
        if epoch < restored_epoch {
            return Err(WriteError::Retryable);
        }
        let not_restored = (revision > Revision::ZERO).then(|| Guard::ModifiedSince {
            key: self.etcd_key(CHECKPOINT),
            revision,
        });
        let guards: Vec<_> = [epoch_guard, guard, not_restored]
            .into_iter()
            .flatten()
            .collect();
        let mut span = Span::root("append ZooKeeper writes", SpanKind::Internal);
        // The commands have their own users and addresses.
        let author = Author::new("", None, self.engine.region(), "zookeeper");
        let commit = AUTHOR.scope(Some(Arc::new(author)), self.commit(&guards, writes));
        let result = span.scope(std::pin::pin!(commit)).await;
        result.inspect_err(|_| span.fail("not committed"))?;
        histogram!(APPEND_SECONDS).record(started.elapsed());
        Ok(())
    }

    fn entry_prefix(&self) -> String {
        id_key(JOURNAL, self.state.gateway) + "."
    }

    pub(crate) fn heartbeat(&self) -> Writes {
        let mut writes = Writes::default();
        writes.put(id_key(GATEWAYS, self.state.gateway), self.state.uptime_ms());
        writes
    }

    pub(crate) async fn run_checkpoints(&self) {
        let own_entries = self.entry_prefix();
        let takeover_delay = TAKEOVER_DELAY.mul_f64(1.0 + fastrand::f64());
        // The revision of the stored checkpoint, the start of the wait for the next one, and whether this
        // gateway has already sent that one.
        let mut revision = Revision::ZERO;
        let mut since = Instant::now();
        let mut sent = false;
        // After a takeover, this gateway writes checkpoints for all entries below this zxid, whichever
        // gateway appended them. That can take many checkpoints.
        let mut takeover_zxid = 0;
        loop {
            let backlog_bytes = self.state.journal.read().backlog_bytes;
            sleep(match backlog_bytes {
                _ if sent => CHECKPOINT_PAUSE,
                0 => POLL_INTERVAL,
                _ => CHECKPOINT_POLL_INTERVAL,
            })
            .await;
            let checkpoint = {
                let journal = self.state.journal.read();
                gauge!(BACKLOG).set(journal.backlog_bytes as f64);
                if journal.checkpoint_revision != revision || journal.oldest_pending().is_none() {
                    (revision, since, sent) = (journal.checkpoint_revision, Instant::now(), false);
                }
                if since.elapsed() >= takeover_delay {
                    takeover_zxid = journal.position.zxid;
                }
                let is_responsible = journal.oldest_pending().is_some_and(|oldest| {
                    oldest.entry.starts_with(own_entries.as_bytes()) || oldest.zxid < takeover_zxid
                });
                let delay = match journal.backlog_bytes {
                    _ if sent || !is_responsible => takeover_delay,
                    CHECKPOINT_BYTES.. => Duration::ZERO,
                    _ => CHECKPOINT_DELAY,
                };
                if since.elapsed() >= delay
                    && let Some(checkpoint) = journal.checkpoint()
                    && self.is_ready()
                {
                    Some(checkpoint)
                } else {
                    None
                }
            };
            if let Some(checkpoint) = checkpoint {
                let guards = checkpoint
                    .guards
                    .map(|(key, revision)| self.guard(&key, revision));
                // The guards make it safe to try again after any failure.
                let _ = self.commit(&guards, checkpoint.writes).await;
                (since, sent) = (Instant::now(), true);
            }
        }
    }

    /// Records the end of a failover's grace period. The period lasts until the sessions of all
    /// clients of the former home have timed out.
    pub(crate) async fn end_grace_periods(&self, max_session_timeout: Duration) {
        let grace = max_session_timeout + EXPIRY_DELAY;
        let mut last_epoch = 0;
        let mut since = Instant::now();
        loop {
            sleep(FAILOVER_CHECK_INTERVAL).await;
            let Ok((_, guard)) = self.epoch() else {
                continue;
            };
            let Some(epoch) = self.state.journal.read().failover_in_grace_period() else {
                continue;
            };
            if epoch != last_epoch {
                (last_epoch, since) = (epoch, Instant::now());
                tracing::info!(
                    epoch,
                    seconds = grace.as_secs_f64(),
                    "new ephemeral nodes delayed after a failover"
                );
            } else if since.elapsed() >= grace {
                let mut writes = Writes::default();
                writes.put(FAILOVER.to_owned(), epoch);
                // After a failure, the next iteration tries again.
                let _ = self.commit(guard.as_slice(), writes).await;
            }
            // A failover during a grace period extends it.
            let period = &mut self.state.watches.lock().grace_period;
            let earlier = period.take().filter(|last| last.end.elapsed() < grace);
            *period = Some(earlier.map_or(since, |last| last.start)..Instant::now());
        }
    }

    pub(crate) fn guard(&self, key: &str, revision: Revision) -> Guard {
        Guard::ModifiedAt {
            key: self.etcd_key(key),
            revision,
        }
    }

    fn etcd_key(&self, key: &str) -> Bytes {
        [&self.state.prefix, key].concat().into()
    }

    pub(crate) async fn commit(&self, guards: &[Guard], writes: Writes) -> Result<(), WriteError> {
        if self.state.has_unknown_format.load(Ordering::SeqCst) {
            return Err(WriteError::Retryable);
        }
        let operation = |(key, value): (String, _)| match (self.etcd_key(&key), value) {
            (key, Some(value)) => WriteOp::Put {
                key,
                value,
                lease: LeaseId::NONE,
            },
            (key, None) => WriteOp::Delete { key },
        };
        let operations: Vec<_> = writes.values.into_iter().map(operation).collect();
        let error = match timeout(
            COMMIT_TIMEOUT,
            self.engine.cluster().transact(guards, &operations),
        )
        .await
        {
            Ok(Ok(result)) => {
                if self.is_full.swap(false, Ordering::Relaxed) || result.succeeded {
                    self.last_failure.lock().0 = None;
                }
                return if result.succeeded {
                    Ok(())
                } else {
                    Err(WriteError::Retryable)
                };
            }
            Ok(Err(error)) if error.outcome == Outcome::NotSent => {
                return Err(WriteError::Retryable);
            }
            Ok(Err(error)) => {
                self.is_full
                    .fetch_or(error.is(EtcdError::NO_SPACE), Ordering::Relaxed);
                error.message
            }
            Err(elapsed) => elapsed.to_string(),
        };
        counter!(HOME_ERRORS).increment(1);
        let (last_error, logged) = &mut *self.last_failure.lock();
        if logged.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(%error, "ZooKeeper write failed at the home");
        }
        *last_error = Some(error);
        Err(WriteError::Failed)
    }
}
