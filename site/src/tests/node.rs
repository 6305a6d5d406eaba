//! A simulated machine that runs a hub or a gateway, with its components connected as the binary connects them.
//!
//! A test can crash, freeze or stop the machine's process. Its state directory and its certificates survive a restart.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use meridian_engine::{DerivedState, Engine, EngineConfig};
use meridian_link::{Congestion, LinkConfig, NodeName, WINDOW_BYTES, route::Router};
use meridian_relay::NodeConfig;
use meridian_runtime::{TaskGroup, simulation::Process};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use tokio::time::{Instant, sleep};

use super::{
    ms,
    network::{Heal, Rules, address},
};
use crate::{Clusters, Site, SiteConfig, SiteHandle, Threads, Upstream};

pub(super) const HUB_PORT: u16 = 7700;
const UPLINK_PORT: u16 = 7701;
const LOG_WINDOW_BYTES: usize = 8 << 20;

/// Issues certificates, and keeps the files of all machines.
pub(super) struct Installer {
    dir: tempfile::TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Installer {
    pub(super) fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self {
            // Use a directory in memory. Virtual time stands still during each sync of a state file, and on a disk those syncs
            // would make a run slow.
            dir: tempfile::tempdir_in("/dev/shm")
                .or_else(|_| tempfile::tempdir())
                .unwrap(),
            issuer: CertifiedIssuer::self_signed(params, seeded_key()).unwrap(),
        }
    }

    /// Returns the node's state directory and its certificates.
    pub(super) fn install(&self, name: &NodeName, is_hub: bool) -> (PathBuf, LinkConfig) {
        let names = ["node.meridian.internal", "hub.meridian.internal"].map(str::to_owned);
        let mut params = CertificateParams::new(&names[..1 + usize::from(is_hub)]).unwrap();
        params.subject_alt_names.push(SanType::URI(
            format!("meridian://{name}").try_into().unwrap(),
        ));
        let key = seeded_key();
        let dir = self.dir.path().join(&name.name);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::create_dir(&dir).unwrap();
        let write = |file: &str, text: String| {
            fs::write(dir.join(file), text)
                .map(|()| dir.join(file))
                .unwrap()
        };
        let link = LinkConfig {
            ca: write("ca", self.issuer.pem()),
            members: None,
            cert: write("cert", certificate.pem()),
            key: write("key", key.serialize_pem()),
            window_bytes: WINDOW_BYTES,
            congestion: Congestion::default(),
            failure_grace: ms(0),
            router: Default::default(),
        };
        (dir.join("state"), link)
    }
}

/// Returns an Ed25519 key. ECDSA's signatures have random lengths, which would change the packets of a run.
fn seeded_key() -> KeyPair {
    let seed: [u8; 32] = std::array::from_fn(|_| fastrand::u8(..));
    let key = aws_lc_rs::signature::Ed25519KeyPair::from_seed_unchecked(&seed).unwrap();
    KeyPair::try_from(key.to_pkcs8v1().unwrap().as_ref()).unwrap()
}

/// What a machine needs from the rest of the installation, each time that it starts.
pub(super) trait Environment: Send + Sync {
    /// The addresses of the hubs in regions other than `except`.
    fn hubs(&self, except: Option<usize>) -> Vec<String>;
    /// Opens the node's TCP port.
    fn router(&self, node: &Node, tasks: &TaskGroup) -> Arc<Router>;
    /// Whether the process of the hub at `address` exists, even if it is frozen.
    fn has_process(&self, address: &str) -> bool;
    fn site(&self, node: &Node, tasks: &TaskGroup) -> (SiteConfig, Clusters);
    fn observer(&self, node: &Node, engine: Arc<OnceLock<Arc<Engine>>>) -> Arc<dyn DerivedState>;
    fn started(self: Arc<Self>, node: &Node, engine: Arc<Engine>, tasks: &TaskGroup);
}

pub(super) struct Node {
    pub(super) name: NodeName,
    pub(super) region: usize,
    pub(super) ip: IpAddr,
    pub(super) is_hub: bool,
    pub(super) link: LinkConfig,
    state_dir: PathBuf,
    environment: std::sync::Weak<dyn Environment>,
    running: Mutex<Option<Arc<Running>>>,
    outages: Rules<()>,
    freezes: Rules<()>,
}

/// The node's process, from one start to its end.
struct Running {
    process: Arc<Process>,
    tasks: TaskGroup,
    site: OnceLock<Arc<Site>>,
    engine: Arc<OnceLock<Arc<Engine>>>,
}

impl Node {
    /// Installs a node without starting it. The first three machines of a region are hubs.
    pub(super) fn new(
        (region, region_name): (usize, &str),
        machine: u8,
        installer: &Installer,
        environment: std::sync::Weak<dyn Environment>,
    ) -> Arc<Self> {
        let is_hub = machine <= 3;
        let name = NodeName {
            region: region_name.to_owned(),
            name: if is_hub {
                format!("{region_name}-hub{machine}")
            } else {
                format!("{region_name}-gateway")
            },
        };
        let (state_dir, link) = installer.install(&name, is_hub);
        Arc::new(Self {
            name,
            region,
            ip: address(region, machine),
            is_hub,
            link,
            state_dir,
            environment,
            running: Mutex::default(),
            outages: Rules::default(),
            freezes: Rules::default(),
        })
    }

