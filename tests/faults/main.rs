//! After any sequence of faults, every replica equals the home, and every watcher has received each revision
//! once and in order.
//!
//! The test runs three regions, two hubs and three etcd members under a write load, and kills, freezes and
//! disconnects them at random.
//!
//! `MERIDIAN_SEED` sets the seed. `MERIDIAN_MINUTES` and `MERIDIAN_FAULTS` set the length. `MERIDIAN_RTT_MS`
//! and `MERIDIAN_LOSS` (percent) configure the WAN. Use `cargo xtask campaign relay-faults` for long runs.
//!
//! [`sites`] has the campaign in which the home fails over.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod callers;
mod fault;
mod injector;
mod losses;
mod paths;
mod sites;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::EtcdConfig,
    installation::{Group, Installation, Plan, compare_replicas},
    prerequisite::require,
    release::Release,
    wait::TIMEOUT,
    wan::Conditions,
    watcher::{Watcher, compare, home_events},
    writers::{PREFIX, Writers},
};

/// Each test needs about one core, so they take turns.
static EXCLUSIVE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

const FAULTS: u64 = 12;

const WRITES_PER_SECOND: u32 = 100;

fn plan(seed: u64) -> Result<Plan> {
    let round_trip = Duration::from_millis(env_number("MERIDIAN_RTT_MS").unwrap_or(80));
    let loss: f64 = env_number("MERIDIAN_LOSS").unwrap_or(0.0);
    let conditions = Conditions::half_of(round_trip).with_loss(loss / 100.0);
    let regions = [("eu", 3), ("ap", 2), ("sa", 1)];
    Ok(Plan {
        etcd: Some(EtcdConfig::new(Release::newest()?, 3)),
        seed,
        ..Plan::one_site(&regions)?
            .with(Group::site("us", 1))
            .with_wan(conditions)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_every_replica_equal_and_every_watcher_complete() -> Result<()> {
    let _exclusive = EXCLUSIVE.lock().await;
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    if require("a recent etcd", Release::linearizable())?.is_none() {
        return Ok(());
    }
    run(campaign)
        .await
        .with_context(|| format!("MERIDIAN_SEED={}", campaign.seed))
}

async fn run(campaign: Campaign) -> Result<()> {
    let started = Instant::now();
    let mut regions = Installation::start(&plan(campaign.seed)?).await?;
    let from = Writers::write_marker(&regions.clusters[0].endpoints()).await?;
    let watchers: Vec<Watcher> = regions
        .gateways
        .iter()
        .map(|node| Watcher::start(&node.process.name, &node.endpoint(), PREFIX, from))
        .collect();
    let watchers = Arc::new(watchers);
    let load = Writers::start(
        &regions.clusters[0].endpoints(),
        WRITES_PER_SECOND,
        campaign.seed,
    )?;
    let callers = callers::start(&regions)?;
    let unless_timed = if campaign.is_timed() {
        u64::MAX
    } else {
        FAULTS
    };
    let mut injector = injector::Injector::new(&mut regions, &watchers, campaign.seed);
    let faults = injector
        .run(
            Instant::now(),
            campaign,
            env_number("MERIDIAN_FAULTS").unwrap_or(unless_timed),
        )
        .await;
    let recovery = injector.into_recovery_times();
    println!("{recovery}");
    let faults = faults.with_context(|| regions.log_tails())?;
    let writes = load.stop().await?;
    callers::verify(&regions, callers).await?;
    let (keys, revisions) = verify(&regions, watchers, from).await?;
    println!(
        "{faults} faults, {writes} writes, {revisions} revisions, {keys} keys in {:.0?}",
        started.elapsed()
    );
    ensure!(
        writes > faults * 10,
        "only {writes} writes, so the test is inconclusive"
    );
    if campaign.is_timed() {
        // Recovery times are meaningful only in a long campaign, which has the machine to itself.
        recovery.verify()
    } else {
        Ok(())
    }
}

/// Compares every watcher and replica with the home.
async fn verify(
    regions: &Installation,
    watchers: Arc<Vec<Watcher>>,
    from: i64,
) -> Result<(usize, i64)> {
    let until = Writers::write_marker(&regions.clusters[0].endpoints()).await?;
    for watcher in watchers.iter() {
        watcher.wait_for(until, TIMEOUT).await?;
    }
    let history = home_events(&regions.home()?, PREFIX, from, until).await?;
    let watchers = Arc::into_inner(watchers).context("the campaign is over")?;
    for watcher in watchers {
        let name = watcher.name.clone();
        compare(&name, &watcher.stop().await?, &history)?;
    }
    let (keys, _) = compare_replicas(regions, TIMEOUT).await?;
    Ok((keys, until - from))
}
