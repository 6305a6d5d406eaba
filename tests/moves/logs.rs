//! What nodes log while nothing is wrong.

use anyhow::{Result, ensure};
use meridian_tests::{
    installation::{Installation, Plan, TOLERANT},
    wait::{TIMEOUT, eventually},
};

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
        std::future::ready(if is_quiet {
            Ok(())
        } else {
            Err(sites.log_tails())
        })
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
