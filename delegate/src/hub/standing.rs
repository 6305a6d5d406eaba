//! How a hub stands to the home, and so what becomes of calls and who may read the log.
//!
//! Owns the posture it was told, the epochs it has heard of, and the counts of calls under way and
//! waiting. Invariants: a hub that has heard of an epoch above its own serves nobody from that moment
//! on; a write is under way here only while the hub leads; what waits is bounded in number, bytes and
//! time, and was not sent. It does not know why it is told how to stand.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use meridian_home::{CallError, EtcdError, Outcome, Home, CallClass};
use meridian_revlog::Epoch;
use tokio::{
    sync::watch,
    time::{sleep, timeout, timeout_at},
};

use crate::{
    link::Link,
    metrics,
    relay::{ClusterId, Relay},
    serve::Gate,
    topologies::record_of,
};
use meridian_revlog::topology::{Phase, Role};

/// Calls that wait at once: ten seconds of a thousand writes each.
const WAITING_MAX: usize = 10_000;

/// Bytes of the messages of calls that wait: etcd takes 1.5 MiB at most in one, so forty of the largest.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// How long a call waits whose client names no end, where no move has announced a long pause.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How much longer than the pause of a move: until the next home has been heard of, or the move is undone.
const PAUSE_MARGIN: Duration = Duration::from_secs(25);

/// How long a call waits at a hub that has heard of a later epoch and is told nothing more: then its
/// node, which knows of a better hub by now, is told that it was not sent.
const SUPERSEDED_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a call waits at a hub that stands by for its node's link to the hub that leads.
const UPLINK_TIMEOUT: Duration = Duration::from_secs(5);

/// A wait for a lock that is given up at the home leaves its key, which the home deletes at once: a
/// commit, here with room for a slow disk.
const LOCK_CLEANUP_DELAY: Duration = Duration::from_millis(100);

/// A stopping hub delays each rejection, so that the node first receives the notice to leave and then
/// sends the call to the next hub.
const REJECTION_DELAY: Duration = Duration::from_millis(250);

/// How the hub stands.
pub(super) struct Admission {
    state: watch::Sender<State>,
    gate: watch::Sender<Gate>,
    relay: Arc<Relay>,
    uplink: ArcSwapOption<Uplink>,
    waiting: AtomicUsize,
    waiting_bytes: AtomicUsize,
}

/// Where calls go while another hub leads.
struct Uplink {
    home: Arc<dyn Home>,
    /// Its link to a hub; none where it is always there.
    link: Option<watch::Receiver<Option<Link>>>,
}

impl Uplink {
    fn is_linked(&self) -> bool {
        let link = self.link.as_ref();
        link.is_none_or(|link| link.borrow().is_some())
    }

    /// Waits until it is linked.
    async fn linked(&self) {
        let Some(link) = &self.link else { return };
        let linked = link.clone().wait_for(Option::is_some).await.is_ok();
        if !linked {
            std::future::pending().await
        }
    }
}

struct State {
    mode: Mode,
    /// The highest epoch that this hub goes by, or was told to.
    epoch: Epoch,
    /// The highest that it has heard of.
    newest_epoch: Epoch,
    /// Holds that somebody has.
    pauses: usize,
    /// One of these was told that nothing is under way: what comes after may be the next epoch's.
    is_drained: bool,
    /// Writes that were sent to the home and not answered.
    writes: usize,
    /// Waits for locks that were given up since the hold began.
    cancelled_lock: bool,
    /// Its own home has said who leads.
    is_confirmed: bool,
    /// The process is shutting down: open calls finish, new ones are rejected.
    is_stopping: bool,
    /// How long a call waits whose client names no end.
    max_wait: Duration,
}

/// The posture without its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Leading,
    /// Writes wait, or, if what follows may be the next epoch's, everything.
    Paused {
        all: bool,
    },
    Standby,
    Unknown,
}

/// What becomes of a call now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Local,
    Wait,
    Forward,
}

impl State {
    /// One that has yet to be told how it stands goes by no epoch: what it has heard may be its own.
    fn is_superseded(&self) -> bool {
        self.newest_epoch > self.epoch && self.mode != Mode::Unknown
    }

    /// Whether this hub's home may answer at all.
    fn serves(&self) -> bool {
        match self.mode {
            Mode::Leading | Mode::Paused { .. } => !self.is_superseded(),
            Mode::Standby | Mode::Unknown => false,
        }
    }

