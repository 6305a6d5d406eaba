//! Exchanges reports with the *siblings*: the other hubs of the same site.
//!
//! Each hub connects to every sibling, and receives a report from it twice a second and after each change. The reports serve these
//! purposes:
//!
//! - The elected hub sends the site's status, so that every hub can show it.
//! - The elected hub sends its state directory, so that a successor starts with the latest epoch.
//! - Every hub reports whether it is stopping, slow or short of memory.
//! - A hub detects that a running sibling has the same name, and exits if it started later.
//!
//! The reports elect no hub. The election runs through etcd (`role::election`), and only uses the reports as hints, for example to
//! replace a hub sooner when its process has ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use futures_util::{StreamExt, future::BoxFuture, stream, stream::BoxStream};
use meridian_link::StreamError;
use meridian_problems::Problem;
use meridian_relay::{Reach, Sibling};
use meridian_runtime::tick;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    control::handle::SiteHandle,
    parts::Parts,
    role::{
        pause::Setting,
        shared_state::{StateCopy, StateDir},
    },
    status::{ElectionRole, ElectionStatus, SiteStatus},
};

/// How long a hub or etcd member of the same site may take to respond.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const REDIAL_DELAY: Duration = Duration::from_millis(250);
/// How soon a change of the role or the state directory is reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough to transfer the largest state file.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The most addresses that a hub takes from the topology record, in addition to the configured addresses.
const RECORDED_ADDRESSES_MAX: usize = 8;

/// When a report of the elected hub is this late, this hub checks whether the elected hub's process still exists.
const REPORT_DELAY: Duration = Duration::from_millis(100);
/// How long a machine may take to accept a connection. The kernel accepts it, however busy the hub is.
const HOST_TIMEOUT: Duration = Duration::from_millis(400);

/// Returns whether a hub's process exists at an address, however slow it is.
pub type HostProbe = Box<dyn Fn(String) -> BoxFuture<'static, bool> + Send + Sync>;

pub(crate) const REPORTS_REQUEST: &str = "reports";

/// What every hub reports about itself.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct HubState {
    /// When the hub passed its checks at startup.
    started: Option<SystemTime>,
    /// Whether a hub of this site has asked the other sites for a newer epoch. The next elected hub then need not wait for them.
    has_queried_sites: bool,
    is_stopping: bool,
    limits: Limits,
}

/// The resource limits that a machine, or a whole site, has reached.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// A slow disk delays writes.
    pub(crate) is_slow: bool,
    /// The keys nearly fill the memory.
    pub(crate) lacks_memory: bool,
}

#[derive(Serialize, Deserialize)]
struct SiblingReport {
    hub: HubState,
    /// The site's status, if the reporting hub is elected.
    site: Option<SiteStatus>,
    reach: Reach,
    #[serde(default)]
    pause: Setting,
    /// A copy of the elected hub's state directory, sent when the directory has changed.
    state: Option<StateCopy>,
}

/// The result of the last connection to an address.
enum AddressState {
    Unreachable,
    Own,
    /// The address belongs to another hub. The report is present while that hub responds.
    Other(Sibling, Option<Box<SiblingReport>>),
}

