//! [`Site`], the entry point of this crate: one running hub of a site.
//!
//! A site is a region whose etcd cluster can be the home, and a hub is a process through which other nodes reach that cluster.
//! [`Site::start`] opens the hub's port, connects to the site's other hubs (its *siblings*), and joins the election among them. The
//! winner runs the *driver*, the task that decides whether the site is the home or a standby, together with the tasks that serve
//! the cluster or mirror into it. The other hubs forward their calls.
//!
//! The rest of the process uses a `Site` in three ways:
//!
//! - Its gateway makes calls through [`Site::home`], and follows [`Site::log`].
//! - The admin port and the installation read the status, run commands and change the configuration.
//! - The links pass on what other nodes send, through [`SiteService`].
//!
//! The submodules add methods for stopping a hub (`handover`, `turns`), for slow machines (`limits`) and for repairs (`data`).

mod data;
pub(crate) mod handover;
pub(crate) mod limits;
mod logins;
pub(crate) mod turns;

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::select_ok, stream, stream::BoxStream};
use meridian_home::{
    Home,
    authority::Authority,
    cluster::{AuthVersion, Users},
};
use meridian_link::{NodeName, OpenError};
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_relay::{Host, Hub, LinkStatus, Node, NodeConfig, SiteService, StandbyPosition};
use meridian_revlog::{Epoch, Log, Position, topology::KEY};
use meridian_runtime::{TaskGroup, tick};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use crate::{
    config::SiteConfig,
    control::{
        handle::SiteHandle,
        siblings::{self, HostProbe, Siblings},
        supervisor::Supervisor,
    },
    moves::{
        pause,
        recovery::{self, Outlook},
    },
    parts::{Clusters, Parts, Threads},
    role::{
        arbiter::{CloseError, store::Arbiter},
        shared_state::StateDir,
        state::StateError,
    },
    serve::{log::SiteLog, standbys::Condition},
    status::SiteStatus,
    tenure::{context::Input, progress::MoveProgress},
};

/// Time for the driver to stop, and for the hub to create its *release token*: an etcd lease that shows that the hub has resigned,
/// so that its successor can start without waiting.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);

/// Time to connect to a hub of another site.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// If the arbiter is an object in a bucket, how often the hub tests whether it can write to that bucket.
const BUCKET_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The prefix of the commands that [`Site::forward_command`] sends. A hub accepts no other commands from the hubs of other sites.
pub const FORWARDED: &str = "forwarded?";

const USERS_REQUEST: &str = "users";

/// Runs an operator's command on this hub, and returns the lines of its output.
pub type CommandHandler = Box<dyn Fn(&str) -> mpsc::Receiver<String> + Send + Sync>;

