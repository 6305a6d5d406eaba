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
use meridian_home::{CallError, EtcdError, Fate, Home, Reach};
use meridian_revlog::Epoch;
use tokio::{
    sync::watch,
    time::{sleep, timeout, timeout_at},
};

use crate::{
    link::Link,
    metrics,
    relay::{Lineage, Relay},
    serve::Gate,
    topologies::of_posture,
};
use meridian_revlog::topology::{Phase, Posture};

/// Calls that wait at once: ten seconds of a thousand writes each.
const WAITING_MAX: usize = 10_000;

/// Bytes of the messages of calls that wait: etcd takes 1.5 MiB at most in one, so forty of the largest.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// How long a call waits whose client names no end, where no move has announced a long pause.
const WAITING_PATIENCE: Duration = Duration::from_secs(30);

/// How much longer than the pause of a move: until the next home has been heard of, or the move is undone.
const BEYOND_PAUSE: Duration = Duration::from_secs(25);

/// How long a call waits at a hub that has heard of a later epoch and is told nothing more: then its
/// node, which knows of a better hub by now, is told that it was not sent.
const OUTRANKED_PATIENCE: Duration = Duration::from_secs(1);

/// How long a call waits at a hub that stands by for its node's link to the hub that leads.
const LINK_PATIENCE: Duration = Duration::from_secs(5);

/// A wait for a lock that is given up at the home leaves its key, which the home deletes at once: a
/// commit, here with room for a slow disk.
const GIVEN_UP_PAUSE: Duration = Duration::from_millis(100);

/// A stopping hub delays each rejection, so that the node first receives the notice to leave and then
/// sends the call to the next hub.
const REJECTION_DELAY: Duration = Duration::from_millis(250);

/// How the hub stands.
pub(super) struct Standing {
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
    posture: Place,
    /// The highest epoch that this hub goes by, or was told to.
    epoch: Epoch,
    /// The highest that it has heard of.
    heard: Epoch,
    /// Holds that somebody has.
    holds: usize,
    /// One of these was told that nothing is under way: what comes after may be the next epoch's.
    is_drained: bool,
    /// Writes that were sent to the home and not answered.
    writes: usize,
    /// Waits for locks that were given up since the hold began.
    given_up: bool,
    /// Its own home has said who leads.
    is_told: bool,
    /// The process is shutting down: open calls finish, new ones are rejected.
    is_stopping: bool,
    /// How long a call waits whose client names no end.
    patience: Duration,
}

/// The posture without its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Leading,
    /// Writes wait, or, if what follows may be the next epoch's, everything.
    Holding {
        all: bool,
    },
    StandingBy,
    Unknown,
}

/// What becomes of a call now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Here,
    Waits,
    Up,
}

impl State {
    /// One that has yet to be told how it stands goes by no epoch: what it has heard may be its own.
    fn is_outranked(&self) -> bool {
        self.heard > self.epoch && self.posture != Place::Unknown
    }

    /// Whether this hub's home may answer at all.
    fn serves(&self) -> bool {
        match self.posture {
            Place::Leading | Place::Holding { .. } => !self.is_outranked(),
            Place::StandingBy | Place::Unknown => false,
        }
    }

    fn way(&self, reach: Reach) -> Way {
        if self.is_outranked() || self.is_stopping {
            return Way::Waits;
        }
        let all = match self.posture {
            Place::Unknown => return Way::Waits,
            Place::StandingBy => return Way::Up,
            Place::Leading => self.is_drained,
            Place::Holding { all } => all || self.is_drained,
        };
        match reach {
            // Whatever else waits: the mirror that is waited for asks this.
            Reach::Leases => Way::Here,
            _ if all => Way::Waits,
            Reach::Reads | Reach::Upkeep => Way::Here,
            Reach::Writes | Reach::Waits => match self.holds_writes() {
                true => Way::Waits,
                false => Way::Here,
            },
        }
    }

    fn holds_writes(&self) -> bool {
        self.is_stopping || self.holds > 0 || self.posture != Place::Leading
    }

    fn gate(&self) -> Gate {
        match self.serves() {
            true => Gate::Open,
            false => Gate::Closed,
        }
    }
}

/// Where a call may go.
pub(super) enum Entered {
    /// To this hub's own home.
    Here(Permit),
    /// To the hub that leads.
    Up(Arc<dyn Home>),
}

/// A call under way at this hub's own home.
pub(super) struct Permit {
    standing: Arc<Standing>,
    changes: watch::Receiver<State>,
    reach: Reach,
}

