//! A fake hub. It accepts writes only while it leads and is not paused, and serves its log only while it is
//! leading or paused.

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
    site::{SiteHandle, SiteHealth, SiteHub, WritePause},
};
use meridian_revlog::topology::{Phase, Role, Topology};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout_at};

use super::link::Link;

pub(super) struct Network {
    pub(super) is_up: watch::Sender<bool>,
    /// After a partition, two homes are legitimate.
    pub(super) was_cut: watch::Sender<bool>,
}

pub(super) struct FakeHub {
    pub(super) region: &'static str,
    pub(super) role: watch::Sender<Role>,
    /// Every role that it has had.
    pub(super) roles: Mutex<Vec<Role>>,
    newest: watch::Sender<Option<Topology>>,
    has_role: AtomicBool,
    responded: watch::Sender<BTreeSet<String>>,
    pauses: watch::Sender<usize>,
    in_flight: watch::Sender<usize>,
    waiting: AtomicUsize,
    /// The position that the other site has reported.
    mirrored: watch::Sender<Option<Revision>>,
    serves_log: watch::Sender<bool>,
    /// False after a hand-over, although the log is still served.
    serves_calls: watch::Sender<bool>,
    network: Arc<Network>,
    own: Arc<dyn Home>,
    credentials: Option<Credentials>,
    peer: OnceLock<Arc<FakeHub>>,
    pub(super) site: Mutex<Option<SiteHandle>>,
    pub(super) hides_position: watch::Sender<bool>,
    /// Blocks the log and calls, but not topology records.
    pub(super) blocks_data: watch::Sender<bool>,
}

impl FakeHub {
    pub(super) fn new(
        region: &'static str,
        (own, credentials): (Arc<dyn Home>, Option<Credentials>),
        network: Arc<Network>,
    ) -> Arc<Self> {
        Arc::new(Self {
            region,
            role: watch::Sender::new(Role::Unknown),
            roles: Mutex::new(Vec::new()),
            newest: watch::Sender::new(None),
            has_role: false.into(),
            responded: watch::Sender::default(),
            pauses: watch::Sender::new(0),
            in_flight: watch::Sender::new(0),
            waiting: AtomicUsize::new(0),
            mirrored: watch::Sender::new(None),
            serves_log: watch::Sender::new(false),
            serves_calls: watch::Sender::new(false),
            network,
            own,
            credentials,
            peer: OnceLock::new(),
            site: Mutex::new(None),
            hides_position: watch::Sender::new(false),
            blocks_data: watch::Sender::new(false),
        })
    }

    pub(super) fn pair(one: &Arc<Self>, other: &Arc<Self>) {
        assert!(one.peer.set(other.clone()).is_ok());
        assert!(other.peer.set(one.clone()).is_ok());
    }

    fn peer(&self) -> &Arc<Self> {
        self.peer.get().unwrap()
    }

    fn update_access(&self) {
        let (serves_log, serves_calls) = match &*self.role.borrow() {
            Role::Leading(_) => (true, true),
            Role::Paused(record) => (true, !matches!(record.phase, Phase::HandedOver { .. })),
            Role::Standby(_) | Role::Unknown => (false, false),
        };
        let is_open = *self.network.is_up.borrow() && !*self.blocks_data.borrow();
        let set = |of: &watch::Sender<bool>, is: bool| {
            of.send_if_modified(|now| std::mem::replace(now, is) != is);
        };
        set(&self.serves_log, serves_log && is_open);
        set(&self.serves_calls, serves_calls && is_open);
    }

    pub(super) fn link_changed(&self) {
        self.update_access();
        if !*self.network.is_up.borrow() {
            self.mirrored.send_replace(None);
            return;
        }
        self.report_position();
        let known = self.newest.borrow().clone();
        if let Some(known) = known {
            self.peer().store(&known);
        }
        self.respond();
    }

    fn respond(&self) {
        if *self.network.is_up.borrow() && self.has_role.load(Ordering::Acquire) {
            let answered = &self.peer().responded;
            answered.send_if_modified(|known| known.insert(self.region.to_owned()));
        }
    }

    fn broadcast(&self, record: &Topology) {
        self.store(record);
        if *self.network.is_up.borrow() {
            self.peer().store(record);
        }
    }

    fn advertise(&self, record: &Topology) {
        self.broadcast(record);
        self.has_role.store(true, Ordering::Release);
        self.respond();
    }

    fn report_position(&self) {
        let position = self.site.lock().as_ref().map(SiteHandle::position);
        let position = position.filter(|position| position.get() > 0);
        if *self.network.is_up.borrow() && !*self.hides_position.borrow() {
            self.peer().mirrored.send_replace(position);
        }
    }

    fn store(&self, record: &Topology) -> bool {
        self.newest.send_if_modified(|now| {
            let is_newer = now.as_ref().is_none_or(|now| record.supersedes(now));
            if is_newer {
                *now = Some(record.clone());
            }
            is_newer
        })
    }

