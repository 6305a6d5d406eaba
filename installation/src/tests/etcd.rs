//! The simulation's model of etcd processes and their clusters. It follows etcd's rules for quorums and for changing the members.
//!
//! The model stores no keys. A database file contains only the index of its last write in the simulation's list of writes.

use std::{future::pending, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use meridian_home::cluster::{Credentials, MemberInfo};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_runtime::address::HostPort;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    disk::text,
    hubs::Lease,
    secs,
    state::{Env, State},
};
use crate::{
    Record,
    disk::Disk,
    etcd::{
        Access, Kind, Launch,
        api::{CALL_TIMEOUT, Client, Etcd, Exit, PROBE_TIMEOUT, Process, Start, Status, View},
    },
};

/// The paths of the members' databases, indexed by `Kind`.
pub(super) const DATABASES: [&str; 2] = [
    "/node/etcd/site/data/member/snap/db",
    "/node/etcd/arbiter/data/member/snap/db",
];
const DATABASE: &str = "member/snap/db";

/// Contains the ids of the cluster and of the member.
const RAFT_LOG: &str = "member/wal/0.wal";

/// How long a member must have been connected to count as healthy.
const HEALTH_INTERVAL: Duration = secs(5);
const CATCH_UP_TIME: Duration = secs(2);

pub(super) struct Cluster {
    /// Names the site or the arbiter that the cluster belongs to, and its generation.
    pub(super) purpose: String,
    pub(super) kind: Kind,
    pub(super) members: Vec<MemberInfo>,
    /// The last write.
    pub(super) head: usize,
    /// The hosts whose members are voters in a quorum.
    pub(super) quorum: Vec<usize>,
    pub(super) lease: Option<Lease>,
}

/// A running process.
pub(super) struct Member {
    pub(super) cluster: usize,
    pub(super) launch: Launch,
    id: u64,
    pub(super) started: Instant,
    /// Until a member has had a quorum, it serves no request.
    is_ready: bool,
    /// The hosts whose certificates were already revoked when the member started. The member keeps its connections to hosts
    /// that are revoked later.
    revoked: Vec<usize>,
    pub(super) ended: CancellationToken,
    _running: DropGuard,
}

impl State {
    pub(super) fn member(&self, host: usize, kind: Kind) -> Option<&Member> {
        self.hosts[host].run.as_ref()?.members[kind as usize].as_ref()
    }

    /// The cluster in whose quorum the host's member votes.
    pub(super) fn voting(&self, host: usize, kind: Kind) -> Option<usize> {
        Some(self.member(host, kind)?.cluster)
            .filter(|cluster| self.clusters[*cluster].quorum.contains(&host))
    }

    /// Elects leaders, replicates, and ends removed members.
    pub(super) fn update_clusters(&mut self) {
        self.clusters
            .iter_mut()
            .for_each(|cluster| cluster.quorum.clear());
        for host in 0..self.hosts.len() {
            self.update_member(host, Kind::Site);
            self.update_member(host, Kind::Arbiter);
        }
    }

    /// Stores `head` in a cluster that has a quorum.
    pub(super) fn commit(&mut self, cluster: usize, head: usize) {
        let cluster = &mut self.clusters[cluster];
        cluster.head = head;
        for host in &cluster.quorum {
            let path = DATABASES[cluster.kind as usize].to_owned();
            self.hosts[*host]
                .files
                .insert(path, head.to_string().into());
        }
    }

    fn update_member(&mut self, host: usize, kind: Kind) -> Option<()> {
        let cluster = self.member(host, kind)?.cluster;
        let connected = self.voters_up_for(Duration::ZERO, host, cluster).len();
        let has_leader = connected * 2 > self.voters(cluster).count();
        let cluster = &mut self.clusters[cluster];
        let machine = &mut self.hosts[host];
        let slot = &mut machine.run.as_mut()?.members[kind as usize];
        let member = slot.as_mut()?;
        let Some(entry) = cluster
            .members
            .iter_mut()
            .find(|entry| entry.id == member.id)
        else {
            slot.take_if(|_| connected > 0);
            return None;
        };
        if !has_leader || entry.is_learner && member.started.elapsed() < CATCH_UP_TIME {
            return None;
        }
        if !member.is_ready {
            member.is_ready = true;
            entry.name = member.launch.member_name();
            entry.client_urls = vec![format!("https://{}", member.launch.client)];
        }
        if !entry.is_learner {
            cluster.quorum.push(host);
        }
        *machine.files.get_mut(DATABASES[kind as usize])? = cluster.head.to_string().into();
        Some(())
    }

