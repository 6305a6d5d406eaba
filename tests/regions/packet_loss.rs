//! Replicas and watchers stay correct when packets are lost, duplicated or reordered.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use meridian_tests::{
    installation::{Installation, Plan},
    wan::Conditions,
    writers::Writers,
};

use crate::{STALL_TIMEOUT, verify_watchers, watch_all, write_marker};

const WRITES_PER_SECOND: u32 = 100;

const LOAD_DURATION: Duration = Duration::from_secs(4);

const SAMPLES_MIN: usize = 60;

/// A lost packet costs several round trips.
fn median_limit(wan: &Conditions) -> Duration {
    wan.delay * 16 + Duration::from_secs(1)
}

async fn check(what: &str, wan: Conditions) -> Result<()> {
    let plan = Plan::one_site(&[("eu", 2), ("ap", 1)])?.with_wan(wan);
    let regions = Installation::start(&plan).await?;
    let (watchers, from) = watch_all(&regions).await?;
    let load = Writers::start(&regions.clusters[0].endpoints(), WRITES_PER_SECOND, 3)?;
    let mut load = Some(load);
    let started = Instant::now();
    let mut times = Vec::new();
    while load.is_some() || times.len() < SAMPLES_MIN {
        // The worst paths cannot sustain the load, so it must end.
        if let Some(load) = load.take_if(|_| started.elapsed() >= LOAD_DURATION) {
            load.stop().await?;
        }
        let written = Instant::now();
        let revision = write_marker(&regions).await?;
        for watcher in &watchers {
            times.push(watcher.wait_for(revision, STALL_TIMEOUT).await? - written);
        }
    }
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    println!(
        "{what}: a put is seen after {:?}, p90 {:?}, at most {:?} ({} times)",
        at(0.5),
        at(0.9),
        at(1.0),
        times.len()
    );
    let events = verify_watchers(&regions, watchers, from).await?;
    println!("{what}: {events} events at each of three watchers");
    // Higher percentiles depend on the machine's load.
    ensure!(at(0.5) <= median_limit(&wan), "median {:?}", at(0.5));
    Ok(())
}

fn far(millis: u64) -> Conditions {
    Conditions::half_of(Duration::from_millis(millis))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_survives_five_percent_loss_at_220_ms() -> Result<()> {
    check("220 ms, 5 %", far(220).with_loss(0.05)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_survives_duplication_and_reordering() -> Result<()> {
    let wan = Conditions {
        jitter: Duration::from_millis(10),
        reorder: 0.05,
        duplicate: 0.05,
        ..far(40).with_loss(0.01)
    };
    check("40 ms, jitter 10 ms, 5 % duplicates and reordering", wan).await
}
