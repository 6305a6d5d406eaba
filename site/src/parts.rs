//! The components of a hub that exist for the life of the process, whether or not the hub is elected.
//!
//! A hub is the process through which other nodes reach a site's etcd. [`Parts::start`] creates and connects its components: the
//! links to other nodes, the authority (which says whether this hub may serve), the gate (which enforces the authority on each
//! call), and the tracking of the standbys. What exists only while the hub is elected is in `tenure::context`.
//!
//! A hub uses three sets of [`Threads`], each with its own connections to etcd. Clients therefore cannot delay the election or the
//! renewal of the home's lease, however much work they cause.

use std::sync::Arc;

use meridian_home::{
    Home,
    audit::WriteAudit,
    authority::{Deadline, History},
    cluster::{Cluster, Credentials},
    durability::UngatedHome,
};
use meridian_link::OpenError;
use meridian_relay::{Host, Hub, HubConfig, HubSource, Node, NodeConfig};
use meridian_revlog::{Epoch, Log};
use meridian_runtime::TaskGroup;
use meridian_standby::{Source, Standby};
use parking_lot::Mutex;

use crate::{
    config::{CurrentConfig, SiteConfig},
    load::ClusterLoad,
    role::{arbiter::store::Arbiter, authority::Publisher, pause::Pause},
    serve::{
        gate::{Gate, Uplink, users::UserLayer},
        log::ClusterLog,
        standbys::Standbys,
    },
    users::state::UserState,
};

/// The three sets of threads of a hub. If clients saturate their threads, the other two sets keep running.
#[derive(Clone)]
pub struct Threads {
    /// Calls, snapshots and status requests.
    pub clients: TaskGroup,
    /// The links, the log and the mirror.
    pub replication: TaskGroup,
    /// The election, the role and the home's lease.
    pub authority: TaskGroup,
}

impl Threads {
    /// Starts threads for replication and for the authority. Clients keep those of `tasks`.
    pub fn start(tasks: &TaskGroup) -> std::io::Result<Self> {
        let threads = Self {
            clients: tasks.clone(),
            replication: tasks.child_with_threads("replication", 2)?,
            authority: tasks.child_with_threads("authority", 1)?,
        };
        threads.replication.watch_threads("replication");
        threads.authority.watch_threads("elections and failover");
        Ok(threads)
    }

    /// Runs everything on the threads of `tasks`, for example on virtual time.
    pub fn shared(tasks: &TaskGroup) -> Self {
        Self {
            clients: tasks.clone(),
            replication: tasks.clone(),
            authority: tasks.clone(),
        }
    }
}

/// A hub's connections to etcd. Each connection runs on the set of [`Threads`] with the same name.
#[derive(Clone)]
pub struct Clusters {
    /// The site's cluster, for the calls of clients.
    pub clients: Arc<dyn Home>,
    /// The site's cluster, for the mirror.
    pub replication: Standby,
    /// The log of `replication.cluster`, over the same connections.
    pub log: Arc<dyn Log>,
    /// The site's cluster, for the election, the topology record and the probes.
    pub authority: Standby,
    /// The arbiter. Its connections are on the threads of the authority.
    pub arbiter: Arbiter,
    /// The login at the home, while another site is the home.
    pub home_login: Option<Credentials>,
}

/// The components that all tasks of a hub share.
pub(crate) struct Parts {
    pub(crate) config: CurrentConfig,
    /// A new configuration and arbiter, which the supervisor applies after it has stopped the driver.
    pub(crate) next_config: Mutex<Option<(SiteConfig, Arbiter)>>,
    /// The result of the history check (whether etcd has lost revisions) of the driver that was stopped for `next_config`. The next
    /// driver reuses it, if this hub has stayed elected.
    pub(crate) kept_history: Mutex<Option<(Epoch, History)>>,
    /// The end of the home's lease, kept from one driver to the next like `kept_history`.
    pub(crate) kept_lease: Mutex<Option<(Epoch, Deadline)>>,
    /// The recovery that was in the configuration when the process started.
    pub(crate) initial_recovery: Option<crate::config::Recovery>,
    /// The current arbiter. `clusters.arbiter` is the arbiter with which the process started.
    pub(crate) arbiter: Arc<Mutex<Arbiter>>,
    pub(crate) clusters: Clusters,
    pub(crate) threads: Threads,
    pub(crate) host: Arc<Host>,
    /// Serves other nodes while the site is the home.
    pub(crate) hub: Arc<Hub>,
    /// Connects to the hub that serves, while that is another hub.
    pub(crate) node: Node,
    pub(crate) authority: Arc<Publisher>,
    pub(crate) standbys: Arc<Standbys>,
    pub(crate) audit: Arc<WriteAudit>,
    pub(crate) users: Arc<UserState>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) managed_members: Mutex<Vec<Cluster>>,
    pub(crate) pause: Pause,
    /// The client of the home that every [`Parts::source`] uses, so that they share one login.
    home: Cluster,
}