    /// The hosts that `meridian remove` has locked out, as far as `host` knows.
    fn locked_out(&self, host: usize) -> Vec<usize> {
        let record: Record =
            serde_json::from_str(self.hosts[host].text("installation.json")).unwrap();
        let is_locked_out = |peer: &usize| {
            let key = &self.hosts[*peer].machine.key;
            record
                .removed
                .iter()
                .any(|old| old.key == *key && old.state.is_locked_out)
        };
        (0..self.hosts.len()).filter(is_locked_out).collect()
    }

    fn voters(&self, cluster: usize) -> impl Iterator<Item = u64> {
        let all = self.clusters[cluster].members.iter();
        all.filter(|member| !member.is_learner)
            .map(|member| member.id)
    }

    fn voters_up_for(&self, time: Duration, from: usize, cluster: usize) -> Vec<u64> {
        let up = self.reachable(from).filter_map(|host| {
            let member = self
                .member(host, self.clusters[cluster].kind)
                .filter(|member| member.cluster == cluster && !member.revoked.contains(&from))?;
            let own = self.member(from, self.clusters[cluster].kind);
            if own.is_some_and(|own| own.revoked.contains(&host)) {
                return None;
            }
            let is_up = time.is_zero() || host == from || member.started.elapsed() >= time;
            is_up.then_some(member.id)
        });
        up.filter(|id| self.voters(cluster).any(|voter| voter == *id))
            .collect()
    }
}

impl Env {
    /// Creates a cluster with one member, and its data directory.
    pub(super) fn create_cluster(&self, launch: &Launch, head: usize, data: &Path) -> Result<()> {
        let mut state = self.lock()?;
        let id = state.new_id();
        let owner = match launch.kind {
            Kind::Site => state.hosts[self.host].region,
            Kind::Arbiter => "the arbiter",
        };
        let cluster = state.clusters.len();
        state.clusters.push(Cluster {
            purpose: format!("generation {} of {owner}", launch.generation),
            kind: launch.kind,
            members: vec![unstarted(id, launch.peer_url(), false)],
            head,
            quorum: Vec::new(),
            lease: None,
        });
        drop(state);
        self.create_files(data, head, cluster, id)
    }

    /// Waits as long as a call to etcd takes.
    pub(super) async fn delay(&self) {
        let slowness = self.state.lock().slowness;
        sleep(Duration::from_millis(10) + slowness.mul_f64(fastrand::f64() / 2.0)).await;
    }

    fn create_files(&self, data: &Path, head: usize, cluster: usize, id: u64) -> Result<()> {
        ensure!(
            !self.exists(&data.join("member"))?,
            "the data directory is not empty"
        );
        self.write(&data.join(DATABASE), head.to_string().as_bytes())?;
        Ok(self.write(&data.join(RAFT_LOG), format!("{cluster} {id}").as_bytes())?)
    }

    fn head_of(&self, database: &Path) -> Option<usize> {
        self.lock().ok()?.hosts[self.host].number(text(database))
    }
}

fn unstarted(id: u64, peer_url: String, is_learner: bool) -> MemberInfo {
    MemberInfo {
        id,
        name: String::new(),
        peer_urls: vec![peer_url],
        client_urls: Vec::new(),
        is_learner,
    }
}

const VERSION: &str = "3.6.0";

#[async_trait]
impl Etcd for Env {
    async fn version(&self, _: Option<&Path>) -> Result<String> {
        Ok(VERSION.to_owned())
    }

    async fn prepare(&self, _: &Launch) -> Result<()> {
        Ok(())
    }

