//! Measures what two sites and a witness cost without clients, and compares it with one etcd cluster of three members.

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use meridian_tests::installation::{Group, Installation, Plan, SITES};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    measure::{CpuTimer, WakeUps},
    report::{BenchReport, Goal},
    servers::{Launcher, installation_processes},
    tls_cluster::TlsCluster,
};

/// Lets the work of the start end.
const SETTLE_DELAY: Duration = Duration::from_secs(10);

/// The sums over all processes, per second.
#[derive(Default)]
struct Sample {
    cpu_percent: f64,
    wake_ups: f64,
    kilobytes: f64,
    packets: f64,
}

pub(crate) async fn run(quick: bool, launcher: &Launcher, report: &BenchReport) -> Result<()> {
    launcher.check_installation_binary()?;
    let seconds = if quick { 10 } else { 60 };

    let plan = Plan::new(&SITES.map(|region| Group::site(region, 1))).with(Group::witness("ap"));
    let installation = Installation::start(&plan).await?;
    sleep(SETTLE_DELAY).await;
    let ours = measure(&installation_processes(&installation)?, seconds, report).await?;
    drop(installation);

    let cluster = launcher.default_cluster().await?;
    sleep(SETTLE_DELAY).await;
    let names = ["leader", "follower 1", "follower 2"].map(str::to_owned);
    let processes: Vec<_> = names.into_iter().zip(cluster.pids()).collect();
    let theirs = measure(&processes, seconds, report).await?;
    drop(cluster);

    // etcd's members probe each other over new connections, so TLS costs them handshakes even when they are idle.
    let cluster = TlsCluster::start(launcher).await?;
    sleep(SETTLE_DELAY).await;
    let with_tls = measure(&cluster.processes, seconds, report).await?;

    let compare = |metric, unit, value: fn(&Sample) -> f64| {
        let values = [
            ("meridian", value(&ours)),
            ("etcd", value(&theirs)),
            ("etcd with TLS", value(&with_tls)),
        ];
        report.compare(metric, unit, values, Goal::AtMostTimes(3.0, "etcd"));
    };
    compare("CPU", "% of a core", |sample| sample.cpu_percent);
    compare("wake-ups", "/s", |sample| sample.wake_ups);
    compare("traffic", "kB/s", |sample| sample.kilobytes);
    compare("packets", "/s", |sample| sample.packets);
    Ok(())
}

async fn measure(
    processes: &[(String, u32)],
    seconds: u64,
    report: &BenchReport,
) -> Result<Sample> {
    let mut counters = Vec::new();
    for (name, pid) in processes {
        counters.push((name, CpuTimer::start([*pid])?, WakeUps::start(*pid)?));
    }
    let before = Loopback::read()?;
    sleep(Duration::from_secs(seconds)).await;
    let after = Loopback::read()?;
    let mut sample = Sample {
        kilobytes: (after.bytes - before.bytes) / 1e3 / seconds as f64,
        packets: (after.packets - before.packets) / seconds as f64,
        ..Sample::default()
    };
    for (name, timer, woken) in counters {
        let cpu_percent = timer.micros_per(seconds)? / 1e4;
        let wake_ups = woken.per(seconds)?;
        report.detail(
            name,
            json!({"cpu_percent": cpu_percent, "wake_ups": wake_ups}),
        );
        sample.cpu_percent += cpu_percent;
        sample.wake_ups += wake_ups;
    }
    Ok(sample)
}

/// The traffic of all programs on this machine with each other, including headers.
struct Loopback {
    bytes: f64,
    packets: f64,
}

impl Loopback {
    fn read() -> Result<Self> {
        let devices = fs::read_to_string("/proc/net/dev")?;
        let (_, counters) = devices.split_once(" lo:").context("no loopback device")?;
        let mut counters = counters.split_whitespace();
        let mut next = || counters.next().unwrap_or_default().parse();
        Ok(Self {
            bytes: next()?,
            packets: next()?,
        })
    }
}
