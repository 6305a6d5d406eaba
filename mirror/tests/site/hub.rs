//! Hub and node of a site, as state in this process: how it stands, what it has heard, what waits.
//!
//! Invariant: a client's write goes to a cluster only while its hub leads and nobody holds it; a log
//! is served only by a hub that leads or holds.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::{
    Home,
    cluster::{Cluster, Credentials},
};
use meridian_keyspace::Revision;
use meridian_mirror::{
    Source,
    site::{Fitness, Holding, SiteHandle, SiteHub},
};
use meridian_revlog::topology::{Phase, Posture, Topology};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout_at};

use super::link::{Link, Straight};

/// What two hubs have in common: the link between them.
pub(super) struct Wire {
    pub(super) is_up: watch::Sender<bool>,
    /// It once was down: then a failover may have made a second home.
    pub(super) was_cut: watch::Sender<bool>,
}

/// One hub.
pub(super) struct FakeHub {
    pub(super) region: &'static str,
    pub(super) posture: watch::Sender<Posture>,
    /// Every posture it was ever told, for tests that ask whether it led.
    pub(super) stood: Mutex<Vec<Posture>>,
    heard: watch::Sender<Option<Topology>>,
    /// Whether its own site has said who leads, so that it can be asked.
    is_told: AtomicBool,
    /// The other, once it has answered.
    answered: watch::Sender<BTreeSet<String>>,
    holds: watch::Sender<usize>,
    under_way: watch::Sender<usize>,
    waiting: AtomicUsize,
    /// How far the other site's mirror says to be.
    mirrored: watch::Sender<Option<Revision>>,
    /// Whether its log is there for nodes elsewhere, over a link that is up.
    serves: watch::Sender<bool>,
    /// Whether calls are answered there too: what is handed over answers none.
    answers: watch::Sender<bool>,
    wire: Arc<Wire>,
    own: Arc<dyn Home>,
    /// Who this process is at both homes.
    at_home: Option<Credentials>,
    peer: OnceLock<Arc<FakeHub>>,
    pub(super) site: Mutex<Option<SiteHandle>>,
    /// The other's word of its mirror is not passed on.
    pub(super) is_deaf: watch::Sender<bool>,
    /// Its log and its calls do not come over the link, though its word does.
    pub(super) is_mute: watch::Sender<bool>,
}

impl FakeHub {
    pub(super) fn new(
        region: &'static str,
        (own, at_home): (Arc<dyn Home>, Option<Credentials>),
        wire: Arc<Wire>,
    ) -> Arc<Self> {
        Arc::new(Self {
            region,
            posture: watch::Sender::new(Posture::Unknown),
            stood: Mutex::new(Vec::new()),
            heard: watch::Sender::new(None),
            is_told: false.into(),
            answered: watch::Sender::default(),
            holds: watch::Sender::new(0),
            under_way: watch::Sender::new(0),
            waiting: AtomicUsize::new(0),
            mirrored: watch::Sender::new(None),
            serves: watch::Sender::new(false),
            answers: watch::Sender::new(false),
            wire,
            own,
            at_home,
            peer: OnceLock::new(),
            site: Mutex::new(None),
            is_deaf: watch::Sender::new(false),
            is_mute: watch::Sender::new(false),
        })
    }

    pub(super) fn pair(one: &Arc<Self>, other: &Arc<Self>) {
        assert!(one.peer.set(other.clone()).is_ok());
        assert!(other.peer.set(one.clone()).is_ok());
    }

    fn peer(&self) -> &Arc<Self> {
        self.peer.get().unwrap()
    }

    fn look(&self) {
        let (serves, answers) = match &*self.posture.borrow() {
            Posture::Leading(_) => (true, true),
            Posture::Holding(record) => (true, !matches!(record.phase, Phase::Handed { .. })),
            Posture::StandingBy(_) | Posture::Unknown => (false, false),
        };
        let is_open = *self.wire.is_up.borrow() && !*self.is_mute.borrow();
        let set = |of: &watch::Sender<bool>, is: bool| {
            of.send_if_modified(|now| std::mem::replace(now, is) != is);
        };
        set(&self.serves, serves && is_open);
        set(&self.answers, answers && is_open);
    }

    /// The link came up, or went down.
    pub(super) fn link_changed(&self) {
        self.look();
        if !*self.wire.is_up.borrow() {
            self.mirrored.send_replace(None);
            return;
        }
        self.tell_position();
        let known = self.heard.borrow().clone();
        if let Some(known) = known {
            self.peer().take(&known);
        }
        self.answer();
    }

    /// Answers the other, if it is asked and can say who leads.
    fn answer(&self) {
        if *self.wire.is_up.borrow() && self.is_told.load(Ordering::Acquire) {
            let answered = &self.peer().answered;
            answered.send_if_modified(|known| known.insert(self.region.to_owned()));
        }
    }

    /// Its own site tells a record, which goes on to the other.
    fn passes_on(&self, record: &Topology) {
        self.take(record);
        if *self.wire.is_up.borrow() {
            self.peer().take(record);
        }
    }

    /// Its own site says who leads.
    fn says(&self, record: &Topology) {
        self.passes_on(record);
        self.is_told.store(true, Ordering::Release);
        self.answer();
    }

    fn tell_position(&self) {
        let position = self.site.lock().as_ref().map(SiteHandle::position);
        let position = position.filter(|position| position.get() > 0);
        if *self.wire.is_up.borrow() && !*self.is_deaf.borrow() {
            self.peer().mirrored.send_replace(position);
        }
    }

