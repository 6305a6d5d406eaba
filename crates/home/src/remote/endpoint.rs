//! One endpoint: its connections and what was last seen of the member behind it.
//!
//! Invariant: a connection is offered for calls only after the member has answered on it once. An
//! endpoint set aside comes back by time alone. Dials nothing and chooses nothing.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    channel::{Channel, Client},
    dial::Dialer,
    url::EndpointUrl,
    version::{self, Version},
};
use crate::EndpointStatus;

/// One endpoint of the home.
pub(super) struct Endpoint {
    url: EndpointUrl,
    pub(super) dialer: Dialer,
    connections: Box<[Mutex<Option<Connection>>]>,
    next: AtomicUsize,
    created: Instant,
    /// Milliseconds after `born` until which new calls avoid it.
    ejected_until: AtomicU64,
    is_leader: AtomicBool,
    state: Mutex<MemberState>,
}

/// A connection that can take calls.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) channel: Channel,
}

/// What was last seen of the member.
#[derive(Default)]
struct MemberState {
    version: Option<(String, Option<Version>)>,
    warning: Option<String>,
    last_error: Option<String>,
    /// The errors in its last status response, such as a NOSPACE alarm.
    alarms: Option<String>,
}

impl Endpoint {
    /// An endpoint that nothing is known of, with room for so many connections.
    pub(super) fn new(url: EndpointUrl, dialer: Dialer, connections: usize) -> Self {
        Self {
            url,
            dialer,
            connections: (0..connections.max(1)).map(|_| Mutex::new(None)).collect(),
            next: AtomicUsize::new(0),
            created: Instant::now(),
            ejected_until: AtomicU64::new(0),
            is_leader: AtomicBool::new(false),
            state: Mutex::new(MemberState::default()),
        }
    }

    pub(super) fn url(&self) -> &EndpointUrl {
        &self.url
    }

    /// How many connections it is to have.
    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// A connection to send a call on; its connections take turns.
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

    /// Offers a connection for calls, until the answer is dropped.
    pub(super) fn register(&self, index: usize, connection: Connection) -> Registration<'_> {
        *self.connections[index].lock() = Some(connection);
        Registration {
            endpoint: self,
            index,
        }
    }

    /// Lets new calls avoid it for `time`.
    pub(super) fn eject(&self, time: Duration, reason: impl Into<String>) {
        let until = self.created.elapsed() + time;
        self.ejected_until.fetch_max(millis(until), Ordering::Relaxed);
        self.set_error(reason);
    }

    /// How long new calls still avoid it; zero if they do not.
    pub(super) fn ejected_for(&self) -> Duration {
        let until = self.ejected_until.load(Ordering::Relaxed);
        Duration::from_millis(until.saturating_sub(millis(self.created.elapsed())))
    }

    /// Notes what was wrong.
    pub(super) fn set_error(&self, error: impl Into<String>) {
        self.state.lock().last_error = Some(error.into());
    }

    /// Stores the errors from the member's status response.
    pub(super) fn set_alarms(&self, errors: &[String]) {
        self.state.lock().alarms = (!errors.is_empty()).then(|| errors.join("; ").trim().to_owned());
    }

    /// Whether its member said last that it leads.
    pub(super) fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    /// Notes whether its member leads.
    pub(super) fn set_leader(&self, leads: bool) {
        self.is_leader.store(leads, Ordering::Relaxed);
    }

    /// Notes the version that the member told; warns of its faults when it is news.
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
            None => Some(format!(
                "tells {text:?} as its version, which is not one of etcd"
            )),
        };
        if let Some(warning) = &state.warning {
            tracing::warn!(endpoint = %self.url, "{warning}");
        } else {
            tracing::info!(endpoint = %self.url, version = text, "etcd version");
        }
        state.version = Some((text.to_owned(), parsed));
    }

    /// The version that the member told last, if it is one.
    pub(super) fn version(&self) -> Option<(Version, String)> {
        let state = self.state.lock();
        state.version
            .as_ref()
            .and_then(|(text, parsed)| parsed.map(|v| (v, text.clone())))
    }

    /// For `status`.
    pub(super) fn status(&self) -> EndpointStatus {
        let connected = self.connections.iter().any(|c| c.lock().is_some());
        let usable = connected && self.ejected_for().is_zero();
        let state = self.state.lock();
        EndpointStatus {
            url: self.url.to_string(),
            version: state.version.as_ref().map(|(text, _)| text.clone()),
            healthy: usable && state.alarms.is_none(),
            last_error: match usable {
                true => state.alarms.clone(),
                false => state.last_error.clone(),
            },
            warning: state.warning.clone(),
        }
    }
}

/// Keeps a connection on offer.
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