    fn decision(&self, reach: CallClass) -> Decision {
        if self.is_superseded() || self.is_stopping {
            return Decision::Wait;
        }
        let all = match self.mode {
            Mode::Unknown => return Decision::Wait,
            Mode::Standby => return Decision::Forward,
            Mode::Leading => self.is_drained,
            Mode::Paused { all } => all || self.is_drained,
        };
        match reach {
            // Whatever else waits: the mirror that is waited for asks this.
            CallClass::Leases => Decision::Local,
            _ if all => Decision::Wait,
            CallClass::Reads | CallClass::Maintenance => Decision::Local,
            CallClass::Writes | CallClass::Waits => match self.pauses_writes() {
                true => Decision::Wait,
                false => Decision::Local,
            },
        }
    }

    fn pauses_writes(&self) -> bool {
        self.is_stopping || self.pauses > 0 || self.mode != Mode::Leading
    }

    fn gate(&self) -> Gate {
        match self.serves() {
            true => Gate::Open,
            false => Gate::Closed,
        }
    }
}

/// Where a call may go.
pub(super) enum Route {
    /// To this hub's own home.
    Local(Permit),
    /// To the hub that leads.
    Forward(Arc<dyn Home>),
}

/// A call under way at this hub's own home.
pub(super) struct Permit {
    admission: Arc<Admission>,
    changes: watch::Receiver<State>,
    reach: CallClass,
}

impl Admission {
    /// A hub that leads, in a home that has never moved.
    pub(super) fn new(relay: Arc<Relay>) -> Arc<Self> {
        let state = State {
            mode: Mode::Leading,
            epoch: Epoch::ZERO,
            newest_epoch: Epoch::ZERO,
            pauses: 0,
            is_drained: false,
            writes: 0,
            cancelled_lock: false,
            is_confirmed: false,
            is_stopping: false,
            max_wait: WAIT_TIMEOUT,
        };
        Arc::new(Self {
            state: watch::Sender::new(state),
            gate: watch::Sender::new(Gate::Open),
            relay,
            uplink: ArcSwapOption::empty(),
            waiting: AtomicUsize::new(0),
            waiting_bytes: AtomicUsize::new(0),
        })
    }

    /// Who may read the log.
    pub(super) fn gate(&self) -> watch::Receiver<Gate> {
        self.gate.subscribe()
    }

    /// Where calls go while another hub leads, and how that way is linked, if it is at times not.
    pub(super) fn set_uplink(
        &self,
        home: Arc<dyn Home>,
        link: Option<watch::Receiver<Option<Link>>>,
    ) {
        self.uplink.store(Some(Arc::new(Uplink { home, link })));
        self.state.send_modify(|_| {});
    }

    /// Takes a posture. The log is that of its epoch before anybody is served in it.
    pub(super) fn set_role(&self, role: &Role) {
        let record = record_of(role);
        // Standing by, its home is a copy of the other.
        if let Some(record) = record {
            self.relay.lead(ClusterId(record.cluster_id), record.epoch());
        }
        self.change(|state| {
            state.mode = match role {
                Role::Leading(_) => Mode::Leading,
                Role::Paused(record) => Mode::Paused {
                    all: matches!(record.phase, Phase::Handed { .. }),
                },
                Role::Standby(_) => Mode::Standby,
                Role::Unknown => Mode::Unknown,
            };
            state.is_drained &= state.mode != Mode::Leading;
            state.is_confirmed |= record.is_some();
            if !matches!(role, Role::Paused(_)) {
                state.max_wait = WAIT_TIMEOUT;
            }
            if let Some(record) = record {
                // It does not go back: a hub never serves an epoch below one that it has seen.
                state.newest_epoch = state.newest_epoch.max(record.epoch());
                state.epoch = record.epoch();
            }
        });
        metrics::hub_serves(self.serves());
    }

    /// A move is about to begin that may hold writes for so long: those that wait for it outlast it.
    pub(super) fn expect_pause(&self, pause: Duration) {
        self.change(|state| state.max_wait = WAIT_TIMEOUT.max(pause + PAUSE_MARGIN));
    }

