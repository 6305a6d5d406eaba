//! What must work while faults last, and the operator who is needed otherwise.

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use meridian_gateway_zookeeper::proto::ClientRequest;
use meridian_tests::{
    installation::{Machine, Role},
    runner::{Action, Fault, Target},
    wait::{poll, within},
};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Runner,
    deployment::{CALL_TIMEOUT, Deployment, Roles, SAMPLE_INTERVAL},
};

/// How many verdicts in a row must promise a failover, and how many are requested at most.
const PROMISES: usize = 4;
const VERDICTS_MAX: usize = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    HomeStays,
    /// Writes continue, after an automatic failover if the home cannot serve.
    MayFailOver,
    NeedsOperator,
}

/// Returns what the installation promises while it has only the machines in `available`, and its bucket if `has_bucket`.
pub(super) fn predict(
    world: &Deployment,
    roles: &Roles,
    available: &[usize],
    has_bucket: bool,
) -> Outcome {
    let machines = world.installation.machines();
    let has_most =
        |group: &[usize]| 2 * group.iter().filter(|n| available.contains(n)).count() > group.len();
    let has_site = |region: &str| {
        has_most(
            &(0..machines.len())
                .filter(|n| machines[*n].region == region)
                .collect::<Vec<_>>(),
        )
    };
    let has_all_sites = machines
        .iter()
        .all(|machine| machine.role != Role::Site || has_site(&machine.region));
    let has_arbiter = has_bucket || has_most(&roles.seats);
    if has_site(&roles.home) && (has_arbiter || has_all_sites) {
        Outcome::HomeStays
    } else if has_site(&roles.successor) && has_arbiter {
        Outcome::MayFailOver
    } else {
        Outcome::NeedsOperator
    }
}

/// Waits until all `gateways` serve every protocol, and the last one's verdict no longer asks to wait. Returns the epoch.
pub(super) async fn wait_for_service(world: &Deployment, gateways: &[usize]) -> Result<u64> {
    try_join_all(gateways.iter().map(|n| serves(world, *n))).await?;
    let observer = world.machine(*gateways.last().context("no gateway is left")?);
    let what = format!("the verdict of {} shows a working home", observer.id);
    poll(&what, || async {
        let overview = observer.overview().await?;
        let verdict = &overview["verdict"];
        ensure!(
            verdict["transient"] == false && verdict["answer"] != "home-down",
            "{verdict}"
        );
        overview["epoch"].as_u64().context("no epoch")
    })
    .await
}

/// Kills the home's region once the verdict has promised a failover without loss for some seconds, and requires that
/// failover. The checks of the round find a lost write.
pub(super) async fn test_promise(runner: &mut Runner) -> Result<()> {
    let Some(home) = promised_home(&runner.world).await else {
        runner.note("  the verdict promises no failover");
        return Ok(());
    };
    let lost = runner.world.region(&home);
    let mut gateways = runner.world.gateways();
    gateways.retain(|n| !lost.contains(n));
    (runner.inject(&Fault::new(Action::Kill, Target::Machine, lost))).await?;
    runner.summary.results.add("promised failovers", 1);
    let result = wait_for_service(&runner.world, &gateways).await.map(drop);
    (runner.check(result.context("the verdict had promised a failover"))).await
}

async fn promised_home(world: &Deployment) -> Option<String> {
    let observer = world.machine(world.ports.len() - 1);
    let mut homes = Vec::new();
    for _ in 0..VERDICTS_MAX {
        sleep(SAMPLE_INTERVAL).await;
        let overview = observer.overview().await.unwrap_or_default();
        let verdict = &overview["verdict"];
        let is_promised = verdict["answer"] == "automatic" && verdict["lossless"] == true;
        let home = if is_promised {
            overview["home"].as_str()
        } else {
            None
        };
        homes.retain(|earlier: &String| Some(earlier.as_str()) == home);
        homes.extend(home.map(str::to_owned));
        if homes.len() == PROMISES {
            return homes.pop();
        }
    }
    None
}

/// Fails when `observer` advises to replace the home. Otherwise it never returns.
pub(super) async fn forbid_advice<T>(observer: &Machine) -> Result<T> {
    loop {
        let overview = observer.overview().await.unwrap_or_default();
        if let Some(advice) = advice(&overview) {
            bail!(
                "{} needlessly advises {advice}: {}",
                observer.id,
                overview["verdict"]
            );
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Waits until `observer` advises a command that replaces the home, runs it where it says, and confirms it.
pub(super) async fn follow_advice(runner: &Runner, observer: &Machine) -> Result<()> {
    let advice = poll("the status advises how to get a home", || async {
        let overview = observer.overview().await?;
        let explain = || format!("{} {}", overview["verdict"], overview["attention"]);
        advice(&overview).cloned().with_context(explain)
    })
    .await?;
    let machine = advice["run_on"]
        .as_str()
        .map_or(observer, |id| runner.world.installation.machine(id));
    let advised = advice["command"].as_str().context("no command")?;
    for command in [advised, &advised.replace("--dry-run", "--yes")] {
        runner.note(format!("  {}: {command}", machine.id));
        let output = machine
            .run(&command.split(' ').skip(1).collect::<Vec<_>>())
            .await?;
        for line in output.lines() {
            runner.note(format!("    {line}"));
        }
    }
    Ok(())
}

fn advice(overview: &Value) -> Option<&Value> {
    let found = overview["attention"].as_array()?.iter().find(|finding| {
        let command = finding["command"].as_str().unwrap_or_default();
        command.starts_with("meridian recover") || command.starts_with("meridian move failover")
    });
    if overview["verdict"]["answer"] == "home-down" {
        found
    } else {
        None
    }
}

async fn serves(world: &Deployment, n: usize) -> Result<()> {
    world.write(n, "local/probe").await?;
    let ports = &world.ports[n];
    let calls = async || {
        ports
            .consul
            .put("/v1/kv/probe", "")
            .await
            .context("Consul")?;
        ports
            .hostile
            .resolve("consul.service.consul.")
            .await
            .context("DNS")?;
        let mut session = ports.hostile.open_session().await.context("ZooKeeper")?;
        let set = ClientRequest::SetData {
            path: "/hostile".into(),
            data: None,
            version: -1,
        };
        let error = session.call(set).await.context("ZooKeeper")?.header.error;
        ensure!(error == 0, "ZooKeeper error {error}");
        Ok(())
    };
    let what = format!("{} serves the other protocols", world.machine(n).id);
    poll(&what, async || {
        within(CALL_TIMEOUT, "the calls", calls()).await?
    })
    .await
}
