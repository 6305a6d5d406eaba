//! The [`Driver`], which keeps a machine in the state that the installation's record (its list of machines) calls for
//! (decision 0036).
//!
//! The work is split into *duties*, such as running an etcd member, repairing the site or renewing the certificate. Duties
//! run side by side and must not wait for each other: a download of gigabytes must not keep the arbiter's member from
//! restarting.
//!
//! Each duty has a folder with two parts. Its `plan` makes the decisions, does no I/O and reads no clock. Its `drive`
//! implements [`Duty`], makes no decisions, and repeats these steps:
//!
//! 1. It collects the duty's `Facts`.
//! 2. It passes the facts to the plan.
//! 3. It performs the step that the plan returns, or waits.
//! 4. It reports the outcome to the plan, if the next facts will not show that outcome.
//!
//! A plan must never depend on state of its own on disk. After a crash, the facts alone decide whether an operation
//! continues or starts again.
//!
//! There are two kinds of duties:
//!
//! - Most duties last as long as the node, and also implement [`StandingDuty`]. [`Driver::drive`] retries their failures,
//!   and shows the failures in the status.
//! - The other duties have a result for which a caller waits: an operator's recovery or removal, and the exchange with one
//!   hub. [`complete`] runs these duties, and returns their first failure to the caller.
//!
//! To add a duty, declare its folder below and spawn it in [`Driver::run`]. A duty owns its state. The [`Driver`] has a
//! field for a duty only if other duties or the node read a part of that state, and the duty's folder defines the field's
//! type.

mod arbiter;
pub(crate) mod exchange;
mod former_arbiter;
mod hub_machine;
mod member;
mod readiness;
pub(crate) mod recovery;
pub(crate) mod removal;
mod repair;
pub(crate) mod rollout;
pub(crate) mod upkeep;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fmt::Debug,
    future::pending,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use meridian_advice::Advice;
use meridian_link::route;
use meridian_macros::async_trait;
use meridian_problems::Problem;
use meridian_runtime::{Backoff, Failure, TaskGroup};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout},
};

pub(crate) use self::hub_machine::HubMachine;
use self::{
    arbiter::drive::Arbiter,
    exchange::drive::Exchange,
    former_arbiter::drive::FormerArbiter,
    member::{
        drive::Member,
        plan::REMOVAL_TIMEOUT,
        state::{LocalMembers, MemberState},
    },
    readiness::drive::Readiness,
    recovery::{
        drive::Orders,
        order::{Order, OrderProgress},
    },
    repair::drive::{Repair, RepairStatus},
    rollout::{
        drive::Rollout,
        editor::{Editor, LocalNode},
        plan::Health,
        serve::SettingsServer,
        turn::{Reports, Situation},
    },
    upkeep::drive::{Certificate, Configuration, RecordUpkeep},
};
use crate::{
    directory::Directory,
    disk::{Disk, LocalDisk, blocking},
    etcd::{
        DiskSpeed, Kind, Launch, MemberOptions, Members,
        api::{Etcd, STOP_TIMEOUT},
        files::MemberFiles,
        process::{StockEtcd, find_etcd},
    },
    hub::{Hub, site::SiteHub},
    local::LocalRecord,
    protocol::{HubRequest, Refusal},
    record::{Record, Role, removal::Departure},
    settings::{
        Digest, is_restricted,
        progress::{MachineReport, RolloutProgress},
    },
};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);

/// The pause after each step. It keeps a step that succeeds without any effect from becoming a busy loop.
const STEP_DELAY: Duration = Duration::from_millis(10);

/// The part of a node that has to be reconfigured when the list of machines changes.
#[async_trait]
pub trait RecordFollower: Send + Sync {
    /// Applies the [`Layout`](crate::Layout) of `record` to the hub and the links.
    async fn apply(&mut self, record: &Record) -> Result<()>;
}

/// What a duty does next.
#[derive(Debug)]
pub(crate) enum Next<Step, End = Infallible> {
    Do(Step),
    /// Something is wrong that no step can change now. The text describes the problem, and how an operator can end the wait.
    Wait(String),
    /// Nothing is to be done until the facts change.
    Idle,
    /// The duty is complete, and this is its result.
    End(End),
}

impl<Step> Next<Step> {
    fn wait(reason: impl Into<String>) -> Self {
        Self::Wait(reason.into())
    }
}

/// One task of a machine, as a loop of observing, deciding and acting. `End` is the result of a duty that does not last as
/// long as the node.
#[async_trait]
trait Duty<End = Infallible>: Send {
    type Facts: Send + Sync;
    type Step: Debug + Send;

