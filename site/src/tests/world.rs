//! [`World`]: a whole simulated installation, with sites, gateways, an arbiter, clients and an operator.
//!
//! A [`Setup`] chooses its size and its mode. Scenarios use the world to inject faults, run an operator's commands, and wait until
//! the installation has *settled*: one site is the home, all others follow it, and every node serves its clients.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use meridian_embedded::MemoryDisk;
use meridian_engine::{DerivedState, Engine};
use meridian_home::{Durability, cluster::Cluster};
use meridian_link::route::Router;
use meridian_revlog::Epoch;
use meridian_runtime::TaskGroup;
use meridian_standby::{Standby, status::State};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    Checked, bucket,
    clients::{Client, Kind, LOCAL_PREFIX, Observations},
    etcd::Etcd,
    invariants::{self, Excuses},
    ms,
    network::{Heal, Network},
    node::{Environment, HUB_PORT, Installer, Node},
    routes::passes_firewall,
};
use crate::{
    Arbiter, ArbiterKind, Clusters, FailoverConfig, MoveProgress, MoveRequest, MoveStep,
    SiteConfig, SiteStatus, Stage, Timeouts,
};

/// The regions. The first three can be sites, the fourth has only a gateway, and the last has the arbiter.
pub(super) const REGIONS: [&str; 5] = ["us", "eu", "ap", "sa", "arbiter"];
pub(super) const US: usize = 0;
pub(super) const EU: usize = 1;
pub(super) const AP: usize = 2;
pub(super) const SA: usize = 3;
pub(super) const ARBITER: usize = 4;

/// How long a test waits for a condition. Longer than any recovery that needs no operator.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// The space quota of each site, in bytes.
pub(super) const QUOTA: u64 = 8 << 30;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Asynchronous,
    /// Synchronous, and writes wait while no standby is in sync.
    Wait,
    /// Synchronous while a standby is in sync.
    Continue,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) sites: usize,
    /// The number of hubs per site.
    pub(super) hubs: u8,
    pub(super) mode: Mode,
    pub(super) has_arbiter: bool,
    /// Whether the arbiter is a bucket.
    pub(super) has_bucket: bool,
    /// Whether only TCP to one load balancer per site passes between the regions. A witness then carries links too.
    pub(super) has_balancers: bool,
    pub(super) home_lease: Duration,
    pub(super) round_trip: Duration,
    /// The average time between two random calls at each node. `None` for no such calls.
    pub(super) pace: Option<Duration>,
}

impl Setup {
    /// The same installation with a bucket as its arbiter, and with the shortest lease that a bucket has.
    pub(super) const fn with_bucket(self) -> Self {
        let is_too_short = self.home_lease.as_millis() < 4_000;
        Self {
            has_arbiter: true,
            has_bucket: true,
            home_lease: if is_too_short {
                ms(4_000)
            } else {
                self.home_lease
            },
            ..self
        }
    }
}

type Configure = Box<dyn Fn(&mut SiteConfig) + Send + Sync>;

pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) network: Arc<Network>,
    /// The etcd cluster of each site.
    pub(super) etcd: Vec<Arc<Etcd>>,
    /// The arbiter's etcd cluster. It also stores the objects of the simulated bucket.
    pub(super) arbiter: Arc<Etcd>,
    pub(super) bucket: Arc<Mutex<bucket::Server>>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) observations: Arc<Observations>,
    pub(super) excuses: Mutex<Excuses>,
    /// Changes the settings of hubs that start from now on.
    pub(super) configure: Mutex<Option<Configure>>,
    /// Whether the operator rebuilds a site that reports a divergence.
    pub(super) rebuilds: Mutex<bool>,
    pub(super) started: Instant,
    pub(super) installer: Installer,
}

