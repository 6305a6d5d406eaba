//! Injects faults and removes them.

use std::{fs, io, os::unix::fs::symlink, path::PathBuf, process::Command};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::{
    AlarmRequest, AlarmType, StatusRequest, alarm_request::AlarmAction,
};
use meridian_tests::wan::{Conditions, Gate, TcpWan};

use super::trial::Trial;

/// A component, named by its role at the start of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A follower in the home's etcd.
    Member,
    Leader,
    /// All members of the home's etcd.
    Home,
    Hub,
    Delegate,
    Gateway,
    /// All members of the standby's etcd.
    Standby,
    /// Two of its three members.
    StandbyQuorum,
    StandbyHub,
    /// The network between the sites. A crash or a freeze cuts both directions; "inbound" is towards `us`.
    Link,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Crash,
    Terminate,
    Freeze,
    /// For etcd, a NOSPACE alarm. For Meridian, a full file system under its log and state, and a restart.
    FullDisk,
    /// Nothing reaches the target. An etcd member is cut off from its hub only.
    CutInbound,
    CutOutbound,
    /// The wall clock jumps by a libfaketime offset.
    Clock(&'static str),
}

impl Target {
    /// The index of its site.
    pub(super) fn site(self) -> usize {
        usize::from(matches!(
            self,
            Self::Standby | Self::StandbyQuorum | Self::StandbyHub
        ))
    }
}