    fn take(&self, record: &Topology) -> bool {
        self.heard.send_if_modified(|now| {
            let is_newer = now.as_ref().is_none_or(|now| record.supersedes(now));
            if is_newer {
                *now = Some(record.clone());
            }
            is_newer
        })
    }

    /// The process ends: nothing it has heard is known to it any more.
    pub(super) fn ended(&self) {
        *self.site.lock() = None;
        self.posture.send_replace(Posture::Unknown);
        self.heard.send_replace(None);
        self.is_told.store(false, Ordering::Release);
        self.answered.send_replace(BTreeSet::new());
        self.look();
        self.peer().mirrored.send_replace(None);
        let known = self.peer().heard.borrow().clone();
        if let Some(known) = known.filter(|_| *self.wire.is_up.borrow()) {
            self.take(&known);
        }
        self.peer().answer();
    }

    /// A node of its own region tells it a record.
    pub(super) fn hears(&self, record: &Topology) {
        self.take(record);
    }

    /// The other site's mirror is said to be at a revision, as a word that was long on its way.
    pub(super) fn hears_of_mirror(&self, at: Revision) {
        self.mirrored.send_replace(Some(at));
    }

    /// A process that has ended and is asked by nobody has heard nothing.
    pub(super) fn forgets(&self) {
        self.heard.send_replace(None);
        self.answered.send_replace(BTreeSet::new());
    }

    pub(super) fn leads(&self) -> Option<Topology> {
        match &*self.posture.borrow() {
            Posture::Leading(record) => Some(record.clone()),
            Posture::Holding(_) | Posture::StandingBy(_) | Posture::Unknown => None,
        }
    }

    /// Lets a client's write in, if it may.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Writing> {
        let mut is_in = false;
        // Under one lock, as a hub's state is.
        self.holds.send_if_modified(|holds| {
            is_in = *holds == 0 && self.leads().is_some();
            if is_in {
                self.under_way.send_modify(|writes| *writes += 1);
            }
            false
        });
        is_in.then(|| Writing(self.clone()))
    }

    pub(super) fn waits(&self, waits: bool) {
        match waits {
            true => self.waiting.fetch_add(1, Ordering::Relaxed),
            false => self.waiting.fetch_sub(1, Ordering::Relaxed),
        };
    }
}

/// A client's write under way.
pub(super) struct Writing(Arc<FakeHub>);

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.under_way.send_modify(|writes| *writes -= 1);
    }
}

struct Held(Arc<FakeHub>);

#[async_trait]
impl Holding for Held {
    async fn drained(&self, deadline: Instant) -> bool {
        let mut under_way = self.0.under_way.subscribe();
        let drained = under_way.wait_for(|writes| *writes == 0);
        timeout_at(deadline.into(), drained).await.is_ok()
    }

    fn under_way(&self) -> usize {
        *self.0.under_way.borrow()
    }

    fn waiting(&self) -> usize {
        self.0.waiting.load(Ordering::Relaxed)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.holds.send_modify(|holds| *holds -= 1);
    }
}

/// What the driver is given: the hub behind a handle, as it keeps it.
pub(super) struct Given(pub(super) Arc<FakeHub>);

#[async_trait]
impl SiteHub for Given {
    fn stand(&self, posture: &Posture) {
        let hub = &self.0;
        if let Posture::Leading(record) = posture {
            let heard = hub.heard.borrow().as_ref().map_or(0, |heard| heard.epoch);
            assert!(
                record.epoch >= heard,
                "{} leads below epoch {heard}",
                hub.region
            );
            let is_cut = *hub.wire.was_cut.borrow();
            assert!(is_cut || hub.peer().leads().is_none(), "two homes");
        }
        hub.stood.lock().push(posture.clone());
        hub.holds.send_if_modified(|_| {
            hub.posture.send_replace(posture.clone());
            false
        });
        hub.look();
        match posture {
            Posture::Leading(record) | Posture::Holding(record) | Posture::StandingBy(record) => {
                hub.says(record);
            }
            Posture::Unknown => {}
        }
    }

    fn hear(&self, record: &Topology) {
        self.0.passes_on(record);
    }

    fn tell(&self, record: &Topology) {
        self.0.says(record);
    }

    fn answered(&self) -> watch::Receiver<BTreeSet<String>> {
        self.0.answered.subscribe()
    }

    fn heard(&self) -> watch::Receiver<Option<Topology>> {
        self.0.heard.subscribe()
    }

    fn may_pause(&self, _pause: Duration) {}

    fn hold(&self) -> Box<dyn Holding> {
        self.0.holds.send_modify(|holds| *holds += 1);
        Box::new(Held(self.0.clone()))
    }

    fn mirrored(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        match region == self.0.peer().region {
            true => self.0.mirrored.subscribe(),
            false => watch::channel(None).1,
        }
    }

    async fn fitness(&self, _region: &str) -> Option<Fitness> {
        let is_up = *self.0.wire.is_up.borrow();
        let site = self.0.peer().site.lock().clone();
        site.filter(|_| is_up).map(|site| site.fitness())
    }

    async fn direct_writes(&self) -> Vec<meridian_home::DirectWrite> {
        Vec::new()
    }

    fn source(&self) -> Source {
        let peer = self.0.peer();
        let link = |is_open: &watch::Sender<bool>| {
            Arc::new(Link {
                home: peer.own.clone(),
                is_open: is_open.subscribe(),
            })
        };
        Source {
            trust: meridian_revlog::topology::Trust::insecure(),
            home: Cluster::new(link(&peer.answers), self.0.at_home.clone()),
            feed: Arc::new(Straight {
                link: link(&peer.serves),
            }),
        }
    }

    fn mirror_moved(&self) {
        self.0.tell_position();
    }
}
