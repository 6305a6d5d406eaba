//! Upgrades three running sites from the previous release and back, as `docs/upgrade.md` describes.
//!
//! `MERIDIAN_BIN` is the previous release, and `MERIDIAN_UPGRADE_BIN` the new one.

use std::{
    env,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    gateway,
    link::NodeProcess,
    sites::{REGIONS, Sites, SitesPlan},
};

use crate::{load::Writer, start_watchers, switchover::check_history};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: cargo xtask test-upgrade"]
async fn rolling_upgrade_and_rollback_fail_no_write() -> Result<()> {
    let old = gateway::binary();
    let new = PathBuf::from(env::var("MERIDIAN_UPGRADE_BIN").context("MERIDIAN_UPGRADE_BIN")?);
    let sites = &mut Sites::start(&SitesPlan::new(1)).await?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(sites, from);
    let regions = sites.nodes.iter().zip(&sites.sites);
    let writers = Vec::from_iter(regions.map(|(node, site)| {
        Writer::balanced(&node.region, vec![node.endpoint(), site.endpoint()])
    }));

    // The same order in both directions puts old gateways behind new hubs, then new ones behind old hubs.
    for program in [&new, &old] {
        for region in ["eu", "ap", "us"] {
            replace(&mut sites.site_mut(region).process, program).await?;
            wait_for_writes(sites, "us").await?;
            if region == "eu" {
                // Each release hands over to the other, and writes state that the other reads later.
                switch_over(sites, "us", "eu").await?;
                switch_over(sites, "eu", "us").await?;
            }
        }
        for node in 0..sites.nodes.len() {
            replace(&mut sites.nodes[node].process, program).await?;
            wait_for_writes(sites, "us").await?;
        }
        sites.site("eu").run_verify().await?.expect_success()?;
    }

    let mut reports = Vec::new();
    for (writer, region) in writers.into_iter().zip(REGIONS) {
        let report = writer.end().await?;
        let (count, longest) = (report.acknowledged.len(), report.longest);
        println!("{region}: {count} writes, the longest took {longest:?}");
        report
            .assert_all_acknowledged()
            .with_context(|| sites.log_tails())?;
        reports.push(report);
    }
    check_history(sites, "us", from, watchers, &reports).await
}

/// Restarts a node with another binary, and the same configuration and state.
async fn replace(node: &mut NodeProcess, program: &Path) -> Result<()> {
    let before = node.status().await?["version"].take();
    let start = Instant::now();
    node.terminate()?;
    node.wait_stopped().await?;
    node.program = program.to_owned();
    node.launch()?;
    node.ready().await?;
    let after = node.status().await?["version"].take();
    ensure!(before != after, "{} still runs {before}", node.name);
    println!(
        "{}: {before} to {after} in {:.1?}",
        node.name,
        start.elapsed()
    );
    Ok(())
}

async fn switch_over(sites: &Sites, from: &str, to: &str) -> Result<()> {
    let output = sites
        .site(from)
        .run_move(&["switchover", "--to", to])
        .await?;
    output.expect_success().with_context(|| sites.log_tails())?;
    println!("switchover from {from} to {to}");
    wait_for_writes(sites, to).await
}

/// Waits until every region has written, and 100 more writes have reached every site.
async fn wait_for_writes(sites: &Sites, home: &str) -> Result<()> {
    sites.wait_settled(home).await?;
    let mut revision = 0;
    for region in REGIONS {
        revision = sites.write_marker(region).await?;
    }
    sites.wait_for_revision(&REGIONS, revision + 100).await
}