    async fn spawn(&self, launch: &Launch, start: Start) -> Result<Box<dyn Process>> {
        let data = launch.dir.join(launch.kind.name()).join("data");
        let empty = self.lock()?.append(None, |_| {});
        match start {
            Start::Resume => {}
            Start::Empty => self.create_cluster(launch, empty, &data)?,
            Start::Join(members) => {
                let own = members
                    .iter()
                    .find(|member| member.peer_urls == [launch.peer_url()])
                    .unwrap();
                let cluster = self
                    .lock()?
                    .clusters
                    .iter()
                    .position(|cluster| cluster.members.contains(own));
                self.create_files(
                    &data,
                    empty,
                    cluster.context("member count is unequal")?,
                    own.id,
                )?;
            }
        }
        let ids = self.read_text(&data.join(RAFT_LOG))?;
        let (cluster, id) = ids.split_once(' ').unwrap();
        let ended = CancellationToken::new();
        let member = Member {
            cluster: cluster.parse()?,
            id: id.parse()?,
            launch: launch.clone(),
            started: Instant::now(),
            is_ready: false,
            revoked: self.lock()?.locked_out(self.host),
            ended: ended.clone(),
            _running: ended.clone().drop_guard(),
        };
        let is_damaged = self.head_of(&data.join(DATABASE)).is_none();
        self.step(|state| {
            state.run(self.host).members[launch.kind as usize] =
                if is_damaged { None } else { Some(member) }
        })?;
        self.state.lock().update_clusters();
        Ok(Box::new(Child {
            env: self.clone(),
            kind: launch.kind,
            ended,
            is_damaged,
        }))
    }

    async fn restore(&self, launch: &Launch, database: &Path, to: &Path) -> Result<()> {
        sleep(secs(1)).await;
        self.create_cluster(
            launch,
            self.head_of(database).context("invalid database")?,
            to,
        )
    }

    async fn check_restore_tool(&self, _: &Launch) -> Result<()> {
        Ok(())
    }

    fn revision(&self, database: &Path) -> Option<Revision> {
        let head = self.head_of(database)?;
        Some(Revision::new(self.state.lock().writes[head].revision))
    }

    fn connect(&self, _: &Access, address: &HostPort) -> Result<Box<dyn Client>> {
        let address = address.to_string();
        Ok(Box::new(Connection {
            env: self.clone(),
            kind: if address.ends_with(":7381") {
                Kind::Site
            } else {
                Kind::Arbiter
            },
            address,
        }))
    }
}

struct Child {
    env: Env,
    kind: Kind,
    ended: CancellationToken,
    is_damaged: bool,
}

#[async_trait]
impl Process for Child {
    async fn wait(&mut self) {
        self.ended.cancelled().await;
    }

    fn exit(&mut self) -> Option<Exit> {
        self.ended.is_cancelled().then(|| Exit {
            message: "etcd ended".to_owned(),
            is_damaged: self.is_damaged,
        })
    }

    async fn new_version(&mut self) -> Result<Option<String>> {
        Ok(None)
    }

    async fn stop(&mut self, _: Duration) -> bool {
        sleep(Duration::from_millis(700)).await;
        let stopped = self.env.step(|state| {
            let member = state.run(self.env.host).members[self.kind as usize].take();
            state.update_clusters();
            member.is_some()
        });
        stopped.unwrap_or(false)
    }
}

struct Connection {
    env: Env,
    address: String,
    kind: Kind,
}

impl Connection {
    /// Runs `handle` with the member's host. The call times out if `handle` returns `None`.
    async fn call<T: Send>(
        &self,
        limit: Duration,
        handle: impl FnOnce(&mut State, usize) -> Option<Result<T>>,
    ) -> Result<T> {
        let call = async {
            self.env.delay().await;
            let response = self.env.lock().ok().and_then(|mut state| {
                let host = state.resolve(self.env.host, &self.address)?;
                match state.member(host, self.kind) {
                    None => Some(Err(anyhow!("connection refused"))),
                    Some(member) if member.revoked.contains(&self.env.host) => {
                        Some(Err(anyhow!("the certificate is revoked")))
                    }
                    Some(member) if member.is_ready => handle(&mut state, host),
                    Some(_) => None,
                }
            });
            self.env.delay().await;
            match response {
                Some(response) => response,
                None => pending().await,
            }
        };
        timeout(limit, call).await?
    }

