//! Keeps one etcd member running and in its cluster.
//!
//! Each start asks the other machines first. If they have a quorum that does not list this member, or its files are
//! missing or damaged, it joins them as a learner. That one path serves a new machine, a lost disk and a repair.

use std::{fs::File, path::PathBuf, time::Duration};

use futures_util::future::{OptionFuture, join_all};
use meridian_home::cluster::{Cluster, MemberInfo};
use meridian_keyspace::Revision;
use meridian_mirror::bootstrap::database_revision;
use meridian_runtime::{Backoff, TaskGroup, address::HostPort};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep},
};

use super::{
    config::{EtcdError, Kind, MemberConfig},
    directory::{Directory, Origin},
    membership::{Client, View, client_address, survey},
    process::{Binary, Process, STOP_TIMEOUT, find_etcd, minor},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A member that is removed from a cluster that goes on to exist waits this long, so that a repair can finish.
const REJOIN_DELAY: Duration = Duration::from_secs(60);
/// etcd refuses changes of its members for 5 s after one has connected.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// A learner that never starts blocks all others. Enough to receive 8 GiB at 15 MB/s.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(600);
/// Enough to hand over the leadership. etcd would then wait 7 s for the hub's watches, and the home would fail over.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times in a row etcd must report damaged files.
const DAMAGED_EXITS: u32 = 2;

type Result<T = ()> = std::result::Result<T, EtcdError>;

fn waiting<T>(reason: impl Into<String>) -> Result<T> {
    Err(EtcdError::Waiting(reason.into()))
}

/// What may be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replaces {
    /// Data that is missing or damaged.
    Unusable,
    /// A cluster that is still at this revision.
    Revision(Revision),
    /// Any data, because an operator has asked for it.
    Anything,
}

/// A request to make a restored data directory the site's cluster.
pub(crate) struct Replacement {
    pub(crate) data: PathBuf,
    pub(crate) replaces: Replaces,
    /// Whether the old data may have the last copy of an acknowledged write.
    pub(crate) keep: bool,
}

#[derive(Clone, Default)]
pub(crate) struct MemberState {
    pub(crate) problem: Option<String>,
    /// Whether the member has no usable data, and may found a cluster from the home's snapshot.
    pub(crate) needs_snapshot: bool,
    pub(super) is_running: bool,
    /// One client for each voting member, including this one.
    pub(crate) voters: Vec<Cluster>,
}

type Request = (Replacement, oneshot::Sender<Result>);

/// The handle of a member's supervisor.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) config: watch::Sender<Option<MemberConfig>>,
    pub(crate) state: watch::Sender<MemberState>,
    requests: mpsc::Sender<Request>,
}

impl Member {
    pub(super) fn start(kind: Kind, tasks: &TaskGroup) -> Self {
        let ((config, configs), (requests, receiver)) = (watch::channel(None), mpsc::channel(1));
        let state = watch::Sender::<MemberState>::default();
        let mut supervisor = Supervisor {
            tasks: tasks.clone(),
            state: state.clone(),
            lock: None,
            running: None,
            voters: Vec::new(),
            last_seen: None,
            damaged_exits: 0,
            unstarted: None,
        };
        tasks.spawn_permanent(kind.name(), async move {
            let stop = supervisor.tasks.token();
            stop.run_until_cancelled(supervisor.run(configs, receiver))
                .await;
            supervisor.stop(STOP_TIMEOUT).await;
        });
        Self {
            config,
            state,
            requests,
        }
    }

    pub(crate) fn directory(&self) -> Option<Directory> {
        self.config.borrow().as_ref().map(directory)
    }

    pub(crate) async fn replace(&self, replacement: Replacement) -> Result {
        let (reply, result) = oneshot::channel();
        let _ = self.requests.send((replacement, reply)).await;
        result
            .await
            .unwrap_or_else(|_| waiting("the node is stopping"))
    }
}