    /// The time between two checks while all is well.
    const INTERVAL: Duration = Duration::from_secs(5);
    const RETRY_DELAY_MAX: Duration = Self::INTERVAL;

    /// Names the duty in the log and in the map of problems. Each duty of a machine must have a different subject.
    fn subject(&self) -> &'static str;

    async fn observe(&mut self) -> Result<Self::Facts>;

    fn next(&mut self, facts: &Self::Facts, now: Instant) -> Next<Self::Step, End>;

    async fn perform(&mut self, step: Self::Step, facts: &Self::Facts) -> Result<()>;

    /// Returns when the facts have probably changed. Cancel-safe.
    async fn changed(&mut self) {
        pending().await
    }
}

/// A duty that lasts as long as the node. No caller waits for it, so the status has to show its failures.
trait StandingDuty: Duty {
    /// Returns the problem to report when a step has failed or the plan waits. `reason` is the error or the plan's explanation.
    fn problem(&self, reason: String) -> Problem;
}

struct CachedBackup {
    /// Identifies the record and the settings that the backup was made from.
    version: (i64, Digest),
    text: Arc<str>,
}

/// Runs a machine's etcd members, repairs its site, and applies each new record to the machine.
///
/// Call [`start`](Self::start) before the node starts, then [`attach`](Self::attach) if the node has a hub, then
/// [`run`](Self::run) and [`follow_settings`](Self::follow_settings). Call [`stop`](Self::stop) after the node has stopped.
pub struct Driver {
    pub(crate) local: Arc<LocalRecord>,
    /// The record with which the node has started.
    initial_record: Arc<Record>,
    hub: OnceLock<Arc<dyn Hub>>,
    disk: Arc<dyn Disk>,
    etcd: Arc<dyn Etcd>,
    members: Arc<LocalMembers>,
    pub(crate) exchange: Arc<Exchange>,
    readiness: Readiness,
    orders: Orders,
    repair: Mutex<RepairStatus>,
    settings_server: OnceLock<SettingsServer>,
    /// The current problem of each duty, by the duty's subject.
    problems: Mutex<BTreeMap<&'static str, Problem>>,
    backup: Mutex<Option<CachedBackup>>,
    member_tasks: TaskGroup,
    /// The tasks of the machine's TCP port. They stop after the etcd members, which need the port until then.
    network_tasks: OnceLock<TaskGroup>,
}

impl Driver {
    /// Opens the machine's TCP port at `listen`, and starts its etcd members. Fails if the machine has a member but etcd is
    /// not installed.
    pub async fn start(
        local: Arc<LocalRecord>,
        listen: SocketAddr,
        options: MemberOptions,
    ) -> Result<Arc<Self>> {
        if local.me.in_site_cluster()
            || local
                .get()
                .arbiter()
                .any(|machine| machine.key == local.me.key)
        {
            find_etcd(options.binary.as_deref()).await?;
        }
        let root = TaskGroup::root("machine");
        let thread = |name| {
            root.child_with_threads(name, 1)
                .context("cannot start a thread")
        };
        // The port gets its own thread. The arbiter's traffic passes through the port, so neither clients nor a disk may delay it.
        let port_tasks = thread("port")?;
        port_tasks.watch_threads("connections from other machines");
        let router = local.dir.router()?;
        route::open_port(router, listen, &port_tasks)
            .context("cannot open the TCP port for other machines")?;
        // The proxy is for the arbiter's member, which a gateway never runs.
        let proxy = if local.me.role == Role::Gateway {
            None
        } else {
            let url = route::open_proxy(router, &port_tasks);
            Some(url.context("cannot open a port on loopback")?)
        };
        root.spawn_until_stopped("names", local.clone().keep_names_resolved());
        // The members get a thread that lives as long as they do, because the kernel kills etcd when the thread that has
        // started it ends. This thread may block on the members' disk.
        let tasks = thread("etcd")?;
        let etcd = Arc::new(StockEtcd::new(proxy, tasks.clone()));
        let driver = Self::start_with(local, options, Arc::new(LocalDisk), etcd, tasks)?;
        let _ = driver.network_tasks.set(root);
        let members = driver.members.configs.subscribe();
        let member_dir = move || {
            let members = members.borrow();
            let launch = &(members.get(Kind::Site).or(members.get(Kind::Arbiter)))?.launch;
            Some(launch.dir.join(launch.kind.name()))
        };
        (driver.members.sync_probe.start(member_dir)).context("cannot start a thread")?;
        Ok(driver)
    }

