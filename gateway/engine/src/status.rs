//! What a gateway says of itself, and whether its home has a leader.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_home::{CallError, HomeStatus};
use parking_lot::Mutex;
use serde::Serialize;

use crate::{Engine, Mode, Reader};

/// How long retries must fail before a warning is logged. Start-up and leader elections take less.
const WARN_AFTER: Duration = Duration::from_secs(6);

/// How often the warning is repeated.
const WARN_AGAIN: Duration = Duration::from_secs(300);

/// How late a probe's response may be before the status reports the home as unavailable: longer than
/// it takes to skip one frozen member (1 s).
const PROBE_OVERDUE: Duration = Duration::from_millis(1500);

/// A gateway's state, for `/status.json`.
#[derive(Clone, Debug, Serialize)]
pub struct EngineStatus {
    /// The node's name.
    pub node: String,
    /// Its region.
    pub region: String,
    /// `"starting"`, `"local"`, or with authentication enabled `"authorizing"` (permitted reads are
    /// local) or `"forwarding"` (no read is).
    pub mode: &'static str,
    /// How long ago the home confirmed the permissions; none if this node has no copy of them.
    pub permissions_age_ms: Option<u64>,
    /// The epoch of the home as far as is known; 0 where homes do not move.
    pub epoch: u64,
    /// The replica's revision.
    pub revision: i64,
    /// Upper bound on the replica's age; none before it is known.
    pub staleness_ms: Option<u64>,
    /// Whether the home has a leader, as far as is known here.
    pub home_has_leader: bool,
    /// Why the home is unavailable, if it is.
    pub home_error: Option<String>,
    /// The home.
    pub home: HomeStatus,
    /// The home cluster's id, in hexadecimal as etcdctl prints it.
    pub cluster_id: String,
    /// Keys in the replica.
    pub keys: u64,
    /// Bytes of the replica's records and index, about.
    pub replica_bytes: u64,
    /// Of these, bytes of history.
    pub history_bytes: u64,
    /// The lowest revision that is read locally.
    pub history_from: i64,
    /// Keys loaded and total while a bootstrap runs.
    pub bootstrap: Option<BootstrapProgress>,
    /// Watchers open.
    pub watchers: u64,
    /// Client watch streams open.
    pub watch_streams: u64,
}

/// How far a bootstrap is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BootstrapProgress {
    /// Keys loaded.
    pub keys_done: u64,
    /// Keys in all.
    pub keys_total: u64,
}

impl Engine {
    /// The state now.
    pub fn status(&self) -> EngineStatus {
        let replica = self.replica.load_full();
        let (keys, bytes, history, from) = replica.map_or((0, 0, 0, 0), |keyspace| {
            keyspace.read(|k| {
                (
                    k.len() as u64,
                    k.bytes() as u64,
                    k.history_bytes() as u64,
                    k.floor().get(),
                )
            })
        });
        let (watchers, watch_streams) = self.watches.counts();
        let home_error = self
            .leadership
            .unavailable(self.config.probe_interval + PROBE_OVERDUE);
        let mut home = self.home.describe();
        if home_error.is_some() {
            // The description is refreshed less often than the home is probed.
            for endpoint in home
                .endpoints
                .iter_mut()
                .filter(|endpoint| endpoint.healthy)
            {
                endpoint.healthy = false;
                endpoint.last_error.clone_from(&home_error);
            }
        }
        EngineStatus {
            node: self.config.node.clone(),
            region: self.config.region.clone(),
            mode: match self.policy_age() {
                Some(age) if age <= self.config.auth.max_age && self.is_readable_by(Reader::Authorized) => {
                    "authorizing"
                }
                _ => mode_name(self.mode()),
            },
            permissions_age_ms: self.policy_age().map(|age| age.as_millis() as u64),
            epoch: self.epoch().get(),
            revision: self.revision().get(),
            staleness_ms: self.staleness().map(|age| age.as_millis() as u64),
            home_has_leader: home_error.is_none(),
            home_error,
            home,
            cluster_id: format!("{:x}", self.header().cluster_id),
            keys,
            replica_bytes: bytes,
            history_bytes: history,
            history_from: from,
            bootstrap: self.leadership.bootstrap(),
            watchers,
            watch_streams,
        }
    }

