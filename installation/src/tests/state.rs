//! The state of the simulated world outside the nodes, and the invariants that the simulation checks.
//!
//! The state consists of the machines' files and processes, the etcd clusters, the network partitions, and all writes. The
//! two main invariants are that no acknowledged write is discarded, and that no cluster exists twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use meridian_revlog::Epoch;
use meridian_runtime::{TaskGroup, simulation::Process};
use meridian_site::Site;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{
    etcd::{Cluster, Member},
    real_hubs::Data,
    secs,
    thief::Lies,
};
use crate::{Driver, Machine, Record, Role};

#[derive(Default)]
pub(super) struct State {
    pub(super) hosts: Vec<Host>,
    pub(super) clusters: Vec<Cluster>,
    /// All histories, as a tree. A database file contains the index of its last write.
    pub(super) writes: Vec<Write>,
    /// The last acknowledged write after each recovery. Only a recovery may leave acknowledged writes behind.
    pub(super) acknowledged: BTreeMap<Epoch, usize>,
    /// The databases that a fault or an operator has destroyed.
    pub(super) excused: Vec<usize>,
    /// The longest extra time that a call to etcd takes.
    pub(super) slowness: Duration,
    /// The number of steps after which the machine that performs the last one crashes.
    pub(super) fuse: Option<usize>,
    /// Whether the machine that crashes is lost for good.
    pub(super) is_fuse_fatal: bool,
    /// The gateways that reach the hubs through a neighbour.
    pub(super) tunnels: Vec<String>,
    pub(super) lies: Option<Lies>,
    pub(super) last_id: u64,
    /// Set if the hubs are real.
    pub(super) data: Option<Data>,
}

#[derive(Clone, Default)]
pub(super) struct Write {
    pub(super) parent: Option<usize>,
    pub(super) revision: i64,
    pub(super) epoch: Epoch,
    pub(super) home: &'static str,
    /// The epoch of the last recovery before it.
    pub(super) recovery: Epoch,
    /// The signed record, and its mod revision.
    pub(super) record: Option<(Arc<[u8]>, i64)>,
}

pub(super) struct Host {
    pub(super) machine: Machine,
    pub(super) region: &'static str,
    /// The secret of the machine's token. `None` for the first machine.
    pub(super) secret: Option<Vec<u8>>,
    /// The contents of the machine's files, by path.
    pub(super) files: BTreeMap<String, Vec<u8>>,
    pub(super) run: Option<Run>,
    pub(super) starts_at: Option<Instant>,
    /// The machine's side of a network partition. Machines reach each other if they are on the same side.
    pub(super) side: usize,
    pub(super) clock_error_ms: i64,
    /// The hub's newest epoch and its home. It survives a restart.
    pub(super) topology: Option<(Epoch, &'static str)>,
}

/// One run of a node's process.
pub(super) struct Run {
    pub(super) id: u64,
    pub(super) process: Arc<Process>,
    pub(super) tasks: TaskGroup,
    pub(super) driver: Option<Arc<Driver>>,
    /// The running etcd members, indexed by `Kind`.
    pub(super) members: [Option<Member>; 2],
    /// The record that the hub follows, while a hub runs.
    pub(super) hub: Option<Arc<Record>>,
    /// The hub, if it is real.
    pub(super) site: Option<Arc<Site>>,
    pub(super) epoch_min: Epoch,
    /// When the hub last had contact with a home.
    pub(super) promised: Instant,
}

/// What one run of a node sees of the world.
#[derive(Clone)]
pub(super) struct Env {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) host: usize,
    pub(super) run: u64,
}

impl Env {
    /// Locks the state. Fails once the process has crashed, so that the process's code up to its next await has no effect.
    pub(super) fn lock(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state.lock();
        if state.hosts[self.host]
            .run
            .as_ref()
            .is_some_and(|run| run.id == self.run)
        {
            Ok(state)
        } else {
            Err(io::Error::other("the process has crashed"))
        }
    }

    /// Changes something outside the process, which may crash right afterwards.
    pub(super) fn step<T>(&self, change: impl FnOnce(&mut State) -> T) -> io::Result<T> {
        let mut state = self.lock()?;
        let result = change(&mut state);
        state.count_step(self.host);
        drop(state);
        self.lock().map(|_| result)
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.host)
    }
}

impl Host {
    pub(super) fn is_gone(&self) -> bool {
        self.run.is_none() && self.starts_at.is_none()
    }

    pub(super) fn text(&self, file: &str) -> &str {
        let contents = self.files.get(&format!("/node/{file}"));
        contents.map_or("", |bytes| str::from_utf8(bytes).unwrap())
    }

    /// Whether this machine knows the hub `other`, and leaves it out of the members of its links.
    fn refuses(&self, other: &Self) -> bool {
        other.machine.role == Role::Site
            && !self
                .text("members")
                .contains(&format!("{} ", other.machine.id()))
            && self
                .text("installation.json")
                .contains(&String::from(other.machine.key.clone()))
    }