/// A mounted tmpfs.
pub(super) struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Result<Self> {
        fs::create_dir(&path)?;
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"])
            .arg(&path)
            .status()?;
        ensure!(
            status.success(),
            "cannot mount a tmpfs: run under `unshare -rm`"
        );
        Ok(Self(path))
    }

    fn set_full(&self, is_full: bool) -> Result<()> {
        let filler = self.0.join("filler");
        if !is_full {
            return Ok(fs::remove_file(filler)?);
        }
        let result = fs::write(filler, vec![0; 2 << 20]);
        ensure!(result.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

impl Trial {
    /// The etcd members that `target` names; none if it is not etcd.
    fn members(&self, target: Target) -> Vec<usize> {
        match target {
            Target::Member => vec![(self.leader + 1) % 3],
            Target::Leader => vec![self.leader],
            Target::Home | Target::Standby => vec![0],
            Target::StandbyQuorum => vec![0, 1],
            _ => Vec::new(),
        }
    }

    /// Restarts processes with whatever the fault needs later.
    pub(super) async fn prepare(&mut self, target: Target, fault: Fault) -> Result<()> {
        let members = self.members(target);
        let dir = self.sites.dir().to_owned();
        // Either gateway may be the delegate after a restart.
        let targets = match target {
            Target::Delegate | Target::Gateway => vec![Target::Delegate, Target::Gateway],
            _ => vec![target],
        };
        for target in targets {
            match fault {
                Fault::CutInbound | Fault::CutOutbound if !members.is_empty() => {
                    let address = self.sites.clusters[target.site()].address(members[0]);
                    let path = TcpWan::start(address).await?;
                    let mut endpoints = self.sites.clusters[target.site()].endpoints();
                    endpoints[members[0]] = path.endpoint();
                    self.machine(target)
                        .set(&format!("home.endpoints = {endpoints:?}"))?;
                    self.etcd_paths.push(path);
                }
                Fault::FullDisk if members.is_empty() => {
                    if self.disk.is_none() {
                        self.disk = Some(SmallDisk::mount(dir.join("disk"))?);
                    }
                    self.process(target).kill();
                    let state = self.machine(target).dir.join("site");
                    if state.exists() {
                        fs::remove_dir_all(&state)?;
                        fs::create_dir_all(dir.join("disk/state"))?;
                        symlink(dir.join("disk/state"), state)?;
                    }
                    let log = self.machine(target).log_file();
                    fs::remove_file(&log)?;
                    symlink(
                        dir.join("disk")
                            .join(log.file_name().context("a file name")?),
                        log,
                    )?;
                }
                Fault::Clock(_) => {
                    let library = format!(
                        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
                        std::env::consts::ARCH
                    );
                    ensure!(
                        fs::exists(&library)?,
                        "{library} is missing: install libfaketime"
                    );
                    let process = self.process(target);
                    let offset = process.file().with_extension("clock");
                    fs::write(&offset, "+0")?;
                    process.env = vec![
                        ("LD_PRELOAD", library),
                        ("FAKETIME_TIMESTAMP_FILE", offset.display().to_string()),
                        ("FAKETIME_CACHE_DURATION", "1".to_owned()),
                        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
                    ];
                }
                _ => return Ok(()),
            }
            self.process(target).kill();
            self.process(target).launch()?;
        }
        Ok(())
    }

    /// Injects the fault if `active`, and otherwise removes it.
    pub(super) async fn set_fault(
        &mut self,
        target: Target,
        fault: Fault,
        active: bool,
    ) -> Result<()> {
        let members = self.members(target);
        for member in &members {
            self.set_etcd_fault(target.site(), *member, fault, active)
                .await?;
        }
        if !members.is_empty() {
            return Ok(());
        }
        if target == Target::Link || matches!(fault, Fault::CutInbound | Fault::CutOutbound) {
            self.cut(
                target,
                active && fault != Fault::CutOutbound,
                active && fault != Fault::CutInbound,
            );
            return Ok(());
        }
        let process = self.process(target);
        match (fault, active) {
            (Fault::Crash, true) => process.kill(),
            (Fault::Terminate, true) => {
                process.terminate()?;
                process.wait_stopped().await?;
            }
            (Fault::Freeze, true) => process.freeze()?,
            (Fault::Freeze, false) => process.thaw()?,
            (Fault::Clock(offset), true) => {
                fs::write(process.file().with_extension("clock"), offset)?
            }
            (Fault::Clock(_), false) => {
                // The clock stays wrong: the process must also be able to rejoin with it.
                process.kill();
                process.launch()?;
            }
            (Fault::FullDisk, _) => {
                if active {
                    process.kill();
                    fs::write(self.machine(target).log_file(), "")?;
                }
                self.disk.as_ref().context("no tmpfs")?.set_full(active)?;
                self.process(target).launch()?;
            }
            _ => process.launch()?,
        }
        Ok(())
    }

    async fn set_etcd_fault(
        &mut self,
        site: usize,
        member: usize,
        fault: Fault,
        active: bool,
    ) -> Result<()> {
        let cluster = &mut self.sites.clusters[site];
        match (fault, active) {
            (Fault::Crash, true) => cluster.kill(member),
            (Fault::Terminate, true) => cluster.stop(member).await?,
            (Fault::Crash | Fault::Terminate, false) => cluster.restart(member)?,
            (Fault::Freeze, true) => cluster.pause(member)?,
            (Fault::Freeze, false) => cluster.resume(member)?,
            (Fault::FullDisk, _) => {
                let client = cluster.connect(member)?;
                let header = client
                    .status(StatusRequest {})
                    .await?
                    .header
                    .context("no header")?;
                let action = if active {
                    AlarmAction::Activate
                } else {
                    AlarmAction::Deactivate
                };
                client
                    .alarm(AlarmRequest {
                        action: action.into(),
                        member_id: header.member_id,
                        alarm: AlarmType::Nospace.into(),
                    })
                    .await?;
            }
            (Fault::CutInbound, _) => self.etcd_paths[0].set_directions(path(active), path(false)),
            (Fault::CutOutbound, _) => self.etcd_paths[0].set_directions(path(false), path(active)),
            (Fault::Clock(_), _) => bail!("libfaketime cannot change etcd's clock"),
        }
        Ok(())
    }

    /// Drops the datagrams to and from a process, or between the sites.
    fn cut(&self, target: Target, inbound: bool, outbound: bool) {
        let own = self.machine(target).wan();
        let others = match target {
            Target::Link => vec![self.sites.site("eu")],
            _ => self.sites.machines(),
        };
        for other in others {
            other.wan().cut_towards(own, inbound);
            own.cut_towards(other.wan(), outbound);
        }
    }
}

fn path(is_cut: bool) -> Conditions {
    Conditions::default().with_gate(if is_cut { Gate::Blackhole } else { Gate::Open })
}
