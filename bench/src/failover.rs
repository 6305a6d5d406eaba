//! Compares synchronous mode and automatic failover with one etcd cluster that is stretched over three regions.

mod balancers;
mod deployment;
mod machine;
mod round_trips;

use std::{
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_testkit::wait::{TIMEOUT, eventually, within};
use meridian_tests::{
    installation::{Installation, REGIONS},
    leased::LeasedKeys,
    wan::{Gate, Port},
};
use serde_json::Value;

pub(crate) use self::balancers::Isolated;
use self::deployment::Deployment;
use crate::{
    delay::DelayProxy,
    grpc::Client,
    load::{Schedule, Throughput},
    measure::{CpuTimer, WakeUps, median},
    report::{BenchReport, Goal},
    servers::Launcher,
    workload::{Dataset, Operation, Workload},
};

const STRETCHED: &str = "stretched etcd";
const ASYNCHRONOUS: &str = "asynchronous";
const PROXY: &str = "grpc-proxy";
const ORIGINS: [&str; 2] = ["home region", "remote region"];
const KEYS: u64 = 1000;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The processes of each region. `us` is the home. The remote region is that of the standby in sync.
const SITE_PROCESSES: [[&str; 3]; 3] = [
    ["us etcd", "us hub", "us gateway"],
    ["eu etcd", "eu hub", "eu gateway"],
    ["ap etcd", "ap hub", "ap gateway"],
];

/// The name, operation and number of clients of each load.
const LOADS: [(&str, Operation, usize); 5] = [
    ("serializable get", Operation::GetSerializable, 1),
    ("linearizable get", Operation::GetLinearizable, 1),
    ("put", Operation::Put, 1),
    ("put", Operation::Put, 64),
    ("put", Operation::Put, 512),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Round-trip time between any two regions, in milliseconds.
    #[arg(long, default_value_t = 40)]
    rtt: u64,
    /// Mirror through the standbys' client ports instead of their peer ports.
    #[arg(long)]
    client_ports: bool,
    /// Draw the latencies of the section `load` into this SVG file.
    #[arg(long)]
    chart: Option<PathBuf>,
    /// How often to kill the home.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
    /// The leased keys at the time of a kill. There are also a twentieth as many leases of 10 s, which are being renewed.
    #[arg(long, default_value_t = 100_000)]
    leased_keys: usize,
}

struct Benchmark<'a> {
    launcher: &'a Launcher,
    report: &'a BenchReport,
    rtt: Duration,
    round: Duration,
    peer_ports: bool,
    leased_keys: usize,
}

struct Sample {
    load: Throughput,
    cpu_us: f64,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    launcher.check_installation_binary()?;
    let (round_ms, kills) = if quick {
        (500, 1)
    } else {
        (1500, options.kills.into())
    };
    let benchmark = Benchmark {
        launcher,
        report,
        rtt: Duration::from_millis(options.rtt),
        round: Duration::from_millis(round_ms),
        peer_ports: !options.client_ports,
        leased_keys: options.leased_keys / if quick { 100 } else { 1 },
    };
    report.section("load", benchmark.load()).await;
    if let Some(path) = &options.chart {
        let title = format!(
            "Median latency in ms, with regions {} ms apart",
            options.rtt
        );
        report.chart(path, &title, &["meridian", STRETCHED, PROXY])?;
    }
    report.section("round-trips", benchmark.round_trips()).await;
    report.section("local-reads", benchmark.local_reads()).await;
    report.section("kill", benchmark.kill(kills)).await;
    report
        .section("kill-machine", benchmark.kill_machine(kills))
        .await;
    report
        .section("balancers", benchmark.balancers(kills))
        .await;
    Ok(())
}