    /// Rejects new calls from now on.
    pub(super) fn stop(&self) {
        self.change(|state| state.is_stopping = true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.state.borrow().is_stopping
    }

    /// Waits until [`Admission::stop`] has been called.
    pub(super) async fn stopping(&self) {
        self.until(|state| state.is_stopping).await;
    }

    /// Somebody has told of this epoch.
    pub(super) fn observe_epoch(&self, epoch: Epoch) {
        let superseded = self.change(|state| {
            let served = state.serves();
            state.newest_epoch = state.newest_epoch.max(epoch);
            // After a hand-over the next epoch is expected.
            (served && !state.serves()).then_some(state.mode != Mode::Paused { all: true })
        });
        if let Some(is_unplanned) = superseded {
            if is_unplanned {
                tracing::warn!(%epoch, "this hub stopped leading: a newer epoch exists");
            }
            metrics::hub_serves(false);
        }
    }

    /// Its own home has said who leads, though not yet how this hub stands.
    pub(super) fn confirm(&self) {
        self.change(|state| state.is_confirmed = true);
    }

    /// Whether its own home has said who leads.
    pub(super) fn is_confirmed(&self) -> bool {
        self.state.borrow().is_confirmed
    }

    /// Whether nodes may use this hub.
    pub(super) fn serves(&self) -> bool {
        self.state.borrow().serves()
    }

    /// Whether reads wait, as they do in the last phase of a switchover.
    pub(super) fn pauses_reads(&self) -> bool {
        self.state.borrow().decision(CallClass::Reads) == Decision::Wait
    }

    /// The epoch that this hub goes by.
    pub(super) fn epoch(&self) -> Epoch {
        self.state.borrow().epoch
    }

    /// Whether there was another home before this one.
    pub(super) fn has_moved(&self) -> bool {
        // The first epoch begins with the first record, where nothing has moved.
        self.epoch() > Epoch::new(1)
    }

    /// A word for status; none of a hub of a home that has never moved.
    pub(super) fn label(&self) -> Option<&'static str> {
        let state = self.state.borrow();
        let is_confirmed = state.mode != Mode::Leading || state.newest_epoch > Epoch::ZERO;
        let label = match state.mode {
            _ if state.is_superseded() => "outranked",
            Mode::Leading if state.pauses > 0 => "holding",
            Mode::Leading => "leading",
            Mode::Paused { .. } => "holding",
            Mode::Standby => "standing_by",
            Mode::Unknown => "unknown",
        };
        is_confirmed.then_some(label)
    }

    /// Waits until nodes may not use this hub (any more).
    pub(super) async fn stopped_serving(&self) {
        self.until(|state| !state.serves()).await;
    }

    /// Waits until nodes may use this hub again.
    pub(super) async fn serving(&self) {
        self.until(State::serves).await;
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        // The sender lives as long as this.
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut out = None;
        self.state.send_modify(|state| {
            out = Some(change(state));
            // Under the same lock: nobody is let in to the log by a gate that is late.
            self.gate.send_if_modified(|gate| {
                let due = state.gate();
                let changed = *gate != due;
                *gate = due;
                changed
            });
        });
        out.expect("the change has been made")
    }

    /// Lets a call in where it may go, as soon as there is such a place.
    ///
    /// # Errors
    /// Its deadline has passed, or too many wait; it was not sent.
    pub(super) async fn admit(
        self: &Arc<Self>,
        reach: CallClass,
        bytes: usize,
        deadline: Option<Instant>,
    ) -> Result<Route, CallError> {
        if let Some(route) = self.try_admit(reach) {
            return Ok(route);
        }
        let _waiting = WaitGuard::begin(self, bytes)?;
        let max_wait = Instant::now() + self.state.borrow().max_wait;
        let expiry = deadline.map_or(max_wait, |deadline| deadline.min(max_wait));
        let mut changes = self.state.subscribe();
        let mut unlinked: Option<Instant> = None;
        let admitting = async {
            loop {
                changes.mark_unchanged();
                if let Some(route) = self.try_admit(reach) {
                    return Ok(route);
                }
                if self.is_stopping() {
                    sleep(REJECTION_DELAY).await;
                    return Err(CallError::no_connection());
                }
                let (is_superseded, decision) = {
                    let state = changes.borrow();
                    (state.is_superseded(), state.decision(reach))
                };
                let uplink = self.uplink.load_full().filter(|_| decision == Decision::Forward);
                let linked = async {
                    match &uplink {
                        Some(uplink) => uplink.linked().await,
                        None => std::future::pending().await,
                    }
                };
                // The sender lives as long as this.
                let changed = timeout(SUPERSEDED_TIMEOUT, async {
                    tokio::select! {
                        _ = changes.changed() => {}
                        () = linked => {}
                    }
                });
                let changed = changed.await;
                if is_superseded && changed.is_err() {
                    return Err(CallError::no_connection());
                }
                // Not beyond this hub: by the time there is a link, this hub may be the one that leads.
                unlinked = unlinked.or(Some(Instant::now())).filter(|_| decision == Decision::Forward);
                if unlinked.is_some_and(|since| since.elapsed() >= UPLINK_TIMEOUT) {
                    return Err(CallError::no_connection());
                }
            }
        };
        match timeout_at(expiry.into(), admitting).await {
            Ok(route) => route,
            Err(_) if deadline == Some(expiry) => Err(CallError::deadline_exceeded(Outcome::NotSent)),
            Err(_) => Err(CallError::no_connection()),
        }
    }

