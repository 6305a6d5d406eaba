//! Switchovers: planned, without loss.

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign, env_number},
    installation::{Installation, Plan, REGIONS},
    request,
    wait::TIMEOUT,
    watcher::{Watcher, compare, home_events},
    watching::{self, WatchStream},
};

use crate::{
    assert_equal,
    load::{PREFIX, WriteReport, Writer},
    permit, start_watchers, without_faults,
};

const MOVES: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_switchovers_are_invisible_to_clients() -> Result<()> {
    let _permit = permit().await;
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    without_faults(Plan::three_sites()?.managed(), async |sites| {
        switch_repeatedly(sites, fastrand::Rng::with_seed(campaign.seed)).await
    })
    .await
}

async fn switch_repeatedly(sites: &Installation, mut rng: fastrand::Rng) -> Result<()> {
    let from = sites.write_marker("us").await?;
    let followers = start_watchers(sites, from);
    let writers = sites
        .gateways
        .iter()
        .map(|node| Writer::start(&node.region, &node.endpoint()));
    let writers: Vec<Writer> = writers.collect();
    let mut home = "us";
    let mut terms = raft_terms(sites).await?;
    for turn in 0..env_number("MERIDIAN_MOVES").unwrap_or(MOVES) {
        let others: Vec<&str> = REGIONS.into_iter().filter(|r| *r != home).collect();
        let to = others[rng.usize(..others.len())];
        println!("{turn}: {home} to {to}");
        sites.switch_over(home, to, &[]).await?;
        home = to;
        // Every gateway must write at the new home before the next move.
        for region in REGIONS {
            sites.write_marker(region).await?;
        }
        let before = std::mem::replace(&mut terms, raft_terms(sites).await?);
        ensure!(
            terms.iter().min() > before.iter().max(),
            "raft terms went from {before:?} to {terms:?}"
        );
    }
    let mut all: Vec<WriteReport> = Vec::new();
    for writer in writers {
        all.push(writer.end().await?);
    }
    for (report, region) in all.iter().zip(REGIONS) {
        let count = report.acknowledged.len();
        let longest = report.longest;
        println!("{region}: {count} writes, the longest took {longest:?}");
        report.assert_all_acknowledged().with_context(|| region)?;
    }
    check_history(sites, home, from, followers, &all).await?;
    check_verification(sites, home).await
}

/// The raft term in a forwarded, a local and a watch response of every gateway.
async fn raft_terms(sites: &Installation) -> Result<Vec<u64>> {
    let mut terms = Vec::new();
    for node in &sites.gateways {
        let client = node.connect()?;
        terms.push(client.status(Default::default()).await?.raft_term);
        let header = client.range(request::get("term")).await?.header;
        terms.push(header.unwrap_or_default().raft_term);
        let (_, created) = WatchStream::start(&client, watching::of_key("term")).await?;
        terms.push(created.header.unwrap_or_default().raft_term);
    }
    Ok(terms)
}

/// The checks of a switchover show the target's last verification.
async fn check_verification(sites: &Installation, home: &str) -> Result<()> {
    let standby = sites.hubs.iter().find(|site| site.region != home);
    let standby = standby.context("two sites")?;
    let output = standby.run_verify().await?.expect_success()?;
    println!("{output}");
    let to = standby.region.as_str();
    let home = sites.site(home);
    let checked = home
        .run_move(&["switchover", "--to", to, "--dry-run"])
        .await?
        .expect_success()?;
    println!("{checked}");
    for report in [" members of", "was verified to equal the home"] {
        ensure!(checked.contains(report), "no {report:?} in:\n{checked}");
    }
    let refused = home.run_verify().await?;
    ensure!(
        !refused.success && refused.output.contains("not a standby"),
        "the home was verified: {}",
        refused.output
    );
    Ok(())
}

/// Checks that each acknowledged write was applied once and reached every cluster and watcher.
pub(crate) async fn check_history(
    sites: &Installation,
    home: &str,
    from: i64,
    followers: Vec<Watcher>,
    all: &[WriteReport],
) -> Result<()> {
    let until = sites.write_marker(home).await?;
    sites.wait_for_revision(&sites.sites(), until).await?;
    let client = sites.site(home).site_etcd()?;
    for region in sites.sites() {
        let other = sites.site(region).site_etcd()?;
        assert_equal(&client, &other, until)
            .await
            .with_context(|| format!("{home} and {region}"))?;
    }
    let truth = home_events(&client, PREFIX, from, last_of(all)).await?;
    for follower in followers {
        follower.wait_for(last_of(all), TIMEOUT).await?;
        let name = follower.name.clone();
        compare(&name, &follower.stop().await?, &truth)?;
    }
    let written: usize = all.iter().map(|report| report.acknowledged.len()).sum();
    let unknown: usize = all.iter().map(|report| report.unknown.len()).sum();
    ensure!(
        (written..=written + unknown).contains(&truth.len()),
        "{written} writes were acknowledged, {} revisions were made",
        truth.len()
    );
    Ok(())
}

fn last_of(all: &[WriteReport]) -> i64 {
    let written = all.iter().flat_map(|report| &report.acknowledged);
    written.map(|write| write.revision).max().unwrap_or(0)
}
