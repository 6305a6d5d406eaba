//! Tracks the health of endpoints and chooses one for each call.
//!
//! An ejected or frozen endpoint receives calls only if no healthy one is connected. An endpoint is frozen while it
//! leaves a health check unanswered and another answers later ones, so a slow cluster or a slow client freezes none.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use meridian_etcd_api::etcdserverpb::AlarmType;
use meridian_home::EndpointStatus;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};

use super::version::{
    Version, {self},
};
use crate::transport::{
    dial::{Connection, Dialer},
    timeouts::{FROZEN_AFTER, URGENT_CHECK_INTERVAL},
};

pub(super) struct Pool {
    endpoints: Vec<Arc<Endpoint>>,
    round_robin_index: AtomicUsize,
    sticky_index: AtomicUsize,
    /// Counts connections that became usable.
    connected: watch::Sender<u64>,
    generation: AtomicU64,
    opened: AtomicU64,
    /// Makes all connections check their member's health.
    pub(super) check_requests: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    RoundRobin,
    /// The same endpoint while it is healthy, so that consecutive streams see the same member's state.
    Sticky,
    /// The leader, where it is known.
    Leader,
}

pub(super) struct Target {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) connection: Connection,
}

impl Pool {
    pub(super) fn new(endpoints: Vec<Arc<Endpoint>>) -> Self {
        // The generation starts at the current time, so it differs between processes. Nodes behind a hub
        // therefore see a new generation when the hub restarts or is replaced.
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            endpoints,
            round_robin_index: AtomicUsize::new(0),
            sticky_index: AtomicUsize::new(0),
            connected: watch::Sender::new(0),
            opened: AtomicU64::new(0),
            check_requests: Notify::new(),
            generation: AtomicU64::new(now.as_nanos() as u64),
        }
    }

    pub(super) fn endpoints(&self) -> &[Arc<Endpoint>] {
        &self.endpoints
    }

    /// See [`Home::generation`](meridian_home::Home::generation).
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// See [`Home::connections`](meridian_home::Home::connections).
    pub(super) fn connections_opened(&self) -> u64 {
        self.opened.load(Ordering::SeqCst)
    }

    /// Counts a new connection. Must be called before it is registered.
    pub(super) fn count_connection(&self) {
        self.opened.fetch_add(1, Ordering::SeqCst);
        if self
            .endpoints
            .iter()
            .all(|endpoint| endpoint.connection().is_none())
        {
            self.generation.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Wakes the calls that wait for a connection.
    pub(super) fn notify_connected(&self) {
        self.connected.send_modify(|count| *count += 1);
    }

    /// Whether new streams go to `endpoint`, although there are others.
    pub(super) fn prefers_for_streams(&self, endpoint: &Arc<Endpoint>) -> bool {
        let sticky = self
            .endpoints
            .get(self.sticky_index.load(Ordering::Relaxed));
        self.endpoints.len() > 1 && is_same(endpoint, sticky)
    }

    /// Notes that `endpoint` has answered a health check that was sent at `sent`.
    pub(super) fn record_answer(&self, endpoint: &Endpoint, sent: Instant) {
        endpoint.end_silence();
        for other in &self.endpoints {
            let mut state = other.state.lock();
            if let Some(silence) = state.silent_since.map(|since| sent - since)
                && silence >= FROZEN_AFTER
            {
                state.last_error = Some("it does not respond, while other members do".to_owned());
                other
                    .frozen_for
                    .send_modify(|known| *known = silence.max(*known));
            }
        }
    }

    /// Like [`Endpoint::wait_until_frozen`], for a call that should have a response soon. Requests health checks.
    pub(super) async fn check_until_frozen(&self, endpoint: &Endpoint, limit: Duration) {
        if self.endpoints.len() == 1 {
            return std::future::pending().await;
        }
        // Most calls end here, before they have subscribed to anything.
        sleep(URGENT_CHECK_INTERVAL).await;
        loop {
            self.check_requests.notify_waiters();
            let next = Instant::now() + URGENT_CHECK_INTERVAL;
            if timeout_at(next, endpoint.wait_until_frozen(limit))
                .await
                .is_ok()
            {
                return;
            }
        }
    }

    /// Chooses an endpoint, preferably not `avoid`. Waits for a connection until `deadline`. Cancel-safe.
    pub(super) async fn choose(
        &self,
        route: Route,
        avoid: Option<&Arc<Endpoint>>,
        deadline: Instant,
    ) -> Option<Target> {
        if let Some(target) = self.try_choose(route, avoid) {
            return Some(target);
        }
        let mut connected = self.connected.subscribe();
        loop {
            connected.borrow_and_update();
            if let Some(target) = self.try_choose(route, avoid) {
                return Some(target);
            }
            timeout_at(deadline, connected.changed()).await.ok()?.ok()?;
        }
    }

    /// Waits for a connection to `endpoint`, whether or not it is healthy.
    pub(super) async fn connection_to(&self, endpoint: &Endpoint) -> Connection {
        let mut connected = self.connected.subscribe();
        loop {
            if let Some(connection) = endpoint.connection() {
                return connection;
            }
            connected.changed().await.expect("the pool has the sender");
        }
    }

    fn try_choose(&self, route: Route, avoid: Option<&Arc<Endpoint>>) -> Option<Target> {
        let preferred = match route {
            Route::RoundRobin => None,
            Route::Sticky => Some(self.sticky_index.load(Ordering::Relaxed)),
            Route::Leader => self.endpoints.iter().position(|e| e.is_leader()),
        };
        let first =
            preferred.unwrap_or_else(|| self.round_robin_index.fetch_add(1, Ordering::Relaxed));
        let (index, connection) = self
            .first_healthy(first, avoid)
            .or_else(|| self.first_to_recover(avoid))?;
        if route == Route::Sticky {
            self.sticky_index.store(index, Ordering::Relaxed);
        }
        Some(Target {
            endpoint: self.endpoints[index].clone(),
            connection,
        })
    }

    fn first_healthy(
        &self,
        first: usize,
        avoid: Option<&Arc<Endpoint>>,
    ) -> Option<(usize, Connection)> {
        let count = self.endpoints.len();
        (0..count)
            .map(|i| first.wrapping_add(i) % count)
            .find_map(|index| {
                let endpoint = &self.endpoints[index];
                let avoided = is_same(endpoint, avoid)
                    || endpoint.is_frozen()
                    || !endpoint.ejected_for().is_zero();
                if avoided {
                    None
                } else {
                    Some((index, endpoint.connection()?))
                }
            })
    }

    /// Returns the connected endpoint whose ejection ends first.
    fn first_to_recover(&self, avoid: Option<&Arc<Endpoint>>) -> Option<(usize, Connection)> {
        let connected = self
            .endpoints
            .iter()
            .enumerate()
            .filter_map(|(index, e)| Some((index, e.connection()?)));
        connected.min_by_key(|(index, _)| {
            (
                self.endpoints[*index].is_frozen(),
                is_same(&self.endpoints[*index], avoid),
                self.endpoints[*index].ejected_for(),
            )
        })
    }
}

fn is_same(endpoint: &Arc<Endpoint>, other: Option<&Arc<Endpoint>>) -> bool {
    other.is_some_and(|other| Arc::ptr_eq(endpoint, other))
}

pub(super) struct Endpoint {
    pub(super) dialer: Dialer,
    connections: Box<[Mutex<Option<Connection>>]>,
    next: AtomicUsize,
    created: Instant,
    /// Milliseconds after `created`.
    ejected_until: AtomicU64,
    is_leader: AtomicBool,
    /// For how long it has been silent while another endpoint answered. Zero unless it is frozen.
    frozen_for: watch::Sender<Duration>,
    state: Mutex<MemberState>,
    /// Notified when the member rejects a health check because it has no token.
    pub(super) status_denied: Notify,
}

#[derive(Default)]
struct MemberState {
    /// When the oldest unanswered health check was sent.
    silent_since: Option<Instant>,
    version: Option<(String, Option<Version>)>,
    revision: Option<i64>,
    warning: Option<String>,
    last_error: Option<String>,
    /// The errors in its last status response, such as a NOSPACE alarm.
    alarms: Option<String>,
}

impl Endpoint {
    pub(super) fn new(dialer: Dialer, connections: usize) -> Self {
        Self {
            dialer,
            connections: (0..connections.max(1)).map(|_| Mutex::new(None)).collect(),
            next: AtomicUsize::new(0),
            created: Instant::now(),
            ejected_until: AtomicU64::new(0),
            is_leader: AtomicBool::new(false),
            frozen_for: watch::Sender::default(),
            state: Mutex::new(MemberState::default()),
            status_denied: Notify::new(),
        }
    }

    pub(super) fn url(&self) -> &meridian_runtime::address::Endpoint {
        &self.dialer.url
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Returns an open connection, round-robin.
    pub(super) fn connection(&self) -> Option<Connection> {
        let count = self.connections.len();
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        (0..count).find_map(|i| {
            let connection = self.connections[(first.wrapping_add(i)) % count].lock();
            connection
                .as_ref()
                .filter(|c| !c.channel.is_closed())
                .cloned()
        })
    }

    /// Makes a connection available for calls until the result is dropped.
    pub(super) fn register(&self, index: usize, connection: Connection) -> Registration<'_> {
        *self.connections[index].lock() = Some(connection);
        Registration {
            endpoint: self,
            index,
        }
    }

    /// Makes new calls avoid this endpoint for `time`.
    pub(super) fn eject(&self, time: Duration, reason: impl Into<String>) {
        let until = self.created.elapsed() + time;
        self.ejected_until
            .fetch_max(millis(until), Ordering::Relaxed);
        self.set_error(reason);
    }

    /// Notes that a health check is sent.
    pub(super) fn begin_silence(&self, sent: Instant) {
        self.state.lock().silent_since.get_or_insert(sent);
    }

    /// Notes that a health check has ended before its timeout.
    pub(super) fn end_silence(&self) {
        let mut state = self.state.lock();
        state.silent_since = None;
        self.frozen_for
            .send_if_modified(|time| !std::mem::take(time).is_zero());
    }

    fn is_frozen(&self) -> bool {
        !self.frozen_for.borrow().is_zero()
    }

    /// Waits until the member has been silent for `limit` while another one answered.
    pub(super) fn wait_until_frozen(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let mut frozen_for = self.frozen_for.subscribe();
        async move {
            if frozen_for.wait_for(|time| *time >= limit).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// The remaining ejection time.
    pub(super) fn ejected_for(&self) -> Duration {
        let until = self.ejected_until.load(Ordering::Relaxed);
        Duration::from_millis(until.saturating_sub(millis(self.created.elapsed())))
    }

    pub(super) fn set_error(&self, error: impl Into<String>) {
        self.state.lock().last_error = Some(error.into());
    }

    /// Stores the errors from the member's status response.
    pub(super) fn set_alarms(&self, errors: &[String]) {
        self.state.lock().alarms =
            (!errors.is_empty()).then(|| errors.join("; ").trim().to_owned());
    }

    /// Whether the member is connected, and has reported this alarm in its last status response.
    pub(super) fn has_alarm(&self, alarm: AlarmType) -> bool {
        let is_named = |errors: &String| errors.contains(alarm.as_str_name());
        self.is_connected() && self.state.lock().alarms.as_ref().is_some_and(is_named)
    }

    fn is_connected(&self) -> bool {
        self.connections.iter().any(|c| c.lock().is_some())
    }

    pub(super) fn set_revision(&self, revision: Option<i64>) {
        self.state.lock().revision = revision;
    }

    pub(super) fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    pub(super) fn set_leader(&self, is_leader: bool) {
        self.is_leader.store(is_leader, Ordering::Relaxed);
    }

    /// Stores the member's version, and logs it if it has changed.
    pub(super) fn set_version(&self, text: &str) {
        let mut state = self.state.lock();
        if state
            .version
            .as_ref()
            .is_some_and(|(known, _)| known == text)
        {
            return;
        }
        let parsed: Option<Version> = text.parse().ok();
        state.warning = match parsed {
            Some(version) => version::warning(version),
            None => Some(format!("unrecognized etcd version {text:?}")),
        };
        if let Some(warning) = &state.warning {
            tracing::warn!(endpoint = %self.url(), "{warning}");
        } else {
            tracing::info!(endpoint = %self.url(), version = text, "connected to etcd");
        }
        state.version = Some((text.to_owned(), parsed));
    }

    pub(super) fn version(&self) -> Option<(Version, String)> {
        let state = self.state.lock();
        state
            .version
            .as_ref()
            .and_then(|(text, parsed)| parsed.map(|v| (v, text.clone())))
    }

    pub(super) fn status(&self) -> EndpointStatus {
        let usable = self.is_connected() && self.ejected_for().is_zero() && !self.is_frozen();
        let state = self.state.lock();
        EndpointStatus {
            url: self.url().to_string(),
            version: state.version.as_ref().map(|(text, _)| text.clone()),
            revision: state.revision,
            healthy: usable && state.alarms.is_none(),
            last_error: if usable {
                state.alarms.clone()
            } else {
                state.last_error.clone()
            },
            warning: state.warning.clone(),
        }
    }
}

pub(super) struct Registration<'a> {
    endpoint: &'a Endpoint,
    index: usize,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        *self.endpoint.connections[self.index].lock() = None;
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
