//! Heartbeats, and the expiry of sessions, containers and TTL nodes.
//!
//! A gateway expires its own sessions when their clients stop sending. It expires those of another
//! gateway when that gateway's heartbeats stop, in a transaction that fails if a new heartbeat
//! has arrived. Every gateway does this, so there is no leader to elect.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use meridian_keyspace::Revision;
use meridian_runtime::unix_ms;
use metrics::{counter, gauge};

use crate::{
    command::{Command, Tombstone},
    connection_handle::{ConnectionHandle, Phase},
    journal::Journal,
    jute::Encode,
    metrics::{EXPIRED, SESSIONS as SESSIONS_GAUGE},
    node::{Caller, Node, Session},
    proto::ClientRequest,
    sessions::Sessions,
    state::EXPIRY_DELAY,
    store::{EXPIRING, GATEWAYS, SESSIONS, Store, TOMBSTONES, Writes, id_key, parse_id},
    writer::{BATCH_BYTES, CUT_OFF_TIMEOUT, WriteError, Writer},
};

const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// Rounded up to the next tick, this gives one heartbeat per second.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(900);

/// A longer pause between two ticks means that the home or this process was stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a silent gateway keeps its record, and its sessions that have no ephemeral nodes.
const RETENTION: Duration = Duration::from_secs(3600);

/// The interval of heartbeats while a gateway has only such sessions.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(600);

/// How long tombstones are kept. Every session gets a record at half this age, so one that is older and has
/// neither has ended.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(600);

/// After an outage, sessions have this long to get a record before tombstones are purged.
const PURGE_DELAY: Duration = Duration::from_secs(60);

/// The most sessions that get a record in one tick.
const REGISTRATIONS_MAX: usize = 1000;

/// The most ended sessions that wait for a tombstone. While the home is full or away, further ones get none.
const ENDED_MAX: usize = 100_000;

/// How many tombstones are kept for longer, for sessions that expired with ephemeral nodes.
///
/// Purging such a tombstone can also end live sessions. A live session may have no stored record, and without
/// its tombstone an expired session looks the same. So after a purge, a session without a record can resume
/// only if its client has seen the purged tombstone's zxid or a later one.
const EXPIRED_OWNERS_MAX: usize = 50_000;

pub(crate) struct Reaper<'a> {
    writer: &'a Writer,
    /// As after an election in ZooKeeper, all timeouts restart after an outage.
    available_since: Instant,
    /// They also restart in a new epoch, because a failover can lose heartbeats.
    epoch: i64,
    /// The stored sessions.
    records: HashMap<i64, Session>,
    /// Each gateway's last heartbeat, and when it was first seen.
    heartbeats: HashMap<i64, (Revision, Instant)>,
    /// Sessions that are stored as belonging to this gateway but have no connection here. Maps each session's
    /// stored connection id to the time at which its timeout starts.
    orphans: HashMap<i64, Instant>,
}

/// The writes of one tick.
#[derive(Default)]
struct TickWrites {
    heartbeat: bool,
    /// The commands to append. Those under `Some(gateway)` are appended only if that gateway has
    /// sent no new heartbeat. Those under `None` are unconditional.
    commands: HashMap<Option<i64>, Vec<Command>>,
    unused_gateway: Option<i64>,
}

impl TickWrites {
    fn add(&mut self, silent_gateway: Option<i64>, command: Command) {
        self.commands
            .entry(silent_gateway)
            .or_default()
            .push(command);
    }
}