    fn try_admit(self: &Arc<Self>, reach: CallClass) -> Option<Route> {
        let mut decision = Decision::Wait;
        self.state.send_if_modified(|state| {
            decision = state.decision(reach);
            let counts = matches!(reach, CallClass::Writes | CallClass::Waits);
            state.writes += usize::from(counts && decision == Decision::Local);
            false
        });
        match decision {
            Decision::Local => Some(Route::Local(Permit {
                admission: Arc::clone(self),
                changes: self.state.subscribe(),
                reach,
            })),
            Decision::Forward => {
                let uplink = self.uplink.load_full()?;
                let is_linked = uplink.is_linked();
                is_linked.then(|| Route::Forward(Arc::clone(&uplink.home)))
            }
            Decision::Wait => None,
        }
    }

    /// Where calls go, while another hub leads.
    pub(super) fn uplink(&self) -> Option<Arc<dyn Home>> {
        let uplink = self.uplink.load_full().filter(|_| self.forwards());
        uplink.map(|uplink| Arc::clone(&uplink.home))
    }

    /// Whether calls go to the hub that leads.
    pub(super) fn forwards(&self) -> bool {
        self.state.borrow().decision(CallClass::Reads) == Decision::Forward && self.uplink.load().is_some()
    }

    /// Waits until calls go to the hub that leads.
    pub(super) async fn forwarding(&self) {
        self.until(|state| state.decision(CallClass::Reads) == Decision::Forward && self.uplink.load().is_some())
            .await;
    }

    /// Holds writes until what is returned is dropped.
    pub(super) fn pause_writes(self: &Arc<Self>) -> WritePause {
        self.change(|state| {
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

/// New writes wait at the hub while this lives.
pub struct WritePause {
    admission: Arc<Admission>,
}

impl WritePause {
    /// Waits until no write is under way at the home: whether that came to be before `deadline`. From
    /// then on reads wait too, as long as this lives or until the hub is told to lead: what follows may
    /// be the next epoch's.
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
        self.admission.change(|state| {
            state.is_drained = state.writes == 0;
            state.is_drained
        })
    }

    /// Writes that are under way at the home.
    pub fn in_flight(&self) -> usize {
        self.admission.state.borrow().writes
    }

    /// Calls that wait.
    pub fn waiting(&self) -> usize {
        self.admission.waiting.load(Ordering::Relaxed)
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        self.admission.change(|state| {
            state.pauses -= 1;
            state.is_drained &= state.pauses > 0;
        });
    }
}

impl Permit {
    /// Waits until the answer of this hub's home is not to be waited for, or given, any more; for a
    /// wait for a lock that is when writes are held: its home would write when it ends.
    pub(super) async fn revoked(&mut self) {
        let reach = self.reach;
        let _ = self
            .changes
            .wait_for(|state| is_revoked(state, reach))
            .await;
    }

    pub(super) fn is_revoked(&self) -> bool {
        is_revoked(&self.changes.borrow(), self.reach)
    }
}

fn is_revoked(state: &State, reach: CallClass) -> bool {
    match reach {
        CallClass::Reads | CallClass::Leases | CallClass::Writes | CallClass::Maintenance => !state.serves(),
        CallClass::Waits => !state.serves() || state.pauses_writes(),
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let is_counted = match self.reach {
            CallClass::Writes | CallClass::Waits => true,
            CallClass::Reads | CallClass::Leases | CallClass::Maintenance => false,
        };
        if !is_counted {
            return;
        }
        let cancelled_lock = self.reach == CallClass::Waits;
        self.admission.state.send_if_modified(|state| {
            state.writes -= 1;
            state.cancelled_lock |= cancelled_lock && state.pauses_writes();
            state.writes == 0 && state.pauses_writes()
        });
    }
}

/// A call that waits, counted while this lives.
struct WaitGuard<'s> {
    admission: &'s Admission,
    bytes: usize,
}

impl<'s> WaitGuard<'s> {
    fn begin(admission: &'s Admission, bytes: usize) -> Result<Self, CallError> {
        let calls = admission.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        let total_bytes = admission.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        metrics::calls_waiting(calls);
        let guard = Self { admission, bytes };
        if calls > WAITING_MAX || total_bytes > WAITING_BYTES_MAX {
            let error = EtcdError::TOO_MANY_REQUESTS;
            return Err(CallError::new(error.code(), error.message(), Outcome::NotSent));
        }
        Ok(guard)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let Self { admission, bytes } = self;
        let calls = admission.waiting.fetch_sub(1, Ordering::Relaxed) - 1;
        admission.waiting_bytes.fetch_sub(*bytes, Ordering::Relaxed);
        metrics::calls_waiting(calls);
    }
}

#[cfg(test)]
mod tests;
