//! Upgrades three sites from an earlier release, as `docs/upgrade.md` describes.
//!
//! `MERIDIAN_BIN` is the earlier release, and `MERIDIAN_UPGRADE_BIN` the new one.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use meridian_tests::{
    gateway,
    installation::{Installation, Machine, Plan, REGIONS},
};

use crate::{load::Writer, start_watchers, switchover::check_history};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: cargo xtask test-upgrade"]
async fn upgrade_loses_no_write() -> Result<()> {
    let old = gateway::binary();
    let new = PathBuf::from(env::var("MERIDIAN_UPGRADE_BIN").context("MERIDIAN_UPGRADE_BIN")?);
    let sites =
        &mut Installation::start(&Plan::three_sites()?.set("move.home_lease = '20s'")).await?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(sites, from);
    let regions = sites.gateways.iter().zip(&sites.hubs);
    let writers: Vec<_> = regions
        .map(|(node, site)| Writer::balanced(&node.region, vec![node.endpoint(), site.endpoint()]))
        .collect();

    upgrade_one_by_one_and_roll_back(sites, [&new, &old]).await?;

    let mut reports = Vec::new();
    for (writer, region) in writers.into_iter().zip(REGIONS) {
        let report = writer.end().await?;
        let count = report.acknowledged.len();
        let longest = report.longest;
        println!("{region}: {count} writes, the longest took {longest:?}");
        sites.explain(report.assert_all_acknowledged())?;
        reports.push(report);
    }
    check_history(sites, "us", from, watchers, &reports).await
}

async fn upgrade_one_by_one_and_roll_back(
    sites: &mut Installation,
    programs: [&Path; 2],
) -> Result<()> {
    // The same order in both directions puts old gateways behind new hubs, then new ones behind old hubs.
    for program in programs {
        for region in ["eu", "ap", "us"] {
            replace(sites.site_mut(region), program).await?;
            wait_for_writes(sites, "us").await?;
            if region == "eu" {
                // Each release hands over to the other, and writes state that the other reads later.
                switch_over(sites, "us", "eu").await?;
                switch_over(sites, "eu", "us").await?;
            }
        }
        for node in 0..sites.gateways.len() {
            replace(&mut sites.gateways[node], program).await?;
            wait_for_writes(sites, "us").await?;
        }
        sites.site("eu").run_verify().await?.expect_success()?;
    }
    Ok(())
}

/// Restarts a node with another binary, and the same directory.
async fn replace(machine: &mut Machine, program: &Path) -> Result<()> {
    machine.process.program = program.to_owned();
    machine.restart_with("").await
}

async fn switch_over(sites: &Installation, from: &str, to: &str) -> Result<()> {
    sites.switch_over(from, to, &[]).await?;
    wait_for_writes(sites, to).await
}

/// Waits until every region has written, and 100 more writes have reached every site.
async fn wait_for_writes(sites: &Installation, home: &str) -> Result<()> {
    sites.wait_settled(home).await?;
    let mut revision = 0;
    for region in REGIONS {
        revision = sites.write_marker(region).await?;
    }
    sites
        .wait_for_revision(&sites.sites(), revision + 100)
        .await
}