    pub(crate) fn start_with(
        local: Arc<LocalRecord>,
        member_options: MemberOptions,
        disk: Arc<dyn Disk>,
        etcd: Arc<dyn Etcd>,
        member_tasks: TaskGroup,
    ) -> Result<Arc<Self>> {
        let initial_record = local.get();
        let configs = local.dir.members(&initial_record, &member_options)?;
        let members = Arc::new(LocalMembers::new(member_options, configs));
        let driver = Arc::new(Self {
            initial_record,
            exchange: Arc::new(Exchange::new(local.clone())?),
            readiness: Readiness::new(local.clone(), members.clone()),
            local,
            hub: OnceLock::new(),
            disk,
            etcd,
            members,
            orders: Orders::default(),
            repair: Mutex::default(),
            settings_server: OnceLock::new(),
            problems: Mutex::default(),
            backup: Mutex::default(),
            member_tasks,
            network_tasks: OnceLock::new(),
        });
        for kind in [Kind::Site, Kind::Arbiter] {
            let this = driver.clone();
            driver
                .member_tasks
                .spawn_permanent(kind.name(), async move {
                    let mut member = Member::new(this.clone(), kind);
                    let stop = this.member_tasks.token();
                    stop.run_until_cancelled(this.drive(&mut member)).await;
                    member.stop(STOP_TIMEOUT).await;
                });
        }
        Ok(driver)
    }

    /// Returns the version of the program that this machine's members use, if it is installed.
    pub(crate) async fn etcd_version(&self) -> Option<String> {
        let binary = self.members.options.binary.as_deref();
        self.etcd.version(binary).await.ok()
    }

    /// Gives the driver its machine's hub. Later calls are ignored.
    pub fn attach(&self, hub: SiteHub) {
        self.attach_hub(Arc::new(hub));
    }

    pub(crate) fn attach_hub(&self, hub: Arc<dyn Hub>) {
        let _ = self.hub.set(hub);
        blocking(|| self.find_unacknowledged());
    }

    /// Runs all duties except those of the members and the settings, until this future is dropped or the machine is removed
    /// from the installation.
    pub async fn run(
        self: &Arc<Self>,
        node: Box<dyn RecordFollower>,
        tasks: &TaskGroup,
    ) -> Result<()> {
        let tasks = tasks.child("installation");
        let _stop = tasks.token().drop_guard();
        if let Some(hub) = self.hub.get() {
            self.spawn("repair", Repair::new(self.clone(), hub.clone()), &tasks);
        }
        let local = &self.local;
        let configuration = Configuration::new(self.clone(), local.clone(), node);
        self.spawn("configuration", configuration, &tasks);
        self.spawn("certificate", Certificate::new(local.clone()), &tasks);
        if let Ok(hub) = self.as_hub() {
            self.spawn("record", RecordUpkeep::new(hub.clone()), &tasks);
            self.spawn("former-arbiter", FormerArbiter::new(hub.clone()), &tasks);
            self.spawn("arbiter", Arbiter::new(hub), &tasks);
        }
        let departure = tokio::select! {
            departure = self.exchange.follow() => departure?,
            never = self.exchange.report_to_itself() => match never {},
            never = local.announce_address() => match never {},
        };
        tracing::warn!("{departure}");
        local.dir.set_departure(&departure)
    }

    /// Applies the installation's settings to `node`. Returns when the node has to restart for them.
    pub async fn follow_settings(
        self: &Arc<Self>,
        node: Arc<dyn LocalNode>,
        tasks: &TaskGroup,
    ) -> Result<()> {
        let must_restart = Arc::new(Notify::new());
        let rollout = Rollout::new(self.clone(), node.clone(), must_restart.clone())?;
        let tasks = tasks.child("settings");
        let _stop = tasks.token().drop_guard();
        self.spawn("rollout", rollout, &tasks);
        tasks.spawn_until_stopped("outage", readiness::drive::watch_outage(self.clone(), node));
        must_restart.notified().await;
        Ok(())
    }

    /// Lets this machine's hub, if it has one, change the shared settings and decide which machine restarts next.
    pub(crate) fn open_editor(&self, node: Arc<dyn LocalNode>) -> Arc<Editor> {
        let editor = Arc::new(Editor::new(self.local.dir.clone(), node));
        let _ = self
            .settings_server
            .set(SettingsServer::new(editor.clone()));
        editor
    }

