//! Benchmarks that compare Meridian with other systems in the same run. See `bench/README.md`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool"
)]

mod archive;
mod check_perf;
mod consul;
mod delay;
mod failover;
mod gateway;
mod grpc;
mod hostile;
mod idle;
mod instructions;
mod load;
mod measure;
mod mirror;
mod moves;
mod nacos;
mod query;
mod relay;
mod report;
mod scale;
mod servers;
mod storm;
mod tls_cluster;
mod workload;
mod writes;
mod zookeeper;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Result, bail};
use clap::Parser;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

use crate::{report::BenchReport, servers::Launcher};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compare Meridian's performance with other systems. Starts and stops all servers itself.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Use less data and shorter rounds.
    #[arg(long, global = true)]
    quick: bool,
    /// Run only these sections of the benchmark.
    #[arg(long, global = true, value_delimiter = ',')]
    sections: Vec<String>,
    /// Also write the results to this file, as JSON.
    #[arg(long, global = true)]
    json: Option<PathBuf>,
    /// Give up after this long.
    #[arg(long, global = true, default_value = "1h")]
    deadline: humantime::Duration,
    #[command(flatten)]
    servers: servers::Options,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Compare a gateway with etcd and grpc-proxy.
    Gateway(gateway::Options),
    /// Measure the cost and latency of sending the log over a WAN.
    Relay(relay::Options),
    /// Compare a mirror with `etcdctl make-mirror`.
    Mirror(mirror::Options),
    /// Compare the Consul frontend with Consul.
    Query(query::Options),
    /// Compare the ZooKeeper frontend with ZooKeeper.
    Zookeeper(zookeeper::Options),
    /// Compare the Nacos frontend with Nacos.
    Nacos(nacos::Options),
    /// Compare the writes of Consul's, Nacos' and ZooKeeper's clients with those at the originals.
    Writes(writes::Options),
    /// Measure how switchovers and failovers affect clients.
    Move(moves::Options),
    /// Compare synchronous mode and automatic failover with a stretched etcd cluster.
    Failover(failover::Options),
    /// Measure what a hostile client does to a well-behaved one, with Meridian and with etcd alone.
    Hostile(hostile::Options),
    /// Run `etcdctl check perf` against the recommended installation, and against an etcd cluster.
    CheckPerf,
    /// Compare the cost of an installation without clients with that of an etcd cluster.
    Idle,
    /// Compare the recovery from restarts and bursts with that of etcd.
    Storm,
    /// Measure the cost of an archive, and compare a restore with `etcdutl snapshot restore`.
    Archive(archive::Options),
    /// Count the instructions per operation of a gateway and of hubs, and compare them with the recorded counts.
    Instructions(instructions::Options),
    /// Measure start-up, lists, watches and moves with millions of keys.
    Scale(scale::Options),
    /// A part of `failover` that needs its own network.
    #[command(hide = true)]
    Isolated(failover::Isolated),
    /// Answer every gRPC call with a fixed response.
    #[command(hide = true)]
    Echo {
        listen: SocketAddr,
        response_bytes: usize,
    },
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let mut runtime = match cli.command {
        // One thread for the load leaves the other cores to the server.
        Command::Gateway(_)
        | Command::Query(_)
        | Command::Zookeeper(_)
        | Command::Nacos(_)
        | Command::Writes(_)
        | Command::Hostile(_)
        | Command::CheckPerf
        | Command::Idle
        | Command::Instructions(_) => Builder::new_current_thread(),
        Command::Relay(_)
        | Command::Mirror(_)
        | Command::Move(_)
        | Command::Failover(_)
        | Command::Archive(_)
        | Command::Scale(_)
        | Command::Storm
        | Command::Isolated(_)
        | Command::Echo { .. } => Builder::new_multi_thread(),
    };
    let runtime = runtime.enable_all().build()?;
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        // Dropping the benchmark kills its servers.
        tokio::select! {
            result = Box::pin(run(&cli)) => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
            () = tokio::time::sleep(*cli.deadline) => bail!("timed out after {}: raise --deadline", cli.deadline),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

async fn run(cli: &Cli) -> Result<()> {
    let report = &BenchReport::new(&cli.sections);
    let launcher = || {
        let launcher = Launcher::new(&cli.servers)?;
        report.version("etcd", &launcher.etcd);
        report.version("meridian", &launcher.meridian);
        anyhow::Ok(launcher)
    };
    match &cli.command {
        Command::Gateway(options) => gateway::run(options, cli.quick, &launcher()?, report).await?,
        Command::Relay(options) => relay::run(options, cli.quick, &launcher()?, report).await?,
        Command::Mirror(options) => mirror::run(options, cli.quick, &launcher()?, report).await?,
        Command::Query(options) => query::run(options, cli.quick, &launcher()?, report).await?,
        Command::Move(options) => moves::run(options, cli.quick, &launcher()?, report).await?,
        Command::Zookeeper(options) => {
            zookeeper::run(options, cli.quick, &launcher()?, report).await?
        }
        Command::Failover(options) => {
            failover::run(options, cli.quick, &launcher()?, report).await?
        }
        Command::Hostile(options) => hostile::run(options, cli.quick, &launcher()?, report).await?,
        Command::Nacos(options) => nacos::run(options, cli.quick, &launcher()?, report).await?,
        Command::Writes(options) => writes::run(options, cli.quick, &launcher()?, report).await,
        Command::CheckPerf => check_perf::run(&launcher()?, report).await?,
        Command::Idle => idle::run(cli.quick, &launcher()?, report).await?,
        Command::Storm => storm::run(cli.quick, &launcher()?, report).await?,
        Command::Archive(options) => archive::run(options, cli.quick, &launcher()?, report).await?,
        Command::Instructions(options) => instructions::run(options, &launcher()?, report).await?,
        Command::Scale(options) => scale::run(options, cli.quick, &launcher()?, report).await?,
        Command::Isolated(measurement) => return measurement.run().await,
        Command::Echo {
            listen,
            response_bytes,
        } => grpc::echo(*listen, *response_bytes).await?,
    }
    report.finish(cli.json.as_deref())
}