    /// Reads a file that contains a number.
    pub(super) fn number(&self, path: &str) -> Option<usize> {
        str::from_utf8(self.files.get(path)?).ok()?.parse().ok()
    }

    /// The last writes in the databases and saved tails whose path contains one of `places`.
    pub(super) fn copies(&self, places: &[&str]) -> Vec<usize> {
        let paths = self.files.keys().filter(|path| {
            (path.ends_with("/db") || path.ends_with(".jsonl"))
                && places.iter().any(|place| path.contains(place))
        });
        paths.filter_map(|path| self.number(path)).collect()
    }
}

impl State {
    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn run(&mut self, host: usize) -> &mut Run {
        self.hosts[host].run.as_mut().unwrap()
    }

    pub(super) fn count_step(&mut self, host: usize) {
        if self.fuse == Some(0) {
            let downtime = secs(1 + fastrand::u64(..8));
            let restart = if self.is_fuse_fatal {
                None
            } else {
                Some(downtime)
            };
            self.kill(host, restart);
        }
        self.fuse = self.fuse.and_then(|left| left.checked_sub(1));
    }

    pub(super) fn kill(&mut self, host: usize, restart_after: Option<Duration>) {
        let host = &mut self.hosts[host];
        tracing::info!(?restart_after, "{} ends", host.machine.name);
        host.starts_at = restart_after.map(|delay| Instant::now() + delay);
        if let Some(run) = host.run.take() {
            run.process.kill();
        }
    }

    /// The running machines that `from` reaches, including itself.
    pub(super) fn reachable(&self, from: usize) -> impl Iterator<Item = usize> {
        let side = self.hosts[from].side;
        (0..self.hosts.len())
            .filter(move |to| self.hosts[*to].run.is_some() && self.hosts[*to].side == side)
    }

    /// The running hubs with which `from` can have a link, including itself.
    pub(super) fn linked(&self, from: usize) -> impl Iterator<Item = usize> {
        let hubs = self.reachable(from).filter(|to| self.config(*to).is_some());
        hubs.filter(move |to| {
            !self.hosts[from].refuses(&self.hosts[*to])
                && !self.hosts[*to].refuses(&self.hosts[from])
        })
    }

    pub(super) fn resolve(&self, from: usize, address: &str) -> Option<usize> {
        let (name, _) = address.split_once(':')?;
        self.reachable(from)
            .find(|to| *self.hosts[*to].machine.host == *name)
    }

    /// Adds a write after `parent`, and returns it.
    pub(super) fn append(
        &mut self,
        parent: Option<usize>,
        change: impl FnOnce(&mut Write),
    ) -> usize {
        let mut write = parent
            .map(|parent| self.writes[parent].clone())
            .unwrap_or_default();
        write.parent = parent;
        write.revision += 1;
        change(&mut write);
        self.writes.push(write);
        self.writes.len() - 1
    }

    /// The writes from `head` back to the first one.
    pub(super) fn history(&self, head: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(head), |write| self.writes[*write].parent)
    }

    pub(super) fn contains(&self, head: usize, write: usize) -> bool {
        self.history(head).find(|earlier| *earlier <= write) == Some(write)
    }

    pub(super) fn acknowledge(&mut self, host: usize, write: usize) -> Result<()> {
        let before = self.acknowledged.insert(self.writes[write].recovery, write);
        ensure!(
            before.is_none_or(|before| self.contains(write, before)),
            "{} serves without an acknowledged write",
            self.hosts[host].machine.name
        );
        Ok(())
    }

    /// Checks that every acknowledged write is in some machine's data, or in a file that waits for an operator.
    pub(super) fn check_nothing_is_discarded(&self) -> Result<()> {
        let places = ["site/data/", "site/next", "site/kept-", "lost-writes"];
        let mut copies: Vec<_> = self
            .hosts
            .iter()
            .flat_map(|host| host.copies(&places))
            .collect();
        copies.extend(&self.excused);
        for write in self.acknowledged.values() {
            let Write {
                revision, epoch, ..
            } = &self.writes[*write];
            ensure!(
                copies.iter().any(|copy| self.contains(*copy, *write)),
                "the last copy of revision {revision} of epoch {epoch} was discarded"
            );
        }
        Ok(())
    }

    /// Checks that no site and no arbiter has two clusters of the same generation with a quorum. A thief's own clusters do
    /// not count.
    pub(super) fn check_one_cluster(&self) -> Result<()> {
        let stolen = self.lies.as_ref().map(|lies| lies.host);
        let mut seen = BTreeSet::new();
        for cluster in self
            .clusters
            .iter()
            .filter(|cluster| cluster.quorum.iter().any(|host| Some(*host) != stolen))
        {
            ensure!(
                seen.insert(&cluster.purpose),
                "{} has two clusters",
                cluster.purpose
            );
        }
        Ok(())
    }
}