    /// Runs `change` with the member's host and cluster.
    async fn change<T: Send>(
        &self,
        change: impl FnOnce(&mut State, usize, usize) -> Result<T>,
    ) -> Result<T> {
        let handle = |state: &mut State, host| {
            state.update_clusters();
            let cluster = state.voting(host, self.kind)?;
            let result = change(state, host, cluster);
            if result.is_ok() {
                state.count_step(self.env.host);
                state.update_clusters();
            }
            // A slow cluster also loses responses.
            let is_delivered = state.slowness.is_zero() || fastrand::bool();
            is_delivered.then_some(result)
        };
        self.call(CALL_TIMEOUT, handle).await
    }
}

fn entry(state: &mut State, cluster: usize, id: u64) -> Result<&mut MemberInfo> {
    let mut members = state.clusters[cluster].members.iter_mut();
    members
        .find(|member| member.id == id)
        .context("member not found")
}

#[async_trait]
impl Client for Connection {
    async fn status(&self) -> Result<Status> {
        let handle = |state: &mut State, host| {
            let member = state.member(host, self.kind)?;
            Some(Ok(Status {
                version: VERSION.to_owned(),
                has_leader: state.voting(host, self.kind).is_some(),
                is_learner: state.voters(member.cluster).all(|id| id != member.id),
            }))
        };
        self.call(PROBE_TIMEOUT, handle).await
    }

    async fn view(&self) -> Result<View> {
        let handle = |state: &mut State, host| {
            let cluster = state.voting(host, self.kind)?;
            Some(Ok(View {
                cluster_id: cluster as u64,
                member_id: state.member(host, self.kind)?.id,
                members: state.clusters[cluster].members.clone(),
            }))
        };
        self.call(PROBE_TIMEOUT, handle).await
    }

    async fn add_learner(&self, peer_url: String) -> Result<Vec<MemberInfo>> {
        let add = |state: &mut State, host, cluster| {
            let healthy = state.voters_up_for(HEALTH_INTERVAL, host, cluster);
            ensure!(
                healthy.len() == state.voters(cluster).count(),
                "unhealthy cluster"
            );
            let id = state.new_id();
            let members = &mut state.clusters[cluster].members;
            ensure!(
                members.iter().all(|member| !member.is_learner),
                "too many learners"
            );
            ensure!(
                members
                    .iter()
                    .all(|member| !member.peer_urls.contains(&peer_url)),
                "the peer URL exists"
            );
            members.push(unstarted(id, peer_url, true));
            Ok(members.clone())
        };
        self.change(add).await
    }

    /// The model has quorums, but no leaders.
    async fn hand_over_leadership(&self, _: u64) -> Result<bool> {
        Ok(false)
    }

    async fn promote(&self, id: u64) -> Result<()> {
        let promote = |state: &mut State, _, cluster| {
            let learner = entry(state, cluster, id)?;
            ensure!(
                learner.is_learner && !learner.name.is_empty(),
                "the learner is not ready"
            );
            learner.is_learner = false;
            Ok(())
        };
        self.change(promote).await
    }

    async fn remove(&self, id: u64) -> Result<()> {
        let remove = |state: &mut State, host, cluster| {
            entry(state, cluster, id)?;
            let is_active = state
                .voters_up_for(Duration::ZERO, host, cluster)
                .contains(&id);
            let healthy = state.voters_up_for(HEALTH_INTERVAL, host, cluster).len();
            ensure!(
                !is_active || (healthy - 1) * 2 >= state.voters(cluster).count(),
                "unhealthy cluster"
            );
            state.clusters[cluster]
                .members
                .retain(|member| member.id != id);
            Ok(())
        };
        self.change(remove).await
    }

    async fn set_peer_url(&self, id: u64, url: String) -> Result<()> {
        let update = |state: &mut State, _, cluster| {
            entry(state, cluster, id)?.peer_urls = vec![url];
            Ok(())
        };
        self.change(update).await
    }

    async fn is_root(&self) -> Result<bool> {
        Ok(true)
    }

    async fn reset_user(&self, _: &Credentials) -> Result<()> {
        Err(anyhow!("these clusters have no users"))
    }
}
