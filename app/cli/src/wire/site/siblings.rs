//! Exchanges reports with the site's other hubs. The election itself runs through etcd.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, bail};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use meridian_delegate::{Hub, Sibling, link::StreamError};
use meridian_mirror::site::{SiteConfig, StateCopy, StateDir};
use meridian_runtime::{TaskGroup, admin::Lines};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// How long a hub or etcd member of the same site may take to respond.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const REDIAL_DELAY: Duration = Duration::from_millis(250);
/// How soon a change of the role or the state directory is reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough to transfer the largest state file.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const RECORDED_ADDRESSES_MAX: usize = 8;

const REPORTS_REQUEST: &str = "reports";

/// The status and the admin commands that the elected hub provides to its siblings.
pub(crate) trait AdminService: Send + Sync {
    /// Returns this hub's status documents, or `None` unless it is elected.
    fn documents(&self) -> Option<ElectedHubStatus>;
    /// Runs an admin command that a sibling has forwarded. Never forwards it to another hub.
    fn run(&self, request: &str) -> Lines;
}

/// The elected hub's `/move.json` and `/mirror.json`, and the problems of its site.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ElectedHubStatus {
    pub(crate) site: serde_json::Map<String, serde_json::Value>,
    pub(crate) mirror: String,
    pub(crate) problems: Vec<String>,
}

/// The `election` object of `/status.json` and `/move.json`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ElectionStatus {
    /// `elected` or `waiting`.
    pub(crate) role: &'static str,
    /// The name of the elected hub, if it responds.
    pub(crate) elected: Option<String>,
    /// The site's hubs that respond, including this one.
    pub(crate) hubs: BTreeSet<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HubState {
    /// When the hub passed its checks at startup.
    started: Option<SystemTime>,
    pub(super) is_elected: bool,
    /// Whether other nodes probably lack this hub's address. That is assumed if this hub's `[move.sites]`
    /// omits the hub itself, or omits a sibling and so differs from the rest of the site's configuration.
    pub(super) is_unlisted: bool,
    /// The site has asked the other sites for a newer epoch, so the next elected hub need not wait for them.
    pub(super) has_queried_sites: bool,
}

#[derive(Serialize, Deserialize)]
struct Report {
    hub: HubState,
    documents: Option<ElectedHubStatus>,
    /// A copy of the elected hub's state directory, sent when the directory has changed.
    state: Option<StateCopy>,
}

/// The result of the last connection to an address.
enum AddressState {
    Unreachable,
    Own,
    /// Another hub, and its report while it responds.
    Other(Sibling, Option<Box<Report>>),
}

pub(crate) struct Siblings {
    hub: Arc<Hub>,
    name: String,
    configured: Vec<String>,
    addresses: watch::Sender<BTreeMap<String, AddressState>>,
    /// Why this process must exit.
    conflict: watch::Sender<Option<String>>,
    pub(super) own: Mutex<HubState>,
    pub(super) state: StateDir,
    /// Held while the state directory is written, and for as long as the driver runs.
    pub(super) state_lock: Arc<tokio::sync::Mutex<()>>,
    admin: OnceLock<Arc<dyn AdminService>>,
}