impl<'a> Reaper<'a> {
    pub(crate) async fn run(writer: &'a Writer, sweep_interval: Duration) {
        let mut last_tick = Instant::now();
        let mut last_sweep = Instant::now();
        let mut reaper = Self {
            writer,
            available_since: last_tick,
            epoch: 0,
            records: Default::default(),
            heartbeats: HashMap::new(),
            orphans: HashMap::new(),
        };
        let mut last_full = last_tick;
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let available = writer.is_ready() && !writer.is_staler_than(CUT_OFF_TIMEOUT);
            let epoch = writer.entry_epoch();
            let has_moved = std::mem::replace(&mut reaper.epoch, epoch) != epoch;
            if !available || has_moved || last_tick.elapsed() > STALL_TIMEOUT {
                reaper.available_since = Instant::now();
            }
            last_tick = Instant::now();
            if writer.is_full() {
                last_full = last_tick;
            }
            let mut work = reaper.check_sessions(&writer.state.journal.read());
            if last_sweep.elapsed() >= sweep_interval {
                last_sweep = last_tick;
                let may_purge = reaper.available_since.max(last_full).elapsed() >= PURGE_DELAY;
                sweep(&writer.state.journal.read().store, may_purge, &mut work);
            }
            if available && matches!(reaper.perform(work).await, Err(WriteError::Failed)) {
                reaper.available_since = Instant::now();
            }
        }
    }

    fn check_sessions(&mut self, journal: &Journal) -> TickWrites {
        let state = &self.writer.state;
        let now = Instant::now();
        self.refresh(journal);
        let silence =
            |since: Instant| now.saturating_duration_since(since.max(self.available_since));
        let records = &self.records;
        let is_writable = !self.writer.is_read_only();
        let mut work = TickWrites::default();
        let mut sessions = state.sessions.lock();
        let is_due = |conn: &ConnectionHandle| {
            let shared = conn.shared.lock();
            shared.has_ended || silence(shared.last_contact) > conn.timeout
        };
        let is_overdue = state.heartbeat_age() >= IDLE_HEARTBEAT_INTERVAL;
        let mut orphans = HashMap::new();
        for (
            &id,
            session @ &Session {
                gateway,
                connection,
                ..
            },
        ) in records
        {
            let expire = Command::Expire { id, connection };
            if connection == 0 {
                // The session has ended, but some of its ephemeral nodes are not deleted yet.
                work.add(None, expire);
            } else if gateway == state.gateway {
                work.heartbeat |= session.ephemerals > 0 || is_overdue;
                let is_due = match sessions.live.get(&id) {
                    Some(conn) => is_due(conn),
                    // A delayed `Resume` can move a session here while its client uses another gateway.
                    // If that gateway is cut off, it may keep answering for another `EXPIRY_DELAY`.
                    None => {
                        let start = self.orphans.get(&connection).copied();
                        let start = start.unwrap_or(now + EXPIRY_DELAY);
                        silence(*orphans.entry(connection).or_insert(start)) > session.timeout()
                    }
                };
                if is_due {
                    sessions
                        .live
                        .get(&id)
                        .inspect(|conn| conn.close(Phase::Aborted));
                    work.add(None, expire);
                }
            } else {
                let silence = silence(self.heartbeats[&gateway].1);
                // The other gateway may be silent because the home rejects writes. Send our own heartbeat to
                // test that: if it fails, all timeouts restart.
                work.heartbeat |= session.ephemerals > 0 && silence > EXPIRY_DELAY;
                let limit = if session.ephemerals > 0 {
                    session.timeout() + EXPIRY_DELAY
                } else {
                    RETENTION
                };
                if silence > limit {
                    work.add(Some(gateway), expire);
                }
            }
        }

        let mut registrations = 0;
        let Sessions { live, ended, .. } = &mut *sessions;
        live.retain(|&id, conn| {
            let conn: &ConnectionHandle = conn;
            let record = records.get(&id);
            let is_anonymous = || conn.shared.lock().is_anonymous;
            let is_old =
                || (conn.established.elapsed()).is_ok_and(|age| age > TOMBSTONE_RETENTION / 2);
            if record.is_none_or(|session| session.gateway != state.gateway) && is_due(conn) {
                if !std::mem::replace(&mut conn.shared.lock().has_ended, true) {
                    counter!(EXPIRED).increment(1);
                }
                // A client that has closed its session still gets the reply.
                if conn.is_open() {
                    conn.close(Phase::Aborted);
                }
                if is_anonymous() {
                    return false;
                } else if ended.len() >= ENDED_MAX {
                    return is_writable;
                }
                // Not `conn.caller`: its lock comes before that of the sessions.
                ended.insert(id, conn.record.clone());
                return false;
            }
            let may_register = is_writable && registrations < REGISTRATIONS_MAX;
            if may_register && record.is_none() && is_old() && !is_anonymous() {
                registrations += 1;
                let session = conn.record.clone();
                work.add(None, Command::Register { id, session });
            }
            true
        });
        if is_writable {
            for (&id, session) in ended.iter() {
                let caller = Caller {
                    id,
                    session: session.clone(),
                    identities: Vec::new(),
                };
                let close = Command::Request {
                    caller,
                    xid: 0,
                    request: ClientRequest::CloseSession,
                };
                work.add(None, close);
            }
        }
        gauge!(SESSIONS_GAUGE).set(sessions.live.len() as f64);

        let idle = self
            .heartbeats
            .iter()
            .filter(|(_, (_, seen))| silence(*seen) > RETENTION);
        work.unused_gateway = idle
            .map(|(id, _)| *id)
            .find(|id| records.values().all(|session| session.gateway != *id));
        if (journal.position.zxid > 0 || journal.restored_epoch > 0)
            && journal.position.epoch < self.epoch
        {
            // An empty entry moves the zxid past those of the former home.
            work.commands.entry(None).or_default();
        }
        sessions.openings.retain(|_, full_at| *full_at > now);
        self.orphans = orphans;
        work
    }

    fn refresh(&mut self, journal: &Journal) {
        let store = &journal.store;
        let changed = journal.changed_sessions.lock().replace(HashSet::new());
        if changed.is_none() {
            self.records = store.load_all(SESSIONS).into_iter().collect();
        }
        for id in changed.into_iter().flatten() {
            match Session::load(store, id) {
                Some(session) => self.records.insert(id, session),
                None => self.records.remove(&id),
            };
        }
        let previous = std::mem::take(&mut self.heartbeats);
        let owners = self.records.values().map(|session| session.gateway);
        for gateway in store
            .names(GATEWAYS)
            .iter()
            .filter_map(|name| parse_id(name))
            .chain(owners)
        {
            self.heartbeats.entry(gateway).or_insert_with(|| {
                let revision = store.stored_revision(&id_key(GATEWAYS, gateway));
                let unchanged = previous
                    .get(&gateway)
                    .filter(|(known, _)| *known == revision);
                unchanged
                    .copied()
                    .unwrap_or_else(|| (revision, Instant::now()))
            });
        }
    }

    async fn perform(&self, work: TickWrites) -> Result<(), WriteError> {
        let writer = self.writer;
        if work.heartbeat && writer.state.heartbeat_age() >= HEARTBEAT_INTERVAL {
            with_stall_timeout(writer.commit(&[], writer.heartbeat()))
                .await
                .or(Err(WriteError::Failed))?;
        }
        let same_epoch = || {
            writer
                .epoch()
                .ok()
                .filter(|(epoch, _)| *epoch == self.epoch)
                .ok_or(WriteError::Retryable)
        };
        let still_silent =
            |gateway| writer.guard(&id_key(GATEWAYS, gateway), self.heartbeats[&gateway].0);
        for (gateway, commands) in work.commands {
            let mut commands = commands.into_iter().peekable();
            loop {
                let mut encoded = Vec::new();
                while let Some(command) = commands.next_if(|_| encoded.len() <= BATCH_BYTES) {
                    command.encode(&mut encoded);
                }
                let guard = gateway.map(still_silent);
                with_stall_timeout(writer.append(
                    same_epoch()?,
                    &encoded,
                    Writes::default(),
                    guard,
                ))
                .await?;
                if commands.peek().is_none() {
                    break;
                }
            }
        }
        if let Some(gateway) = work.unused_gateway {
            let mut writes = Writes::default();
            writes.delete(id_key(GATEWAYS, gateway));
            with_stall_timeout(writer.commit(&[still_silent(gateway)], writes)).await?;
        }
        Ok(())
    }
}

