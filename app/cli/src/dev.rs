//! `meridian dev`: three sites and an arbiter in one process, to try things out.
//!
//! Each region has an embedded cluster, a hub, and a gateway that survives the loss of those two.

mod examples;
mod failover;
mod links;
mod live;
mod region;
mod sites;
mod wan;

use std::{io::Write, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use examples::examples;
use live::StatusDisplay;
use meridian_admin::{client::AdminClient, server::local};
use meridian_advice::Advice;
use meridian_conf::LogFormat;
use meridian_node::{COMPONENT_STOP_TIMEOUT, StopReason, all_ended};
use meridian_runtime::{TaskGroup, telemetry::Metrics};
use region::{PortOptions, Region};
use sites::Demo;

use crate::{
    command::{Exit, Signals, block_on},
    logging,
    status::overview::table,
};

const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(86_400);

#[derive(Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Each region serves the clients of every protocol. The data is deleted at exit.

Examples:
  meridian dev
  meridian dev --rtt 250ms --dir /tmp/three-regions
  # Use another port if an etcd listens on 2379
  meridian dev --us-listen 127.0.0.1:32379

Then, in another terminal:
  etcdctl --endpoints=127.0.0.1:2379 put greeting hello
  etcdctl --endpoints=127.0.0.1:12379 get greeting
  meridian status --watch
  meridian dev kill-home

MERIDIAN_LOG sets the log level; only errors are shown by default."
)]
pub(crate) struct Options {
    /// Directory for the temporary data
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".meridian/dev",
        global = true
    )]
    dir: PathBuf,
    /// Simulated round-trip time between the regions
    #[arg(long, value_name = "TIME", default_value = "80ms", value_parser = round_trip)]
    rtt: Duration,
    /// Interval between progress notifications on idle watches that request them
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = progress_interval)]
    progress_notify_interval: Duration,
    /// How long the home may be silent before a standby takes over. Raise it on a busy machine
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    home_lease: Duration,
    #[command(flatten)]
    ports: PortOptions,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Kill the home of a running `meridian dev`, and show how a standby takes over
    KillHome,
}

fn round_trip(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|time| *time <= ROUND_TRIP_MAX)
        .ok_or_else(|| "expected a duration of up to 1s, such as 80ms".to_owned())
}

fn progress_interval(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|time| (PROGRESS_INTERVAL_MIN..=PROGRESS_INTERVAL_MAX).contains(time))
        .ok_or_else(|| "expected a duration from 100ms to 1day".to_owned())
}

/// Makes `admin` select a running `meridian dev` if there is no other node to ask.
pub(crate) async fn select_if_alone(admin: &mut AdminClient) {
    if let Some(dev) = admin.or_dev().await {
        // Nobody should take its answers for those of a node that is down.
        let _ = writeln!(std::io::stderr(), "Using `{}` at {dev}.", Advice::Dev);
        *admin = dev;
    }
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let display = StatusDisplay::open();
    let writer = display.clone();
    // `kill-home` causes failures on purpose, so warnings would be noise.
    logging::install_to(LogFormat::Text, "error", move || writer.clone())?;
    block_on(async |_| match options.command {
        Some(Command::KillHome) => failover::request_kill(&options.dir).await,
        None => run(options, display).await,
    })
}

async fn run(options: Options, display: StatusDisplay) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let mut ports = options.ports.open(options.progress_notify_interval)?;
    let unusable = || format!("--dir: cannot use {}", options.dir.display());
    let (listener, _lock) = failover::listen(&options.dir).with_context(unusable)?;
    let dir = std::path::absolute(&options.dir)?;
    let data = tempfile::TempDir::with_prefix_in("data-", &dir).with_context(unusable)?;
    ports[0].archive_to(&data.path().join("archive"))?;
    let root = TaskGroup::root("dev");
    let metrics = Metrics::install("dev", "dev")?;
    let mut demo = Demo::start(data.path(), &options, metrics.clone(), &root).await?;
    let mut regions = Vec::new();
    for (site, ports) in ports.into_iter().enumerate() {
        regions.push(Region::start(
            ports,
            demo.upstream(site).await?,
            &metrics,
            &root,
        )?);
    }
    let all = [0, 1, 2].map(|n| &regions[n]);
    // Without the announcement, commands need --admin, and the examples show that.
    let announcement = local::announce_dev(regions[0].admin).ok().flatten();
    let is_found = announcement.is_some() && AdminClient::default().or_dev().await.is_some();
    display.print(&welcome(&dir, options.rtt, all, &demo, is_found));

    let result = tokio::select! {
        _ = signals.next() => Ok(()),
        failure = root.failed() => Err(anyhow::anyhow!("{failure}")),
        Err(error) = failover::serve(&listener, &mut demo, &regions) => Err(error),
        never = display.run(all) => match never {},
    };
    display.close();
    display.print("shutting down; press Ctrl-C again to stop at once");
    let stopping = async {
        let ended = futures_util::future::join_all(
            regions
                .into_iter()
                .map(|region| region.node.stop(StopReason::Ended)),
        )
        .await;
        demo.stop().await;
        all_ended("dev", &root.stop(COMPONENT_STOP_TIMEOUT).await) && !ended.contains(&false)
    };
    tokio::select! {
        is_clean = stopping => result.map(|()| if is_clean { Exit::Success } else { Exit::Failure }),
        _ = signals.next() => Ok(Exit::Interrupted),
    }
}

fn welcome(
    dir: &std::path::Path,
    rtt: Duration,
    regions: [&Region; 3],
    demo: &Demo,
    is_found: bool,
) -> String {
    let others = || {
        examples()
            .flat_map(|(table, example)| example.ports.iter().map(|port| (table.name(), port)))
    };
    let rows = regions.iter().map(|region| {
        let mut addresses = vec![region.port("etcd", "listen"), region.admin];
        addresses.extend(others().map(|(protocol, port)| region.port(protocol, port.key)));
        let mut row = vec![format!("  {}", region.name)];
        row.extend(addresses.iter().map(ToString::to_string));
        row
    });
    let mut header = vec!["  region", "etcd", "admin"];
    header.extend(others().map(|(_, port)| port.title));
    let ports = table(header, rows).join("\n");
    let ports = console::strip_ansi_codes(&ports);
    let rtt = humantime::format_duration(rtt);
    let page = regions[0].admin;
    let option = if is_found {
        String::new()
    } else {
        format!(" --admin {page}")
    };
    let hub = demo.sites[0].admin_address;
    let [us, eu, _] = regions.map(|region| region.port("etcd", "listen"));
    let commands = examples().filter_map(|(table, example)| {
        let address = regions[1]
            .port(table.name(), example.ports[0].key)
            .to_string();
        Some(format!(
            "\n  {}",
            example.command?.replace("{address}", &address)
        ))
    });
    let commands: String = commands.collect();
    format!(
        r#"Three sites, a simulated round trip of {rtt} apart, with automatic failover. us is the home.
For development only: the data is deleted at exit.
{ports}

Status page: http://{page}/

Try these in another terminal (Z3JlZXRpbmc= is `greeting` in base64):

  etcdctl --endpoints={us} put greeting hello
  etcdctl --endpoints={eu} get greeting --consistency=s
  curl -s http://{eu}/v3/kv/range -d '{{"key":"Z3JlZXRpbmc="}}'{commands}
  meridian status{option}
  meridian history greeting{option}
  meridian move switchover --to eu --admin {hub}
  meridian dev kill-home --dir {dir:?}

Press Ctrl-C to stop.
"#
    )
}
