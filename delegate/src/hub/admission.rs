//! Decides whether a call goes to the hub's own cluster, is forwarded, or waits.
//!
//! Writes are admitted only while the hub leads. The hub rejects all requests as soon as it sees a newer
//! epoch. A call that fails while it waits was not sent.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use ::metrics::gauge;
use meridian_home::{CallClass, CallError, EtcdError, Home, Outcome};
use meridian_revlog::{
    Epoch,
    topology::{Phase, Role},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout, timeout_at},
};

use crate::{calls::client::wait_before_sending, metrics, serve::LogAccess, task};

/// Ten seconds at 1,000 writes per second.
const WAITING_MAX: usize = 10_000;

/// About forty requests of etcd's maximum size.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// Maximum time that a call waits, unless a switchover has announced a longer pause.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Added to an announced pause, for reaching the next home or rolling back.
const PAUSE_MARGIN: Duration = Duration::from_secs(25);

/// Time that a call waits at a superseded hub. By then its node has normally found the new hub.
const SUPERSEDED_TIMEOUT: Duration = Duration::from_secs(1);

const UPLINK_TIMEOUT: Duration = Duration::from_secs(5);

/// When a lock request is cancelled, etcd deletes its key. This is the time allowed for that commit.
const LOCK_CLEANUP_DELAY: Duration = Duration::from_millis(100);

/// A stopping hub delays each rejection, so that the node first receives the `MoveNotice` and then
/// sends the call to the next hub.
const REJECTION_DELAY: Duration = Duration::from_millis(250);

pub(super) struct Admission {
    state: watch::Sender<State>,
    log_access: watch::Sender<LogAccess>,
    uplink: OnceLock<Uplink>,
    waiting: AtomicUsize,
    waiting_bytes: AtomicUsize,
}

/// The path to the leading hub.
struct Uplink {
    home: Arc<dyn Home>,
    is_connected: watch::Receiver<bool>,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// The epoch of this hub's role.
    epoch: Epoch,
    /// The highest epoch seen from any source. Never decreases.
    newest_epoch: Epoch,
    /// The number of [`WritePause`] guards.
    pauses: usize,
    /// All writes have finished during a pause. The next epoch may begin at any time, so reads wait too.
    is_drained: bool,
    /// Writes in flight.
    writes: usize,
    /// Whether this pause has cancelled a lock request.
    cancelled_lock: bool,
    /// Whether the hub has read a record from its own cluster.
    is_confirmed: bool,
    /// The process is shutting down: open calls finish, new ones are rejected.
    is_stopping: bool,
    expected_pause: Duration,
    /// This hub belongs to a site and is not its elected hub.
    is_unelected: bool,
}

/// A [`Role`] without its record.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Leading,
    Paused,
    HandedOver,
    Standby,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Local,
    Wait,
    Forward,
}

impl State {
    /// Whether a newer epoch than this hub's exists. False while the role is unknown, because this hub may
    /// turn out to lead that epoch.
    fn is_superseded(&self) -> bool {
        self.newest_epoch > self.epoch && self.mode != Mode::Unknown && !self.is_unelected
    }

    /// Whether this is the elected hub of the home, and no newer epoch is known.
    fn serves(&self) -> bool {
        match self.mode {
            Mode::Leading | Mode::Paused | Mode::HandedOver => {
                !self.is_superseded() && !self.is_unelected
            }
            Mode::Standby | Mode::Unknown => false,
        }
    }

    fn decision(&self, class: CallClass) -> Decision {
        match self.mode {
            _ if self.is_superseded() || self.is_stopping => Decision::Wait,
            _ if self.is_unelected => Decision::Forward,
            Mode::Unknown => Decision::Wait,
            Mode::Standby => Decision::Forward,
            // A switchover waits for the mirror, which needs lease lookups.
            _ if class == CallClass::LeaseReads => Decision::Local,
            Mode::HandedOver => Decision::Wait,
            _ if self.is_drained || (is_write(class) && self.pauses_writes()) => Decision::Wait,
            Mode::Leading | Mode::Paused => Decision::Local,
        }
    }