/// Why a hub cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port or a certificate is unusable.
    #[error(transparent)]
    Link(#[from] OpenError),
    /// The state file is unusable.
    #[error(transparent)]
    State(#[from] StateError),
    /// The state directory is locked.
    #[error("another hub uses {0}. Stop it, or use another --dir")]
    StateDirInUse(PathBuf),
    /// A running hub of the site has the same name.
    #[error("{0}")]
    Duplicate(String),
}

/// A running hub of a site.
pub struct Site {
    pub(crate) parts: Arc<Parts>,
    siblings: Arc<Siblings>,
    commands: OnceLock<CommandHandler>,
    /// The tasks of the election and the driver. Stopping them makes the hub resign.
    election_tasks: TaskGroup,
    /// Held while this hub moves the home away from a stopping site, so that only one attempt runs at a time.
    releasing: tokio::sync::Mutex<()>,
    limits: limits::State,
    turn: turns::State,
}

impl Site {
    /// Starts the hub, and joins the site's hub election.
    ///
    /// `uplink` configures the connection to the hub that serves, for the times when that is another hub. Its `hubs` must list the
    /// hubs of the other sites.
    pub async fn start(
        config: SiteConfig,
        uplink: NodeConfig,
        clusters: Clusters,
        threads: Threads,
    ) -> Result<Arc<Self>, StartError> {
        let state = StateDir::new(&config);
        state.check_formats()?;
        let saved = state.record().await?;
        let lock = lock_state_dir(&config.state_dir)?;
        let parts = Parts::start(config, uplink, clusters, threads)?;
        let Parts {
            config,
            threads,
            host,
            ..
        } = &*parts;
        threads
            .replication
            .spawn_until_stopped("state-lock", async move {
                let _lock = lock;
                std::future::pending().await
            });
        let site = Arc::new(Self {
            siblings: Siblings::new(parts.clone()),
            commands: OnceLock::new(),
            election_tasks: threads.authority.child("election"),
            releasing: Default::default(),
            limits: limits::State::default(),
            turn: turns::State::default(),
            parts: parts.clone(),
        });
        host.attach_site(Arc::downgrade(&site) as Weak<dyn SiteService>);
        // Send the saved record to other sites even while the local etcd is down. If a former home restarts,
        // it receives the newer epoch in this record and does not resume as the home.
        saved
            .iter()
            .for_each(|record| host.observe_topology(record));
        parts.hub.serve(parts.gate.clone());

        let stored = timeout(
            siblings::PROBE_TIMEOUT,
            parts.clusters.authority.cluster.get(KEY),
        )
        .await;
        let stored = stored
            .ok()
            .and_then(|stored| config.trust.read_key(&stored.ok()?.1?));
        let recorded = stored
            .or(saved)
            .and_then(|mut record| record.sites.remove(&config.region));
        site.siblings
            .connect(recorded.unwrap_or_default())
            .await
            .map_err(StartError::Duplicate)?;
        (threads.replication).spawn_until_stopped("logins", site.clone().copy_logins());
        (threads.replication).spawn_until_stopped("limits", site.clone().watch_limits());
        // The authority's threads are reserved for the work that decides whether the hub may serve, so that clients cannot delay
        // it. These tasks run there too, because the connections to the arbiter belong to those threads.
        (threads.authority).spawn_until_stopped("pause", pause::run(parts.clone()));
        (threads.authority).spawn_until_stopped("bucket", watch_bucket(parts.clone()));
        tracing::info!(listen = %parts.hub.local_addr(), "hub started");
        let supervisor = Supervisor::new(
            parts.clone(),
            site.siblings.clone(),
            site.election_tasks.clone(),
        );
        site.election_tasks
            .spawn_permanent("supervisor", supervisor.run());
        Ok(site)
    }

    /// The site's configuration.
    pub fn config(&self) -> &SiteConfig {
        &self.parts.config
    }

    /// Replaces the list of sites and the arbiter. Calls wait while the elected hub restarts its driver.
    pub fn reconfigure(&self, config: SiteConfig, arbiter: Arbiter) {
        *self.parts.next_config.lock() = Some((config, arbiter));
    }

    /// Replaces the addresses of the hubs, without interrupting anything. `sites` must have the same regions as before.
    pub fn set_hubs(&self, sites: BTreeMap<String, Vec<String>>) {
        let mut next = self.parts.next_config.lock();
        if let Some((config, _)) = &mut *next {
            config.sites = sites;
            return;
        }
        self.parts.config.replace(SiteConfig {
            sites,
            ..self.config().clone()
        });
        self.siblings.connect_new();
        if let Some(driver) = self.driver() {
            // If the driver's queue is full, the driver finds the change at its next periodic check.
            let _ = driver.cx.inputs.try_send(Input::HubsChanged);
        }
    }

    /// Replaces the connections to the arbiter, without interrupting anything. They must lead to the same arbiter as before.
    pub fn reconnect_arbiter(&self, arbiter: Arbiter) {
        match &mut *self.parts.next_config.lock() {
            Some((_, next)) => *next = arbiter,
            None => *self.parts.arbiter.lock() = arbiter,
        }
    }

    /// Closes the arbiter of this `generation`, so that another arbiter can be used. The arbiter is the store that grants the
    /// *home's lease*, the home's time-limited right to serve. A closed arbiter never grants that lease again.
    ///
    /// Only the home's elected hub can close the arbiter. It takes up to three lease periods.
    pub async fn close_arbiter(&self, generation: i64) -> Result<(), CloseError> {
        let driver = self.driver().ok_or(CloseError::NotReady)?;
        driver.cx.arbiter.close(generation).await
    }

    /// Returns the generation of the arbiter, if this hub is elected and has found it closed.
    pub fn closed_arbiter(&self) -> Option<i64> {
        self.driver()?.cx.arbiter.closed_generation()
    }

    /// Whether writes would stop while this hub is down, because the arbiter is a bucket that does not work. The home's lease then
    /// depends on the promises of every site.
    pub fn stands_in_for_bucket(&self) -> bool {
        let lacks_bucket = self.driver().is_some_and(|driver| {
            let status = driver.cx.arbiter.status();
            status.arbiter_bucket.is_some() && !status.arbiter_reachable
        });
        lacks_bucket && !self.config().can_spare_a_hub()
    }

    /// The threads on which the arbiter's clients must run.
    pub fn threads(&self) -> &Threads {
        &self.parts.threads
    }

    /// Returns the home for this process's own calls. They pass the same gate as the calls of other nodes.
    pub fn home(&self) -> Arc<dyn Home> {
        self.parts.gate.clone()
    }

    /// The log for this process's own replica.
    pub fn log(&self) -> Arc<dyn Log> {
        let Parts {
            hub,
            node,
            authority,
            ..
        } = &*self.parts;
        Arc::new(SiteLog {
            own: hub.log(),
            elsewhere: node.log(),
            authority: authority.clone(),
        })
    }

    /// Returns the state that the hub shares with its uplink, such as the newest topology record.
    pub fn host(&self) -> &Arc<Host> {
        &self.parts.host
    }

    /// The side of the links that serves other nodes.
    pub fn hub(&self) -> &Hub {
        &self.parts.hub
    }

    /// The uplink: the side of the links that connects to the hub that serves, while that is another hub.
    pub fn node(&self) -> &Node {
        &self.parts.node
    }

    /// What the hub may do right now.
    pub fn authority(&self) -> Authority {
        self.parts.authority.state().authority.clone()
    }

    /// Whether this hub serves its own cluster as the home, instead of forwarding calls or waiting.
    pub fn is_home(&self) -> bool {
        self.parts.authority.state().authority.epoch().is_some()
    }

    /// Whether the standbys that writes need are connected. Always true in asynchronous mode.
    pub fn has_required_standby(&self) -> bool {
        self.parts.standbys.allows(Condition::Writable)
    }

    /// The state of the links that currently lead to the home.
    pub fn link_status(&self) -> LinkStatus {
        let status = if self.is_home() {
            self.parts.hub.status()
        } else {
            self.parts.node.status()
        };
        LinkStatus {
            hub_role: Some(self.parts.authority.read(|facts| facts.label()).to_owned()),
            ..status
        }
    }

    /// The driver, which runs the mirror and performs moves. `None` unless this hub is elected.
    pub fn driver(&self) -> Option<SiteHandle> {
        self.siblings.driver()
    }

    /// Returns the state of the site as its elected hub reports it. If no elected hub responds, returns what this hub knows.
    pub fn status(&self) -> SiteStatus {
        let own = self.driver().map(|driver| driver.status());
        let mut status = own
            .or_else(|| Some(self.siblings.elected()?.1))
            .unwrap_or_else(|| {
                let newest = self.parts.host.topology().clone();
                let config = self.config();
                SiteStatus {
                    region: config.region.clone(),
                    epoch: newest.as_ref().map_or(Epoch::ZERO, |record| record.epoch),
                    home: newest.map(|record| record.home),
                    problem: Some(self.why_undetermined()),
                    ..SiteStatus::default()
                }
            });
        status
            .problems
            .extend(self.siblings.problems(&status.region));
        // The elected hub reports its own access to the bucket, but this hub has its own credentials.
        if self.driver().is_none()
            && let Some(bucket) = self.parts.arbiter.lock().bucket()
            && let Some(error) = bucket.write_error()
        {
            let url = bucket.url.clone();
            let problem = Problem::ArbiterBucketUnavailable { url, error };
            if status
                .problems
                .iter()
                .all(|known| known.code() != problem.code())
            {
                status.problems.push(problem);
            }
        }
        status.paused_seconds = self.parts.pause.seconds();
        if status.paused_seconds.is_some() {
            status.problems.push(Problem::FailoverPaused);
        }
        let config = self.config();
        let hubs = config.sites.get(&config.region).map(Vec::len);
        // The status has the number of machines only in an installation, which is where sites can change.
        status.machines = if config.failover.sites_can_change {
            hubs
        } else {
            None
        };
        status.election = self.siblings.status();
        status.etcd = self.parts.clusters.clients.describe();
        status
    }

    /// Returns the latest version of the home's etcd users that the site's elected hub has seen, and the users themselves.
    ///
    /// The users are `None` while the home is still reading them. The whole result is `None` if the elected hub has no information
    /// about the users.
    pub async fn users(&self) -> Option<(AuthVersion, Option<Users>)> {
        if self.driver().is_some() {
            return self.parts.users.of_home();
        }
        serde_json::from_str(&self.relay_command(USERS_REQUEST)?.next().await?).ok()?
    }

    /// What this hub can contribute to a recovery. Takes a few seconds if etcd or the home does not respond.
    pub async fn outlook(&self) -> Outlook {
        let mut outlook = recovery::outlook(&self.parts).await;
        let status = self.status();
        if status.failover.home_renews && outlook.working_home.is_none() {
            outlook.working_home = status.home;
        }
        outlook.needs_operator = status.health.is_different();
        outlook.requires_standby = status.stage == crate::Stage::Leading
            && status.failover.waits_for_standby
            && status.failover.durability == meridian_home::Durability::Standby;
        outlook.reaches_arbiter = status.failover.arbiter_reachable;
        outlook.epoch = outlook.epoch.max(status.epoch);
        outlook
    }

    /// Whether an operator has paused automatic failover and repair.
    pub fn is_paused(&self) -> bool {
        self.parts.pause.is_paused()
    }

    /// Pauses or resumes automatic failover and repair at all sites. This hub need not be elected, and no site's etcd
    /// needs to run.
    pub async fn set_paused(&self, is_paused: bool) -> MoveProgress {
        pause::command(&self.parts, is_paused).await
    }

    /// Explains why the site may have no elected hub.
    pub fn why_undetermined(&self) -> String {
        let problem = self.siblings.election_problem.lock().clone();
        problem.unwrap_or("no elected hub of this site responds".to_owned())
    }

    /// Lets other hubs run commands on this hub. Later calls are ignored.
    pub fn serve_commands(&self, handler: CommandHandler) {
        let _ = self.commands.set(handler);
    }

    /// Lets this hub replace the elected hub at once when `probe` shows that its process has ended. Later calls are ignored.
    pub fn probe_hosts_with(&self, probe: HostProbe) {
        let _ = self.siblings.host_probe.set(probe);
    }

    /// Runs a command on the site's elected hub. Returns `None` if this hub is elected, or if no elected hub responds. If the link
    /// fails, the output ends early.
    pub fn relay_command(&self, command: &str) -> Option<BoxStream<'static, String>> {
        let (elected, _) = self.siblings.elected()?;
        if self.driver().is_some() {
            return None;
        }
        let command = command.to_owned();
        let lines =
            stream::once(async move { stream::iter(elected.request(command).await).flatten() })
                .flatten();
        Some(
            lines
                .scan((), |(), line| std::future::ready(line.ok()))
                .boxed(),
        )
    }

    /// Runs a command on the hub `name` of `region`, or on any hub there if `name` is `None`. Returns `None` if the command was not
    /// sent, because no such hub responds. If the link fails later, the output ends early.
    pub async fn forward_command(
        &self,
        region: &str,
        name: Option<&str>,
        command: &str,
    ) -> Option<BoxStream<'static, String>> {
        let addresses = self
            .config()
            .sites
            .get(region)
            .filter(|all| !all.is_empty())?;
        let mut dials = Vec::new();
        for address in addresses {
            dials.push(Box::pin(async move {
                let hub = self.parts.hub.connect_sibling(region, address).await;
                hub.filter(|hub| name.is_none_or(|name| hub.name().name == name))
                    .ok_or(())
            }));
        }
        let (hub, _) = timeout(FORWARD_TIMEOUT, select_ok(dials))
            .await
            .ok()?
            .ok()?;
        let lines = stream::iter(hub.request(format!("{FORWARDED}{command}")).await).flatten();
        // `scan` keeps the link open for as long as the stream exists.
        Some(
            lines
                .scan(hub, |_, line| std::future::ready(line.ok()))
                .boxed(),
        )
    }

    /// Gives up etcd's leadership and the election, and waits up to `limit` for the open calls. The hub does not serve
    /// again. Call [`Self::hand_over`] first, unless the site is meant to stop.
    pub async fn drain(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let _pause = self.parts.gate.pause_writes();
        self.step_down(deadline).await;
        self.parts
            .authority
            .update(|facts| facts.is_stopping = true);
        self.parts.hub.drain(deadline - Instant::now()).await;
    }
}

