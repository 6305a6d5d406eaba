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
    link::NodeProcess,
    sites::{REGIONS, Sites, SitesPlan},
};

use crate::{load::Writer, start_watchers, switchover::check_history};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: cargo xtask test-upgrade"]
async fn upgrade_loses_no_write() -> Result<()> {
    let old = gateway::binary();
    let new = PathBuf::from(env::var("MERIDIAN_UPGRADE_BIN").context("MERIDIAN_UPGRADE_BIN")?);
    let sites = &mut Sites::start(&SitesPlan::new(1)).await?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(sites, from);
    let regions = sites.nodes.iter().zip(&sites.sites);
    let writers = Vec::from_iter(regions.map(|(node, site)| {
        Writer::balanced(&node.region, vec![node.endpoint(), site.endpoint()])
    }));

    let version = sites.nodes[0].process.status().await?["version"].take();
    let is_rolling = !version.as_str().context("a version")?.starts_with("0.2.");
    match is_rolling {
        true => upgrade_one_by_one_and_roll_back(sites, [&new, &old]).await?,
        false => upgrade_all_at_once(sites, &new).await?,
    }

    let mut reports = Vec::new();
    for (writer, region) in writers.into_iter().zip(REGIONS) {
        let report = writer.end().await?;
        let (count, longest) = (report.acknowledged.len(), report.longest);
        println!("{region}: {count} writes, the longest took {longest:?}");
        if is_rolling {
            report
                .assert_all_acknowledged()
                .with_context(|| sites.log_tails())?;
        }
        reports.push(report);
    }
    check_history(sites, "us", from, watchers, &reports).await
}

async fn upgrade_one_by_one_and_roll_back(sites: &mut Sites, programs: [&Path; 2]) -> Result<()> {
    // The same order in both directions puts old gateways behind new hubs, then new ones behind old hubs.
    for program in programs {
        for region in ["eu", "ap", "us"] {
            replace(vec![&mut sites.site_mut(region).process], program).await?;
            wait_for_writes(sites, "us").await?;
            if region == "eu" {
                // Each release hands over to the other, and writes state that the other reads later.
                switch_over(sites, "us", "eu").await?;
                switch_over(sites, "eu", "us").await?;
            }
        }
        for node in 0..sites.nodes.len() {
            replace(vec![&mut sites.nodes[node].process], program).await?;
            wait_for_writes(sites, "us").await?;
        }
        sites.site("eu").run_verify().await?.expect_success()?;
    }
    Ok(())
}

async fn upgrade_all_at_once(sites: &mut Sites, new: &Path) -> Result<()> {
    switch_over(sites, "us", "eu").await?;
    let gateways = sites.nodes.iter_mut().map(|node| &mut node.process);
    let hubs = sites.sites.iter_mut().map(|site| &mut site.process);
    replace(gateways.chain(hubs).collect(), new).await?;
    wait_for_writes(sites, "eu").await?;
    sites.site("us").run_verify().await?.expect_success()?;
    switch_over(sites, "eu", "us").await
}

/// Stops all of `nodes`, and starts them with another binary, and the same configuration and state.
async fn replace(mut nodes: Vec<&mut NodeProcess>, program: &Path) -> Result<()> {
    for node in &mut nodes {
        node.terminate()?;
        node.wait_stopped().await?;
    }
    for node in &mut nodes {
        node.program = program.to_owned();
        node.launch()?;
    }
    for node in nodes {
        node.ready().await?;
    }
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
