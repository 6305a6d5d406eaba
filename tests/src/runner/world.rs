//! The processes and the network of a campaign, and the one place where faults are injected and undone.

mod paths;
mod processes;

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::Child;

use super::{
    disk::{self, SmallDisk},
    fault::{Action, Fault, Target},
};
use crate::{
    gateway::Gateway,
    installation::{Balancers, Installation, Machine, Network},
    mirror::Mirror,
    s3,
    slowdown::Slowdown,
    wan::TcpWan,
};

/// Everything that a fault can strike. A campaign fills in the parts that it has.
///
/// A machine is named by its [`Machine::number`].
#[derive(Debug)]
pub struct World {
    /// Mirrors that belong to no installation.
    pub mirrors: Vec<Mirror>,
    /// Gateways that are connected directly to the home cluster.
    pub direct_gateways: Vec<Gateway>,
    /// A command that runs during the faults. Healing kills it.
    pub command: Option<Child>,
    /// The machines, and the external etcd clusters.
    pub installation: Installation,
    /// The router, if the machines have network namespaces.
    pub network: Option<Network>,
    /// The load balancers in that network.
    pub balancers: Option<Balancers>,
    /// Proxies in front of other servers, such as a bucket.
    pub proxies: Vec<TcpWan>,
    /// The S3 server that is the arbiter.
    pub bucket: Option<s3::Server>,
    /// Dead machines that healing does not start.
    pub lost: BTreeSet<usize>,
    /// The faults that have not been undone, in the order of their injection.
    active: Vec<Fault>,
    /// What keeps machines slow, with the number of each machine.
    slowdowns: Vec<(usize, Slowdown)>,
    /// How many violations have their evidence in [`Self::dir`].
    violations: usize,
    /// It is unmounted before its directory is deleted.
    small_disk: Option<SmallDisk>,
    /// Has the campaign's own files. It is kept after a violation.
    pub dir: TempDir,
}

impl AsMut<Self> for World {
    fn as_mut(&mut self) -> &mut Self {
        self
    }
}

impl World {
    /// Returns a world that has only `installation`.
    pub fn new(installation: Installation) -> Result<Self> {
        Ok(Self {
            mirrors: Vec::new(),
            direct_gateways: Vec::new(),
            command: None,
            installation,
            network: None,
            balancers: None,
            proxies: Vec::new(),
            bucket: None,
            lost: BTreeSet::new(),
            active: Vec::new(),
            slowdowns: Vec::new(),
            violations: 0,
            small_disk: None,
            dir: TempDir::with_prefix("meridian-campaign-")?,
        })
    }

    /// Returns a machine. Panics if there is no such machine.
    pub fn machine(&self, number: usize) -> &Machine {
        let mut all = self.installation.machines().into_iter();
        all.find(|machine| machine.number == number)
            .unwrap_or_else(|| panic!("there is no machine {number}"))
    }

    /// Like [`Self::machine`], for changes.
    pub fn machine_mut(&mut self, number: usize) -> &mut Machine {
        let mut all = self.installation.machines_mut();
        all.find(|machine| machine.number == number)
            .unwrap_or_else(|| panic!("there is no machine {number}"))
    }

    /// Returns the ids of `machines`.
    pub fn ids(&self, machines: &[usize]) -> Vec<String> {
        let id = |number: &usize| self.machine(*number).id.clone();
        machines.iter().map(id).collect()
    }

    /// Returns the machines that meet `condition` and are not lost.
    pub fn alive(&self, condition: impl Fn(&Machine) -> bool) -> Vec<usize> {
        let all = self.installation.machines().into_iter();
        all.filter(|machine| !self.lost.contains(&machine.number) && condition(machine))
            .map(|machine| machine.number)
            .collect()
    }

    /// Returns the machines of `region` that are not lost.
    pub fn region(&self, region: &str) -> Vec<usize> {
        self.alive(|machine| machine.region == region)
    }