/// This hub's view of the other hubs of its site, and the state that it reports to them.
pub(crate) struct Siblings {
    parts: Arc<Parts>,
    addresses: watch::Sender<BTreeMap<String, AddressState>>,
    /// Set when a hub that started earlier has the same name. This process must then exit with that message.
    conflict: watch::Sender<Option<String>>,
    own: Mutex<HubState>,
    /// The handle to the site's tasks, while this hub is elected.
    driver: Mutex<Option<SiteHandle>>,
    /// Why this hub cannot take part in the election.
    pub(crate) election_problem: Mutex<Option<String>>,
    /// The addresses of the hubs whose last report said that they are stopping. An address stays here after its hub no longer
    /// responds, because that machine's etcd may still run.
    stopping: Mutex<BTreeSet<String>>,
    pub(crate) host_probe: OnceLock<HostProbe>,
    /// Whether another hub should be elected, because this machine is slow and the site can work without it.
    pub(crate) prefers_others: AtomicBool,
    /// Whether another hub should be elected, because this machine's etcd member is restarting.
    pub(crate) is_member_restarting: AtomicBool,
    /// The number of running attempts to remove this machine from the installation, if it is the site's only machine.
    pub(crate) departures: AtomicUsize,
    /// Asks this hub to resign once.
    pub(crate) must_resign: AtomicBool,
    /// When an elected hub whose process has ended without resigning last reported that it was elected. See [`Self::gone_hub`].
    gone_hub: Mutex<Option<Instant>>,
    pub(crate) state: StateDir,
    /// Held while the state directory is written, and for as long as the driver runs.
    pub(crate) state_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Siblings {
    pub(crate) fn new(parts: Arc<Parts>) -> Arc<Self> {
        let config = &parts.config;
        Arc::new(Self {
            addresses: Default::default(),
            conflict: Default::default(),
            own: Mutex::default(),
            driver: Mutex::default(),
            election_problem: Mutex::default(),
            stopping: Mutex::default(),
            host_probe: OnceLock::new(),
            prefers_others: AtomicBool::new(false),
            is_member_restarting: AtomicBool::new(false),
            departures: AtomicUsize::new(0),
            must_resign: AtomicBool::new(false),
            gone_hub: Mutex::default(),
            state: StateDir::new(config),
            state_lock: Arc::default(),
            parts,
        })
    }

    fn configured(&self) -> &[String] {
        let config = &self.parts.config;
        config.sites.get(&config.region).map_or(&[], Vec::as_slice)
    }

    /// Connects to the addresses that were added to the configuration.
    pub(crate) fn connect_new(self: &Arc<Self>) {
        for address in self.configured() {
            if !self.addresses.borrow().contains_key(address) {
                self.set_address_state(address, AddressState::Unreachable);
                let tasks = &self.parts.threads.replication;
                tasks.spawn_until_stopped("sibling", self.clone().monitor(address.clone()));
            }
        }
    }

    /// Connects to the site's configured addresses, and to those `recorded` in its topology record. Fails if
    /// a running hub has the same name.
    pub(crate) async fn connect(self: &Arc<Self>, recorded: Vec<String>) -> Result<(), String> {
        let tasks = &self.parts.threads.replication;
        let all: BTreeSet<_> = recorded
            .into_iter()
            .take(RECORDED_ADDRESSES_MAX)
            .chain(self.configured().to_vec())
            .collect();
        for address in &all {
            tasks.spawn_until_stopped("sibling", self.clone().monitor(address.clone()));
        }
        let _ = self
            .addresses
            .subscribe()
            .wait_for(|found| found.len() == all.len())
            .await;
        let mut conflict = self.conflict.subscribe();
        if let Some(reason) = conflict.borrow().clone() {
            return Err(reason);
        }
        self.own.lock().started = Some(SystemTime::UNIX_EPOCH + meridian_runtime::unix_time());
        // The process stops when this task ends.
        tasks.spawn_until_stopped("unique-name", async move {
            let _ = conflict.changed().await;
            tracing::error!("{}", conflict.borrow().as_deref().unwrap_or_default());
        });
        Ok(())
    }

    pub(crate) fn driver(&self) -> Option<SiteHandle> {
        self.driver.lock().clone()
    }

    pub(crate) fn set_driver(&self, driver: Option<SiteHandle>) {
        *self.driver.lock() = driver;
    }

    pub(crate) fn note_stopping(&self) {
        self.own.lock().is_stopping = true;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.own.lock().is_stopping
    }

    /// Whether so many hubs are stopping, or have stopped, that the site cannot work.
    pub(crate) fn is_site_stopping(&self) -> bool {
        if self.departures.load(Relaxed) > 0 {
            return true;
        }
        let is_stopping = self.is_stopping();
        if !is_stopping && self.stopping.lock().is_empty() {
            return false;
        }
        let others = self.responding(|_, report| Some(report.hub.is_stopping));
        let others_staying = others.iter().filter(|stops| !**stops).count();
        let staying = others_staying + usize::from(!is_stopping);
        !self.parts.config.can_work_with(staying)
    }

    /// Sets the limits that this machine has reached, and returns the limits of the whole site. The site is slow if it cannot work
    /// without a slow machine.
    pub(crate) fn share_limits(&self, own: Limits) -> Limits {
        self.own.lock().limits = own;
        let mut all = self.responding(|_, report| Some(report.hub.limits));
        all.push(own);
        let fast = all.iter().filter(|limits| !limits.is_slow).count();
        Limits {
            is_slow: fast < all.len() && !self.parts.config.can_work_with(fast),
            lacks_memory: all.iter().any(|limits| limits.lacks_memory),
        }
    }

    /// Records whether the other sites were asked for a newer epoch. Returns whether any hub of this site has asked them.
    pub(crate) fn note_queried(&self, has_queried: bool) -> bool {
        let own = &mut self.own.lock().has_queried_sites;
        *own |= has_queried;
        *own
    }

    /// Returns how many nodes reach the elected hub. The count is zero if this hub does not reach the elected hub either.
    pub(crate) fn elected_reach(&self) -> Reach {
        self.responding(|_, report| report.site.as_ref().map(|_| report.reach))
            .pop()
            .unwrap_or_default()
    }

    /// Applies `select` to each sibling that responds and to its last report, and collects the results.
    fn responding<T>(&self, select: impl Fn(&Sibling, &SiblingReport) -> Option<T>) -> Vec<T> {
        let select = |address: &AddressState| match address {
            AddressState::Other(sibling, Some(report)) => select(sibling, report),
            _ => None,
        };
        self.addresses
            .borrow()
            .values()
            .filter_map(select)
            .collect()
    }

    /// If an elected hub's process has ended without resigning, returns when that hub last reported that it was elected.
    pub(crate) fn gone_hub(&self) -> Option<Instant> {
        *self.gone_hub.lock()
    }

    /// Completes when the process of the hub at `address` has ended. Call this right after a report has arrived: the check starts
    /// only when the next report is overdue.
    async fn wait_until_gone(&self, address: &str) {
        let Some(probe) = self.host_probe.get() else {
            return std::future::pending().await;
        };
        let limit = HOST_TIMEOUT + self.parts.config.timeouts.failure_grace;
        sleep(REPORT_INTERVAL + CHECK_INTERVAL + REPORT_DELAY).await;
        while timeout(limit, probe(address.to_owned())).await == Ok(true) {
            sleep(REDIAL_DELAY).await;
        }
    }

    /// Returns the elected hub and the status that it has reported, if it is another hub and it responds.
    pub(crate) fn elected(&self) -> Option<(Sibling, SiteStatus)> {
        self.responding(|sibling, report| Some((sibling.clone(), report.site.clone()?)))
            .pop()
    }

    /// The random ids ([`Sibling::instance`]) of the other hubs that have started and respond.
    pub(crate) fn instances(&self) -> Vec<u64> {
        self.responding(|sibling, report| report.hub.started.map(|_| sibling.instance()))
    }

    pub(crate) fn status(&self) -> ElectionStatus {
        let name = &self.parts.config.name;
        let (role, elected) = if self.driver().is_some() {
            (ElectionRole::Elected, Some(name.clone()))
        } else {
            (
                ElectionRole::Waiting,
                self.elected().map(|(hub, _)| hub.name().name.clone()),
            )
        };
        let others = self.responding(|sibling, _| Some(sibling.name().name.clone()));
        ElectionStatus {
            role,
            is_exclusive: self.driver().is_some_and(|driver| driver.is_exclusive()),
            elected,
            hubs: others.into_iter().chain([name.clone()]).collect(),
        }
    }

    pub(crate) fn problems(&self, region: &str) -> Vec<Problem> {
        let election = self.election_problem.lock().clone();
        let election = election.map(|reason| Problem::ElectionFailed {
            site: region.to_owned(),
            reason,
        });
        let down = self.unresponsive().map(|addresses| Problem::HubDown {
            site: region.to_owned(),
            addresses,
        });
        election.into_iter().chain(down).collect()
    }

    /// Returns the configured addresses that do not respond. Returns `None` if all respond, or if the only silent address may be
    /// this hub's own.
    pub(crate) fn unresponsive(&self) -> Option<Vec<String>> {
        let addresses = self.addresses.borrow();
        let is_down = |address: &&String| {
            matches!(
                addresses.get(*address),
                Some(AddressState::Unreachable | AddressState::Other(_, None))
            )
        };
        let down: Vec<_> = self.configured().iter().filter(is_down).cloned().collect();
        // Behind NAT, a hub may be unable to reach its own address.
        let has_own = addresses
            .values()
            .any(|found| matches!(found, AddressState::Own));
        let is_sibling_down = down.len() > usize::from(!has_own);
        is_sibling_down.then_some(down)
    }

    /// Returns the endless stream of this hub's reports to one sibling, as lines of JSON.
    pub(crate) fn reports(self: Arc<Self>) -> BoxStream<'static, String> {
        let reporter = Reporter {
            siblings: self,
            last: None,
            sent_state: None,
        };
        stream::unfold(reporter, |mut reporter| async move {
            Some((reporter.next().await, reporter))
        })
        .boxed()
    }

