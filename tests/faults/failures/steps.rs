//! Performs the steps that scenarios consist of.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    gateway::binary,
    installation::SITES,
    mirror::{Mirror, MirrorPlan},
    plain_http,
    process::clean_command,
    release::Release,
    request,
    runner::{Action, Fault, Runner, Target, World},
    standby,
    wait::{TIMEOUT, poll, within},
};
use tokio::process::Command;

use super::{
    Failure,
    table::Step,
    trial::{Component, cluster_plan, problems},
};

impl Failure<'_> {
    pub(super) async fn perform(&self, runner: &mut Runner, step: Step) -> Result<()> {
        let world = &runner.world;
        let fault = |component: Component, action| component.fault(action, world, self.leader);
        match step {
            Step::Inject(component, action) => runner.inject(&fault(component, action)).await?,
            Step::Repair(component, action) => runner.undo(&fault(component, action)).await?,
            Step::Hold(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            Step::Writes => self.observer.wait_for_writes().await?,
            Step::Reports(component, text) => {
                let admin = component.machine(world).admin();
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
            Step::MirrorState(component, state, value) => {
                let line = format!("state=\"{state}\"}} {value}");
                let metrics = plain_http::get(component.machine(world).admin(), "/metrics").await?;
                ensure!(
                    String::from_utf8_lossy(&metrics.body).contains(&line),
                    "no metric {line}"
                );
            }
            Step::Run(component, command, text) | Step::Fails(component, command, text) => {
                let command = format!(
                    "{command} --admin http://{}",
                    component.machine(world).admin()
                );
                let (succeeded, output) = meridian(&command, runner).await?;
                ensure!(
                    succeeded == matches!(step, Step::Run(..)) && output.contains(text),
                    "unexpected result"
                );
            }
            Step::Backup(component) => {
                let data = data_dir(world, component);
                let freeze = fault(component, Action::Freeze);
                runner.inject(&freeze).await?;
                let copied = Command::new("cp")
                    .arg("-a")
                    .arg(&data)
                    .arg(data.with_extension("new"))
                    .status()
                    .await?;
                ensure!(copied.success(), "cannot copy {}", data.display());
                runner.undo(&freeze).await?;
            }
            Step::BumpBackup => bump_backup(world).await?,
            Step::Restore(component) => {
                let data = data_dir(world, component);
                let kill = fault(component, Action::Kill);
                runner.inject(&kill).await?;
                fs::remove_dir_all(&data)?;
                fs::rename(data.with_extension("new"), data)?;
                runner.undo(&kill).await?;
            }
            Step::WriteDirectly(component) => write_directly(runner, component).await?,
            Step::Rebuild(component) => {
                let sites = &mut runner.world.installation;
                sites.rebuild(SITES[component.site()]).await?;
            }
            Step::JoinRegion => {
                let sites = &mut runner.world.installation;
                let gateway = sites.add_gateway("ap", "").await?;
                sites.gateways[gateway].process.ready().await?;
            }
            Step::BootstrapAndPromote => self.bootstrap_and_promote(runner).await?,
        }
        Ok(())
    }

    async fn bootstrap_and_promote(&self, runner: &Runner) -> Result<()> {
        let home = &runner.world.installation.clusters[0];
        let standby = standby::start_from_snapshot(home, &cluster_plan(1)?).await?;
        let mut mirror = Mirror::prepare(
            &MirrorPlan::new("copy"),
            home,
            &standby,
            runner.world.installation.dir(),
        )
        .await?;
        mirror.process.launch()?;
        mirror.wait_for_state("following", TIMEOUT).await?;
        self.observer.wait_for_writes().await?;
        let command = format!(
            "mirror promote --config {}",
            mirror.process.file().display()
        );
        ensure!(
            !meridian(&command, runner).await?.0,
            "promoted while the mirror runs"
        );
        mirror.process.kill();
        ensure!(meridian(&command, runner).await?.0, "the promotion failed");
        mirror.process.launch()?;
        let reason = mirror.wait_for_state("needs-bootstrap", TIMEOUT).await?["reason"].to_string();
        ensure!(reason.contains("has been promoted"), "{reason}");
        Ok(())
    }
}

fn data_dir(world: &World, component: Component) -> PathBuf {
    match component {
        Component::Hub | Component::StandbyHub => component.machine(world).dir.join("site"),
        _ => world.installation.clusters[component.site()].data_dir(0),
    }
}

async fn bump_backup(world: &World) -> Result<()> {
    let cluster = &world.installation.clusters[0];
    let (name, peer) = &cluster.members()[0];
    let backup = data_dir(world, Component::Home).with_extension("new");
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

async fn write_directly(runner: &mut Runner, component: Component) -> Result<()> {
    // The directly connected gateway must not see the home while its revision is lower.
    let has_gateway = !runner.world.direct_gateways.is_empty();
    let freeze = Fault::new(Action::Freeze, Target::DirectGateway, [0]);
    if has_gateway {
        runner.inject(&freeze).await?;
    }
    let cluster = &mut runner.world.installation.clusters[component.site()];
    cluster.wait_healthy(0).await?;
    let client = cluster.connect(0)?;
    for n in 0..100 {
        client.put(request::put(format!("direct/{n}"), "")).await?;
    }
    if has_gateway {
        runner.undo(&freeze).await?;
    }
    Ok(())
}

/// Runs the command line; returns whether it succeeded, and its output.
async fn meridian(arguments: &str, runner: &Runner) -> Result<(bool, String)> {
    let tools = Release::newest()?.etcd.with_file_name("");
    let mut command = Command::from(clean_command(&binary()));
    command.args(arguments.split(' ')).kill_on_drop(true);
    command.env(
        "PATH",
        format!("{}:{}", tools.display(), std::env::var("PATH")?),
    );
    let output = within(TIMEOUT, arguments, command.output()).await??;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    runner.note(format!("{}\n{}", output.status, text.trim_end()).replace('\n', "\n        | "));
    Ok((output.status.success(), text))
}
