//! `meridian dev`: an embedded home and three regions in one process, to try things out.
//!
//! `us` stands beside the home; `eu` and `ap` have a long way to it; `ap` has a standby of it.
//! Everything listens on 127.0.0.1 unless told otherwise. Order of start: ports, homes, mirror,
//! gateways; of stop: doors, engines, mirror, homes, admin.

mod links;
mod live;
mod page;
mod path;
mod region;
mod standby;
mod tour;

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use meridian_conf::LogFormat;
use meridian_home::embedded::{EmbeddedConfig, EmbeddedHome, restore};
use meridian_runtime::{TaskGroup, telemetry::Metrics};

use crate::{
    Exit, logging, runtime,
    signals::Signals,
    wire::{self, COMPONENT_STOP_TIMEOUT, all_ended},
};
use links::Links;
use live::Live;
use region::{Region, RegionPlan, RegionPorts};

/// Development calls are short; a stop should be too.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The home's writer finishes its last batch: one sync of a disk.
const HOME_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// What the runtime's own threads get after everything has stopped.
const LAST_THREADS: Duration = Duration::from_secs(1);

/// Half a minute is farther than the moon and back ten times; more is a slip of the unit.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(30);

/// The bounds of `gateway.etcd.progress_notify_interval`: the least is that of etcd's own flag.
const PROGRESS_MIN: Duration = Duration::from_millis(100);
const PROGRESS_MAX: Duration = Duration::from_secs(86_400);

/// Options of `dev`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  meridian dev
  meridian dev --rtt 250ms --dir /tmp/three-regions
  # Demonstrate a switchover, a failover and a rebuild
  meridian dev --tour
  # Use another port if an etcd listens on 2379
  meridian dev --us-listen 127.0.0.1:32379

Then, in another terminal:
  etcdctl --endpoints=127.0.0.1:2379 put greeting hello
  etcdctl --endpoints=127.0.0.1:12379 get greeting
  meridian mirror status --admin 127.0.0.1:22378 --watch

MERIDIAN_LOG sets the log level; only warnings are shown by default.")]
pub(crate) struct Options {
    /// Data directory of the embedded home
    #[arg(long, value_name = "DIR", default_value = ".meridian/dev")]
    dir: PathBuf,
    /// Simulated round-trip time from eu and ap to the home
    #[arg(long, value_name = "TIME", default_value = "80ms", value_parser = round_trip)]
    rtt: Duration,
    /// Interval between progress notifications on idle watches that request them
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = progress_interval)]
    progress_notify_interval: Duration,
    /// Register a small demo catalog in each region, for Consul clients
    #[arg(long)]
    demo_services: bool,
    /// Demonstrate a switchover, a failover and a rebuild, then exit. Only --rtt applies
    #[arg(long, conflicts_with_all = ["dir", "demo_services", "progress_notify_interval"])]
    tour: bool,
    #[command(flatten)]
    ports: RegionPorts,
}

fn round_trip(text: &str) -> Result<Duration, String> {
    let right = "give a time up to 30s, as in 80ms";
    let time = humantime::parse_duration(text).map_err(|_| right.to_owned())?;
    if time > ROUND_TRIP_MAX {
        Err(right.to_owned())
    } else {
        Ok(time)
    }
}

fn progress_interval(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|time| (PROGRESS_MIN..=PROGRESS_MAX).contains(time))
        .ok_or_else(|| "give a time from 100ms to 1day, as in 10m".to_owned())
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let live = Live::open();
    // The tour tells by itself what goes wrong on purpose.
    let level = if options.tour { "error" } else { "warn" };
    logging::install_to(LogFormat::Text, level, live.log_writer())?;
    let runtime = runtime().context("start the runtime")?;
    let outcome = match options.tour {
        true => runtime.block_on(tour::run(options.rtt)),
        false => runtime.block_on(run(options, live)),
    };
    runtime.shutdown_timeout(LAST_THREADS);
    outcome
}