impl World {
    /// Creates the installation. Its nodes start when the caller next waits.
    pub(super) fn start(setup: Setup) -> Arc<Self> {
        let network = Network::new(setup.round_trip);
        let installer = Installer::new();
        let routes = network.clone();
        meridian_link::simulation::install(Box::new(move |from, to| {
            let delay = routes.route(from, to)?;
            if setup.has_balancers && !passes_firewall(from, to) {
                return None;
            }
            Some(delay)
        }));
        let etcd =
            |region: usize| Etcd::start(format!("{}-etcd", REGIONS[region]), region, &network);
        let hubs =
            (0..setup.sites).flat_map(|site| (1..=setup.hubs).map(move |machine| (site, machine)));
        let world = Arc::new_cyclic(|this: &Weak<Self>| Self {
            setup,
            etcd: (0..setup.sites).map(etcd).collect(),
            arbiter: etcd(ARBITER),
            bucket: Arc::default(),
            nodes: hubs
                .chain([(US, 9), (SA, 9)])
                .map(|(region, machine)| {
                    Node::new((region, REGIONS[region]), machine, &installer, this.clone())
                })
                .collect::<Vec<_>>(),
            network: network.clone(),
            observations: Arc::default(),
            excuses: Mutex::default(),
            configure: Mutex::default(),
            rebuilds: Mutex::new(true),
            started: Instant::now(),
            installer,
        });
        if setup.has_balancers {
            world.start_balancers();
        }
        world.nodes.iter().for_each(Node::update);
        world
    }

