//! The log crosses the WAN once per region, however many gateways the region has.
//!
//! The emulator counts bytes during an idle period and a busy one. The difference is the cost of the log.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    installation::{Installation, Plan, TOLERANT},
    request,
    wan::Volume,
    writers::PREFIX,
};

use crate::{STALL_TIMEOUT, verify_watchers, watch_all};

const REVISIONS: u64 = 1_000;

/// Values are random, so they barely compress.
const VALUE_BYTES: usize = 600;

const PERIOD: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wan_bytes_grow_with_regions_not_with_gateways() -> Result<()> {
    let plan = Plan::one_site(&[("eu", 10), ("ap", 1), ("sa", 1)])?;
    let regions = Installation::start(&plan.set(TOLERANT)).await?;
    for region in ["eu", "ap", "sa"] {
        regions.wait_for_delegate(region).await?;
    }
    let (watchers, from) = watch_all(&regions).await?;
    check_one_copy(&regions).await?;
    verify_watchers(&regions, watchers, from).await.map(drop)
}

async fn check_one_copy(regions: &Installation) -> Result<()> {
    let (idle, idle_time) = measure(regions, 0).await?;
    let (busy, busy_time) = measure(regions, REVISIONS).await?;
    let mut log = Vec::new();
    for (region, (idle, busy)) in ["eu", "ap", "sa"].iter().zip(idle.iter().zip(&busy)) {
        // The busy period may last longer than the idle one.
        let idle = idle.wire_bytes as f64 / idle_time.as_secs_f64();
        let net = (busy.wire_bytes as f64 - idle * busy_time.as_secs_f64()).max(0.0) as u64;
        println!(
            "{region}: idle {idle:.0} B/s, busy {:.0} B/s; the log: {net} B, {} B per revision of {VALUE_BYTES} B",
            busy.wire_bytes as f64 / busy_time.as_secs_f64(),
            net / REVISIONS
        );
        log.push(net);
    }
    let one = log.get(1).copied().context("ap")?;
    ensure!(one > REVISIONS * 300, "{one} bytes are too few for the log");
    for (region, net) in ["eu", "sa"].iter().zip([log[0], log[2]]) {
        // The heartbeats of ten nodes add a little.
        let share = net as f64 / one as f64;
        ensure!(
            (0.75..1.3).contains(&share),
            "{region} received {share:.2} times as much as ap"
        );
    }
    Ok(())
}

/// Writes `revisions` during one period. Returns the traffic to each region and the elapsed time.
async fn measure(regions: &Installation, revisions: u64) -> Result<(Vec<Volume>, Duration)> {
    let before: Vec<Volume> = ["eu", "ap", "sa"].map(|r| regions.wan_traffic(r)).into();
    let started = Instant::now();
    let home = regions.home()?;
    let mut last = 0;
    let mut clock = tokio::time::interval(PERIOD / u32::try_from(revisions.max(1))?);
    for n in 0..revisions {
        clock.tick().await;
        let value: String = std::iter::repeat_with(fastrand::alphanumeric)
            .take(VALUE_BYTES)
            .collect();
        let put = home
            .put(request::put(format!("{PREFIX}{n}"), value))
            .await?;
        last = put.header.context("a header")?.revision;
    }
    for n in 0..regions.gateways.len() {
        regions.wait_for_replica(n, last, STALL_TIMEOUT).await?;
    }
    tokio::time::sleep_until((started + PERIOD + Duration::from_millis(500)).into()).await;
    let after = ["eu", "ap", "sa"].map(|r| regions.wan_traffic(r));
    let sent = after.into_iter().zip(before);
    let sent = sent.map(|(after, before)| after - before).collect();
    Ok((sent, started.elapsed()))
}