    fn pauses_writes(&self) -> bool {
        self.is_stopping || self.pauses > 0 || self.mode != Mode::Leading
    }

    /// Whether open calls of `class` must be cancelled. A pause cancels lock requests, because they could block
    /// it indefinitely.
    fn revokes(&self, class: CallClass) -> bool {
        !self.serves() || (class == CallClass::Waits && self.pauses_writes())
    }
}

fn is_write(class: CallClass) -> bool {
    matches!(class, CallClass::Writes | CallClass::Waits)
}

/// Where an admitted call goes.
pub(super) enum Route {
    Local(Permit),
    Forward(Arc<dyn Home>),
}

/// Permission to send a call to this hub's own cluster.
pub(super) struct Permit {
    admission: Arc<Admission>,
    changes: watch::Receiver<State>,
    class: CallClass,
}

impl Admission {
    /// Starts as the leader of epoch zero. Keeps `log_access` open if and only if the hub serves.
    pub(super) fn new(log_access: watch::Sender<LogAccess>) -> Arc<Self> {
        gauge!(metrics::HUB_SERVING).set(1.0);
        Arc::new(Self {
            state: watch::Sender::default(),
            log_access,
            uplink: OnceLock::new(),
            waiting: AtomicUsize::new(0),
            waiting_bytes: AtomicUsize::new(0),
        })
    }

    pub(super) fn set_uplink(&self, home: Arc<dyn Home>, is_connected: watch::Receiver<bool>) {
        self.update(|_| drop(self.uplink.set(Uplink { home, is_connected })));
    }

    pub(super) fn set_role(&self, role: &Role) {
        self.update(|state| {
            state.mode = match role {
                Role::Leading(_) => Mode::Leading,
                Role::Paused(record) if matches!(record.phase, Phase::HandedOver { .. }) => {
                    Mode::HandedOver
                }
                Role::Paused(_) => Mode::Paused,
                Role::Standby(_) => Mode::Standby,
                Role::Unknown => Mode::Unknown,
            };
            state.is_drained &= state.mode != Mode::Leading;
            if !matches!(role, Role::Paused(_)) {
                state.expected_pause = Duration::ZERO;
            }
            if let Role::Leading(record) | Role::Paused(record) | Role::Standby(record) = role {
                state.is_confirmed = true;
                state.newest_epoch = state.newest_epoch.max(record.epoch());
                state.epoch = record.epoch();
            }
        });
    }

    pub(super) fn set_elected(&self, is_elected: bool) {
        self.update(|state| {
            state.is_unelected = !is_elected;
            (state.mode, state.is_confirmed) = (Mode::Unknown, false);
        });
    }

    pub(super) fn expect_pause(&self, pause: Duration) {
        self.update(|state| state.expected_pause = pause);
    }

    /// Rejects new calls from now on.
    pub(super) fn stop(&self) {
        self.update(|state| state.is_stopping = true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.state.borrow().is_stopping
    }

    pub(super) async fn wait_until_stopping(&self) {
        self.wait_until(|state| state.is_stopping).await;
    }

    pub(super) fn observe_epoch(&self, epoch: Epoch) {
        self.update(|state| {
            let served = state.serves();
            state.newest_epoch = state.newest_epoch.max(epoch);
            // After a hand-over the next epoch is expected.
            if served && !state.serves() && state.mode != Mode::HandedOver {
                tracing::warn!(%epoch, "this hub stopped leading: a newer epoch exists");
            }
        });
    }

    pub(super) fn confirm(&self) {
        self.update(|state| state.is_confirmed = true);
    }

    pub(super) fn is_confirmed(&self) -> bool {
        let state = self.state.borrow();
        state.is_confirmed && !state.is_unelected
    }

    /// See [`State::serves`].
    pub(super) fn serves(&self) -> bool {
        self.state.borrow().serves()
    }

    /// Whether reads wait, as they do in the last phase of a switchover.
    pub(super) fn pauses_reads(&self) -> bool {
        self.state.borrow().decision(CallClass::Reads) == Decision::Wait
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.state.borrow().epoch
    }

    /// The role as `status` shows it. `None` if there is no topology record.
    pub(super) fn label(&self) -> Option<&'static str> {
        let state = self.state.borrow();
        Some(match state.mode {
            _ if state.is_unelected => "waiting",
            Mode::Leading if state.newest_epoch == Epoch::ZERO => return None,
            _ if state.is_superseded() => "superseded",
            Mode::Leading if state.pauses == 0 => "leading",
            Mode::Leading | Mode::Paused | Mode::HandedOver => "paused",
            Mode::Standby => "standby",
            Mode::Unknown => "unknown",
        })
    }

