//! The steps that scenarios consist of.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    gateway::binary,
    installation::SITES,
    mirror::{Mirror, MirrorPlan},
    plain_http,
    process::clean_command,
    release::Release,
    request, standby,
    wait::{TIMEOUT, poll, within},
};
use rustix::process::Signal;
use tokio::process::Command;

use super::{
    faults::{Fault, Target},
    observer::Journal,
    trial::{Trial, cluster_plan, problems},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Inject(Target, Fault),
    Repair(Target, Fault),
    /// Lets a fault last this many seconds.
    Hold(u64),
    /// Waits until several more writes are acknowledged.
    Writes,
    /// Waits until a problem in the target's status contains the text.
    Reports(Target, &'static str),
    /// Checks the value of `meridian_mirror_state` for one state.
    MirrorState(Target, &'static str, u8),
    /// Runs a command against the target's admin port. It must succeed and print the text.
    Run(Target, &'static str, &'static str),
    /// Like `Run`, but the command must fail.
    Fails(Target, &'static str, &'static str),
    /// Copies etcd's data directory, or a hub's state directory.
    Backup(Target),
    /// Passes the home's backup through `etcdutl snapshot restore --bump-revision`.
    BumpBackup,
    /// Restarts the target from that copy.
    Restore(Target),
    /// Writes 100 revisions to an etcd cluster, bypassing Meridian.
    WriteDirectly(Target),
    /// Runs `mirror bootstrap` and restarts the cluster from the result.
    Rebuild(Target),
    /// Starts a gateway, which must get its snapshot from the delegate.
    JoinRegion,
    /// Creates a standby that is not a site, promotes it, and starts its mirror again by mistake.
    BootstrapAndPromote,
}

impl Trial {
    pub(super) async fn perform(&mut self, step: Step, journal: &Journal) -> Result<()> {
        match step {
            Step::Inject(target, fault) => self.set_fault(target, fault, true).await?,
            Step::Repair(target, fault) => self.set_fault(target, fault, false).await?,
            Step::Hold(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            Step::Writes => journal.wait_for_writes().await?,
            Step::Reports(target, text) => {
                let admin = self.process(target).admin;
                poll(text, async || {
                    let problems = problems(admin).await?;
                    ensure!(
                        problems.iter().any(|problem| problem.contains(text)),
                        "{problems:?}"
                    );
                    Ok(())
                })
                .await?;
            }
            Step::MirrorState(target, state, value) => {
                let line = format!("state=\"{state}\"}} {value}");
                let metrics = plain_http::get(self.process(target).admin, "/metrics").await?;
                ensure!(
                    String::from_utf8_lossy(&metrics.body).contains(&line),
                    "no metric {line}"
                );
            }
            Step::Run(target, command, text) | Step::Fails(target, command, text) => {
                let command = format!("{command} --admin http://{}", self.process(target).admin);
                let (succeeded, output) = meridian(&command, journal).await?;
                ensure!(
                    succeeded == matches!(step, Step::Run(..)) && output.contains(text),
                    "unexpected result"
                );
            }
            Step::Backup(target) => {
                self.set_fault(target, Fault::Freeze, true).await?;
                let data = self.data_dir(target);
                let copied = Command::new("cp")
                    .arg("-a")
                    .arg(&data)
                    .arg(data.with_extension("new"))
                    .status()
                    .await?;
                ensure!(copied.success(), "cannot copy {}", data.display());
                self.set_fault(target, Fault::Freeze, false).await?;
            }
            Step::BumpBackup => self.bump_backup().await?,
            Step::Restore(target) => self.replace_data(target).await?,
            Step::WriteDirectly(target) => self.write_directly(target).await?,
            Step::Rebuild(target) => self.sites.rebuild(SITES[target.site()]).await?,
            Step::JoinRegion => {
                self.sites.add_gateway("ap", "").await?;
                self.sites.gateways[2].process.ready().await?;
            }

            Step::BootstrapAndPromote => self.bootstrap_and_promote(journal).await?,
        }
        Ok(())
    }

    fn data_dir(&self, target: Target) -> PathBuf {
        match target {
            Target::Hub | Target::StandbyHub => self.machine(target).dir.join("site"),
            _ => self.sites.clusters[target.site()].data_dir(0),
        }
    }

    async fn bump_backup(&self) -> Result<()> {
        let cluster = &self.sites.clusters[0];
        let (name, peer) = &cluster.members()[0];
        let backup = self.data_dir(Target::Home).with_extension("new");
        let snapshot = backup.with_extension("db");
        fs::rename(backup.join("member/snap/db"), &snapshot)?;
        fs::remove_dir_all(&backup)?;
        // The same token and peer URL give the same cluster id.
        let arguments = format!(
            "snapshot restore {} --data-dir {} --skip-hash-check --bump-revision 1000000000 --mark-compacted \
             --name {name} --initial-cluster {name}={peer} --initial-advertise-peer-urls {peer} \
             --initial-cluster-token {}",
            snapshot.display(),
            backup.display(),
            cluster.dir().display()
        );
        let tool = cluster.release().etcd.with_file_name("etcdutl");
        let output = Command::new(tool)
            .args(arguments.split(' '))
            .output()
            .await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    async fn replace_data(&mut self, target: Target) -> Result<()> {
        self.set_fault(target, Fault::Crash, true).await?;
        let data = self.data_dir(target);
        fs::remove_dir_all(&data)?;
        fs::rename(data.with_extension("new"), data)?;
        self.set_fault(target, Fault::Crash, false).await
    }

    async fn write_directly(&mut self, target: Target) -> Result<()> {
        // The directly connected gateway must not see the home while its revision is lower.
        let mut signal = |signal| {
            self.direct
                .iter_mut()
                .try_for_each(|gateway| gateway.process().signal(signal))
        };
        signal(Signal::STOP)?;
        let cluster = &mut self.sites.clusters[target.site()];
        cluster.wait_healthy(0).await?;
        let client = cluster.connect(0)?;
        for n in 0..100 {
            client.put(request::put(format!("direct/{n}"), "")).await?;
        }
        signal(Signal::CONT)
    }

    async fn bootstrap_and_promote(&self, journal: &Journal) -> Result<()> {
        let home = &self.sites.clusters[0];
        let standby = standby::start_from_snapshot(home, &cluster_plan(1)?).await?;
        let mut mirror =
            Mirror::prepare(&MirrorPlan::new("copy"), home, &standby, self.sites.dir()).await?;
        mirror.process.launch()?;
        mirror.wait_for_state("following", TIMEOUT).await?;
        journal.wait_for_writes().await?;
        let command = format!(
            "mirror promote --config {}",
            mirror.process.file().display()
        );
        ensure!(
            !meridian(&command, journal).await?.0,
            "promoted while the mirror runs"
        );
        mirror.process.kill();
        ensure!(meridian(&command, journal).await?.0, "the promotion failed");
        mirror.process.launch()?;
        let reason = mirror.wait_for_state("needs-bootstrap", TIMEOUT).await?["reason"].to_string();
        ensure!(reason.contains("has been promoted"), "{reason}");
        Ok(())
    }
}

/// Runs the command line; returns whether it succeeded, and its output.
async fn meridian(arguments: &str, journal: &Journal) -> Result<(bool, String)> {
    let tools = Release::newest()?.etcd.with_file_name("");
    let mut command = Command::from(clean_command(&binary()));
    command.args(arguments.split(' ')).kill_on_drop(true);
    command.env(
        "PATH",
        format!("{}:{}", tools.display(), std::env::var("PATH")?),
    );
    let output = within(TIMEOUT, arguments, command.output()).await??;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    journal.note(format!("{}\n{}", output.status, text.trim_end()).replace('\n', "\n        | "));
    Ok((output.status.success(), text))
}