impl Benchmark<'_> {
    async fn load(&self) -> Result<()> {
        // Use `on_standby_loss = "wait"`. With "continue", an overloaded standby would make the writes asynchronous.
        let deployment = self.deployment("wait").await?;
        let sites = &deployment.sites;
        let remote = in_sync(&deployment.sites).await?;
        let synchronous = self.measure_sites("synchronous", sites, remote).await?;
        let local_read =
            round_trips::enable_local_reads(&deployment.sites, remote, "flags/").await?;
        drop(deployment);
        let asynchronous = self
            .measure_sites(ASYNCHRONOUS, &self.asynchronous_sites().await?.sites, 1)
            .await?;
        let (cluster, _wan) = self.launcher.stretched_cluster(self.rtt).await?;
        let servers = [0, 1].map(|n| (cluster.members[n].address, cluster.members[n].process.id()));
        let members: Vec<_> = ["leader", "follower 1", "follower 2"]
            .into_iter()
            .zip(cluster.pids())
            .collect();
        let stretched = self
            .measure(STRETCHED, servers, &members, async || Ok(()))
            .await?;
        drop(cluster);
        let proxied = self.measure_proxies().await?;

        for (n, (name, operation, clients, origin)) in cases().enumerate() {
            let systems = [
                ("meridian", &synchronous[n]),
                (ASYNCHRONOUS, &asynchronous[n]),
                (STRETCHED, &stretched[n]),
                (PROXY, &proxied[n]),
            ];
            let compare = |suffix: &str, unit, value: fn(&Sample) -> f64, goal| {
                let values = systems.map(|(system, sample)| (system, value(sample)));
                self.report
                    .compare(format!("{name}{suffix}"), unit, values, goal);
            };
            let latency = |sample: &Sample| sample.load.latency_ms.p50;
            let rate = |sample: &Sample| sample.load.per_second;
            match (operation, clients) {
                (Operation::Put, 1) => {
                    let limit = latency(&asynchronous[n]) + milliseconds(self.rtt);
                    compare(", p50", "ms", latency, Goal::AtMost(limit));
                }
                (Operation::Put, 64) => {
                    let limit = milliseconds(self.rtt) + 10.0;
                    compare(", median", "ms", latency, Goal::AtMost(limit));
                    compare("", "/s", rate, Goal::None);
                }
                (Operation::Put, _) => compare("", "/s", rate, Goal::AtLeastTimes(0.5, STRETCHED)),
                _ => compare(", p50", "ms", latency, Goal::None),
            }
            if (operation, origin) == (Operation::GetLinearizable, 1) {
                let peers = systems[2..]
                    .iter()
                    .map(|(system, sample)| (*system, latency(sample)));
                let values = peers.chain([("meridian", local_read)]);
                (self.report).compare(
                    format!("{name}, with local reads, p50"),
                    "ms",
                    values,
                    Goal::None,
                );
            }
            if operation == Operation::GetSerializable {
                compare(", CPU", "µs", |sample| sample.cpu_us, Goal::None);
            }
        }
        Ok(())
    }

    /// Measures a grpc-proxy in each region, in front of one member in the home region.
    async fn measure_proxies(&self) -> Result<Vec<Sample>> {
        let home = self.launcher.cluster(1, true).await?;
        let wan = DelayProxy::start(home.leader(), self.rtt)?;
        let near = self.launcher.grpc_proxy(home.leader()).await?;
        let far = self.launcher.grpc_proxy(wan.address()).await?;
        let servers = [&near, &far].map(|proxy| (proxy.address, proxy.process.id()));
        self.measure(PROXY, servers, &[], async || Ok(())).await
    }

    async fn measure_sites(
        &self,
        system: &str,
        sites: &Installation,
        remote: usize,
    ) -> Result<Vec<Sample>> {
        // Clients in the home region use the hub's own gateway.
        let hub = sites.site("us");
        let gateway = &sites.gateways[remote];
        let servers = [
            (hub.client_address(), hub.process.id()?),
            (gateway.client_address(), gateway.process.id()?),
        ];
        let catch_up = async || {
            sites
                .wait_for_revision(&sites.sites(), sites.write_marker("us").await?)
                .await
        };
        let names = SITE_PROCESSES.into_iter();
        let mut processes = Vec::new();
        for ((site, node), names) in sites.hubs.iter().zip(&sites.gateways).zip(names) {
            let pids = [
                sites.cluster(&site.region).pid(0)?,
                site.process.id()?,
                node.process.id()?,
            ];
            processes.extend(names.into_iter().zip(pids));
        }
        self.measure(system, servers, &processes, catch_up).await
    }

    /// Measures all [`cases`]. `servers` has the address and process id for each of the [`ORIGINS`].
    /// For the most writers, it also reports the CPU time and wake-ups per write of each of `processes`.
    async fn measure(
        &self,
        system: &str,
        servers: [(SocketAddr, u32); 2],
        processes: &[(&'static str, u32)],
        catch_up: impl AsyncFn() -> Result<()>,
    ) -> Result<Vec<Sample>> {
        let data = Dataset::new(KEYS);
        let mut samples = Vec::new();
        data.fill(&Client::connect(servers[0].0).await?).await?;
        for (name, operation, count, origin) in cases() {
            catch_up().await?;
            let (address, pid) = servers[origin];
            let clients = Client::connect_many(address, count.min(8)).await?;
            let mut workload = Workload::new(operation, data, &clients, count, &clients[0]).await?;
            workload.run(Schedule::Count(count as u64)).await?;
            let cpu = CpuTimer::start([pid])?;
            let timers = (processes.iter().copied())
                .chain([("clients and WAN", std::process::id())])
                .map(|(name, pid)| Ok((name, CpuTimer::start([pid])?)))
                .collect::<Result<Vec<_>>>()?;
            let woken = processes
                .iter()
                .map(|(_, pid)| WakeUps::start(*pid))
                .collect::<Result<Vec<_>>>()?;
            // Filling and draining the pipeline must be a small part of the round.
            let round = self.round * if count == 512 { 4 } else { 1 };
            let load = workload.run(Schedule::For(round)).await?;
            if count == 512 && !processes.is_empty() {
                let micros =
                    |(name, timer): &(_, CpuTimer)| Ok((*name, timer.micros_per(load.operations)?));
                let micros = timers.iter().map(micros).collect::<Result<Vec<_>>>()?;
                self.report
                    .compare(format!("{name}, CPU of {system}"), "µs", micros, Goal::None);
                let mut counts = Vec::new();
                for ((name, _), woken) in processes.iter().zip(woken) {
                    counts.push((*name, woken.per(load.operations)?));
                }
                self.report.compare(
                    format!("{name}, wake-ups of {system}"),
                    "",
                    counts,
                    Goal::None,
                );
            }
            self.report.detail(format!("{name}, {system}"), load);
            samples.push(Sample {
                load,
                cpu_us: cpu.micros_per(load.operations)?,
            });
        }
        Ok(samples)
    }

    async fn kill(&self, count: usize) -> Result<()> {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..count {
            ours.push(self.kill_home().await?);
            let (mut cluster, _wan) = self.launcher.stretched_cluster(self.rtt).await?;
            let client = Client::connect(cluster.members[1].address).await?;
            let killed = Instant::now();
            cluster.members[0].process.kill();
            theirs.push(first_write(&client, killed).await?);
        }
        let totals: Vec<_> = ours.iter().map(|parts| parts.iter().sum::<f64>()).collect();
        let systems = [("meridian", &totals), (STRETCHED, &theirs)];
        for (name, values) in [
            (
                "median",
                systems.map(|(system, ms)| (system, median(ms.iter().copied()))),
            ),
            (
                "worst",
                systems.map(|(system, ms)| (system, ms.iter().copied().fold(0.0, f64::max))),
            ),
        ] {
            self.report.compare(
                format!("kill to the first write, {name}"),
                "ms",
                values,
                Goal::AtMostTimes(2.5, STRETCHED),
            );
        }
        let parts = [
            "until a standby starts the failover",
            "until it is the home",
            "until the write succeeds",
        ];
        for (n, part) in parts.iter().enumerate() {
            let ms = median(ours.iter().map(|parts| parts[n]));
            self.report
                .value(format!("... {part}, median"), "ms", ms, Goal::None);
        }
        Ok(())
    }

    /// Kills everything in the home region. Returns the milliseconds of detection, promotion and reconnection.
    async fn kill_home(&self) -> Result<[f64; 3]> {
        let mut deployment = self.deployment("continue").await?;
        let sites = &mut deployment.sites;
        let client = Client::connect(sites.gateways[2].client_address()).await?;
        let remote = [sites.gateways[1].connect()?];
        let leased = LeasedKeys::start(&remote, self.leased_keys, self.leased_keys / 20).await?;
        sites
            .wait_for_revision(&sites.sites(), sites.write_marker("us").await?)
            .await?;
        in_sync(sites).await?;
        Client::connect(sites.site("us").client_address())
            .await?
            .put("bench/last", "x")
            .await?;
        let killed = Instant::now();
        sites.site("us").wan().gate(Port::Hub, Gate::Blackhole);
        sites.site_mut("us").process.kill();
        sites.cluster_mut("us").kill(0);
        sites.gateways[0].process.kill();

        let takeover = async {
            loop {
                for site in &sites.hubs[1..] {
                    let status = site.site_status().await?;
                    if status["stage"] == "leading" {
                        return anyhow::Ok((milliseconds(killed.elapsed()), status));
                    }
                }
                tokio::time::sleep(WRITE_INTERVAL / 2).await;
            }
        };
        let both = async { tokio::try_join!(first_write(&client, killed), takeover) };
        let result = within(TIMEOUT, "the failover", both).await.flatten();
        let (written, (leading, status)) = result.with_context(|| sites.log_tails())?;
        ensure!(
            client.get("bench/last").await?.count == 1,
            "an acknowledged write was lost"
        );
        // Longer than the TTL of the sessions.
        tokio::time::sleep(Duration::from_secs(12)).await;
        let expired = leased.check(&remote[0]).await?;
        ensure!(expired == 0, "{expired} sessions have expired");
        let steps = &status["moving"]["steps"];
        self.report
            .detail(format!("failover in {written:.0} ms"), steps);
        let last = steps
            .as_array()
            .and_then(|steps| steps.last())
            .unwrap_or(&Value::Null);
        let promotion = last["elapsed_ms"]
            .as_f64()
            .context("the new home reports no failover")?;
        let leading = leading.min(written);
        Ok([leading - promotion, promotion, written - leading])
    }

    async fn deployment(&self, on_standby_loss: &str) -> Result<Deployment> {
        let settings = format!("move.on_standby_loss = '{on_standby_loss}'");
        let deployment = Deployment::start(self.rtt, self.peer_ports, &settings).await?;
        in_sync(&deployment.sites).await?;
        Ok(deployment)
    }

    async fn asynchronous_sites(&self) -> Result<Deployment> {
        Deployment::start(self.rtt, self.peer_ports, "move.durability = 'home'").await
    }
}

/// Waits until a standby is in sync, and returns the index of its region.
async fn in_sync(sites: &Installation) -> Result<usize> {
    eventually(TIMEOUT, "a standby is in sync", || async {
        let status = sites.site("us").site_status().await?;
        let is_in_sync = |region: &&str| status["failover"]["in_sync"] == *region;
        REGIONS
            .iter()
            .position(is_in_sync)
            .with_context(|| status.to_string())
    })
    .await
}

/// Returns every combination of [`LOADS`] and [`ORIGINS`], as (name, operation, clients, index of the origin).
fn cases() -> impl Iterator<Item = (String, Operation, usize, usize)> {
    LOADS.into_iter().flat_map(|(name, operation, clients)| {
        [0, 1].map(|origin| {
            (
                format!("{name}, {clients} in flight, {}", ORIGINS[origin]),
                operation,
                clients,
                origin,
            )
        })
    })
}

/// Returns the milliseconds until a write succeeds. Attempts overlap, so that no client timeout affects the result.
pub(crate) async fn first_write(client: &Client, since: Instant) -> Result<f64> {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    let mut attempts = FuturesUnordered::new();
    loop {
        ensure!(
            since.elapsed() < TIMEOUT,
            "no write succeeded within {TIMEOUT:?}"
        );
        tokio::select! {
            _ = ticks.tick() => attempts.push(client.put("bench/first", "x")),
            Some(result) = attempts.next() => if result.is_ok() {
                return Ok(milliseconds(since.elapsed()));
            }
        }
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