fn directory(config: &MemberConfig) -> Directory {
    Directory::of(&config.launch.dir, config.launch.kind)
}

/// The other members' client ports: those configured, and those last seen in the cluster.
fn others(config: &MemberConfig) -> Vec<HostPort> {
    let mut all = directory(config).others();
    all.retain(|known| !config.others.contains(known));
    all.extend_from_slice(&config.others);
    all.retain(|other| *other != config.launch.client);
    all
}

fn save_others(config: &MemberConfig, view: &View) -> Result {
    let all = view.members.iter().filter_map(client_address);
    let lines = all
        .filter(|other| *other != config.launch.client)
        .map(|other| format!("{other}\n"));
    directory(config).write("others", &String::from_iter(lines))
}

struct Supervisor {
    tasks: TaskGroup,
    state: watch::Sender<MemberState>,
    /// The member's directory and its lock.
    lock: Option<(PathBuf, File)>,
    running: Option<(Process, Client)>,
    voters: Vec<(HostPort, Client)>,
    /// The cluster in which this member last had a quorum, and when.
    last_seen: Option<(u64, Instant)>,
    damaged_exits: u32,
    /// A learner that has not started, and since when.
    unstarted: Option<(u64, Instant)>,
}

impl Supervisor {
    async fn run(
        &mut self,
        mut configs: watch::Receiver<Option<MemberConfig>>,
        mut requests: mpsc::Receiver<Request>,
    ) {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));
        loop {
            let config = configs.borrow_and_update().clone();
            let config = config.filter(|config| !config.removed.contains(&config.launch.name));
            let was_running = self.running.is_some();
            let result = match &config {
                Some(config) => self.step(config).await,
                None => self.leave().await,
            };
            let delay = match result {
                Err(_) => backoff.next(),
                Ok(()) if was_running != self.running.is_some() => Duration::ZERO,
                Ok(()) => {
                    backoff.reset();
                    CHECK_INTERVAL
                }
            };
            self.state
                .send_modify(|state| state.is_running = self.running.is_some());
            if !delay.is_zero() {
                self.report(config.as_ref(), result);
            }
            let exit = OptionFuture::from(self.running.as_mut().map(|(process, _)| process.wait()));
            tokio::select! {
                () = sleep(delay) => {}
                Some(()) = exit => {}
                Ok(()) = configs.changed() => {}
                Some((replacement, reply)) = requests.recv() => {
                    if let Some(config) = &config {
                        let _ = reply.send(self.replace(config, replacement).await);
                        backoff.reset();
                    }
                }
            }
        }
    }

    fn report(&self, config: Option<&MemberConfig>, result: Result) {
        let cluster = config.map_or("former", |config| config.launch.kind.name());
        let problem = result
            .err()
            .map(|error| format!("this node's {cluster} etcd member: {error}"));
        if let Some(text) = problem
            .as_ref()
            .filter(|_| self.state.borrow().problem != problem)
        {
            tracing::warn!("{text}");
        }
        self.state.send_modify(|state| state.problem = problem);
    }

    async fn stop(&mut self, limit: Duration) -> bool {
        let stopped = self.running.take().map(|(process, _)| process.stop(limit));
        OptionFuture::from(stopped).await.unwrap_or(false)
    }

    async fn step(&mut self, config: &MemberConfig) -> Result {
        let Some((process, _)) = &mut self.running else {
            return self.start(config).await;
        };
        let exit = process.exit();
        process.rotate_log();
        if let Some(exit) = exit {
            self.damaged_exits = if exit.is_damaged {
                self.damaged_exits + 1
            } else {
                0
            };
            self.running = None;
            return waiting(exit.message);
        }
        if process.launch != config.launch || self.maintain(config).await? {
            self.stop(RESTART_TIMEOUT).await;
        }
        Ok(())
    }

    async fn start(&mut self, config: &MemberConfig) -> Result {
        let (launch, dir) = (&config.launch, directory(config));
        let lock = match self.lock.take() {
            Some(held) if held.0 == launch.dir => held,
            Some(_) | None => (launch.dir.clone(), dir.lock()?),
        };
        let lock = self
            .lock
            .insert(lock)
            .1
            .try_clone()
            .map_err(|error| dir.error(error))?;
        // The tokens of these clients are useless in a new cluster.
        self.state.send_modify(|state| state.voters.clear());
        self.voters.clear();
        let binary = find_etcd(launch.binary.as_deref()).await?;
        // After a crash it is not known whether the replaced data has to be kept.
        dir.finish_replacement(true)?;
        let (others, is_damaged) = (others(config), self.damaged_exits >= DAMAGED_EXITS);
        let (quorum, is_usable) = (
            survey(config, &others, &self.tasks).await,
            dir.has_data() && !is_damaged,
        );
        let may_found = others.is_empty() || dir.permit() == Some(Origin::Snapshot);
        let needs_snapshot =
            launch.kind == Kind::Site && !is_usable && quorum.is_empty() && may_found;
        let is_first = !dir.has_data() && dir.permit() == Some(Origin::Empty);
        self.state
            .send_modify(|state| state.needs_snapshot = needs_snapshot && !is_first);
        let alone = format!("{}={}", launch.name, launch.peer_url());
        let (members, state) = match quorum.first() {
            Some((client, view)) if !is_usable || view.find(launch).is_none() => {
                (self.join(config, client, view).await?, "existing")
            }
            _ if dir.has_data() => (alone, "existing"),
            _ if is_first => {
                // An interrupted first start can leave files behind.
                dir.set_aside(false)?;
                (alone, "new")
            }
            _ if launch.kind == Kind::Site && may_found => {
                return waiting("it has no data, and waits for a snapshot of the home");
            }
            _ if launch.kind == Kind::Site => {
                return waiting(
                    "it has no data, and the site's other members have no quorum. Start them. If they are lost for good and \
                 another site is the home, run `meridian move rebuild --discard` on one machine",
                );
            }
            _ => {
                return waiting("it has no data, and the other members have no quorum. Start them");
            }
        };
        let flags = [
            format!("--initial-cluster={members}"),
            format!("--initial-cluster-state={state}"),
            format!("--initial-cluster-token=meridian-{:x}", fastrand::u64(..)),
        ];
        let client = Client::connect(config, &launch.client, &self.tasks)?;
        let process = Process::spawn((launch, binary), &dir, &flags, &lock);
        self.running = Some((process.map_err(|error| dir.error(error))?, client));
        Ok(())
    }

    /// Replaces this machine's entry in the member list with a learner. Returns the new list.
    async fn join(
        &mut self,
        config: &MemberConfig,
        client: &Client,
        view: &View,
    ) -> Result<String> {
        let (launch, dir) = (&config.launch, directory(config));
        // The data of a member that had no peers is in no other member.
        dir.set_aside(dir.others().is_empty())?;
        dir.remove("permit")?;
        save_others(config, view)?;
        self.damaged_exits = 0;
        let is_own = |member: &&MemberInfo| {
            member.name == launch.name || member.peer_urls.contains(&launch.peer_url())
        };
        let own = view.members.iter().find(is_own);
        let is_recent =
            |(id, at): (u64, Instant)| id == view.cluster_id && at.elapsed() < REJOIN_DELAY;
        match own {
            Some(own) => {
                self.last_seen = None;
                client.remove(own).await?;
            }
            None if self.last_seen.is_some_and(is_recent) => {
                return waiting("it was removed from its cluster, and will join again");
            }
            None => {}
        }
        Ok(client.add_learner(launch).await?)
    }

    /// Checks a running member, and its cluster. Returns whether it has to restart.
    async fn maintain(&mut self, config: &MemberConfig) -> Result<bool> {
        let (launch, dir) = (&config.launch, directory(config));
        let Some((process, own)) = &mut self.running else {
            return Ok(false);
        };
        let status = tokio::select! {
            status = own.status() => status,
            () = process.wait() => return waiting("etcd has ended"),
        };
        let is_founded = status.is_ok() && dir.permit() != Some(Origin::Rebuild);
        if is_founded {
            dir.remove("permit")?;
        }
        let status = match status {
            Ok(status) if status.leader.is_some() && !status.is_learner => status,
            other => {
                let quorum = survey(config, &others(config), &self.tasks).await;
                let Some((_, view)) = quorum.first() else {
                    return other
                        .map_err(EtcdError::from)
                        .and(waiting("its cluster has no leader"));
                };
                let Some(entry) = view.find(launch) else {
                    return Ok(true);
                };
                // With authentication, only the leader can promote.
                for (client, _) in quorum.iter().filter(|_| entry.is_learner) {
                    if client.promote(entry.id).await.is_ok() {
                        tracing::info!(cluster = launch.kind.name(), "etcd member promoted");
                        return Ok(false);
                    }
                }
                return other
                    .map_err(EtcdError::from)
                    .and(waiting("it is catching up"));
            }
        };
        self.damaged_exits = 0;
        self.state.send_modify(|state| state.needs_snapshot = false);
        let (view, id) = (own.view().await?, status.header.member_id);
        self.last_seen = Some((view.cluster_id, Instant::now()));
        save_others(config, &view)?;
        let voters = view.members.iter().filter(|member| !member.is_learner);
        let voters = Vec::from_iter(voters.filter_map(client_address));
        if launch.kind == Kind::Site && !self.voters.iter().map(|(address, _)| address).eq(&voters)
        {
            let connect = |address: HostPort| {
                Client::connect(config, &address, &self.tasks).map(|client| (address, client))
            };
            self.voters = voters.into_iter().map(connect).collect::<Result<_>>()?;
            let clients = self.voters.iter().map(|(_, client)| client.cluster.clone());
            self.state
                .send_modify(|state| state.voters = clients.collect());
        }
        if view.find(launch).is_none() {
            own.set_peer_url(id, launch.peer_url()).await?;
        }
        let unstarted = view
            .members
            .iter()
            .find(|member| member.is_learner && member.name.is_empty());
        let known = self
            .unstarted
            .filter(|(id, _)| unstarted.is_some_and(|member| member.id == *id));
        self.unstarted = known.or(unstarted.map(|member| (member.id, Instant::now())));
        let abandoned =
            unstarted.filter(|_| known.is_some_and(|(_, since)| since.elapsed() > LEARNER_TIMEOUT));
        if let Some(member) = abandoned.or(view
            .members
            .iter()
            .find(|member| config.removed.contains(&member.name)))
        {
            own.remove(member).await?;
        }
        if !process.binary.has_changed() {
            return Ok(false);
        }
        let new = find_etcd(launch.binary.as_deref()).await?;
        if new.version == process.binary.version {
            process.binary = new;
            return Ok(false);
        }
        may_upgrade(config, (&process.binary, &new), (id, &view), &self.tasks)
            .await
            .map(|()| true)
    }

    /// Removes a member that is no longer configured from its cluster, and stops it.
    async fn leave(&mut self) -> Result {
        if let Some((process, own)) = &mut self.running
            && process.exit().is_none()
            && self
                .last_seen
                .is_some_and(|(_, at)| at.elapsed() < REMOVAL_TIMEOUT)
        {
            let view = own.view().await?;
            if let Some(entry) = view
                .find(&process.launch)
                .filter(|_| view.members.len() > 1)
            {
                own.remove(entry).await?;
            }
        }
        self.stop(STOP_TIMEOUT).await;
        (self.lock, self.last_seen) = (None, None);
        self.state.send_modify(|state| state.needs_snapshot = false);
        Ok(())
    }

    /// Ends the old cluster, and makes this member the only one of the new cluster. The others then join it.
    async fn replace(
        &mut self,
        config: &MemberConfig,
        Replacement {
            data,
            replaces,
            keep,
        }: Replacement,
    ) -> Result {
        let dir = directory(config);
        if self.lock.is_none()
            || (replaces == Replaces::Unusable && !self.state.borrow().needs_snapshot)
        {
            return waiting("the member's state has changed");
        }
        if keep && !dir.is_empty() {
            dir.room_to_keep()?;
        }
        let own = self.running.as_ref().map(|(_, own)| own);
        let view = OptionFuture::from(own.map(Client::view))
            .await
            .and_then(|view| view.ok());
        match (own.zip(view), replaces) {
            (Some(_), Replaces::Unusable) => return waiting("the member has started"),
            (Some((own, _)), _) => remove_others(config, own).await?,
            (None, Replaces::Revision(_)) => return waiting("this node's member has no quorum"),
            (None, _)
                if !survey(config, &others(config), &self.tasks)
                    .await
                    .is_empty() =>
            {
                return waiting("the site's other members have a quorum");
            }
            (None, _) => {}
        }
        let is_orderly = self.stop(STOP_TIMEOUT).await;
        // Only the stopped member's file proves that nothing was written after the lost revisions were saved.
        if let Replaces::Revision(saved) = replaces
            && !(is_orderly && database_revision(&dir.database()).is_ok_and(|last| last == saved))
        {
            return waiting(format!("etcd did not stop at revision {saved}"));
        }
        dir.replace(&data, keep)?;
        self.damaged_exits = 0;
        self.state.send_modify(|state| state.needs_snapshot = false);
        Ok(())
    }
}

