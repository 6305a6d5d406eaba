//! The state derived from the replica: the tree, and the sessions and watches that depend on it.
//!
//! Replies and events are queued while `journal` is locked, so every connection receives them in
//! zxid order. The lock order is `journal`, `sessions`, `watches`, then a connection's own locks.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_engine::{DerivedState, quota::Quotas};
use meridian_keyspace::{Change, HistoryLimits, Keyspace, SharedKeyspace};
use metrics::counter;
use parking_lot::{Mutex, RwLock};

use crate::{
    command::Command,
    connection_handle::Phase,
    format,
    journal::{CommandResult, Journal},
    jute::decode,
    metrics::{EXPIRED, UNEXPECTED_WRITES, WATCH_EVENTS, record_reply},
    node::node_key,
    proto::{ClientRequest, Error},
    sessions::{Sessions, random_id},
    store::{GATEWAYS, id_key, value_of},
    watches::Watches,
};

/// Other gateways expire a session when its gateway has sent no heartbeat for the session's
/// timeout plus this long.
pub(crate) const EXPIRY_DELAY: Duration = Duration::from_millis(1500);

/// The ZooKeeper tree of one gateway. The engine updates it as [`DerivedState`].
pub(crate) struct State {
    /// Identifies this run of the gateway.
    pub(crate) gateway: i64,
    pub(crate) prefix: String,
    pub(crate) journal: RwLock<Journal>,
    pub(crate) sessions: Mutex<Sessions>,
    pub(crate) watches: Mutex<Watches>,
    /// Set when the frontend starts.
    pub(crate) quotas: OnceLock<Weak<Quotas>>,
    /// Whether the keys have a [`format`] that this release cannot use.
    pub(crate) has_unknown_format: AtomicBool,
    started: Instant,
    heartbeat_key: Bytes,
    /// When this gateway sent the last heartbeat that has reached its replica, in milliseconds of uptime.
    heartbeat_ms: AtomicI64,
}

impl State {
    /// Creates the state for the keys under `prefix`.
    pub(crate) fn new(prefix: &str) -> Arc<Self> {
        let empty = Arc::new(SharedKeyspace::new(Keyspace::new(HistoryLimits::UNLIMITED)));
        let journal = Journal::load(prefix.to_owned(), empty);
        let gateway = random_id();
        Arc::new(Self {
            gateway,
            prefix: prefix.to_owned(),
            heartbeat_key: journal.store.etcd_key(&id_key(GATEWAYS, gateway)),
            journal: RwLock::new(journal),
            sessions: Mutex::default(),
            watches: Mutex::default(),
            quotas: OnceLock::new(),
            has_unknown_format: AtomicBool::new(false),
            started: Instant::now(),
            heartbeat_ms: AtomicI64::new(0),
        })
    }

    pub(crate) fn uptime_ms(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }

    /// Returns how long ago this gateway sent the last heartbeat that has reached its replica.
    pub(crate) fn heartbeat_age(&self) -> Duration {
        Duration::from_millis(
            self.uptime_ms()
                .abs_diff(self.heartbeat_ms.load(Ordering::Relaxed)),
        )
    }

    /// Disconnects all clients if the keys have a format that this release cannot use.
    fn check_format(&self, replica: &SharedKeyspace) {
        let problem = format::problem(&self.prefix, replica);
        self.has_unknown_format
            .store(problem.is_some(), Ordering::SeqCst);
        if problem.is_some() {
            for connection in self.sessions.lock().connections.values() {
                connection.close(Phase::Aborted);
            }
        }
    }

