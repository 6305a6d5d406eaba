//! Read indexes that many wait for, asked once.
//!
//! Owns [`ReadIndexBatcher`]. Invariants: a request is answered only by a probe that leaves after it arrived,
//! so each keeps the promise of a read index; probes go on though those who wait go away; few are
//! under way at once, and there is no delay while fewer are, but for a pace that was asked for.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use meridian_home::{CallError, Home, ReadIndex, ResponseHeader};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// Probes under way: with two, a request waits at most half as long again as a probe takes.
pub const IN_FLIGHT_MAX: usize = 2;

/// The same where they leave at a pace: as many as leave in one round trip of 400 ms.
const REGION_IN_FLIGHT_MAX: usize = 4;

/// How often a region asks for a read index that nobody waits for.
pub const REGION_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Where probes go.
#[async_trait]
pub trait Probe: Send + Sync + 'static {
    /// Asks for the linearizable revision, now.
    ///
    /// # Errors
    /// As [`Home::read_index`].
    async fn probe(&self) -> Result<ResponseHeader, CallError>;
}

/// The probes of a home itself.
struct OfHome(Arc<dyn Home>);

#[async_trait]
impl Probe for OfHome {
    async fn probe(&self) -> Result<ResponseHeader, CallError> {
        self.0.read_index(ReadIndex::Anonymous).await
    }
}

/// Probes with the hub's own login.
struct WithLogin(Arc<dyn Home>);

#[async_trait]
impl Probe for WithLogin {
    async fn probe(&self) -> Result<ResponseHeader, CallError> {
        self.0.read_index(ReadIndex::Node).await
    }
}

/// Shares probes among requests; one for a home, kept in an `Arc`.
pub struct ReadIndexBatcher {
    probe: Arc<dyn Probe>,
    /// Probes leave no closer together than this.
    interval: Duration,
    in_flight_max: usize,
    tasks: TaskGroup,
    state: Mutex<State>,
    me: Weak<Self>,
}

#[derive(Default)]
struct State {
    in_flight: usize,
    /// Those that the next probe answers.
    waiting: Vec<Waiter>,
    last_sent: Option<Instant>,
}

type Waiter = oneshot::Sender<Result<ResponseHeader, CallError>>;

impl ReadIndexBatcher {
    /// At a hub: probes leave at once, as long as few are under way.
    pub fn of_home(home: Arc<dyn Home>, tasks: &TaskGroup) -> Arc<Self> {
        let probe = Arc::new(OfHome(home));
        Self::new(probe, Duration::ZERO, IN_FLIGHT_MAX, tasks)
    }

    /// Like [`ReadIndexBatcher::of_home`], for a home with authentication enabled.
    pub fn with_login(home: Arc<dyn Home>, tasks: &TaskGroup) -> Arc<Self> {
        let probe = Arc::new(WithLogin(home));
        Self::new(probe, Duration::ZERO, IN_FLIGHT_MAX, tasks)
    }

    /// At a delegate, for a region: probes leave at most once in `pace`.
    pub fn paced(probe: Arc<dyn Probe>, interval: Duration, tasks: &TaskGroup) -> Arc<Self> {
        Self::new(probe, interval, REGION_IN_FLIGHT_MAX, tasks)
    }

    fn new(
        probe: Arc<dyn Probe>,
        interval: Duration,
        in_flight_max: usize,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            probe,
            interval,
            in_flight_max,
            tasks: tasks.clone(),
            state: Mutex::default(),
            me: me.clone(),
        })
    }

    /// The answer of a probe that leaves after this was called. Cancel-safe.
    ///
    /// # Errors
    /// As [`Home::read_index`].
    pub async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        let (waiter, response) = oneshot::channel();
        let starts = {
            let mut state = self.state.lock();
            // If others wait, a probe is about to leave for them, or all are under way and the first
            // that ends is followed by another.
            let starts = state.waiting.is_empty() && state.in_flight < self.in_flight_max;
            state.waiting.push(waiter);
            state.in_flight += usize::from(starts);
            starts
        };
        if starts && let Some(me) = self.me.upgrade() {
            self.tasks
                .spawn("read index", crate::until(self.tasks.token(), me.run()));
        }
        // Only a stopping node drops a waiter.
        response
            .await
            .unwrap_or_else(|_| Err(CallError::no_connection()))
    }

    /// How many wait for a probe that has not left.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Probes as long as somebody waits.
    async fn run(self: Arc<Self>) {
        loop {
            let earliest = self.state.lock().last_sent.map(|sent| sent + self.interval);
            if let Some(earliest) = earliest.filter(|earliest| *earliest > Instant::now()) {
                sleep_until(earliest).await;
            }
            let waiting = {
                let mut state = self.state.lock();
                if state.waiting.is_empty() {
                    state.in_flight -= 1;
                    return;
                }
                state.last_sent = Some(Instant::now());
                std::mem::take(&mut state.waiting)
            };
            let response = self.probe.probe().await;
            for waiter in waiting {
                // Who has gone away needs none.
                let _ = waiter.send(response.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
