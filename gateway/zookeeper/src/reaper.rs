//! Heartbeats, and the expiry of sessions, containers and TTL nodes.
//!
//! A gateway expires its own sessions when their clients stop sending. It expires those of another
//! gateway when that gateway's heartbeats stop, in a transaction that fails if a new heartbeat
//! has arrived. Every gateway does this, so there is no leader to elect.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use meridian_keyspace::Revision;
use meridian_runtime::unix_ms;
use metrics::{counter, gauge};

use crate::{
    command::{Command, Tombstone},
    connection_handle::Phase,
    journal::Journal,
    jute::Encode,
    metrics::{EXPIRED, SESSIONS as SESSIONS_GAUGE},
    state::EXPIRY_DELAY,
    store::{EXPIRING, GATEWAYS, SESSIONS, Store, TOMBSTONES, Writes, id_key, parse_id},
    tree::{Node, Session},
    writer::{BATCH_BYTES, CUT_OFF_TIMEOUT, WriteError, Writer},
};

const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// Rounded up to the next tick, this gives one heartbeat per second.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(900);

/// A longer pause between two ticks means that the home or this process was stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long tombstones and the records of idle gateways are kept.
const RETENTION: Duration = Duration::from_secs(3600);

/// How many tombstones are kept beyond `RETENTION` for sessions that expired with ephemeral nodes.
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
    /// The stored sessions, and the zxid at which they were read.
    records: (i64, HashMap<i64, Session>),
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
        let (mut last_tick, mut last_sweep) = (Instant::now(), Instant::now());
        let mut reaper = Self {
            writer,
            available_since: last_tick,
            epoch: 0,
            records: Default::default(),
            heartbeats: HashMap::new(),
            orphans: HashMap::new(),
        };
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
            let mut work = reaper.check_sessions(&writer.state.journal.read());
            if last_sweep.elapsed() >= sweep_interval {
                last_sweep = last_tick;
                sweep(&writer.state.journal.read().store, &mut work);
            }
            if available && matches!(reaper.perform(work).await, Err(WriteError::Failed)) {
                reaper.available_since = Instant::now();
            }
        }
    }

    fn check_sessions(&mut self, journal: &Journal) -> TickWrites {
        let (state, now) = (&self.writer.state, Instant::now());
        self.refresh(journal);
        let silence =
            |since: Instant| now.saturating_duration_since(since.max(self.available_since));
        let records = &self.records.1;
        let mut work = TickWrites::default();
        let mut sessions = state.sessions.lock();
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
                work.heartbeat |= session.ephemerals > 0;
                let last_contact = match sessions.live.get(&id) {
                    Some(conn) => conn.shared.lock().last_contact,
                    // A delayed `Resume` can move a session here while its client uses another gateway.
                    // If that gateway is cut off, it may keep answering for another `EXPIRY_DELAY`.
                    None => {
                        let start = self.orphans.get(&connection).copied();
                        *orphans
                            .entry(connection)
                            .or_insert(start.unwrap_or(now + EXPIRY_DELAY))
                    }
                };
                if silence(last_contact) > session.timeout() {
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
                if session.ephemerals > 0 && silence > session.timeout() + EXPIRY_DELAY {
                    work.add(Some(gateway), expire);
                } else if session.ephemerals == 0 && silence > RETENTION {
                    work.add(Some(gateway), Command::Unregister { id, connection });
                }
            }
        }

        let timed_out = sessions.live.values().filter(|conn| {
            silence(conn.shared.lock().last_contact) > conn.timeout
                && records
                    .get(&conn.session)
                    .is_none_or(|session| session.gateway != state.gateway)
        });
        for id in timed_out.map(|conn| conn.session).collect::<Vec<_>>() {
            sessions.end(id, Phase::Aborted);
            counter!(EXPIRED).increment(1);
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
        self.orphans = orphans;
        work
    }

    fn refresh(
        &mut self,
        Journal {
            store, position, ..
        }: &Journal,
    ) {
        if self.records.0 != position.zxid {
            self.records = (
                position.zxid,
                store.load_all(SESSIONS).into_iter().collect(),
            );
        }
        let previous = std::mem::take(&mut self.heartbeats);
        let owners = self.records.1.values().map(|session| session.gateway);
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
            let mut encoded = Vec::new();
            for command in commands {
                if encoded.len() > BATCH_BYTES {
                    with_stall_timeout(writer.append(
                        same_epoch()?,
                        &encoded,
                        gateway.map(still_silent),
                    ))
                    .await?;
                    encoded.clear();
                }
                command.encode(&mut encoded);
            }
            with_stall_timeout(writer.append(same_epoch()?, &encoded, gateway.map(still_silent)))
                .await?;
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
fn sweep(store: &Store, work: &mut TickWrites) {
    let now_ms = unix_ms();
    for path in store.names(EXPIRING) {
        if Node::load(store, &path).is_ok_and(|node| node.is_expired(now_ms)) {
            work.add(None, Command::DeleteExpired { path });
        }
    }
    let mut tombstones = store.load_all::<Tombstone>(TOMBSTONES);
    tombstones.sort_unstable_by_key(|(_, tombstone)| tombstone.zxid);
    for (newer_count, (id, tombstone)) in tombstones.into_iter().rev().enumerate() {
        // The zxid is zero unless the session expired with ephemeral nodes.
        if (tombstone.zxid == 0 || newer_count >= EXPIRED_OWNERS_MAX)
            && tombstone.time_ms < now_ms - RETENTION.as_millis() as i64
        {
            work.add(None, Command::Purge { id });
        }
    }
}