impl Standing {
    /// A hub that leads, in a home that has never moved.
    pub(super) fn new(relay: Arc<Relay>) -> Arc<Self> {
        let state = State {
            posture: Place::Leading,
            epoch: Epoch::ZERO,
            heard: Epoch::ZERO,
            holds: 0,
            is_drained: false,
            writes: 0,
            given_up: false,
            is_told: false,
            is_stopping: false,
            patience: WAITING_PATIENCE,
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
    pub(super) fn set(&self, posture: &Posture) {
        let record = of_posture(posture);
        // Standing by, its home is a copy of the other.
        if let Some(record) = record {
            self.relay.lead(Lineage(record.cluster_id), record.epoch());
        }
        self.change(|state| {
            state.posture = match posture {
                Posture::Leading(_) => Place::Leading,
                Posture::Holding(record) => Place::Holding {
                    all: matches!(record.phase, Phase::Handed { .. }),
                },
                Posture::StandingBy(_) => Place::StandingBy,
                Posture::Unknown => Place::Unknown,
            };
            state.is_drained &= state.posture != Place::Leading;
            state.is_told |= record.is_some();
            if !matches!(posture, Posture::Holding(_)) {
                state.patience = WAITING_PATIENCE;
            }
            if let Some(record) = record {
                // It does not go back: a hub never serves an epoch below one that it has seen.
                state.heard = state.heard.max(record.epoch());
                state.epoch = record.epoch();
            }
        });
        metrics::hub_serves(self.serves());
    }

    /// A move is about to begin that may hold writes for so long: those that wait for it outlast it.
    pub(super) fn may_pause(&self, pause: Duration) {
        self.change(|state| state.patience = WAITING_PATIENCE.max(pause + BEYOND_PAUSE));
    }

    /// Rejects new calls from now on.
    pub(super) fn stop(&self) {
        self.change(|state| state.is_stopping = true);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.state.borrow().is_stopping
    }

    /// Waits until [`Standing::stop`] has been called.
    pub(super) async fn stopping(&self) {
        self.until(|state| state.is_stopping).await;
    }

    /// Somebody has told of this epoch.
    pub(super) fn heard(&self, epoch: Epoch) {
        let superseded = self.change(|state| {
            let served = state.serves();
            state.heard = state.heard.max(epoch);
            // After a hand-over the next epoch is expected.
            (served && !state.serves()).then_some(state.posture != Place::Holding { all: true })
        });
        if let Some(is_unplanned) = superseded {
            if is_unplanned {
                tracing::warn!(%epoch, "this hub stopped leading: a newer epoch exists");
            }
            metrics::hub_serves(false);
        }
    }

    /// Its own home has said who leads, though not yet how this hub stands.
    pub(super) fn told(&self) {
        self.change(|state| state.is_told = true);
    }

    /// Whether its own home has said who leads.
    pub(super) fn is_told(&self) -> bool {
        self.state.borrow().is_told
    }

    /// Whether nodes may use this hub.
    pub(super) fn serves(&self) -> bool {
        self.state.borrow().serves()
    }

    /// Whether reads wait, as they do in the last phase of a switchover.
    pub(super) fn pauses_reads(&self) -> bool {
        self.state.borrow().way(Reach::Reads) == Way::Waits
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
    pub(super) fn word(&self) -> Option<&'static str> {
        let state = self.state.borrow();
        let is_told = state.posture != Place::Leading || state.heard > Epoch::ZERO;
        let word = match state.posture {
            _ if state.is_outranked() => "outranked",
            Place::Leading if state.holds > 0 => "holding",
            Place::Leading => "leading",
            Place::Holding { .. } => "holding",
            Place::StandingBy => "standing_by",
            Place::Unknown => "unknown",
        };
        is_told.then_some(word)
    }

    /// Waits until nodes may not use this hub (any more).
    pub(super) async fn ceases(&self) {
        self.until(|state| !state.serves()).await;
    }

    /// Waits until nodes may use this hub again.
    pub(super) async fn serves_again(&self) {
        self.until(State::serves).await;
    }

    async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // The sender lives as long as this.
        let _ = self.state.subscribe().wait_for(holds).await;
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
    pub(super) async fn enter(
        self: &Arc<Self>,
        reach: Reach,
        bytes: usize,
        deadline: Option<Instant>,
    ) -> Result<Entered, CallError> {
        if let Some(entered) = self.try_enter(reach) {
            return Ok(entered);
        }
        let _waits = Waits::begin(self, bytes)?;
        let patience = Instant::now() + self.state.borrow().patience;
        let by = deadline.map_or(patience, |deadline| deadline.min(patience));
        let mut changes = self.state.subscribe();
        let mut unlinked: Option<Instant> = None;
        let entering = async {
            loop {
                changes.mark_unchanged();
                if let Some(entered) = self.try_enter(reach) {
                    return Ok(entered);
                }
                if self.is_stopping() {
                    sleep(REJECTION_DELAY).await;
                    return Err(CallError::no_connection());
                }
                let (is_outranked, way) = {
                    let state = changes.borrow();
                    (state.is_outranked(), state.way(reach))
                };
                let uplink = self.uplink.load_full().filter(|_| way == Way::Up);
                let linked = async {
                    match &uplink {
                        Some(uplink) => uplink.linked().await,
                        None => std::future::pending().await,
                    }
                };
                // The sender lives as long as this.
                let changed = timeout(OUTRANKED_PATIENCE, async {
                    tokio::select! {
                        _ = changes.changed() => {}
                        () = linked => {}
                    }
                });
                let changed = changed.await;
                if is_outranked && changed.is_err() {
                    return Err(CallError::no_connection());
                }
                // Not beyond this hub: by the time there is a link, this hub may be the one that leads.
                unlinked = unlinked.or(Some(Instant::now())).filter(|_| way == Way::Up);
                if unlinked.is_some_and(|since| since.elapsed() >= LINK_PATIENCE) {
                    return Err(CallError::no_connection());
                }
            }
        };
        match timeout_at(by.into(), entering).await {
            Ok(entered) => entered,
            Err(_) if deadline == Some(by) => Err(CallError::deadline_passed(Fate::NotSent)),
            Err(_) => Err(CallError::no_connection()),
        }
    }

    fn try_enter(self: &Arc<Self>, reach: Reach) -> Option<Entered> {
        let mut way = Way::Waits;
        self.state.send_if_modified(|state| {
            way = state.way(reach);
            let counts = matches!(reach, Reach::Writes | Reach::Waits);
            state.writes += usize::from(counts && way == Way::Here);
            false
        });
        match way {
            Way::Here => Some(Entered::Here(Permit {
                standing: Arc::clone(self),
                changes: self.state.subscribe(),
                reach,
            })),
            Way::Up => {
                let uplink = self.uplink.load_full()?;
                let is_linked = uplink.is_linked();
                is_linked.then(|| Entered::Up(Arc::clone(&uplink.home)))
            }
            Way::Waits => None,
        }
    }

    /// Where calls go, while another hub leads.
    pub(super) fn uplink(&self) -> Option<Arc<dyn Home>> {
        let uplink = self.uplink.load_full().filter(|_| self.passes_on());
        uplink.map(|uplink| Arc::clone(&uplink.home))
    }

    /// Whether calls go to the hub that leads.
    pub(super) fn passes_on(&self) -> bool {
        self.state.borrow().way(Reach::Reads) == Way::Up && self.uplink.load().is_some()
    }

    /// Waits until calls go to the hub that leads.
    pub(super) async fn passes_on_at_last(&self) {
        self.until(|state| state.way(Reach::Reads) == Way::Up && self.uplink.load().is_some())
            .await;
    }

    /// Holds writes until what is returned is dropped.
    pub(super) fn hold(self: &Arc<Self>) -> Held {
        self.change(|state| {
            if state.holds == 0 {
                state.given_up = false;
            }
            state.holds += 1;
        });
        Held {
            standing: Arc::clone(self),
        }
    }
}

/// New writes wait at the hub while this lives.
pub struct Held {
    standing: Arc<Standing>,
}

impl Held {
    /// Waits until no write is under way at the home: whether that came to be before `deadline`. From
    /// then on reads wait too, as long as this lives or until the hub is told to lead: what follows may
    /// be the next epoch's.
    pub async fn drained(&self, deadline: Instant) -> bool {
        let mut changes = self.standing.state.subscribe();
        let draining = async {
            let _ = changes.wait_for(|state| state.writes == 0).await;
            if self.standing.state.borrow().given_up {
                sleep(GIVEN_UP_PAUSE).await;
            }
        };
        if timeout_at(deadline.into(), draining).await.is_err() {
            return false;
        }
        self.standing.change(|state| {
            state.is_drained = state.writes == 0;
            state.is_drained
        })
    }

    /// Writes that are under way at the home.
    pub fn under_way(&self) -> usize {
        self.standing.state.borrow().writes
    }

    /// Calls that wait.
    pub fn waiting(&self) -> usize {
        self.standing.waiting.load(Ordering::Relaxed)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.standing.change(|state| {
            state.holds -= 1;
            state.is_drained &= state.holds > 0;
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

fn is_revoked(state: &State, reach: Reach) -> bool {
    match reach {
        Reach::Reads | Reach::Leases | Reach::Writes | Reach::Upkeep => !state.serves(),
        Reach::Waits => !state.serves() || state.holds_writes(),
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let is_counted = match self.reach {
            Reach::Writes | Reach::Waits => true,
            Reach::Reads | Reach::Leases | Reach::Upkeep => false,
        };
        if !is_counted {
            return;
        }
        let given_up = self.reach == Reach::Waits;
        self.standing.state.send_if_modified(|state| {
            state.writes -= 1;
            state.given_up |= given_up && state.holds_writes();
            state.writes == 0 && state.holds_writes()
        });
    }
}

/// A call that waits, counted while this lives.
struct Waits<'s> {
    standing: &'s Standing,
    bytes: usize,
}

impl<'s> Waits<'s> {
    fn begin(standing: &'s Standing, bytes: usize) -> Result<Self, CallError> {
        let calls = standing.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        let held = standing.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        metrics::calls_waiting(calls);
        let waits = Self { standing, bytes };
        if calls > WAITING_MAX || held > WAITING_BYTES_MAX {
            let told = EtcdError::TOO_MANY_REQUESTS;
            return Err(CallError::new(told.code(), told.message(), Fate::NotSent));
        }
        Ok(waits)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        let Self { standing, bytes } = self;
        let calls = standing.waiting.fetch_sub(1, Ordering::Relaxed) - 1;
        standing.waiting_bytes.fetch_sub(*bytes, Ordering::Relaxed);
        metrics::calls_waiting(calls);
    }
}

#[cfg(test)]
mod tests;