    /// Why the gateway is not ready, none if it is: its replica must be complete and at most
    /// `staleness_max` old. A gateway that forwards all reads is ready if the home answers.
    pub fn not_ready(&self, staleness_max: Duration) -> Option<String> {
        match self.mode() {
            Mode::Starting => Some(match self.leadership.bootstrap() {
                Some(progress) => format!(
                    "the replica is not complete: {} of {} keys",
                    progress.keys_done, progress.keys_total
                ),
                None => match self.leadership.last_error() {
                    Some(error) => format!("the replica is not complete: the home says: {error}"),
                    None => "the replica is not complete: waiting for the home".to_owned(),
                },
            }),
            Mode::Authorizing if self.policy_age().is_none() => {
                let answers = self.has_leader() || self.leadership.refused_for_auth();
                (!answers).then(|| "the home does not answer".to_owned())
            }
            Mode::Authorizing if self.policy_age() > Some(self.config.auth.max_age) => {
                Some("the permissions are older than gateway.auth.max_age".to_owned())
            }
            Mode::Local | Mode::Authorizing => match self.staleness() {
                Some(age) if age <= staleness_max => None,
                Some(age) => Some(format!(
                    "the replica is {} ms stale, over {} ms",
                    age.as_millis(),
                    staleness_max.as_millis()
                )),
                None => Some("the replica's staleness is not known yet".to_owned()),
            },
        }
    }
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Starting => "starting",
        Mode::Local => "local",
        Mode::Authorizing => "forwarding",
    }
}

/// Decides when a series of failed retries deserves a warning.
#[derive(Default)]
pub(crate) struct Outage {
    next_warning: Option<Instant>,
    has_warned: bool,
}

impl Outage {
    /// Records a failure and returns whether to log it.
    pub(crate) fn should_warn(&mut self, now: Instant) -> bool {
        let is_due = now >= *self.next_warning.get_or_insert(now + WARN_AFTER);
        if is_due {
            self.next_warning = Some(now + WARN_AGAIN);
            self.has_warned = true;
        }
        is_due
    }

    /// Records a success and returns whether a warning had been logged.
    pub(crate) fn end(&mut self) -> bool {
        std::mem::take(self).has_warned
    }
}

/// What is known of the home's leader, and how far a bootstrap is.
pub(crate) struct Leadership {
    confirmed: Mutex<Option<Instant>>,
    started: Instant,
    error: Mutex<Option<Arc<CallError>>>,
    outage: Mutex<Outage>,
    bootstrap: Mutex<Option<BootstrapProgress>>,
}

impl Leadership {
    pub(crate) fn new() -> Self {
        Self {
            confirmed: Mutex::new(None),
            started: Instant::now(),
            error: Mutex::new(None),
            outage: Mutex::default(),
            bootstrap: Mutex::new(None),
        }
    }

    pub(crate) fn confirmed(&self) {
        *self.confirmed.lock() = Some(Instant::now());
        if self.error.lock().take().is_some() {
            self.recovered();
        }
    }

    fn recovered(&self) {
        if self.outage.lock().end() {
            tracing::info!("the home is available again");
        }
    }

    /// Why the home is unavailable; `None` if it answered a probe within `limit`.
    pub(crate) fn unavailable(&self, limit: Duration) -> Option<String> {
        let silence = self.confirmed.lock().map(|at| at.elapsed());
        let problem = match silence {
            Some(silence) if silence <= limit => return None,
            Some(silence) => format!("no response for {} s", silence.as_secs()),
            None => "no response yet".to_owned(),
        };
        Some(
            match self.last_error().filter(|_| !self.refused_for_auth()) {
                Some(error) => format!("{problem} ({error})"),
                None => problem,
            },
        )
    }

    /// A probe was not answered with a revision.
    pub(crate) fn failed(&self, error: &CallError) {
        if error.is_auth_required() {
            // etcd asks its leader for the read index before it looks at who asks.
            *self.confirmed.lock() = Some(Instant::now());
            self.recovered();
        } else if self.outage.lock().should_warn(Instant::now()) {
            tracing::warn!(error = %error, "the home is unavailable");
        }
        *self.error.lock() = Some(Arc::new(error.clone()));
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.error
            .lock()
            .as_ref()
            .map(|error| error.message.clone())
    }

    pub(crate) fn refused_for_auth(&self) -> bool {
        self.error
            .lock()
            .as_ref()
            .is_some_and(|error| error.is_auth_required())
    }

    /// Whether a leader answered within `patience`, or there was no time to ask yet.
    pub(crate) fn present(&self, timeout: Duration) -> bool {
        let since = self.confirmed.lock().unwrap_or(self.started);
        since.elapsed() < timeout
    }

    pub(crate) async fn lost(&self, timeout: Duration) {
        // Every stream that asked for a leader waits here: it looks once per patience, and is not
        // woken by each of up to 200 confirmations a second.
        while self.present(timeout) {
            let until = self.confirmed.lock().unwrap_or(self.started) + timeout;
            tokio::time::sleep_until(until.into()).await;
        }
    }

    pub(crate) fn set_bootstrap(&self, progress: Option<BootstrapProgress>) {
        *self.bootstrap.lock() = progress;
    }

    pub(crate) fn bootstrap(&self) -> Option<BootstrapProgress> {
        *self.bootstrap.lock()
    }
}