    /// Sends a command's reply if its client is connected here. Disconnects the sessions that the command
    /// ended or moved.
    fn complete(
        &self,
        CommandResult {
            command,
            zxid,
            reply,
            ..
        }: CommandResult,
    ) {
        let mut sessions = self.sessions.lock();
        match command {
            Command::Request {
                caller,
                xid,
                request,
            }
            | Command::LargeRequest {
                caller,
                xid,
                request,
                ..
            } => {
                if caller.session.gateway == self.gateway {
                    crate::audit::record(&caller, &request, &reply);
                }
                if let Some(conn) = sessions.connections.get(&caller.session.connection) {
                    conn.reply(xid, zxid, &reply);
                    conn.update(|shared| {
                        shared.in_flight = shared.in_flight.saturating_sub(1);
                        if let Some(mut timer) = shared.timers.pop_front() {
                            record_reply(&mut timer, &reply);
                        }
                        if shared.timers.is_empty() {
                            shared.timers.shrink_to_fit();
                        }
                    });
                }
                if request == ClientRequest::CloseSession
                    && (sessions.ended.get(&caller.id))
                        .is_some_and(|ended| ended.connection == caller.session.connection)
                {
                    sessions.ended.remove(&caller.id);
                }
                let live = sessions.live.get(&caller.id);
                let is_own = live.is_some_and(|conn| conn.id == caller.session.connection);
                if request == ClientRequest::CloseSession && (reply.is_ok() || is_own) {
                    sessions.detach(caller.id, Phase::Closing);
                }
            }
            Command::Resume { caller, .. } => {
                if matches!(reply, Ok(_) | Err(Error::SessionExpired)) {
                    sessions.detach(caller.id, Phase::Aborted);
                }
                if let Some(conn) = sessions
                    .connections
                    .get(&caller.session.connection)
                    .cloned()
                {
                    if reply.is_ok() {
                        sessions.attach(&conn);
                    }
                    // Start the session timeout `EXPIRY_DELAY` late: the client may already use another
                    // gateway, which can keep answering for that long (see `Reaper::check_sessions`).
                    let timeout_start = Instant::now() + EXPIRY_DELAY;
                    conn.update(|shared| {
                        (shared.resume_result, shared.last_contact) = (Some(reply), timeout_start)
                    });
                }
            }
            Command::Expire { id, .. } => {
                if reply.is_ok() && sessions.detach(id, Phase::Aborted) {
                    counter!(EXPIRED).increment(1);
                }
            }
            Command::Register { .. } | Command::Purge { .. } | Command::DeleteExpired { .. } => {}
        }
    }
}

impl DerivedState for State {
    fn rebuild(&self, replica: &Arc<SharedKeyspace>) {
        let loaded = Journal::load(self.prefix.clone(), Arc::clone(replica));
        let mut journal = self.journal.write();
        if loaded.position != journal.position {
            // Commands were skipped or lost. Clients revalidate their sessions and watches when they reconnect.
            self.sessions
                .lock()
                .connections
                .values()
                .for_each(|conn| conn.close(Phase::Aborted));
            self.watches.lock().clear_history();
        }
        journal.replace(loaded);
        self.check_format(replica);
    }

    fn apply(&self, change: &Arc<Change>) {
        let mut records = change.events.iter().map(|event| &event.record);
        if !records
            .clone()
            .any(|record| record.key().starts_with(self.prefix.as_bytes()))
        {
            return;
        }
        let now = Instant::now();
        let mut triggered = 0;
        let mut journal = self.journal.write();
        let expected = journal.apply(change, &mut |mut executed| {
            if let Some(quotas) = self.quotas.get().and_then(Weak::upgrade)
                && !quotas.is_empty()
            {
                let keys = executed
                    .events
                    .iter()
                    .map(|event| self.prefix.clone() + &node_key(&event.path));
                quotas.note_node_write(&keys.collect::<Vec<_>>());
            }
            for event in executed.events.drain(..) {
                triggered += self.watches.lock().trigger(executed.zxid, now, event);
            }
            self.complete(executed);
        });
        if let Some(heartbeat) = records.find(|record| record.key() == self.heartbeat_key)
            && let Ok(sent_ms) = decode::<i64>(&mut value_of(heartbeat))
        {
            self.heartbeat_ms
                .fetch_max(sent_ms.min(self.uptime_ms()), Ordering::Relaxed);
        }
        // No gateway of this release writes the version, so the journal never expects it.
        if !expected {
            self.check_format(&journal.store.replica);
        }
        drop(journal);
        counter!(WATCH_EVENTS).increment(triggered as u64);
        if !expected {
            counter!(UNEXPECTED_WRITES).increment(1);
            tracing::warn!(revision = %change.revision, "unexpected write to ZooKeeper keys: no watches were triggered");
        }
    }
}