    /// Receives reports from `address`, and reconnects after a failure. Stops dialling if the address is this hub's own.
    async fn monitor(self: Arc<Self>, address: String) {
        loop {
            let connect = self
                .parts
                .hub
                .connect_sibling(&self.parts.config.region, &address);
            match timeout(PROBE_TIMEOUT, connect).await {
                Ok(Some(sibling)) if sibling.instance() == self.parts.hub.instance() => break,
                Ok(Some(sibling)) => {
                    let Err(error) = self.receive_reports(&address, &sibling).await;
                    tracing::debug!(address, %error, "sibling disconnected");
                }
                Ok(None) | Err(_) => {}
            }
            self.addresses.send_modify(|all| {
                if let AddressState::Other(_, report) = all
                    .entry(address.clone())
                    .or_insert(AddressState::Unreachable)
                {
                    *report = None;
                }
            });
            sleep(REDIAL_DELAY).await;
        }
        self.set_address_state(&address, AddressState::Own);
        std::future::pending().await
    }

    async fn receive_reports(
        &self,
        address: &str,
        sibling: &Sibling,
    ) -> Result<Infallible, StreamError> {
        let mut lines = sibling.request(REPORTS_REQUEST.to_owned()).await?;
        let mut unsaved = None;
        let mut elected_at = None;
        loop {
            let line = tokio::select! {
                biased;
                line = timeout(REPORT_TIMEOUT, lines.next()) => line.ok().flatten(),
                () = self.wait_until_gone(address), if elected_at.is_some() => {
                    tracing::warn!(address, "the elected hub has ended");
                    *self.gone_hub.lock() = elected_at;
                    None
                }
            };
            let line = line.ok_or(StreamError::Ended)??;
            let mut report: Box<SiblingReport> =
                serde_json::from_str(&line).map_err(|_| StreamError::Ended)?;
            if report.hub.is_stopping {
                self.stopping.lock().insert(address.to_owned())
            } else {
                self.stopping.lock().remove(address)
            };
            elected_at = report.site.as_ref().map(|_| Instant::now());
            // Other nodes identify a hub by its name. If two hubs have the same name, the hub that started later exits.
            let started = self.own.lock().started;
            if sibling.name().name == self.parts.config.name
                && report
                    .hub
                    .started
                    .is_some_and(|theirs| started.is_none_or(|own| theirs < own))
            {
                let name = sibling.name();
                self.conflict.send_replace(Some(format!("site {} already has a hub {} at {address}. Give each hub its own node.name and certificate", name.region, name.name)));
            }
            self.parts.pause.merge(report.pause);
            unsaved = report.state.take().or(unsaved);
            // Only the state of a hub that is still elected may be stored.
            if report.site.is_none() {
                unsaved = None;
            }
            if let Ok(_lock) = self.state_lock.try_lock()
                && let Some(state) = unsaved.clone()
            {
                match self.state.import(state).await {
                    Ok(()) => unsaved = None,
                    Err(error) => {
                        tracing::warn!(%error, "cannot store the elected hub's state");
                    }
                }
                if let Ok(Some(record)) = self.state.record().await {
                    self.parts.host.observe_topology(&record);
                }
            }
            self.note_queried(report.site.is_some() && report.hub.has_queried_sites);
            self.set_address_state(address, AddressState::Other(sibling.clone(), Some(report)));
        }
    }

