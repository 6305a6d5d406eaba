//! The faults of processes, and of their disks and clocks.

use std::{env::consts::ARCH, fs, os::unix::fs::symlink, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::{
    AlarmRequest, AlarmType, MemberListRequest, MoveLeaderRequest, StatusRequest,
    alarm_request::AlarmAction,
};
use rustix::process::Signal;
use tokio::time::sleep;

use super::World;
use crate::{
    node::NodeProcess,
    plain_http,
    runner::{disk::SmallDisk, fault::Target},
    wait::poll,
};

/// The number of kills in a crash loop, and the longest pause between two of them.
const CRASHES: usize = 8;
const CRASH_PAUSE_MS_MAX: u64 = 700;

impl World {
    pub(super) async fn kill(&mut self, target: Target, index: usize) -> Result<()> {
        match target {
            Target::Machine => self.machine_mut(index).kill().await?,
            Target::ManagedEtcd => self.machine(index).signal_members(Signal::KILL),
            Target::Member(site) => self.installation.clusters[site].kill(index),
            Target::DirectGateway => self.direct_gateways[index].process().kill(),
            _ => self.node(target, index)?.kill(),
        }
        Ok(())
    }

    pub(super) async fn terminate(&mut self, target: Target, index: usize) -> Result<()> {
        if let Target::Member(site) = target {
            return self.installation.clusters[site].stop(index).await;
        }
        let node = self.node(target, index)?;
        node.terminate()?;
        node.wait_stopped().await
    }

    /// Freezes or thaws a process. Another fault may have killed a machine already, which is not an error.
    pub(super) fn signal(&mut self, target: Target, index: usize, signal: Signal) -> Result<()> {
        match target {
            Target::Machine => self.machine(index).signal(signal),
            Target::Node => self.machine(index).signal_node(signal),
            Target::ManagedEtcd => {
                self.machine(index).signal_members(signal);
                Ok(())
            }
            Target::Member(site) if signal == Signal::STOP => {
                self.installation.clusters[site].pause(index)
            }
            Target::Member(site) => self.installation.clusters[site].resume(index),
            Target::DirectGateway => self.direct_gateways[index].process().signal(signal),
            Target::Bucket => self
                .bucket
                .as_ref()
                .context("there is no bucket")?
                .signal(signal),
            Target::Balancer => {
                let region = self.machine(index).region.clone();
                self.balancers()?.signal(&region, signal)
            }
            _ => self.node(target, index)?.signal(signal),
        }
    }

    /// Starts a process that has ended, without waiting for it.
    pub(super) fn start(&mut self, target: Target, index: usize) -> Result<()> {
        match target {
            Target::ManagedEtcd => Ok(()),
            Target::Member(site) => self.installation.clusters[site].restart(index),
            Target::DirectGateway => self.direct_gateways[index].restart(),
            _ => self.node(target, index)?.launch(),
        }
    }

    pub(super) async fn wait_ready(&mut self, target: Target, index: usize) -> Result<()> {
        match target {
            Target::Machine => self.machine_mut(index).process.fully_ready().await,
            Target::Node => self.machine_mut(index).process.ready().await,
            Target::Member(site) => self.installation.clusters[site].wait_healthy(index).await,
            Target::DirectGateway => self.direct_gateways[index].ready().await,
            // A mirror has no clients. Its start counts towards the time that the standby takes to catch up.
            Target::Mirror => Ok(()),
            _ => bail!("{target:?} does not report when it is ready"),
        }
    }

    /// Restarts a node as a rolling restart does, which continues once `/readyz` succeeds.
    pub(super) async fn restart_node(&mut self, index: usize) -> Result<()> {
        self.terminate(Target::Node, index).await?;
        self.start(Target::Node, index)?;
        let machine = self.machine(index);
        let what = format!("{} is ready after its restart", machine.id);
        poll(&what, || plain_http::check_ready(machine.admin())).await
    }

    pub(super) async fn crash_repeatedly(
        &mut self,
        target: Target,
        index: usize,
        rng: &mut fastrand::Rng,
    ) -> Result<()> {
        for _ in 0..CRASHES {
            self.kill(target, index).await?;
            self.start(target, index)?;
            sleep(Duration::from_millis(rng.u64(..CRASH_PAUSE_MS_MAX))).await;
        }
        Ok(())
    }

    pub(super) async fn move_leader(
        &self,
        site: usize,
        leader: usize,
        rng: &mut fastrand::Rng,
    ) -> Result<()> {
        let client = self.installation.clusters[site].connect(leader)?;
        let request = MemberListRequest {
            linearizable: false,
        };
        let listed = client.member_list(request).await?;
        let own_id = listed.header.map_or(0, |header| header.member_id);
        let ids = listed.members.iter().map(|member| member.id);
        let others: Vec<u64> = ids.filter(|id| *id != own_id).collect();
        if let Some(target_id) = rng.choice(others) {
            // This call fails if the leader has just changed, which serves the same purpose.
            drop(client.move_leader(MoveLeaderRequest { target_id }).await);
        }
        Ok(())
    }

    pub(super) async fn set_space_alarm(
        &self,
        site: usize,
        member: usize,
        is_raised: bool,
    ) -> Result<()> {
        let client = self.installation.clusters[site].connect(member)?;
        let status = client.status(StatusRequest {}).await?;
        let action = if is_raised {
            AlarmAction::Activate
        } else {
            AlarmAction::Deactivate
        };
        let request = AlarmRequest {
            action: action.into(),
            member_id: status.header.context("no header")?.member_id,
            alarm: AlarmType::Nospace.into(),
        };
        client.alarm(request).await?;
        Ok(())
    }

    /// Restarts a node with its log and its site's state on a disk that [`Self::set_small_disk`] can fill.
    pub(super) fn restart_on_small_disk(&mut self, index: usize) -> Result<()> {
        let disk = self.dir.path().join("disk");
        if self.small_disk.is_none() {
            self.small_disk = Some(SmallDisk::mount(disk.clone())?);
        }
        let machine = self.machine_mut(index);
        machine.process.kill();
        let state = machine.dir.join("site");
        if state.exists() {
            fs::remove_dir_all(&state)?;
            fs::create_dir_all(disk.join("state"))?;
            symlink(disk.join("state"), state)?;
        }
        let log = machine.log_file();
        fs::remove_file(&log)?;
        symlink(disk.join(log.file_name().context("no file name")?), &log)?;
        machine.process.launch()
    }

    /// Fills or frees the small disk. The node restarts on a full disk with an empty log, which has no block to write to.
    pub(super) fn set_small_disk(&mut self, index: usize, is_full: bool) -> Result<()> {
        if is_full {
            let machine = self.machine_mut(index);
            machine.process.kill();
            fs::write(machine.log_file(), "")?;
        }
        let disk = self.small_disk.as_ref();
        disk.context("the fault has not been prepared")?
            .set_full(is_full)?;
        self.start(Target::Node, index)
    }

    /// Restarts a node with a wall clock that [`Self::shift_clock`] can move.
    pub(super) fn restart_with_fake_clock(&mut self, index: usize) -> Result<()> {
        let library = format!("/usr/lib/{ARCH}-linux-gnu/faketime/libfaketimeMT.so.1");
        ensure!(
            fs::exists(&library)?,
            "{library} is missing: install libfaketime"
        );
        let node = &mut self.machine_mut(index).process;
        let offset = node.file().with_extension("clock");
        fs::write(&offset, "+0")?;
        node.env = vec![
            ("LD_PRELOAD", library),
            ("FAKETIME_TIMESTAMP_FILE", offset.display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        node.kill();
        node.launch()
    }

    pub(super) fn shift_clock(&self, index: usize, offset: &str) -> Result<()> {
        let file = self.machine(index).process.file().with_extension("clock");
        ensure!(file.exists(), "the fault has not been prepared");
        Ok(fs::write(file, offset)?)
    }

    /// Returns the `meridian` process of a machine or of a mirror.
    fn node(&mut self, target: Target, index: usize) -> Result<&mut NodeProcess> {
        match target {
            Target::Machine | Target::Node => Ok(&mut self.machine_mut(index).process),
            Target::Mirror => Ok(&mut self.mirrors[index].process),
            _ => bail!("this action does not exist for {target:?}"),
        }
    }
}