    /// Restarts the nodes that `fault` can only strike if they were started in a special way.
    pub fn prepare(&mut self, fault: &Fault) -> Result<()> {
        for &index in &fault.indexes {
            match (fault.action, fault.target) {
                (Action::FillDisk, Target::Node) => self.restart_on_small_disk(index)?,
                (Action::ShiftClock(_), Target::Node) => self.restart_with_fake_clock(index)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Ends a fault, except on lost machines. It does not wait until the processes are ready.
    pub async fn undo(&mut self, fault: &Fault) -> Result<()> {
        self.active.retain(|active| active != fault);
        let target = fault.target;
        for &index in &fault.indexes {
            if target == Target::Machine && self.lost.contains(&index) {
                continue;
            }
            match (fault.action, target) {
                (Action::Kill | Action::Terminate | Action::Wipe, _) => {
                    self.start(target, index)?;
                }
                (Action::Freeze, _) => self.signal(target, index, Signal::CONT)?,
                (Action::Duplicate, _) => {
                    // The first mirror returns before the spare ends, so that both run at once again.
                    self.start(target, 0)?;
                    self.terminate(target, index).await?;
                }
                (Action::FillDisk, Target::Node) => self.set_small_disk(index, false)?,
                (Action::FillDisk, Target::Member(site)) => {
                    self.set_space_alarm(site, index, false).await?;
                }
                (Action::FillDisk, _) => disk::free(self.machine(index))?,
                (Action::SlowDisk(_) | Action::BlockLog, _) => {
                    self.slowdowns.retain(|(slow, _)| *slow != index);
                }
                (Action::ShiftClock(_), _) => {
                    // The clock stays wrong, because the node must also be able to rejoin with it.
                    self.kill(target, index).await?;
                    self.start(target, index)?;
                }
                (Action::Blackhole(_) | Action::Cut | Action::LosePackets(_), _) => {
                    self.set_path(fault, index, false)?;
                }
                (Action::Leave, _) => bail!("a machine that has left cannot return"),
                // These are over when their injection returns.
                (Action::Restart | Action::CrashLoop | Action::MoveLeader, _) => {}
            }
        }
        Ok(())
    }

    /// Waits until the processes that [`Self::undo`] has started for `fault` are ready.
    pub async fn wait_for_restart(&mut self, fault: &Fault) -> Result<()> {
        if matches!(
            fault.action,
            Action::Kill | Action::Terminate | Action::Wipe
        ) {
            for &index in &fault.indexes {
                self.wait_ready(fault.target, index).await?;
            }
        }
        Ok(())
    }

    /// Undoes all faults. Fails if a node has exited by itself.
    pub async fn heal(&mut self) -> Result<()> {
        for fault in self.take_faults()? {
            self.undo(&fault).await?;
        }
        self.command = None;
        Ok(())
    }

    /// Like [`Self::heal`], but waits for the processes of each fault before it undoes the next fault.
    pub(super) async fn heal_and_wait(&mut self) -> Result<()> {
        for fault in self.take_faults()? {
            self.undo(&fault).await?;
            self.wait_for_restart(&fault).await?;
        }
        self.command = None;
        Ok(())
    }

    /// Begins a fault. Fails if its action does not exist for its target.
    pub(super) async fn inject(&mut self, fault: &Fault, rng: &mut fastrand::Rng) -> Result<()> {
        self.active.push(fault.clone());
        let target = fault.target;
        match (fault.action, target) {
            // All machines die at the same moment, so that none of them reacts to the loss of another.
            (Action::Kill, Target::Machine) => {
                let ids = self.ids(&fault.indexes);
                return self.installation.kill(&ids).await;
            }
            (Action::Kill, Target::Command) => {
                let command = self.command.as_mut().context("no command runs")?;
                return Ok(command.kill().await?);
            }
            (Action::Restart, Target::Balancer) => {
                let region = self.machine(fault.indexes[0]).region.clone();
                return self.balancers()?.restart(&region).await;
            }
            _ => ensure!(!fault.indexes.is_empty(), "{fault:?} strikes nothing"),
        }
        for &index in &fault.indexes {
            match (fault.action, target) {
                (Action::Kill, _) => self.kill(target, index).await?,
                (Action::Terminate, _) => self.terminate(target, index).await?,
                (Action::Freeze, _) => self.signal(target, index, Signal::STOP)?,
                (Action::CrashLoop, _) => self.crash_repeatedly(target, index, rng).await?,
                (Action::Wipe, Target::Machine) => self.machine_mut(index).wipe().await?,
                (Action::Leave, Target::Machine) => {
                    self.machine(index).run(&["leave"]).await?;
                    self.machine_mut(index).wait_exit().await?;
                }
                (Action::Restart, Target::Node) => self.restart_node(index).await?,
                (Action::Duplicate, Target::Mirror) => {
                    self.start(target, index)?;
                    self.mirrors[index].process.ready().await?;
                }
                (Action::MoveLeader, Target::Member(site)) => {
                    self.move_leader(site, index, rng).await?;
                }
                (Action::FillDisk, Target::Machine) => disk::fill(self.machine(index))?,
                (Action::FillDisk, Target::Node) => self.set_small_disk(index, true)?,
                (Action::FillDisk, Target::Member(site)) => {
                    self.set_space_alarm(site, index, true).await?;
                }
                (Action::SlowDisk(ms), Target::Machine) => {
                    let delay = Duration::from_millis(ms.into());
                    let slowdown = Slowdown::of_disk(self.machine(index), delay).await?;
                    self.slowdowns.push((index, slowdown));
                }
                (Action::BlockLog, Target::Node) => {
                    let slowdown = Slowdown::of_log(self.machine(index)).await?;
                    self.slowdowns.push((index, slowdown));
                }
                (Action::ShiftClock(offset), Target::Node) => self.shift_clock(index, offset)?,
                (Action::Blackhole(_) | Action::Cut | Action::LosePackets(_), _) => {
                    self.set_path(fault, index, true)?;
                }
                (action, _) => bail!("{action:?} does not exist for {target:?}"),
            }
        }
        Ok(())
    }

    /// Makes a fault permanent: its machines are lost. The bucket returns at the end of the round, because nothing replaces it.
    pub(super) fn lose(&mut self, fault: &Fault) -> Result<()> {
        if fault.target == Target::Bucket {
            return Ok(());
        }
        ensure!(fault.target == Target::Machine, "only machines can be lost");
        self.active.retain(|active| active != fault);
        self.lost.extend(&fault.indexes);
        Ok(())
    }

    /// Describes a fault for the log, with the names of its machines.
    pub(super) fn describe(&self, fault: &Fault) -> String {
        let struck = match fault.target {
            Target::Member(_)
            | Target::Mirror
            | Target::DirectGateway
            | Target::Command
            | Target::Bucket
            | Target::Proxy
            | Target::MirrorToHome
            | Target::MirrorToStandby => format!("{:?}", fault.indexes),
            Target::Machine
            | Target::Node
            | Target::ManagedEtcd
            | Target::Balancer
            | Target::Dns
            | Target::Host
            | Target::Region
            | Target::HubPort
            | Target::Links
            | Target::Uplink
            | Target::RelayPort => self.ids(&fault.indexes).join(" "),
        };
        let mut text = format!("{:?} {:?}: {struck}", fault.action, fault.target);
        if !fault.peers.is_empty() {
            text += &format!(", towards {}", self.ids(&fault.peers).join(" "));
        }
        text
    }

    /// Saves what each machine reports now, and keeps all files after the test. Returns the new directory's name.
    pub(super) async fn save_evidence(&mut self) -> Result<String> {
        self.dir.disable_cleanup(true);
        self.violations += 1;
        let name = format!("violation-{}", self.violations);
        let dir = self.dir.path().join(&name);
        fs::create_dir_all(&dir)?;
        let save = async |machine: &Machine| {
            let (status, overview) = tokio::join!(machine.status(), machine.overview());
            for (kind, result) in [("status", status), ("overview", overview)] {
                let json = result.unwrap_or_else(|error| format!("{error:#}").into());
                let file = dir.join(format!("{}-{kind}.json", machine.name));
                fs::write(file, format!("{json:#}"))?;
            }
            anyhow::Ok(())
        };
        try_join_all(self.installation.machines().into_iter().map(save)).await?;
        self.save_logs()?;
        Ok(name)
    }

    /// Copies the logs of the nodes, their etcd members and the mirrors to the directory of the latest violation.
    pub(super) fn save_logs(&self) -> Result<()> {
        let dir = (self.dir.path()).join(format!("violation-{}", self.violations));
        for machine in self.installation.machines() {
            let copy = |kind| dir.join(format!("{}-{kind}.log", machine.name));
            fs::write(copy("node"), machine.log())?;
            for kind in ["site", "arbiter"] {
                let log = machine.dir.join(format!("etcd/{kind}/etcd.log"));
                if log.exists() {
                    fs::copy(log, copy(kind))?;
                }
            }
        }
        for (index, mirror) in self.mirrors.iter().enumerate() {
            let copy = dir.join(format!("mirror-{index}.log"));
            fs::write(copy, mirror.process.log())?;
        }
        Ok(())
    }

    /// Returns the last log lines of the nodes and the mirrors.
    pub(super) fn log_tails(&self) -> String {
        let mut tails = vec![self.installation.log_tails()];
        tails.extend(self.mirrors.iter().map(|mirror| mirror.process.log_tail()));
        tails.join("\n")
    }

    /// Returns the faults to undo, unless a node has exited by itself.
    fn take_faults(&mut self) -> Result<Vec<Fault>> {
        for number in self.alive(|_| true) {
            self.machine_mut(number).check_running()?;
        }
        Ok(std::mem::take(&mut self.active))
    }

    fn balancers(&mut self) -> Result<&mut Balancers> {
        self.balancers.as_mut().context("there are no balancers")
    }
}
