//! What a synchronous write, a watch, a revocation and a local read take, compared with the round-trip time.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use meridian_testkit::wait::{TIMEOUT, eventually};
use meridian_tests::{client::Client, installation::Installation, request, watcher::Watcher};
use tokio::time::sleep;

use super::{Benchmark, in_sync, milliseconds};
use crate::{measure::median, report::Goal};

const SAMPLES: usize = 30;

/// What the goals allow for the commits and the processes on the way.
const LOCAL_MS: f64 = 10.0;

const KEY: &str = "flags/beta";
const READ_INTERVAL: Duration = Duration::from_millis(5);
const WRITE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn time<T, E: Into<anyhow::Error>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<f64> {
    let started = Instant::now();
    call.await.map_err(Into::into)?;
    Ok(milliseconds(started.elapsed()))
}

pub(super) async fn median_of(mut sample: impl AsyncFnMut() -> Result<f64>) -> Result<f64> {
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        samples.push(sample().await?);
    }
    Ok(median(samples))
}

/// Turns local reads on, and waits until `gateway` has them. Returns the median of its reads of `key` in milliseconds.
pub(super) async fn enable_local_reads(
    sites: &Installation,
    gateway: usize,
    key: &'static str,
) -> Result<f64> {
    let setting = format!("local_reads.prefixes={key}");
    sites.site("us").run(&["config", "set", &setting]).await?;
    let node = &sites.gateways[gateway];
    let client = node.connect()?;
    let read = async || time(client.range(request::get(key))).await;
    eventually(TIMEOUT, "reads are local", || async {
        read().await?;
        anyhow::ensure!(node.process.metric("meridian_local_reads_total").await? > 3.0);
        Ok(())
    })
    .await?;
    median_of(read).await
}

impl Benchmark<'_> {
    pub(super) async fn round_trips(&self) -> Result<()> {
        let deployment = self.deployment("wait").await?;
        let rtt = milliseconds(self.rtt);
        let sites = &deployment.sites;
        let standby = in_sync(&deployment.sites).await?;
        let home = sites.site("us").connect()?;
        let near = sites.gateways[standby].connect()?;
        let other = sites.gateways[3 - standby].connect()?;
        let watcher = Watcher::start(
            "watch",
            &sites.gateways[standby].endpoint(),
            KEY,
            home.write(KEY, "x").await?,
        );
        let watched = async || {
            let next = home.revision().await? + 1;
            let (seen, _) =
                tokio::try_join!(time(watcher.wait_for(next, TIMEOUT)), home.write(KEY, "x"))?;
            Ok(seen)
        };
        let revoke = async |client: &Client| {
            let lease = home.grant(60).await?;
            time(client.revoke(lease)).await
        };
        let once = Goal::AtMost(rtt + LOCAL_MS);
        let half = Goal::AtMost(rtt / 2.0 + LOCAL_MS);
        for (name, ms, goal) in [
            (
                "put, region of the standby in sync",
                median_of(async || time(near.write(KEY, "x")).await).await?,
                once,
            ),
            (
                "put, region of the other standby",
                median_of(async || time(other.write(KEY, "x")).await).await?,
                Goal::None,
            ),
            (
                "put at the home to a watcher of the standby in sync",
                median_of(watched).await?,
                half,
            ),
            (
                "revocation, home region",
                median_of(async || revoke(&home).await).await?,
                once,
            ),
            (
                "revocation, region of the standby in sync",
                median_of(async || revoke(&near).await).await?,
                once,
            ),
        ] {
            self.report.value(format!("{name}, median"), "ms", ms, goal);
        }
        Ok(())
    }

    /// Reads at a constant rate, whatever the responses take, while the key changes every ten seconds.
    pub(super) async fn local_reads(&self) -> Result<()> {
        let far = Benchmark {
            rtt: self.rtt * 2,
            ..*self
        };
        let deployment = far.asynchronous_sites().await?;
        let sites = &deployment.sites;
        let home = sites.site("us").connect()?;
        let reader = sites.gateways[1].connect()?;
        let write = async || time(home.write(KEY, "x")).await;
        let before = median_of(write).await?;
        enable_local_reads(sites, 1, KEY).await?;
        let count = 2 * WRITE_INTERVAL.div_duration_f64(READ_INTERVAL) as u32;
        let reader = &reader;
        let reads = try_join_all((0..count).map(|n| async move {
            sleep(READ_INTERVAL * n).await;
            time(reader.range(request::get(KEY))).await
        }));
        let writes = try_join_all([1, 3].map(async |n| {
            sleep(WRITE_INTERVAL * n / 2).await;
            write().await
        }));
        let (reads, writes) = tokio::try_join!(reads, writes)?;
        let wait = sites.site("us").site_status().await?["local_reads"]["wait_ms"]
            .as_f64()
            .unwrap_or(f64::NAN);
        for limit in [1.0, 5.0] {
            let slower =
                reads.iter().filter(|ms| **ms >= limit).count() as f64 / reads.len() as f64;
            let name = format!("local reads that take {limit} ms or more");
            self.report
                .value(name, "%", 100.0 * slower, Goal::AtMost(2.0));
        }
        self.report
            .value("local read, median", "ms", median(reads), Goal::None);
        self.report.value(
            "wait of a write",
            "ms",
            median(writes) - before,
            Goal::AtMost(wait + 5.0),
        );
        Ok(())
    }
}