impl Siblings {
    /// Connects to the site's configured addresses, and to those `recorded` in its topology record. Fails if
    /// a running hub conflicts with this one: it has the same name, or runs release 0.1.
    pub(super) async fn start(
        hub: Arc<Hub>,
        config: &SiteConfig,
        recorded: Vec<String>,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>> {
        let configured = config
            .sites
            .get(&config.region)
            .cloned()
            .unwrap_or_default();
        let all = BTreeSet::from_iter(
            recorded
                .into_iter()
                .take(RECORDED_ADDRESSES_MAX)
                .chain(configured.clone()),
        );
        let siblings = Arc::new(Self {
            hub,
            name: config.name.clone(),
            configured,
            addresses: Default::default(),
            conflict: Default::default(),
            own: Mutex::default(),
            state: StateDir::new(config),
            state_lock: Arc::default(),
            admin: OnceLock::new(),
        });
        let server = siblings.clone();
        siblings
            .hub
            .serve_siblings(Arc::new(move |request| server.clone().serve(&request)));
        for address in &all {
            tasks.spawn_until_stopped("sibling", siblings.clone().monitor(address.clone()));
        }
        let _ = siblings
            .addresses
            .subscribe()
            .wait_for(|found| found.len() == all.len())
            .await;
        let mut conflict = siblings.conflict.subscribe();
        if let Some(reason) = conflict.borrow().clone() {
            bail!(reason);
        }
        siblings.own.lock().started = Some(SystemTime::now());
        // The process stops when this task ends.
        tasks.spawn_until_stopped("unique-name", async move {
            let _ = conflict.changed().await;
            tracing::error!("{}", conflict.borrow().as_deref().unwrap_or_default());
        });
        Ok(siblings)
    }

    pub(crate) fn set_admin(&self, admin: Arc<dyn AdminService>) {
        let _ = self.admin.set(admin);
    }

    fn responding<T>(&self, select: impl Fn(&Sibling, &Report) -> Option<T>) -> Vec<T> {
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

    /// The elected hub, if that is another one and it responds.
    pub(crate) fn elected(&self) -> Option<(Sibling, ElectedHubStatus)> {
        self.responding(|sibling, report| Some((sibling.clone(), report.documents.clone()?)))
            .pop()
    }

    /// The random ids ([`Sibling::instance`]) of the other hubs that respond and are listed in `[move.sites]`.
    pub(super) fn listed_instances(&self) -> Vec<u64> {
        self.responding(|sibling, report| {
            (report.hub.started.is_some() && !report.hub.is_unlisted).then(|| sibling.instance())
        })
    }

    pub(crate) fn status(&self) -> ElectionStatus {
        let is_elected = self.own.lock().is_elected;
        let (role, elected) = match is_elected {
            true => ("elected", Some(self.name.clone())),
            false => (
                "waiting",
                self.elected().map(|(hub, _)| hub.name().name.clone()),
            ),
        };
        let others = self.responding(|sibling, _| Some(sibling.name().name.clone()));
        ElectionStatus {
            role,
            elected,
            hubs: others.into_iter().chain([self.name.clone()]).collect(),
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.own.lock().is_unlisted {
            problems.push("[move.sites] omits this hub or another hub of this site. List all hubs at every site, or stop this hub".to_owned());
        }
        if let Some(down) = self.unresponsive() {
            problems.push(format!("a hub of this site does not respond at {}. Start it, or remove it from [move.sites]", down.join(", ")));
        }
        problems
    }

    /// The configured addresses that do not respond. `None` if all respond, or if the only one that does not
    /// may be this hub's own address.
    pub(super) fn unresponsive(&self) -> Option<Vec<String>> {
        let addresses = self.addresses.borrow();
        let is_down = |address: &&String| {
            matches!(
                addresses.get(*address),
                Some(AddressState::Unreachable | AddressState::Other(_, None))
            )
        };
        let down: Vec<_> = self.configured.iter().filter(is_down).cloned().collect();
        // Behind NAT, a hub may be unable to reach its own address.
        let has_own = addresses
            .values()
            .any(|found| matches!(found, AddressState::Own));
        (down.len() > usize::from(!has_own)).then_some(down)
    }

    fn serve(self: Arc<Self>, request: &str) -> BoxStream<'static, String> {
        if request != REPORTS_REQUEST {
            let lines = self.admin.get().map(|admin| admin.run(request));
            return stream::unfold(lines, |mut lines| async move {
                Some((lines.as_mut()?.recv().await?, lines))
            })
            .boxed();
        }
        let reporter = Reporter {
            siblings: self,
            last: None,
            modified: [None; 2],
        };
        stream::unfold(reporter, |mut reporter| async move {
            Some((reporter.next().await, reporter))
        })
        .boxed()
    }

    async fn monitor(self: Arc<Self>, address: String) {
        loop {
            match timeout(PROBE_TIMEOUT, self.hub.connect_sibling(&address)).await {
                Ok(Some(sibling)) if sibling.instance() == self.hub.instance() => break,
                Ok(Some(sibling)) => {
                    let Err(error) = self.receive_reports(&address, &sibling).await;
                    if error.is_unsupported() && self.own.lock().started.is_none() {
                        self.report_conflict(&sibling, &address, "It runs release 0.1, which supports one hub per site. Upgrade it first");
                    }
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
        loop {
            let line = timeout(REPORT_TIMEOUT, lines.next())
                .await
                .ok()
                .flatten()
                .ok_or(StreamError::Ended)??;
            let mut report: Box<Report> =
                serde_json::from_str(&line).map_err(|_| StreamError::Ended)?;
            // Other nodes identify a hub by its name, so the one that started later exits.
            let started = self.own.lock().started;
            if sibling.name().name == self.name
                && report
                    .hub
                    .started
                    .is_some_and(|other| started.is_none_or(|own| other < own))
            {
                self.report_conflict(
                    sibling,
                    address,
                    "Give each hub its own node.name and certificate",
                );
            }
            unsaved = report
                .state
                .take()
                .or(unsaved)
                .filter(|_| report.hub.is_elected);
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
                    self.hub.observe_topology(&record);
                }
            }
            self.own.lock().has_queried_sites |=
                report.hub.is_elected && report.hub.has_queried_sites;
            self.set_address_state(address, AddressState::Other(sibling.clone(), Some(report)));
        }
    }

    fn report_conflict(&self, sibling: &Sibling, address: &str, fix: &str) {
        let name = sibling.name();
        let reason = format!(
            "site {} already has a hub {} at {address}. {fix}",
            name.region, name.name
        );
        self.conflict.send_replace(Some(reason));
    }

    fn set_address_state(&self, address: &str, found: AddressState) {
        self.addresses.send_modify(|all| {
            all.insert(address.to_owned(), found);
            let other = |address: &String| match all.get(address)? {
                AddressState::Other(sibling, _) => Some(sibling.name().name.clone()),
                AddressState::Own | AddressState::Unreachable => None,
            };
            let listed: Vec<_> = self.configured.iter().filter_map(other).collect();
            self.own.lock().is_unlisted = listed.len() == self.configured.len()
                || all
                    .keys()
                    .filter_map(other)
                    .any(|name| !listed.contains(&name));
        });
    }
}

/// Produces the reports for one sibling.
struct Reporter {
    siblings: Arc<Siblings>,
    last: Option<(Instant, HubState)>,
    /// The state directory's modification time at the last two checks. After a change, the state is sent at
    /// two consecutive checks, because a second change may leave the modification time the same.
    modified: [Option<SystemTime>; 2],
}

impl Reporter {
    async fn next(&mut self) -> String {
        let Siblings {
            own,
            state: dir,
            admin,
            ..
        } = &*self.siblings;
        loop {
            if self.last.is_some() {
                sleep(CHECK_INTERVAL).await;
            }
            let hub = *own.lock();
            let modified = dir.modified().await.filter(|_| hub.is_elected);
            let state = match hub.is_elected && self.modified != [modified; 2] {
                true => dir.export().await.ok(),
                false => None,
            };
            self.modified = [self.modified[1], modified];
            if state.is_some()
                || self
                    .last
                    .is_none_or(|(time, sent)| sent != hub || time.elapsed() >= REPORT_INTERVAL)
            {
                self.last = Some((Instant::now(), hub));
                let documents = admin.get().and_then(|admin| admin.documents());
                return serde_json::to_string(&Report {
                    hub,
                    documents,
                    state,
                })
                .unwrap_or_default();
            }
        }
    }
}