    /// Performs `order`, and sends its progress to `output`. Once the order is stored, it finishes even if this future is
    /// dropped.
    pub async fn execute(self: &Arc<Self>, order: Order, output: mpsc::Sender<OrderProgress>) {
        recovery::drive::execute(self, order, output).await
    }

    /// Returns why this machine is not ready, which means that the next machine of a rolling restart must not be stopped yet.
    ///
    /// `node` is the health of everything except the etcd members.
    pub fn not_ready(&self, node: Health) -> Option<String> {
        self.readiness.not_ready(node)
    }

    /// Like [`Self::not_ready`], for a probe that also decides whether the machine gets clients (decision 0045).
    pub fn not_available(&self, node: Health) -> Option<String> {
        self.readiness.not_available(node)
    }

    /// Waits until a member's task has failed.
    pub async fn failed(&self) -> Failure {
        self.member_tasks.failed().await
    }

    /// Reports a thread of the driver that is blocked. The members' thread does not count, because it may wait for their disk.
    pub fn stall(&self) -> Option<meridian_runtime::Stall> {
        self.member_tasks.stall()
    }

    /// Stops the etcd members. On a removed machine, the members leave their clusters first.
    pub async fn stop(&self) {
        self.readiness.begin_stop();
        let departure = self.local.dir.departure();
        if departure.is_some_and(|departure| departure != Departure::Ended) {
            self.members.configs.send_replace(Members::default());
            let left = async {
                for member in [&self.members.site, &self.members.arbiter] {
                    let _ = member
                        .subscribe()
                        .wait_for(|state| state.generation.is_none())
                        .await;
                }
            };
            let _ = timeout(REMOVAL_TIMEOUT, left).await;
        }
        self.member_tasks.clone().stop(STOP_TIMEOUT).await;
        if let Some(tasks) = self.network_tasks.get() {
            tasks.clone().stop(STOP_TIMEOUT).await;
        }
    }

