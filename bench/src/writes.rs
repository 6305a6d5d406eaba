//! Compares the rates of writes through the Consul, Nacos and ZooKeeper frontends with those of the originals.
//!
//! A machine's speed can change within a minute, so the systems take turns in each round. The exceptions run one after the
//! other: systems that go on working after a round, and the installation, which takes CPU time even when it is idle.

mod clients;

use std::{any::Any, collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use meridian_tests::installation::{Group, Installation, Plan, SITES};

use self::clients::{ConsulWriter, NacosWriter, Writer, ZooKeeperWriter};
use crate::{
    consul,
    load::Schedule,
    measure::CpuTimer,
    nacos,
    report::{BenchReport, Goal},
    servers::{Launcher, installation_processes},
    zookeeper,
};

const CLIENTS: usize = 64;

/// The best round counts, because the first ones warm up a JVM.
const ROUNDS: usize = 4;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Measure only these kinds of writes, such as `put,lock`.
    #[arg(long, value_delimiter = ',')]
    writes: Vec<String>,
    /// Leave out the original, and the installation with a standby.
    #[arg(long)]
    gateway_only: bool,
    /// Also measure this Meridian binary.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The Consul binary.
    #[arg(long, default_value = "consul")]
    consul_bin: PathBuf,
    /// The Java class path of ZooKeeper.
    #[arg(long, default_value = zookeeper::client::CLASS_PATH)]
    class_path: String,
    #[command(flatten)]
    nacos: nacos::Options,
}

#[derive(Clone, Copy, serde::Serialize)]
struct Sample {
    per_second: f64,
    /// Of all of the system's processes.
    cpu_micros: f64,
    alone_p50_ms: f64,
}

/// The best samples, by the system and the kind of write.
type Samples = BTreeMap<(&'static str, &'static str), Sample>;

/// A running system.
struct System {
    name: &'static str,
    address: SocketAddr,
    pids: Vec<u32>,
    /// Ends the processes when it is dropped.
    _owner: Box<dyn Any>,
}

struct Benchmark<'a> {
    options: &'a Options,
    launcher: &'a Launcher,
    report: &'a BenchReport,
    round: Duration,
}

pub(crate) async fn run(options: &Options, quick: bool, launcher: &Launcher, report: &BenchReport) {
    let benchmark = Benchmark {
        options,
        launcher,
        report,
        round: Duration::from_millis(if quick { 700 } else { 2000 }),
    };
    let original = |name, address, pid, owner: Box<dyn Any>| System {
        name,
        address,
        pids: vec![pid],
        _owner: owner,
    };
    let consul = async {
        let flags = "-server -bootstrap";
        let (process, [http, _]) = consul::start(launcher, &options.consul_bin, flags).await?;
        report.version("consul", &options.consul_bin);
        Ok(original(
            ConsulWriter::ORIGINAL,
            http,
            process.id(),
            Box::new(process),
        ))
    };
    let nacos = async {
        let (address, pid) = options.nacos.server().context("--nacos is missing")?;
        Ok(original(NacosWriter::ORIGINAL, address, pid, Box::new(())))
    };
    let zookeeper = async {
        let server = zookeeper::client::start(launcher, &options.class_path, 1, "").await?;
        Ok(original(
            ZooKeeperWriter::ORIGINAL,
            server.address,
            server.process.id(),
            Box::new(server),
        ))
    };
    report
        .section("consul", benchmark.compare::<ConsulWriter>(consul))
        .await;
    report
        .section("nacos", benchmark.compare::<NacosWriter>(nacos))
        .await;
    report
        .section("zookeeper", benchmark.compare::<ZooKeeperWriter>(zookeeper))
        .await;
}