    pub(super) async fn wait_until_not_serving(&self) {
        self.wait_until(|state| !state.serves()).await;
    }

    pub(super) async fn wait_until_serving(&self) {
        self.wait_until(State::serves).await;
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            change(state);
            // Updated under the state's lock, so that it is never out of date.
            let serves = state.serves();
            task::publish(
                &self.log_access,
                if serves {
                    LogAccess::Open
                } else {
                    LogAccess::Closed
                },
            );
            gauge!(metrics::HUB_SERVING).set(f64::from(serves));
        });
    }

    /// Waits until a call of `bytes` bytes has a route. On error, the call was not sent.
    pub(super) async fn admit(
        self: &Arc<Self>,
        class: CallClass,
        bytes: usize,
        deadline: Option<Instant>,
    ) -> Result<Route, CallError> {
        if let Some(route) = self.try_admit(class) {
            return Ok(route);
        }
        let _waiting = WaitGuard::begin(self, bytes)?;
        let limit = WAIT_TIMEOUT.max(self.state.borrow().expected_pause + PAUSE_MARGIN);
        let route = wait_before_sending(limit, deadline, self.wait_for_route(class)).await?;
        route.ok_or_else(CallError::no_connection)
    }

    /// Waits until `ready` completes, or the hub stops serving or shuts down. Fails if too many calls are waiting.
    pub(super) async fn wait_while_serving(
        &self,
        bytes: usize,
        ready: impl Future<Output = ()>,
    ) -> Result<(), CallError> {
        let _waiting = WaitGuard::begin(self, bytes)?;
        tokio::select! {
            () = ready => {}
            () = self.wait_until(|state| !state.serves() || state.is_stopping) => {}
        }
        Ok(())
    }

    async fn wait_for_route(self: &Arc<Self>, class: CallClass) -> Option<Route> {
        let mut changes = self.state.subscribe();
        loop {
            changes.mark_unchanged();
            if let Some(route) = self.try_admit(class) {
                return Some(route);
            }
            if self.is_stopping() {
                sleep(REJECTION_DELAY).await;
                return None;
            }
            let is_forwarded = |state: &State| state.decision(class) == Decision::Forward;
            if is_forwarded(&changes.borrow()) {
                // The call waits here and not in the uplink, because this hub may be promoted first.
                tokio::select! {
                    Some(()) = self.wait_for_uplink() => {}
                    () = self.wait_until(|state| !is_forwarded(state)) => {}
                    () = sleep(UPLINK_TIMEOUT) => return None,
                }
            } else if changes.borrow().is_superseded() {
                let _ = timeout(SUPERSEDED_TIMEOUT, changes.changed()).await.ok()?;
            } else {
                let _ = changes.changed().await;
            }
        }
    }

    async fn wait_for_uplink(&self) -> Option<()> {
        self.wait_until(|_| self.uplink.get().is_some()).await;
        let mut is_connected = self.uplink.get()?.is_connected.clone();
        is_connected.wait_for(|is| *is).await.ok().map(drop)
    }

    fn try_admit(self: &Arc<Self>, class: CallClass) -> Option<Route> {
        let mut decision = Decision::Wait;
        self.state.send_if_modified(|state| {
            decision = state.decision(class);
            state.writes += usize::from(is_write(class) && decision == Decision::Local);
            false
        });
        match decision {
            Decision::Local => Some(Route::Local(Permit {
                admission: Arc::clone(self),
                changes: self.state.subscribe(),
                class,
            })),
            Decision::Forward => {
                let uplink = self
                    .uplink
                    .get()
                    .filter(|uplink| *uplink.is_connected.borrow())?;
                metrics::count(metrics::CALLS_FORWARDED);
                Some(Route::Forward(uplink.home.clone()))
            }
            Decision::Wait => None,
        }
    }

    /// Returns the uplink while calls are forwarded to it.
    pub(super) fn uplink(&self) -> Option<&Arc<dyn Home>> {
        self.uplink_if_forwarding(&self.state.borrow())
    }

    fn uplink_if_forwarding(&self, state: &State) -> Option<&Arc<dyn Home>> {
        let forwards = state.decision(CallClass::Reads) == Decision::Forward;
        forwards.then_some(&self.uplink.get()?.home)
    }

    pub(super) fn forwards(&self) -> bool {
        self.uplink().is_some()
    }

    pub(super) async fn wait_until_forwarding(&self) {
        self.wait_until(|state| self.uplink_if_forwarding(state).is_some())
            .await;
    }

    pub(super) fn pause_writes(self: &Arc<Self>) -> WritePause {
        self.update(|state| {
            if state.pauses == 0 {
                state.cancelled_lock = false;
            }
            state.pauses += 1;
        });
        WritePause {
            admission: Arc::clone(self),
        }
    }
}

