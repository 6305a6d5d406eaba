//! Goal: whatever is killed, frozen, cut off or restarted, every node of every region ends up with exactly
//! what the home holds, and every watcher saw every revision once and in order.
//!
//! Method: three regions behind an emulated WAN, two hubs, three etcd members, a constant load of writes at
//! the home, callers through the nodes, a watcher on each node. Faults come one after the other, some two
//! at a time, drawn from the seed. After each single one the first revision that the home commits must
//! reach every node that is not itself the victim within [`RECOVERY_TARGET`], and the victim as soon after it is well again.
//!
//! `MERIDIAN_SEED` reruns a seed; `MERIDIAN_MINUTES` makes it go on so long, `MERIDIAN_FAULTS` up to so
//! many faults; `cargo xtask faults` is for long runs. `MERIDIAN_RTT_MS` and `MERIDIAN_LOSS` (per cent)
//! set the WAN.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod callers;
mod campaign;
mod fault;
mod figures;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::UnplannedElection,
    regions::{Watcher, PREFIX, Regions, RegionsPlan, Writers, compare, compare_replicas, home_events},
    wan::Conditions,
};

use campaign::Totals;

/// Faults of a run that is told nothing: what CI has time for.
const FAULTS: u64 = 12;

/// Runs, of which all but the last may be spoiled by a machine that stands still.
const RUNS: usize = 3;

/// Writes a second at the home.
const WRITES_PER_SECOND: u32 = 100;

/// The first revision after a fault must be there by then.
pub(crate) const RECOVERY_TARGET: Duration = Duration::from_secs(2);

/// What has not happened by then does not happen.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

fn plan(seed: u64) -> Result<RegionsPlan> {
    let round_trip = Duration::from_millis(env_number("MERIDIAN_RTT_MS").unwrap_or(80));
    let loss: f64 = env_number("MERIDIAN_LOSS").unwrap_or(0.0);
    let conditions = Conditions::half_of(round_trip).with_loss(loss / 100.0);
    let regions = [("eu", 3), ("ap", 2), ("sa", 1)];
    Ok(RegionsPlan {
        members: 3,
        seed,
        ..RegionsPlan::new(&regions)?.hubs(2).with_wan(conditions)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_every_replica_equal_and_every_watcher_complete() -> Result<()> {
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    for _ in 1..RUNS {
        match run(campaign).await {
            Err(refusal) if refusal.is::<UnplannedElection>() => println!("void, {refusal:#}"),
            totals => return totals.with_context(|| format!("MERIDIAN_SEED={}", campaign.seed)),
        }
    }
    run(campaign)
        .await
        .with_context(|| format!("MERIDIAN_SEED={}", campaign.seed))
}

async fn run(told: Campaign) -> Result<()> {
    let started = Instant::now();
    let mut regions = Regions::start(&plan(told.seed)?).await?;
    let term = regions.cluster.term().await?;
    let from = Writers::mark(&regions.cluster.endpoints()).await?;
    let watchers: Vec<Watcher> = regions
        .nodes
        .iter()
        .map(|node| Watcher::start(&node.machine.name, &node.endpoint(), PREFIX, from))
        .collect();
    let watchers = Arc::new(watchers);
    let load = Writers::start(&regions.cluster.endpoints(), WRITES_PER_SECOND, told.seed)?;
    let callers = callers::start(&regions)?;
    let unless_timed = if told.is_timed() { u64::MAX } else { FAULTS };
    let mut injector = campaign::Campaign::new(&mut regions, &watchers, told.seed);
    let totals = injector
        .run(
            Instant::now(),
            told,
            env_number("MERIDIAN_FAULTS").unwrap_or(unless_timed),
        )
        .await;
    let recovery = injector.into_recovery_times();
    println!("{recovery}");
    let totals = totals.with_context(|| regions.log_tails())?;
    let writes = load.stop().await?;
    let Totals { faults, elections } = totals;
    let result = callers::verify(&regions, callers).await;
    if result.is_err() && regions.cluster.term().await? - term > elections {
        return result.context(UnplannedElection);
    }
    result?;
    let (keys, revisions) = verify(&regions, watchers, from).await?;
    println!(
        "{faults} faults, {writes} writes, {revisions} revisions, {keys} keys in {:.0?}",
        started.elapsed()
    );
    ensure!(
        writes > faults * 10,
        "only {writes} writes: this proves nothing"
    );
    match told.is_timed() {
        // A campaign has the machine to itself; the slice of it that CI runs does not.
        true => recovery.verify(),
        false => Ok(()),
    }
}

/// Every replica and every watcher against the home.
async fn verify(
    regions: &Regions,
    watchers: Arc<Vec<Watcher>>,
    from: i64,
) -> Result<(usize, i64)> {
    let until = Writers::mark(&regions.cluster.endpoints()).await?;
    for watcher in watchers.iter() {
        watcher.wait_for(until, RECOVERY_TIMEOUT).await?;
    }
    let history = home_events(&regions.home()?, PREFIX, from, until).await?;
    let watchers = Arc::into_inner(watchers).context("the campaign is over")?;
    for watcher in watchers {
        let name = watcher.name.clone();
        compare(&name, &watcher.stop().await?, &history)?;
    }
    let (keys, _) = compare_replicas(regions, RECOVERY_TIMEOUT).await?;
    Ok((keys, until - from))
}