    pub(super) fn hubs_of(&self, site: usize) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes
            .iter()
            .filter(move |node| node.is_hub && node.region == site)
    }

    /// Returns the elected hub of `site`, or else its first hub.
    pub(super) fn hub(&self, site: usize) -> &Arc<Node> {
        let rank = |hub: &&Arc<Node>| {
            hub.driver()
                .map_or(2, |driver| u8::from(!driver.is_exclusive()))
        };
        self.hubs_of(site)
            .min_by_key(rank)
            .expect("a site has a hub")
    }

    /// The gateway in `US` or `SA`.
    pub(super) fn gateway(&self, region: usize) -> &Arc<Node> {
        self.nodes
            .iter()
            .find(|node| !node.is_hub && node.region == region)
            .unwrap()
    }

    /// The site that serves the highest epoch.
    pub(super) fn home(&self) -> Option<usize> {
        let serving = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.site()?.authority().epoch()?, node.region)));
        Some(serving.max()?.1)
    }

    pub(super) fn client(&self, node: &Node) -> Client {
        self.client_of(
            node,
            Arc::new(node.engine().expect("the node is running").into()),
        )
    }

    fn client_of(&self, node: &Node, engine: Arc<OnceLock<Arc<Engine>>>) -> Client {
        Client {
            node: node.name.name.as_str().into(),
            engine,
            observations: self.observations.clone(),
        }
    }

    /// Waits until `condition` holds.
    pub(super) async fn until(&self, what: &str, condition: impl Fn() -> bool) -> Checked {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !condition() {
            if Instant::now() > deadline {
                return Err(format!("timed out: {what}"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether `site` reports that it follows the home's epoch, and reports no problem.
    fn follows(&self, site: usize, epoch: Epoch) -> bool {
        self.status(site).is_some_and(|status| {
            status.stage == Stage::Following
                && status.record.is_some_and(|record| record.epoch == epoch)
                && status
                    .mirror
                    .is_some_and(|mirror| mirror.state == State::Following)
        })
    }

    fn is_healthy(&self) -> bool {
        let Some(home) = self.home() else {
            return false;
        };
        let report = self.hub(home).driver().map(|driver| driver.status());
        report.is_some_and(|report| {
            report.stage == Stage::Leading
                && report.problems.is_empty()
                && (0..self.setup.sites)
                    .all(|site| site == home || self.follows(site, report.epoch))
        }) && self.nodes.iter().all(|node| {
            node.engine()
                .is_some_and(|engine| engine.replica().is_some())
        })
    }

    /// Waits until one site leads, all others follow it, and every node serves its clients.
    pub(super) async fn settle(&self) -> Checked {
        self.until("one site leads and the others follow", || self.is_healthy())
            .await?;
        self.resumes(|_| true).await
    }

    /// Waits until every mirror has the home's current revision. A mirror notices only at its next write that a delayed request has
    /// changed its standby.
    pub(super) async fn until_mirrored(&self) -> Checked {
        let home = self.home().ok_or("no site is the home")?;
        let last = invariants::History::of(self, home).last();
        let has_caught_up = |site| {
            let driver = self.hub(site).driver();
            driver.is_some_and(|driver| driver.cx.position() >= last)
        };
        let is_mirrored =
            || (0..self.setup.sites).all(|site| Some(site) == self.home() || has_caught_up(site));
        self.until("all mirrors catch up", is_mirrored).await
    }

    /// Waits until a new write and a new read have succeeded at each selected node.
    pub(super) async fn resumes(&self, selects: impl Fn(&Node) -> bool) -> Checked {
        let since = Instant::now();
        let has_resumed = |node: &Node, kind| {
            let all = self.observations.all.lock();
            let mut recent = all.iter().rev().take_while(|seen| seen.ended >= since);
            recent.any(|seen| {
                seen.started >= since && seen.kind == kind && *seen.node == node.name.name
            })
        };
        let nodes: Vec<_> = self.nodes.iter().filter(|node| selects(node)).collect();
        loop {
            let calls = nodes
                .iter()
                .flat_map(|node| [(node, Kind::Write), (node, Kind::LinearizableRead)]);
            let missing: Vec<_> = calls
                .filter(|(node, kind)| !has_resumed(node, *kind))
                .collect();
            match missing.first() {
                None => return Ok(()),
                Some((node, kind)) if since.elapsed() > RECOVERY_TIMEOUT => {
                    return Err(format!("no {kind:?} succeeds at {}", node.name.name));
                }
                Some(_) => {}
            }
            for (node, kind) in missing
                .into_iter()
                .filter(|(node, _)| node.engine().is_some() && !node.is_frozen())
            {
                let client = self.client(node);
                node.enter(|tasks| {
                    tasks.spawn("client", async move {
                        let _ = match kind {
                            Kind::Write => client.put("resumed").await,
                            _ => client.get("resumed").await,
                        };
                    })
                });
            }
            sleep(ms(100) + self.setup.round_trip * 2).await;
        }
    }

    /// The status of a site that has an elected hub.
    pub(super) fn status(&self, site: usize) -> Option<SiteStatus> {
        Some(self.hub(site).driver()?.status())
    }

    /// Waits until the status of `site` meets `condition`.
    pub(super) async fn until_site(
        &self,
        site: usize,
        what: &str,
        condition: impl Fn(SiteStatus) -> bool,
    ) -> Checked {
        self.until(&format!("{} {what}", REGIONS[site]), || {
            self.status(site).is_some_and(&condition)
        })
        .await
    }

    /// Runs an operator's command at the elected hub of `site`. Returns the reason if it fails.
    pub(super) async fn command(
        &self,
        site: usize,
        request: MoveRequest,
        dry_run: bool,
    ) -> Checked {
        let hub = self.hub(site);
        let is_failover = !matches!(request, MoveRequest::Switchover { .. });
        let driver = match hub.driver() {
            Some(driver) if !hub.is_frozen() => driver,
            Some(_) | None => return Err("no hub is elected".to_owned()),
        };
        let mut lines = hub.enter(|_| driver.start_move(request, dry_run)).unwrap();
        loop {
            let line = match tokio::time::timeout(POLL_INTERVAL, lines.recv()).await {
                Ok(Some(line)) => line,
                Err(_) if hub.driver().is_some() => continue,
                Ok(None) | Err(_) => return Err("the hub has stopped".to_owned()),
            };
            match line {
                MoveProgress::Step(step) => {
                    self.excuses.lock().operator_failed_over |=
                        is_failover && step.step != MoveStep::Check
                }
                MoveProgress::Done { .. } => return Ok(()),
                MoveProgress::Failed { why, .. } => return Err(why),
            }
        }
    }

    /// Stalls the etcd of `site` as soon as the home in `US` pauses writes for a switchover.
    pub(super) fn stall_at_fence(&self, site: usize) -> Heal {
        let etcd = self.etcd[site].clone();
        let stalled = std::sync::OnceLock::new();
        self.etcd[US].intercept(move |call| {
            if call.message.windows(6).any(|word| word == b"fenced") {
                stalled.get_or_init(|| etcd.stall());
            }
            None
        })
    }

    pub(super) async fn switch_over(&self, from: usize, to: usize) -> Checked {
        self.command(from, switchover(to, None), false).await
    }

    pub(super) async fn fail_over(&self, to: usize) -> Checked {
        let accept_loss = Some(crate::AcceptedLoss::Any);
        self.command(to, MoveRequest::Failover { accept_loss }, false)
            .await
    }

    /// Turns local reads of [`LOCAL_PREFIX`] on, or off for a wait of zero.
    pub(super) async fn set_local_reads(&self, wait_ms: u32) -> Checked {
        let prefixes = if wait_ms > 0 {
            vec![LOCAL_PREFIX.to_owned()]
        } else {
            Vec::new()
        };
        let engine = self.gateway(US).engine().unwrap();
        let result = crate::LocalReads::store(engine.cluster(), prefixes, wait_ms).await;
        result.map_err(|error| error.to_string())
    }

    /// Follows the advice of sites that ask to be rebuilt, by giving them an empty cluster, or a copy of a home that has
    /// been compacted. Ends only with a violation.
    pub(super) async fn rebuild_on_request(&self) -> Checked {
        let mut requests = vec![0; self.setup.sites];
        loop {
            sleep(ms(1_000)).await;
            let home = self.home().filter(|home| {
                self.hub(*home)
                    .site()
                    .is_some_and(|site| site.authority().serves_log())
            });
            for (site, count) in requests.iter_mut().enumerate() {
                let standby = self
                    .hub(site)
                    .driver()
                    .and_then(|driver| driver.status().mirror);
                let asks = standby.is_some_and(|standby| {
                    matches!(standby.state, State::Diverged | State::NeedsBootstrap)
                });
                *count = if *count < 0 || asks && *self.rebuilds.lock() {
                    *count + 1
                } else {
                    0
                };
                if let Some(home) = home.filter(|home| *home != site && *count >= 2) {
                    tracing::info!("rebuilding {}", REGIONS[site]);
                    invariants::check_rebuild(self, site, home)?;
                    // Restart the hubs if a mirror is running. Unlike a snapshot of the home, an empty cluster lacks the marker
                    // lease that such a mirror expects.
                    let has_mirror = self
                        .status(site)
                        .is_some_and(|status| status.mirror.is_some());
                    let _hubs: Vec<_> = if has_mirror {
                        self.hubs_of(site).map(Node::crash).collect()
                    } else {
                        Vec::new()
                    };
                    let _down = self.etcd[site].crash();
                    let disk = if self.excuses.lock().compacted {
                        self.etcd[home].disk.lock().restored()
                    } else {
                        MemoryDisk::with_full_history()
                    };
                    *self.etcd[site].disk.lock() = disk;
                    self.etcd[site].delayed.lock().clear();
                    *count = -8;
                }
            }
        }
    }

    /// The state of all nodes, for the report of a failed run.
    pub(super) fn describe(&self) -> String {
        let hubs = self.nodes.iter().filter_map(|node| {
            let site = node.site()?;
            let name = &node.name.name;
            let report = site.driver().map(|driver| driver.status()).map(|status| {
                let mirror = status.mirror.map(|mirror| (mirror.state, mirror.reason));
                format!(
                    "{:?} epoch {} at {} {mirror:?} {:?} {:?}",
                    status.stage, status.epoch, status.position, status.failover, status.problems
                )
            });
            Some(format!(
                "{name}: {:?} {}\n",
                site.authority(),
                report.unwrap_or_default()
            ))
        });
        hubs.collect()
    }
}

pub(super) fn switchover(to: usize, max_pause: Option<Duration>) -> MoveRequest {
    MoveRequest::Switchover {
        to: REGIONS[to].to_owned(),
        max_pause,
        allow_direct_writes: true,
    }
}

/// Checks that a command has failed for `reason`.
#[track_caller]
pub(super) fn assert_refused(outcome: Checked, reason: &str) {
    assert!(
        outcome.as_ref().is_err_and(|why| why.contains(reason)),
        "expected {reason:?}: {outcome:?}"
    );
}

impl Environment for World {
    fn hubs(&self, except: Option<usize>) -> Vec<String> {
        let hubs = self
            .nodes
            .iter()
            .filter(|node| node.is_hub && Some(node.region) != except);
        hubs.map(|hub| SocketAddr::new(hub.ip, HUB_PORT).to_string())
            .collect()
    }

    fn router(&self, node: &Node, tasks: &TaskGroup) -> Arc<Router> {
        self.open_router(node.ip, tasks)
    }

    fn has_process(&self, address: &str) -> bool {
        let is_there = |node: &Node| SocketAddr::new(node.ip, HUB_PORT).to_string() == address;
        self.nodes
            .iter()
            .any(|node| is_there(node) && node.site().is_some())
    }

    fn site(&self, node: &Node, tasks: &TaskGroup) -> (SiteConfig, Clusters) {
        let setup = self.setup;
        let addresses = |site| {
            self.hubs_of(site)
                .map(|hub| SocketAddr::new(hub.ip, HUB_PORT).to_string())
                .collect()
        };
        let mut config = SiteConfig {
            name: node.name.name.clone(),
            region: node.name.region.clone(),
            first_home: REGIONS[US].to_owned(),
            sites: (0..setup.sites)
                .map(|site| (REGIONS[site].to_owned(), addresses(site)))
                .collect::<BTreeMap<_, _>>(),
            state_dir: node.state_dir().to_owned(),
            listen: SocketAddr::new(node.ip, HUB_PORT),
            certificate_users: Vec::new(),
            recovery: None,
            lockout: false,
            maintenance: false,
            is_managed: true,
            space_quota: Some(QUOTA),
            memory_bytes: u64::MAX,
            failover: FailoverConfig {
                arbiter: match (setup.has_arbiter, setup.has_bucket) {
                    (false, _) => ArbiterKind::None,
                    (true, false) => ArbiterKind::Cluster,
                    (true, true) => ArbiterKind::Bucket,
                },
                sites_can_change: false,
                durability: match setup.mode {
                    Mode::Asynchronous => Durability::Home,
                    Mode::Wait | Mode::Continue => Durability::Standby,
                },
                continue_without_standby: match setup.mode {
                    // The default of the configuration.
                    Mode::Asynchronous => setup.has_arbiter,
                    mode => mode == Mode::Continue,
                },
            },
            timeouts: Timeouts {
                home_lease: setup.home_lease,
                // A new installation waits this long.
                peer_wait: ms(2_000),
                ..Timeouts::default()
            },
            trust: meridian_relay::open_trust(&node.link).unwrap(),
        };
        let [clients, replication, authority] =
            [(); 3].map(|()| self.etcd[node.region].connect(tasks));
        let standby = |cluster: Cluster| Standby {
            members: vec![cluster.clone()],
            cluster,
        };
        let arbiter = match config.failover.arbiter {
            ArbiterKind::None => Arbiter::default(),
            ArbiterKind::Cluster => {
                Arbiter::in_cluster(0, vec![Cluster::new(self.arbiter.connect(tasks), None)])
            }
            ArbiterKind::Bucket => self.connect_bucket(tasks),
        };
        let clusters = Clusters {
            clients,
            replication: standby(Cluster::new(replication.clone(), None)),
            log: replication,
            authority: standby(Cluster::new(authority, None)),
            arbiter,
            home_login: None,
        };
        if let Some(configure) = &*self.configure.lock() {
            configure(&mut config);
        }
        (config, clusters)
    }

    fn observer(&self, node: &Node, engine: Arc<OnceLock<Arc<Engine>>>) -> Arc<dyn DerivedState> {
        Arc::new(self.client_of(node, engine))
    }

    fn started(self: Arc<Self>, node: &Node, engine: Arc<Engine>, tasks: &TaskGroup) {
        let (Some(pace), client, calls) = (
            self.setup.pace,
            self.client_of(node, Arc::new(engine.into())),
            tasks.clone(),
        ) else {
            return;
        };
        tasks.spawn_until_stopped("clients", async move {
            loop {
                sleep(pace.mul_f64(fastrand::f64() * 2.0)).await;
                let stop = calls.token();
                let call = client.clone().act();
                calls.spawn(
                    "client",
                    async move { _ = stop.run_until_cancelled(call).await },
                );
            }
        });
    }
}