    /// Leaves the installation, because the site has more machines than its size. Retries for up to `limit`. Call
    /// [`Self::stop`] afterwards.
    pub async fn leave_as_surplus(&self, limit: Duration) -> Result<()> {
        let local = &self.local;
        ensure!(
            self.unacknowledged().is_empty(),
            "it may have the last copy of a write. See `{}`",
            Advice::LostWrites
        );
        match local.call_any(&HubRequest::Leave, limit).await {
            // `Removed` also means success: an earlier attempt has removed the machine, and its response was lost.
            Ok(_) | Err(Refusal::Removed) => {
                blocking(|| local.dir.set_departure(&Departure::Surplus))
            }
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Returns the newest record.
    pub fn record(&self) -> Arc<Record> {
        self.local.get()
    }

    /// Returns the machine's directory.
    pub fn directory(&self) -> &Directory {
        &self.local.dir
    }

    /// Returns the installation's [`Backup`](crate::Backup) as text, if this machine is a hub. The result is cached until
    /// the record or the settings change.
    pub fn backup(&self) -> Option<Arc<str>> {
        let local = &self.local;
        if local.me.role != Role::Site {
            return None;
        }
        let version = (local.get().version, self.exchange.current().digest());
        let mut cached = self.backup.lock();
        if cached.as_ref().is_none_or(|old| old.version != version) {
            match blocking(|| local.dir.backup()) {
                Ok(text) => {
                    *cached = Some(CachedBackup { version, text });
                    self.problems.lock().remove("backup");
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    self.problems
                        .lock()
                        .insert("backup", Problem::ArchiveLacksSettings { error });
                }
            }
        }
        cached.as_ref().map(|cached| cached.text.clone())
    }

    /// Returns the key prefixes of the frontends in all regions, if this machine is a hub.
    pub fn frontend_prefixes(&self) -> BTreeSet<String> {
        self.exchange.current().frontend_prefixes()
    }

    /// Whether the node's certificate and its members follow the roots and revocations in `record`.
    pub(crate) fn enforces(&self, record: &Record) -> bool {
        let has_restarted = |kind, state: MemberState| {
            state.generation.is_none() || state.restart_version == record.restart_version(kind)
        };
        let site = *self.members.site.borrow();
        let arbiter = *self.members.arbiter.borrow();
        has_restarted(Kind::Site, site)
            && has_restarted(Kind::Arbiter, arbiter)
            && blocking(|| self.local.check_certificate()).is_ok()
    }

    /// Describes the restore that this machine is performing.
    fn restore_progress(&self) -> Option<Problem> {
        let member = *self.members.site.borrow();
        let can_cancel = member.generation > Some(0);
        match (member.is_restoring, member.has_failed_to_found) {
            (false, _) => None,
            (true, false) => Some(Problem::Restoring),
            (true, true) => Some(Problem::RestoreFailed { can_cancel }),
        }
    }

    /// Whether `meridian recover` or `meridian restore` is making this site the home.
    pub fn is_recovering(&self) -> bool {
        self.orders.is_taking_over()
    }

    /// Returns what the machine is repairing or waiting for, and the lost writes that no operator has acknowledged.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems: Vec<_> = self.problems.lock().values().cloned().collect();
        problems.extend(self.restore_progress());
        problems.extend(self.local.rejoin_problem.lock().clone());
        problems.extend(self.local.second_home_problem());
        problems.extend(self.local.distrust_problems());
        problems.extend(
            self.unacknowledged()
                .iter()
                .map(|path| Problem::LostWrites {
                    path: path.display().to_string(),
                    is_data_directory: path.extension().is_none(),
                }),
        );
        problems
    }

    /// On a hub, returns whether each hub and witness is in contact with this hub, by `region/name`.
    pub fn contacts(&self) -> BTreeMap<String, bool> {
        if self.hub.get().is_none() {
            return BTreeMap::new();
        }
        self.with_reports(|reports, at| {
            let machines = at
                .record
                .started()
                .filter(|machine| machine.role != Role::Gateway);
            machines
                .map(|machine| {
                    (
                        machine.id().to_string(),
                        reports.is_running(machine, at.now),
                    )
                })
                .collect()
        })
    }

    /// On a hub, the witnesses that report that their member does not vote, as `region/name`.
    pub fn unready_witnesses(&self) -> Vec<String> {
        let unready = self.witnesses(|report| if report.is_healthy { None } else { Some(()) });
        unready.into_keys().collect()
    }

    /// On a hub, the seconds per `fsync` of the witnesses that report a slow disk, by `region/name`.
    pub fn slow_witnesses(&self) -> BTreeMap<String, f64> {
        self.witnesses(|report| Some(f64::from(report.slow_sync_ms?) / 1e3))
    }

    /// On a hub, the releases of Meridian that the witnesses report, by `region/name`.
    pub fn witness_versions(&self) -> BTreeMap<String, String> {
        self.witnesses(|report| Some(report.version.clone()).filter(|version| !version.is_empty()))
    }

    fn witnesses<T>(&self, read: impl Fn(&MachineReport) -> Option<T>) -> BTreeMap<String, T> {
        self.with_reports(|reports, at| {
            let witnesses = at
                .record
                .started()
                .filter(|machine| machine.role == Role::Witness);
            witnesses
                .filter_map(|machine| {
                    Some((
                        machine.id().to_string(),
                        read(reports.of(machine, at.now)?)?,
                    ))
                })
                .collect()
        })
    }

    /// How fast the disk of this machine's etcd members is, if it has any.
    pub fn disk_speed(&self) -> Option<DiskSpeed> {
        self.members.sync_probe.speed()
    }

    /// Whether the disk delays etcd's writes noticeably. See [`DiskSpeed::is_slow`].
    pub fn has_slow_disk(&self) -> bool {
        self.disk_speed().is_some_and(|speed| speed.is_slow)
    }

    /// On a hub, returns how far each machine is with the current settings, by `region/name`. Gateways that are restricted
    /// to key prefixes are left out.
    pub fn rollout(&self) -> BTreeMap<String, RolloutProgress> {
        if self.hub.get().is_none() {
            return BTreeMap::new();
        }
        self.with_reports(|reports, at| {
            let machines = at
                .record
                .started()
                .filter(|machine| !is_restricted(machine));
            machines
                .map(|machine| (machine.id().to_string(), reports.progress(machine, at)))
                .collect()
        })
    }

    /// Returns the metrics of the machine's etcd members as Prometheus text, after at most a second.
    pub async fn etcd_metrics(&self) -> String {
        self.members.metrics(&self.local.me.region).await
    }

    /// Returns the files with lost writes and the kept data directories that wait for an operator's acknowledgement.
    pub fn unacknowledged(&self) -> Vec<PathBuf> {
        self.repair.lock().unacknowledged.clone()
    }

    /// Acknowledges the files with lost writes and the kept data directories, which takes them out of the status. Returns
    /// their number.
    pub fn acknowledge(&self) -> Result<usize> {
        blocking(|| {
            let count = self.find_unacknowledged();
            for path in self.hub.get().iter().flat_map(|hub| hub.saved_files()) {
                let renamed = self
                    .disk
                    .rename(&path, &path.with_added_extension("acknowledged"));
                renamed.with_context(|| format!("cannot rename {}", path.display()))?;
            }
            self.site_files()
                .iter()
                .try_for_each(MemberFiles::acknowledge)?;
            self.find_unacknowledged();
            Ok(count)
        })
    }

    pub(crate) fn as_hub(self: &Arc<Self>) -> Result<HubMachine> {
        let hub = self
            .hub
            .get()
            .context("this node is not a site's machine")?;
        Ok(HubMachine {
            driver: self.clone(),
            local: self.local.clone(),
            hub: hub.clone(),
        })
    }

    /// The region that is or is becoming the home, if this machine is a hub.
    fn home(&self) -> Option<String> {
        Some(self.hub.get()?.newest_home()?.1)
    }

    /// Runs `work` with the reports that this hub has received.
    pub(crate) fn with_reports<T>(&self, work: impl FnOnce(&mut Reports, Situation<'_>) -> T) -> T {
        let record = self.local.get();
        let settings = self.exchange.current();
        let home = self.home();
        let at = Situation {
            record: &record,
            settings: &settings,
            home: home.as_deref(),
            now: Instant::now(),
        };
        work(&mut self.exchange.reports.lock(), at)
    }

    fn spawn(
        self: &Arc<Self>,
        name: &str,
        mut duty: impl StandingDuty + 'static,
        tasks: &TaskGroup,
    ) {
        let this = self.clone();
        tasks.spawn_until_stopped(name, async move { this.drive(&mut duty).await });
    }

    /// Performs the steps of `duty`. A failure stays among the machine's problems until the duty is idle again. Never returns.
    async fn drive<D: StandingDuty>(&self, duty: &mut D) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, D::RETRY_DELAY_MAX);
        let subject = duty.subject();
        loop {
            let turn = async {
                let facts = duty.observe().await?;
                match duty.next(&facts, Instant::now()) {
                    Next::Do(step) => {
                        tracing::debug!(?step, "{subject}");
                        duty.perform(step, &facts).await?;
                        Ok(STEP_DELAY)
                    }
                    Next::Wait(reason) => Err(anyhow::Error::msg(reason)),
                    Next::Idle => {
                        self.problems.lock().remove(subject);
                        backoff.reset();
                        Ok(D::INTERVAL)
                    }
                    Next::End(never) => match never {},
                }
            };
            let delay = turn.await.unwrap_or_else(|error| {
                self.report(subject, duty.problem(format!("{error:#}")));
                backoff.next()
            });
            tokio::select! {
                biased;
                () = duty.changed() => {}
                () = sleep(delay) => {}
            }
        }
    }