impl Benchmark<'_> {
    async fn compare<W: Writer>(
        &self,
        original: impl Future<Output = Result<System>>,
    ) -> Result<()> {
        let mut samples = Samples::new();
        let mut running = Vec::new();
        let mut add = async |system: Option<System>| {
            let is_last = system.is_none();
            running.extend(system);
            if is_last || W::WORKS_AFTERWARDS {
                self.measure::<W>(&std::mem::take(&mut running), &mut samples)
                    .await?;
            }
            anyhow::Ok(())
        };
        add(Some(gateway::<W>("meridian", self.launcher).await?)).await?;
        let baseline = self
            .options
            .baseline
            .as_ref()
            .map(|binary| self.launcher.with_binary(binary))
            .transpose()?;
        if let Some(launcher) = &baseline {
            add(Some(gateway::<W>("baseline", launcher).await?)).await?;
        }
        if !self.options.gateway_only {
            match original.await {
                Ok(system) => add(Some(system)).await?,
                Err(error) => self
                    .report
                    .progress(format_args!("skipping {}: {error:#}", W::ORIGINAL)),
            }
        }
        add(None).await?;
        if !self.options.gateway_only {
            self.measure::<W>(&[installation::<W>(self.launcher).await?], &mut samples)
                .await?;
        }
        for &(kind, goal) in self.kinds::<W>() {
            let row = |metric, unit, ours, value: fn(&Sample) -> f64, goal| {
                let systems = [
                    ("meridian", ours),
                    (W::ORIGINAL, W::ORIGINAL),
                    ("baseline", "baseline"),
                ];
                let values = systems
                    .map(|(name, system)| Some((name, value(samples.get(&(system, kind))?))));
                let name = format!("{} {kind}{metric}", W::ORIGINAL);
                if values[0].is_some() {
                    self.report
                        .compare(name, unit, values.into_iter().flatten(), goal);
                }
            };
            let goal = goal.map_or(Goal::None, |factor| Goal::AtLeastTimes(factor, W::ORIGINAL));
            row("", "/s", "meridian", |sample| sample.per_second, goal);
            row(
                ", with a standby",
                "/s",
                "installation",
                |sample| sample.per_second,
                Goal::None,
            );
            row(
                ", CPU",
                "µs",
                "meridian",
                |sample| sample.cpu_micros,
                Goal::None,
            );
            row(
                ", alone, p50",
                "ms",
                "meridian",
                |sample| sample.alone_p50_ms,
                Goal::None,
            );
        }
        Ok(())
    }

    fn kinds<W: Writer>(&self) -> impl Iterator<Item = &'static (&'static str, Option<f64>)> {
        let chosen = &self.options.writes;
        (W::KINDS.iter())
            .filter(|(kind, _)| chosen.is_empty() || chosen.iter().any(|name| name == kind))
    }

    async fn measure<W: Writer>(&self, systems: &[System], samples: &mut Samples) -> Result<()> {
        for system in systems {
            W::prepare(system.address).await?;
        }
        for &(kind, _) in self.kinds::<W>() {
            let mut all_clients = Vec::new();
            for system in systems {
                let connect = |number| W::connect(system.address, number);
                all_clients.push(try_join_all((0..CLIENTS).map(connect)).await?);
            }
            for _ in 0..ROUNDS {
                for (system, clients) in systems.iter().zip(&mut all_clients) {
                    let round = self.round(kind, system, clients).await;
                    let round = round.with_context(|| format!("{kind} at {}", system.name))?;
                    self.report
                        .detail(format_args!("{kind}, {}", system.name), round);
                    let best = samples.entry((system.name, kind)).or_insert(round);
                    let alone_p50_ms = best.alone_p50_ms.min(round.alone_p50_ms);
                    if round.per_second > best.per_second {
                        *best = round;
                    }
                    best.alone_p50_ms = alone_p50_ms;
                }
            }
        }
        Ok(())
    }

    async fn round<W: Writer>(
        &self,
        kind: &str,
        system: &System,
        clients: &mut [W],
    ) -> Result<Sample> {
        let write = async |client: &mut W| client.write(kind).await;
        let cpu = CpuTimer::start(system.pids.iter().copied())?;
        let load = Schedule::For(self.round).run_with(clients, write).await?;
        let cpu_micros = cpu.micros_per(load.operations)?;
        let alone = Schedule::For(self.round / 8)
            .run_with(&mut clients[..1], write)
            .await?;
        Ok(Sample {
            per_second: load.per_second,
            cpu_micros,
            alone_p50_ms: alone.latency_ms.p50,
        })
    }
}

/// Starts a gateway in front of one etcd member.
async fn gateway<W: Writer>(name: &'static str, launcher: &Launcher) -> Result<System> {
    let home = launcher.cluster(1, true).await?;
    let (address, tables) = W::frontend()?;
    let gateway = launcher.frontend(&home, &tables).await?;
    Ok(System {
        name,
        address,
        pids: home.pids().chain([gateway.id()]).collect(),
        _owner: Box::new((gateway, home)),
    })
}

/// Starts two sites and a witness in synchronous mode. The home's machine serves the clients.
async fn installation<W: Writer>(launcher: &Launcher) -> Result<System> {
    launcher.check_installation_binary()?;
    let sites = SITES.map(|region| Group::site(region, 1));
    let plan = Plan::new(&sites).with(Group::witness("ap")).without_tls();
    let mut installation = Installation::start(&plan).await?;
    let (address, tables) = W::frontend()?;
    installation.hubs[0].restart_with(&tables).await?;
    installation
        .wait_for_protection(&installation.hubs[0].id)
        .await?;
    let processes = installation_processes(&installation)?;
    Ok(System {
        name: "installation",
        address,
        pids: processes.into_iter().map(|(_, pid)| pid).collect(),
        _owner: Box::new(installation),
    })
}
