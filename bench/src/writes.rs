//! Compares the rates of writes through the Consul, Nacos and ZooKeeper frontends with those of the originals.
//!
//! The systems run one after the other, because even an idle one takes CPU time from the others.

mod clients;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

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

/// The samples of one system, by the kind of write.
type Samples = BTreeMap<&'static str, Sample>;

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
    let consul = async {
        let flags = "-server -bootstrap";
        let (process, [http, _]) = consul::start(launcher, &options.consul_bin, flags).await?;
        report.version("consul", &options.consul_bin);
        benchmark
            .measure_original::<ConsulWriter>(http, &[process.id()])
            .await
    };
    let nacos = async {
        let (address, pid) = options.nacos.server().context("--nacos is missing")?;
        benchmark
            .measure_original::<NacosWriter>(address, &[pid])
            .await
    };
    let zookeeper = async {
        let server = zookeeper::client::start(launcher, &options.class_path, 1, "").await?;
        let pids = [server.process.id()];
        benchmark
            .measure_original::<ZooKeeperWriter>(server.address, &pids)
            .await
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
        original: impl Future<Output = Result<Samples>>,
    ) -> Result<()> {
        let ours = self.measure_gateway::<W>(self.launcher).await?;
        let baseline = match &self.options.baseline {
            Some(binary) => {
                self.measure_gateway::<W>(&self.launcher.with_binary(binary)?)
                    .await?
            }
            None => Samples::new(),
        };
        let (mut theirs, mut with_standby) = (Samples::new(), Samples::new());
        if !self.options.gateway_only {
            self.report.progress(W::ORIGINAL);
            match original.await {
                Ok(samples) => theirs = samples,
                Err(error) => self
                    .report
                    .progress(format_args!("skipping {}: {error:#}", W::ORIGINAL)),
            }
            with_standby = self.measure_installation::<W>().await?;
        }
        for &(kind, goal) in self.kinds::<W>() {
            let row = |metric, unit, ours: &Samples, value: fn(&Sample) -> f64, goal| {
                let systems = [
                    ("meridian", ours),
                    (W::ORIGINAL, &theirs),
                    ("baseline", &baseline),
                ];
                let values = systems.map(|(name, samples)| Some((name, value(samples.get(kind)?))));
                let name = format!("{} {kind}{metric}", W::ORIGINAL);
                if ours.contains_key(kind) {
                    self.report
                        .compare(name, unit, values.into_iter().flatten(), goal);
                }
            };
            let goal = goal.map_or(Goal::None, |factor| Goal::AtLeastTimes(factor, W::ORIGINAL));
            row("", "/s", &ours, |sample| sample.per_second, goal);
            row(
                ", with a standby",
                "/s",
                &with_standby,
                |sample| sample.per_second,
                Goal::None,
            );
            row(", CPU", "µs", &ours, |sample| sample.cpu_micros, Goal::None);
            row(
                ", alone, p50",
                "ms",
                &ours,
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

    /// Measures a gateway in front of one etcd member.
    async fn measure_gateway<W: Writer>(&self, launcher: &Launcher) -> Result<Samples> {
        self.report.progress(launcher.meridian.display());
        let home = launcher.cluster(1, true).await?;
        let (address, tables) = W::frontend()?;
        let gateway = launcher.frontend(&home, &tables).await?;
        let pids: Vec<_> = home.pids().chain([gateway.id()]).collect();
        self.measure::<W>(address, &pids).await
    }

    /// Measures the home's machine of two sites and a witness, in synchronous mode.
    async fn measure_installation<W: Writer>(&self) -> Result<Samples> {
        self.report.progress("two sites and a witness");
        self.launcher.check_installation_binary()?;
        let sites = SITES.map(|region| Group::site(region, 1));
        let plan = Plan::new(&sites).with(Group::witness("ap")).without_tls();
        let mut installation = Installation::start(&plan).await?;
        let (address, tables) = W::frontend()?;
        installation.hubs[0].restart_with(&tables).await?;
        installation
            .wait_for_protection(&installation.hubs[0].id)
            .await?;
        let processes = installation_processes(&installation)?;
        let pids: Vec<_> = processes.into_iter().map(|(_, pid)| pid).collect();
        installation.explain(self.measure::<W>(address, &pids).await)
    }

    async fn measure<W: Writer>(&self, address: SocketAddr, pids: &[u32]) -> Result<Samples> {
        W::prepare(address).await?;
        let mut samples = Samples::new();
        for &(kind, _) in self.kinds::<W>() {
            samples.insert(kind, self.measure_kind::<W>(kind, address, pids).await?);
        }
        Ok(samples)
    }

    /// Like [`Self::measure`], but leaves out the kinds of writes that fail.
    async fn measure_original<W: Writer>(
        &self,
        address: SocketAddr,
        pids: &[u32],
    ) -> Result<Samples> {
        W::prepare(address).await?;
        let mut samples = Samples::new();
        for &(kind, _) in self.kinds::<W>() {
            match self.measure_kind::<W>(kind, address, pids).await {
                Ok(sample) => _ = samples.insert(kind, sample),
                Err(error) => self
                    .report
                    .detail(kind, format!("{} has failed: {error:#}", W::ORIGINAL)),
            }
        }
        Ok(samples)
    }

    async fn measure_kind<W: Writer>(
        &self,
        kind: &'static str,
        address: SocketAddr,
        pids: &[u32],
    ) -> Result<Sample> {
        let connect = |number| W::connect(address, number);
        let mut clients = try_join_all((0..CLIENTS).map(connect)).await?;
        let write = async |client: &mut W| client.write(kind).await.context(kind);
        let mut best = (0.0, 0.0);
        for _ in 0..ROUNDS {
            let cpu = CpuTimer::start(pids.iter().copied())?;
            let load = Schedule::For(self.round)
                .run_with(&mut clients, write)
                .await?;
            if load.per_second > best.0 {
                best = (load.per_second, cpu.micros_per(load.operations)?);
            }
        }
        let alone = Schedule::For(self.round)
            .run_with(&mut clients[..1], write)
            .await?;
        let sample = Sample {
            per_second: best.0,
            cpu_micros: best.1,
            alone_p50_ms: alone.latency_ms.p50,
        };
        self.report.detail(kind, sample);
        Ok(sample)
    }
}