    fn set_address_state(&self, address: &str, found: AddressState) {
        self.addresses.send_modify(|all| {
            all.insert(address.to_owned(), found);
        });
    }
}

/// Produces the reports for one sibling.
struct Reporter {
    siblings: Arc<Siblings>,
    /// When the last report was sent, the state that it contained, and whether this hub was elected.
    last: Option<(Instant, (HubState, bool))>,
    /// The fingerprint of the state that this hub has last sent since its election.
    sent_state: Option<[u64; 2]>,
}

impl Reporter {
    /// Waits until something has changed or a periodic report is due, and returns the report.
    async fn next(&mut self) -> String {
        let Siblings {
            own,
            state: dir,
            parts,
            ..
        } = &*self.siblings;
        loop {
            if self.last.is_some() {
                tick(CHECK_INTERVAL).await;
            }
            let hub = *own.lock();
            let driver = self.siblings.driver();
            let is_elected = driver.is_some();
            let mut state = None;
            if !is_elected {
                self.sent_state = None;
            } else if let current = dir.fingerprint().await
                && current != self.sent_state
            {
                state = dir.export().await.ok();
                self.sent_state = if state.is_some() { current } else { None };
            }
            if state.is_some()
                || self.last.is_none_or(|(time, sent)| {
                    sent != (hub, is_elected) || time.elapsed() >= REPORT_INTERVAL
                })
            {
                self.last = Some((Instant::now(), (hub, is_elected)));
                let report = SiblingReport {
                    hub,
                    site: driver.map(|driver| driver.status()),
                    reach: parts.hub.reach(),
                    pause: parts.pause.get(),
                    state,
                };
                return serde_json::to_string(&report).unwrap_or_default();
            }
        }
    }
}