impl Parts {
    /// Creates the components and opens the ports. The hub does not serve its cluster until it is elected.
    pub(crate) fn start(
        config: SiteConfig,
        uplink: NodeConfig,
        clusters: Clusters,
        threads: Threads,
    ) -> Result<Arc<Self>, OpenError> {
        let hub = HubConfig {
            me: uplink.me.clone(),
            listen: config.listen,
            certificate_users: config.certificate_users.clone(),
            link: uplink.link.clone(),
            window_bytes: uplink.window_bytes,
        };
        let config = CurrentConfig::new(config);
        let clients = clusters.clients.clone();
        let log = clusters.replication.cluster.home().clone();
        let authority = Publisher::new(move || clients.connections() + log.connections());
        let standbys = Standbys::new(config.clone(), authority.clone());
        let audit = Arc::<WriteAudit>::default();
        let host = Host::new(config.trust.clone(), &threads.clients);
        let source = HubSource {
            state: authority.subscribe(),
            cluster: clusters.clients.clone(),
            log: Arc::new(ClusterLog {
                log: clusters.log.clone(),
                authority: authority.clone(),
                standbys: standbys.clone(),
                audit: audit.clone(),
            }),
            is_gated: standbys.is_synchronous(),
        };
        let hub = Arc::new(Hub::start(hub, &host, source, &threads.replication)?);
        let node = Node::start_uplink(uplink, &host, authority.subscribe(), &threads.replication)?;
        standbys.attach(hub.clone());
        threads
            .replication
            .spawn_until_stopped("release", standbys.clone().run(hub.clone()));
        let users = UserState::new(&clusters.replication.cluster);
        let load = ClusterLoad::new(
            &config.timeouts,
            clusters.clients.clone(),
            host.clone(),
            &threads.clients,
        );
        let etcd = Arc::new(UserLayer {
            etcd: clusters.clients.clone(),
            load: Arc::new(load),
            users: users.clone(),
            authority: authority.clone(),
            send_grace: config.timeouts.send_grace,
            tasks: threads.clients.clone(),
        });
        let uplink = Uplink {
            home: node.home(),
            is_connected: node.has_hub(),
        };
        let gate = Gate::new(
            &config,
            authority.clone(),
            (etcd, uplink),
            standbys.clone(),
            audit.clone(),
            threads.clients.clone(),
        );
        Ok(Arc::new(Self {
            pause: Pause::open(&config.state_dir),
            home: Cluster::new(
                Arc::new(UngatedHome(node.home())),
                clusters.home_login.clone(),
            ),
            initial_recovery: config.recovery.clone(),
            config,
            next_config: Mutex::default(),
            kept_history: Mutex::default(),
            kept_lease: Mutex::default(),
            arbiter: Arc::new(Mutex::new(clusters.arbiter.clone())),
            clusters,
            threads,
            host,
            hub,
            node,
            authority,
            standbys,
            audit,
            users,
            gate,
            managed_members: Mutex::default(),
        }))
    }

    /// Returns one client for each member of the site's cluster. With managed etcd, `configured` has only this node's member, so
    /// the list from `Site::set_members` is used instead.
    pub(crate) fn members(&self, configured: &Standby) -> Vec<Cluster> {
        Some(self.managed_members.lock().clone())
            .filter(|all| all.len() > 1)
            .unwrap_or_else(|| configured.members.clone())
    }

    /// The connection to the home, for when another site is the home.
    pub(crate) fn source(&self) -> Source {
        Source {
            log: self.node.unreleased_log(),
            home: self.home.clone(),
            trust: self.config.trust.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::{TaskGroup, Threads};

    #[tokio::test]
    async fn authority_and_replication_run_while_clients_occupy_their_threads() {
        let threads = Threads::start(&TaskGroup::root("node")).unwrap();
        for tasks in [&threads.authority, &threads.replication] {
            let (sender, receiver) = mpsc::channel();
            tasks.spawn("probe", async move { sender.send(()).unwrap() });
            // This blocks the only thread of the clients.
            receiver.recv_timeout(Duration::from_secs(30)).unwrap();
        }
    }
}