#[async_trait]
impl SiteService for Site {
    fn observe_epoch(&self, epoch: Epoch) {
        self.parts
            .authority
            .update(|facts| facts.newest_epoch = facts.newest_epoch.max(epoch));
    }

    fn position(&self) -> Option<StandbyPosition> {
        let limits = self.limits.to_report();
        Some(StandbyPosition {
            is_slow: limits.is_slow,
            lacks_memory: limits.lacks_memory,
            is_stopping: self.siblings.is_site_stopping(),
            ..self.driver()?.position()
        })
    }

    fn observe_position(&self, region: &str, position: StandbyPosition) {
        self.parts.standbys.report(region, position);
    }

    fn vouch(&self, region: &str, received: Position) -> Option<Position> {
        self.parts.standbys.vouch(region, received)
    }

    async fn respond(&self, region: &str, request: Bytes) -> Option<Bytes> {
        let request = serde_json::from_slice(&request).ok()?;
        self.driver()?.respond(region, request).await
    }

    fn respond_to_sibling(
        self: Arc<Self>,
        from: &NodeName,
        request: &str,
    ) -> BoxStream<'static, String> {
        if request.starts_with(FORWARDED) && self.config().sites.contains_key(&from.region) {
            tracing::info!(%from, "operator action forwarded");
        } else if from.region != self.config().region {
            return stream::empty().boxed();
        } else if request == siblings::REPORTS_REQUEST {
            return self.siblings.clone().reports();
        } else if let Some(lines) = self.respond_to_stopping_sibling(request) {
            return lines;
        } else if request == USERS_REQUEST {
            return stream::iter(serde_json::to_string(&self.parts.users.of_home())).boxed();
        } else if let Some(cursor) = request.strip_prefix(logins::REQUEST) {
            return stream::iter(self.logins_after(cursor)).boxed();
        }
        let lines = self.commands.get().map(|run| run(request));
        stream::iter(lines)
            .flat_map(tokio_stream::wrappers::ReceiverStream::new)
            .boxed()
    }
}

/// Keeps testing whether this hub could write to the arbiter, if that is a bucket. Never returns.
async fn watch_bucket(parts: Arc<Parts>) {
    loop {
        let bucket = parts.arbiter.lock().bucket().cloned();
        if let Some(bucket) = bucket {
            let hub = format!("{}-{}", parts.config.region, parts.config.name);
            bucket.check_access(&hub).await;
        }
        tick(BUCKET_CHECK_INTERVAL).await;
    }
}

/// Locks the state directory against other hubs, until the returned file is dropped.
fn lock_state_dir(path: &Path) -> Result<File, StartError> {
    let dir = File::open(path).map_err(|error| StateError::Io(path.to_owned(), error))?;
    match dir.try_lock() {
        Err(TryLockError::WouldBlock) => Err(StartError::StateDirInUse(path.to_owned())),
        // Some file systems do not support locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(dir),
    }
}