    fn report(&self, subject: &'static str, problem: Problem) {
        let before = self.problems.lock().insert(subject, problem.clone());
        if before.as_ref() != Some(&problem) {
            tracing::warn!("{problem}");
        }
    }

    pub(crate) fn site_launch(&self) -> Option<Launch> {
        Some(
            self.members
                .configs
                .borrow()
                .get(Kind::Site)?
                .launch
                .clone(),
        )
    }

    fn site_files(&self) -> Option<MemberFiles> {
        Some(self.files(&self.members.configs.borrow().get(Kind::Site)?.launch))
    }

    fn files(&self, launch: &Launch) -> MemberFiles {
        MemberFiles::new(&self.disk, &launch.dir, launch.kind)
    }

    /// Lists the files that wait for an operator, and returns their number. Blocks.
    fn find_unacknowledged(&self) -> usize {
        let mut paths = self
            .hub
            .get()
            .map(|hub| hub.saved_files())
            .unwrap_or_default();
        paths.extend(self.site_files().iter().flat_map(MemberFiles::kept));
        let count = paths.len();
        self.repair.lock().unacknowledged = paths;
        count
    }
}

/// Performs the steps of `duty` without a pause between them, until its plan ends it or a step fails.
async fn complete<End, D: Duty<End>>(duty: &mut D) -> Result<End> {
    loop {
        let facts = duty.observe().await?;
        match duty.next(&facts, Instant::now()) {
            Next::Do(step) => {
                tracing::trace!(?step, "{}", duty.subject());
                duty.perform(step, &facts).await?;
            }
            Next::Wait(reason) => bail!(reason),
            Next::Idle => _ = timeout(D::INTERVAL, duty.changed()).await,
            Next::End(end) => return Ok(end),
        }
    }
}
