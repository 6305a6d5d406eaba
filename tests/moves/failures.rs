//! The scenarios behind `docs/failures.md`; `cargo xtask campaign failures` runs them all.
//!
//! Each scenario gets its own installation and a light load. It fails if the status does not report what the
//! scenario expects, if the installation does not recover, if a gateway or the standby then differs from the home,
//! or if a write or watch event is lost unexpectedly. Times are printed, never asserted.

mod faults;
mod observer;
mod steps;
mod table;
mod trial;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use meridian_tests::{
    campaign::env_number,
    installation::{Installation, Plan, TOLERANT},
    wait::{TIMEOUT, eventually},
};

use self::{
    observer::{Journal, Observer},
    table::Scenario,
    trial::Trial,
};

/// The scenarios that `cargo xtask test-all` runs.
const IN_CI: &str = "home/restore-ahead,move/failover-with-loss,standby/no-quorum,mirror/promote";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_recover_and_are_reported() -> Result<()> {
    // Several installations run at once, with default timeouts.
    let _permits = crate::all_permits().await;
    let filter = std::env::var("MERIDIAN_SCENARIOS").unwrap_or_else(|_| IN_CI.to_owned());
    let mut scenarios = table::all();
    scenarios.retain(|scenario| filter.split(',').any(|word| scenario.name.contains(word)));
    ensure!(!scenarios.is_empty(), "no scenario matches {filter:?}");
    let runs = stream::iter(scenarios).map(async |scenario| {
        let journal = Journal::new();
        let result = run(&scenario, &journal).await;
        println!("## {}\n{journal}", scenario.name);
        let error = result.err()?;
        println!("FAILED {}: {error:#}\n", scenario.name);
        Some(scenario.name)
    });
    let runs = runs.buffer_unordered(env_number("MERIDIAN_JOBS").unwrap_or(3));
    let failed: Vec<String> = runs.filter_map(std::future::ready).collect().await;
    ensure!(failed.is_empty(), "failed scenarios: {failed:?}");
    Ok(())
}

async fn run(scenario: &Scenario, journal: &Journal) -> Result<()> {
    let mut trial = Trial::start(scenario).await?;
    let observer = Observer::start(&trial, journal, scenario.loses_writes).await?;
    for step in &scenario.steps {
        journal.note(format!("{step:?}"));
        trial.perform(*step, journal).await?;
    }
    // The home reports a direct write for five minutes.
    let is_bypassed = scenario
        .steps
        .contains(&steps::Step::WriteDirectly(faults::Target::Home));
    trial.wait_healthy(is_bypassed).await?;
    journal.note("no node reports a problem".to_owned());
    observer.finish(&trial, scenario.loses_writes).await?;
    trial.check_copies().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_logs_no_warning_and_idle_sites_log_nothing() -> Result<()> {
    // A start that other tests slow down by several seconds rightly logs warnings.
    let _permits = crate::all_permits().await;
    tokio::try_join!(
        is_quiet(Plan::two_sites()?),
        is_quiet(Plan::two_sites()?.with_users())
    )?;
    Ok(())
}

async fn is_quiet(plan: Plan) -> Result<()> {
    let mut sites = Installation::start(&plan.set(TOLERANT)).await?;
    // The hubs can take two seconds to accept a machine that has just joined, and warn meanwhile.
    for machine in sites.machines_mut() {
        machine.process.terminate()?;
    }
    for machine in sites.machines_mut() {
        machine.wait_exit().await?;
        std::fs::write(machine.log_file(), "")?;
    }
    sites.repair()?;
    sites.ready().await?;
    sites.wait_settled("us").await?;
    let logs = || -> String {
        let hub_logs = sites.hubs.iter().map(|site| site.process.log());
        hub_logs
            .chain(sites.gateways.iter().map(|node| node.process.log()))
            .collect()
    };
    let mut last_change = (0, std::time::Instant::now());
    eventually(TIMEOUT, "no process logs for three seconds", || {
        let length = logs().len();
        if length != last_change.0 {
            last_change = (length, std::time::Instant::now());
        }
        let is_quiet = last_change.1.elapsed().as_secs() >= 3;
        std::future::ready(is_quiet.then_some(()).ok_or_else(|| sites.log_tails()))
    })
    .await?;
    let logs = logs();
    // A warning about an etcd release with known bugs is expected.
    let lines = logs
        .lines()
        .filter(|line| !line.to_lowercase().contains("upgrade to 3."));
    let warnings: Vec<_> = lines
        .filter(|line| line.contains(" WARN ") || line.contains(" ERROR "))
        .collect();
    ensure!(warnings.is_empty(), "{warnings:#?}");
    Ok(())
}