/// Abandons a write that hangs, so that heartbeats continue. The reaper's writes are safe to repeat.
async fn with_stall_timeout(
    write: impl Future<Output = Result<(), WriteError>>,
) -> Result<(), WriteError> {
    tokio::time::timeout(STALL_TIMEOUT, write)
        .await
        .unwrap_or(Err(WriteError::Failed))
}

/// Finds the containers, TTL nodes and tombstones that are due for deletion.
fn sweep(store: &Store, may_purge: bool, work: &mut TickWrites) {
    let now_ms = unix_ms();
    for path in store.names(EXPIRING) {
        if Node::load(store, &path).is_ok_and(|node| node.is_expired(now_ms)) {
            work.add(None, Command::DeleteExpired { path });
        }
    }
    if !may_purge {
        return;
    }
    let mut tombstones = store.load_all::<Tombstone>(TOMBSTONES);
    tombstones.sort_unstable_by_key(|(_, tombstone)| tombstone.zxid);
    for (newer_count, (id, tombstone)) in tombstones.into_iter().rev().enumerate() {
        // The zxid is zero unless the session expired with ephemeral nodes.
        if (tombstone.zxid == 0 || newer_count >= EXPIRED_OWNERS_MAX)
            && tombstone.time_ms < now_ms - TOMBSTONE_RETENTION.as_millis() as i64
        {
            work.add(None, Command::Purge { id });
        }
    }
}