/// Shrinks the cluster to this member, so that no other can continue it. Of two members that try this at once, etcd
/// removes one first, and that one can do nothing more.
async fn remove_others(config: &MemberConfig, own: &Client) -> Result {
    let (deadline, mut turn) = (Instant::now() + REMOVAL_TIMEOUT, 0);
    loop {
        let step = async {
            let (id, mut members) = (
                own.status().await?.header.member_id,
                own.view().await?.members,
            );
            members.retain(|member| member.id != id);
            // etcd refuses a removal that would end its quorum, so this gets to the members that are down first.
            match members.get(turn % members.len().max(1)) {
                Some(member) => own.remove(member).await.map(|()| false),
                None => Ok(true),
            }
        };
        match step.await {
            Ok(true) => return directory(config).write("others", ""),
            Ok(false) => {}
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => sleep(Duration::from_millis(250)).await,
        }
        turn += 1;
    }
}

/// Members restart in the order of their ids, each while all others are healthy.
async fn may_upgrade(
    config: &MemberConfig,
    (old, new): (&Binary, &Binary),
    (id, view): (u64, &View),
    tasks: &TaskGroup,
) -> Result {
    let (from, to) = (&old.version, &new.version);
    let step = minor(to)
        .zip(minor(from))
        .and_then(|(to, from)| to.checked_sub(from));
    if step.is_none_or(|step| step > 1) {
        return waiting(format!(
            "etcd {from} cannot be replaced by {to}. Install the same or the next minor version"
        ));
    }
    let check = |member: MemberInfo| async move {
        let client = client_address(&member)
            .and_then(|address| Client::connect(config, &address, tasks).ok());
        let status = OptionFuture::from(client.as_ref().map(Client::status))
            .await
            .and_then(|status| status.ok());
        let is_ready = status.is_some_and(|status| {
            status.leader.is_some() && (member.id >= id || status.version == *to)
        });
        (!is_ready).then_some(member.name)
    };
    let unready = join_all(view.members.iter().cloned().map(check)).await;
    match unready.into_iter().flatten().next() {
        Some(name) => waiting(format!(
            "the upgrade to etcd {to} waits for member {name}, which is down or comes first"
        )),
        None => Ok(()),
    }
}