    /// Resets the hub as a process restart would.
    pub(super) fn crash(&self) {
        *self.site.lock() = None;
        self.role.send_replace(Role::Unknown);
        self.newest.send_replace(None);
        self.has_role.store(false, Ordering::Release);
        self.responded.send_replace(BTreeSet::new());
        self.update_access();
        self.peer().mirrored.send_replace(None);
        let known = self.peer().newest.borrow().clone();
        if let Some(known) = known.filter(|_| *self.network.is_up.borrow()) {
            self.store(&known);
        }
        self.peer().respond();
    }

    /// Receives a record from a gateway of its own region.
    pub(super) fn receive(&self, record: &Topology) {
        self.store(record);
    }

    /// Simulates a delayed position report.
    pub(super) fn set_standby_position(&self, at: Revision) {
        self.mirrored.send_replace(Some(at));
    }

    pub(super) fn clear_records(&self) {
        self.newest.send_replace(None);
        self.responded.send_replace(BTreeSet::new());
    }

    pub(super) fn leads(&self) -> Option<Topology> {
        match &*self.role.borrow() {
            Role::Leading(record) => Some(record.clone()),
            Role::Paused(_) | Role::Standby(_) | Role::Unknown => None,
        }
    }

    /// Admits a client's write, if the hub accepts writes.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Writing> {
        let mut is_in = false;
        // The check and the count must be atomic.
        self.pauses.send_if_modified(|pauses| {
            is_in = *pauses == 0 && self.leads().is_some();
            if is_in {
                self.in_flight.send_modify(|writes| *writes += 1);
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

/// A write in flight.
pub(super) struct Writing(Arc<FakeHub>);

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.in_flight.send_modify(|writes| *writes -= 1);
    }
}

struct Pause(Arc<FakeHub>);

#[async_trait]
impl WritePause for Pause {
    async fn drained(&self, deadline: Instant) -> bool {
        let mut in_flight = self.0.in_flight.subscribe();
        let drained = in_flight.wait_for(|writes| *writes == 0);
        timeout_at(deadline.into(), drained).await.is_ok()
    }

    fn in_flight(&self) -> usize {
        *self.0.in_flight.borrow()
    }

    fn waiting(&self) -> usize {
        self.0.waiting.load(Ordering::Relaxed)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.pauses.send_modify(|pauses| *pauses -= 1);
    }
}

pub(super) struct HubHandle(pub(super) Arc<FakeHub>);

#[async_trait]
impl SiteHub for HubHandle {
    fn is_elected(&self) -> bool {
        true
    }

    fn set_release_policy(&self, _: meridian_home::release::ReleasePolicy) {}

    async fn heartbeat(&self, _: &str, _: bytes::Bytes) -> Option<bytes::Bytes> {
        None
    }

    fn set_role(&self, role: &Role) {
        let hub = &self.0;
        if let Role::Leading(record) = role {
            let newest = hub
                .newest
                .borrow()
                .as_ref()
                .map_or(0, |newest| newest.epoch);
            assert!(
                record.epoch >= newest,
                "{} leads below epoch {newest}",
                hub.region
            );
            let is_cut = *hub.network.was_cut.borrow();
            assert!(is_cut || hub.peer().leads().is_none(), "two homes");
        }
        hub.roles.lock().push(role.clone());
        hub.pauses.send_if_modified(|_| {
            hub.role.send_replace(role.clone());
            false
        });
        hub.update_access();
        match role {
            Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => {
                hub.advertise(record);
            }
            Role::Unknown => {}
        }
    }

    fn broadcast(&self, record: &Topology) {
        self.0.broadcast(record);
    }

    fn advertise(&self, record: &Topology) {
        self.0.advertise(record);
    }

    fn responded_sites(&self) -> watch::Receiver<BTreeSet<String>> {
        self.0.responded.subscribe()
    }

    fn newest_record(&self) -> watch::Receiver<Option<Topology>> {
        self.0.newest.subscribe()
    }

    fn announce_pause(&self, _pause: Duration) {}

    fn pause_writes(&self) -> Box<dyn WritePause> {
        self.0.pauses.send_modify(|pauses| *pauses += 1);
        Box::new(Pause(self.0.clone()))
    }

    fn standby_position(&self, region: &str) -> watch::Receiver<Option<Revision>> {
        match region == self.0.peer().region {
            true => self.0.mirrored.subscribe(),
            false => watch::channel(None).1,
        }
    }

    async fn site_health(&self, _region: &str) -> Option<SiteHealth> {
        let is_up = *self.0.network.is_up.borrow();
        let site = self.0.peer().site.lock().clone();
        site.filter(|_| is_up).map(|site| site.health())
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
            home: Cluster::new(link(&peer.serves_calls), self.0.credentials.clone()),
            log: Arc::new(Cluster::new(link(&peer.serves_log), None)),
        }
    }

    fn report_position(&self) {
        self.0.report_position();
    }
}