/// Makes new writes wait at the hub until dropped.
pub struct WritePause {
    admission: Arc<Admission>,
}

impl WritePause {
    /// Waits for the writes in flight to finish. Returns `false` if `deadline` passes first.
    ///
    /// After success, reads wait too, until this guard is dropped or the hub leads again.
    pub async fn drained(&self, deadline: Instant) -> bool {
        let mut changes = self.admission.state.subscribe();
        let draining = async {
            let _ = changes.wait_for(|state| state.writes == 0).await;
            if self.admission.state.borrow().cancelled_lock {
                sleep(LOCK_CLEANUP_DELAY).await;
            }
        };
        if timeout_at(deadline.into(), draining).await.is_err() {
            return false;
        }
        self.admission
            .update(|state| state.is_drained = state.writes == 0);
        changes.borrow().is_drained
    }

    /// The number of writes in flight.
    pub fn in_flight(&self) -> usize {
        self.admission.state.borrow().writes
    }

    /// The number of waiting calls.
    pub fn waiting(&self) -> usize {
        self.admission.waiting.load(Ordering::Relaxed)
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        self.admission.update(|state| {
            state.pauses -= 1;
            state.is_drained &= state.pauses > 0;
        });
    }
}

impl Permit {
    /// Waits until this permit is revoked. The caller must then discard the local cluster's response.
    pub(super) async fn revoked(&mut self) {
        let _ = self
            .changes
            .wait_for(|state| state.revokes(self.class))
            .await;
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.changes.borrow().revokes(self.class)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if is_write(self.class) {
            self.admission.state.send_if_modified(|state| {
                state.writes -= 1;
                state.cancelled_lock |= self.class == CallClass::Waits && state.pauses_writes();
                state.writes == 0 && state.pauses_writes()
            });
        }
    }
}

/// Counts a waiting call until dropped.
struct WaitGuard<'s> {
    admission: &'s Admission,
    bytes: usize,
}

impl<'s> WaitGuard<'s> {
    fn begin(admission: &'s Admission, bytes: usize) -> Result<Self, CallError> {
        let calls = admission.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        let total_bytes = admission.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        gauge!(metrics::CALLS_WAITING).set(calls as f64);
        let guard = Self { admission, bytes };
        if calls > WAITING_MAX || total_bytes > WAITING_BYTES_MAX {
            return Err(CallError::etcd(
                EtcdError::TOO_MANY_REQUESTS,
                Outcome::NotSent,
            ));
        }
        Ok(guard)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let Self { admission, bytes } = self;
        let calls = admission.waiting.fetch_sub(1, Ordering::Relaxed) - 1;
        admission.waiting_bytes.fetch_sub(*bytes, Ordering::Relaxed);
        gauge!(metrics::CALLS_WAITING).set(calls as f64);
    }
}

#[cfg(test)]
mod tests;