    pub(super) fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    pub(super) fn site(&self) -> Option<Arc<Site>> {
        self.running.lock().as_ref()?.site.get().cloned()
    }

    pub(super) fn driver(&self) -> Option<SiteHandle> {
        self.site()?.driver()
    }

    pub(super) fn engine(&self) -> Option<Arc<Engine>> {
        self.running.lock().as_ref()?.engine.get().cloned()
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.freezes.find(|()| Some(())).is_some()
    }

    /// The task that has panicked or ended, which would stop a real process.
    pub(super) fn failure(&self) -> Option<meridian_runtime::Failure> {
        self.running.lock().as_ref()?.tasks.failure()
    }

    /// Runs `work` as the node's process, if that is running.
    pub(super) fn enter<T>(&self, work: impl FnOnce(&TaskGroup) -> T) -> Option<T> {
        let running = self.running.lock().clone()?;
        Some(running.process.enter(|| work(&running.tasks)))
    }

    pub(super) fn crash(self: &Arc<Self>) -> Heal {
        self.update_during(self.outages.add(Arc::new(())))
    }

    pub(super) fn freeze(self: &Arc<Self>) -> Heal {
        self.update_during(self.freezes.add(Arc::new(())))
    }

    /// Shuts the process down cleanly, without moving the home away from its site.
    pub(super) async fn stop(self: &Arc<Self>) -> Heal {
        self.shut_down(false).await
    }

    /// Shuts the process down as a signal does in an installation: the hub first hands its roles over.
    pub(super) async fn hand_over(self: &Arc<Self>) -> Heal {
        self.shut_down(true).await
    }

    async fn shut_down(self: &Arc<Self>, hands_over: bool) -> Heal {
        // A real process exits after its shutdown and is started again, also if the caller has stopped waiting for it.
        let node = self.clone();
        let _restart_if_cancelled = Heal::by(move || drop(node.crash()));
        let running = self.running.lock().clone();
        if let Some(running) = running {
            let (done, stopped) = tokio::sync::oneshot::channel::<()>();
            let this = running.clone();
            let stop = async move {
                if let Some(site) = this.site.get() {
                    if hands_over {
                        site.hand_over(Instant::now() + ms(5_000)).await;
                    }
                    site.drain(ms(5_000)).await;
                }
                this.tasks.clone().stop(ms(3_000)).await;
                drop(done);
            };
            running
                .process
                .enter(|| TaskGroup::root("stop").spawn("stop", stop));
            let _ = tokio::time::timeout(ms(15_000), stopped).await;
        }
        self.crash()
    }

    fn update_during(self: &Arc<Self>, rule: Heal) -> Heal {
        let node = self.clone();
        node.update();
        Heal::from_iter([rule, Heal::by(move || node.update())])
    }

    /// Starts, kills or freezes the process, as the faults require.
    pub(super) fn update(self: &Arc<Self>) {
        let mut current = self.running.lock();
        if self.outages.find(|()| Some(())).is_some() {
            return current
                .take()
                .iter()
                .for_each(|running| running.process.kill());
        }
        let running = current.get_or_insert_with(|| {
            let running = Arc::new(Running {
                process: Process::new(self.name.name.clone(), self.ip),
                tasks: TaskGroup::root("node"),
                site: OnceLock::new(),
                engine: Arc::default(),
            });
            let start = self.clone().start(running.clone());
            running
                .process
                .enter(|| running.tasks.spawn("start", start));
            running
        });
        running.process.set_frozen(self.is_frozen());
    }

    async fn start(self: Arc<Self>, running: Arc<Running>) {
        // The tasks of the previous process release their files meanwhile.
        sleep(ms(10)).await;
        let (Some(environment), tasks) = (self.environment.upgrade(), &running.tasks) else {
            return;
        };
        let link = LinkConfig {
            router: environment.router(&self, tasks),
            ..self.link.clone()
        };
        let uplink = NodeConfig {
            me: self.name.clone(),
            hubs: environment.hubs(self.is_hub.then_some(self.region)),
            listen: Some(SocketAddr::new(self.ip, UPLINK_PORT)),
            advertise: None,
            link,
            window_bytes: LOG_WINDOW_BYTES,
        };
        let upstream = if self.is_hub {
            let (config, clusters) = environment.site(&self, tasks);
            let site = Site::start(config, uplink, clusters, Threads::shared(tasks))
                .await
                .unwrap();
            let world = self.environment.clone();
            site.probe_hosts_with(Box::new(move |address| {
                let exists = world
                    .upgrade()
                    .is_some_and(|world| world.has_process(&address));
                Box::pin(std::future::ready(exists))
            }));
            Upstream::from_site(running.site.get_or_init(|| site).clone())
        } else {
            Upstream::from_node(meridian_relay::Node::start(uplink, tasks).unwrap())
        };
        let config = EngineConfig {
            trust: upstream.trust(),
            // Rare background probes make the run faster. Reads send their own probes anyway.
            probe_interval: ms(500),
            ..EngineConfig::new(&self.name.name, &self.name.region)
        };
        let observer = environment.observer(&self, running.engine.clone());
        let engine =
            Engine::start_with_derived(config, upstream.home, upstream.log, vec![observer], tasks);
        let engine = running.engine.get_or_init(|| engine).clone();
        let links = upstream.links.unwrap();
        links.attach(&engine, Box::new(String::new), None, None, tasks);
        environment.started(&self, engine, tasks);
    }
}