async fn run(options: Options, mut live: Live) -> Result<Exit> {
    let Options {
        dir,
        rtt,
        progress_notify_interval,
        demo_services,
        tour: _,
        ports,
    } = options;
    let mut signals = Signals::listen()?;
    let [us, eu, ap] = ports.open()?;
    let root = TaskGroup::root("dev");
    let metrics = Metrics::install("dev", "dev")?;
    wire::describe_metrics();
    metrics.start_upkeep(&root);

    let upstream = root.child("home");
    restore(&dir, &standby::folder(&dir)).context("begin the standby as the home is")?;
    let home = open_home(dir.clone(), vec![us.client_url()?], &upstream).await?;
    // Nobody reaches it but its mirror: ap's gateway leads to the home.
    let copy = open_home(standby::folder(&dir), Vec::new(), &upstream).await?;
    let links = root.child("links");
    let builder = Links::found(&dir, links.clone())?;
    let us_upstream = builder.hub("us", home)?;
    let eu_upstream = builder.region("eu", &us_upstream, rtt).await?;
    let ap_upstream = builder.region("ap", &us_upstream, rtt).await?;
    let mirroring = root.child("mirror");
    let mirror = standby::mirror(&ap_upstream, copy, &mirroring);
    let plan = |name, ports, way, mirror| RegionPlan {
        name,
        ports,
        upstream: way,
        progress_interval: progress_notify_interval,
        mirror,
    };
    let us = Region::start(plan("us", us, us_upstream, None), &metrics, &root)?;
    let eu = Region::start(plan("eu", eu, eu_upstream, None), &metrics, &root)?;
    let ap = Region::start(plan("ap", ap, ap_upstream, Some(mirror)), &metrics, &root)?;
    if demo_services {
        for (third, region) in [(1, &us), (2, &eu), (3, &ap)] {
            let view = region.view().clone();
            root.spawn("demo", async move { view.seed_demo(third).await });
        }
    }
    live.print(&page::of(&dir, rtt, [&us, &eu, &ap]));

    let failed = tokio::select! {
        _ = signals.next() => false,
        failure = root.failed() => { live.print(&format!("stopping: {failure}")); true }
        never = live.run([&us, &eu, &ap]) => match never {},
    };
    live.close();
    live.print("stopping in order; Ctrl-C again stops at once");
    let stopping = async {
        let (us, eu, ap) = tokio::join!(us.stop(DRAIN_TIMEOUT), eu.stop(DRAIN_TIMEOUT), ap.stop(DRAIN_TIMEOUT));
        let (ended, admins): (Vec<bool>, Vec<_>) = [us, eu, ap].into_iter().unzip();
        let groups = [
            ("mirror", mirroring, COMPONENT_STOP_TIMEOUT),
            ("links", links, COMPONENT_STOP_TIMEOUT),
            ("home", upstream, HOME_STOP_TIMEOUT),
            ("dev", root, COMPONENT_STOP_TIMEOUT),
        ];
        let mut all = ended.into_iter().all(|ended| ended);
        for (what, group, deadline) in groups {
            all &= all_ended(what, &group.stop(deadline).await);
        }
        wire::stop_admin(admins).await;
        all
    };
    tokio::select! {
        ended = stopping => Ok(if failed || !ended { Exit::Failure } else { Exit::Success }),
        _ = signals.next() => Ok(Exit::Interrupted),
    }
}

async fn open_home(
    dir: PathBuf,
    client_urls: Vec<String>,
    tasks: &TaskGroup,
) -> Result<Arc<EmbeddedHome>> {
    let config = EmbeddedConfig {
        dir,
        name: "dev".to_owned(),
        client_urls,
    };
    let tasks = tasks.clone();
    let opened = tokio::task::spawn_blocking(move || EmbeddedHome::open(config, &tasks)).await;
    // Its text holds what the system said, so the chain would say it twice.
    let home = opened
        .context("open the home")?
        .map_err(|error| anyhow!("--dir: {error}"))?;
    Ok(home)
}

#[cfg(test)]
mod tests;
