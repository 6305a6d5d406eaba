//! Compares a gateway with etcd, grpc-proxy and an HTTP/2 echo server.
//!
//! The targets take turns within each round, so that noise affects all of them. The best rounds are compared.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Result;
use http::HeaderValue;
use meridian_etcd_api::{Method, authpb::Permission, etcdserverpb as pb};
use meridian_tests::plain_http;
use serde::Serialize;

use crate::{
    delay::DelayProxy,
    grpc::{Client, frame},
    load::{Schedule, Throughput},
    measure::{CpuTimer, median, resident_mib},
    report::{BenchReport, Goal},
    servers::{Cluster, Launcher, Server, endpoints},
    workload::{Dataset, Operation, Workload},
};

const CONNECTIONS: usize = 8;
const IN_FLIGHT: usize = 64;
const PASSWORD: &str = "bench";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds per measurement [default: 5, or 2 with --quick].
    #[arg(long)]
    rounds: Option<usize>,
    /// Another Meridian binary to compare with, such as a build from before a change.
    #[arg(long)]
    baseline: Option<PathBuf>,
}

struct Target {
    name: &'static str,
    address: SocketAddr,
    pid: u32,
    token: Option<HeaderValue>,
    _server: Option<Server>,
}

impl Target {
    fn new(name: &'static str, server: Server) -> Self {
        Self {
            name,
            address: server.address,
            pid: server.process.id(),
            token: None,
            _server: Some(server),
        }
    }
}

/// One round of one target. CPU time is per operation.
#[derive(Serialize)]
struct Sample {
    #[serde(flatten)]
    load: Throughput,
    cpu_us: f64,
    home_cpu_us: f64,
    home_reads_per_second: f64,
    resident_mib: f64,
}

/// All rounds, by target.
struct Samples(BTreeMap<&'static str, Vec<Sample>>);

impl Samples {
    fn best(&self, value: fn(&Sample) -> f64) -> impl Iterator<Item = (&'static str, f64)> {
        self.0.iter().map(move |(name, rounds)| {
            (
                *name,
                rounds.iter().map(value).fold(f64::INFINITY, f64::min),
            )
        })
    }

    fn cpu(&self) -> impl Iterator<Item = (&'static str, f64)> {
        self.best(|sample| sample.cpu_us)
    }
}

struct Benchmark<'a> {
    options: &'a Options,
    quick: bool,
    launcher: &'a Launcher,
    baseline: Option<Launcher>,
    report: &'a BenchReport,
    data: Dataset,
    home: Cluster,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let baseline = options
        .baseline
        .as_deref()
        .map(|binary| launcher.with_binary(binary))
        .transpose()?;
    let home = launcher.cluster(3, true).await?;
    let data = Dataset::new(100_000);
    data.fill(&home.client).await?;
    let benchmark = Benchmark {
        options,
        quick,
        launcher,
        baseline,
        report,
        data,
        home,
    };
    report.section("reads", benchmark.reads()).await;
    report.section("watch", benchmark.watch()).await;
    report.section("wan", benchmark.wan()).await;
    report.section("puts", benchmark.puts()).await;
    report.section("auth", benchmark.auth()).await;
    Ok(())
}

impl Benchmark<'_> {
    async fn reads(&self) -> Result<()> {
        let get_goals = [
            (1.0 / 3.0, "etcd"),
            (1.0 / 7.0, "grpc-proxy"),
            (1.3, "h2-echo"),
        ];
        for (name, operation, keys, goals) in [
            (
                "serializable get",
                Operation::GetSerializable,
                1,
                &get_goals[..],
            ),
            ("range of 100", Operation::Range100, 100, &[(0.25, "etcd")]),
        ] {
            let mut targets = self.targets(self.home.leader()).await?;
            let request = frame(&self.data.range(0, keys, true));
            let mut bytes = 0;
            self.home
                .client
                .send(Method::KvRange, request, |chunk| bytes += chunk.len())
                .await?;
            targets.push(Target::new("h2-echo", self.launcher.echo(bytes).await?));
            let samples = self
                .rounds(name, &targets, operation, IN_FLIGHT, None)
                .await?;
            for &(factor, peer) in goals {
                self.report.compare(
                    format!("{name}, CPU"),
                    "µs",
                    samples.cpu(),
                    Goal::AtMostTimes(factor, peer),
                );
            }
        }
        Ok(())
    }

    async fn watch(&self) -> Result<()> {
        let mut targets = self.targets(self.home.leader()).await?;
        // Watch a follower, so that etcd's CPU time excludes most of the write path.
        for target in targets.iter_mut().filter(|target| target.name == "etcd") {
            let follower = &self.home.members[1];
            (target.address, target.pid) = (follower.address, follower.process.id());
        }
        let samples = self
            .rounds("watch", &targets, Operation::Watch, 200, Some(300.0))
            .await?;
        for peer in ["etcd", "grpc-proxy"] {
            self.report.compare(
                "watch event, 200 watchers, CPU",
                "µs",
                samples.cpu(),
                Goal::AtMostTimes(1.0 / 6.0, peer),
            );
        }
        Ok(())
    }

    async fn wan(&self) -> Result<()> {
        let wan = DelayProxy::start(self.home.leader(), Duration::from_millis(80))?;
        let targets = self.targets(wan.address()).await?;
        for in_flight in [IN_FLIGHT, 1000] {
            let name = format!("linearizable get at 80 ms RTT, {in_flight} in flight");
            let samples = self
                .rounds(&name, &targets, Operation::GetLinearizable, in_flight, None)
                .await?;
            let latency = samples.best(|sample| sample.load.latency_ms.p50);
            self.report.compare(
                format!("{name}, p50"),
                "ms",
                latency,
                Goal::AtMostTimes(1.025, "etcd"),
            );
            let reads = samples.best(|sample| sample.home_reads_per_second);
            self.report.compare(
                format!("{name}, reads at the home"),
                "/s",
                reads,
                Goal::AtMost(200.0),
            );
        }
        Ok(())
    }

    async fn puts(&self) -> Result<()> {
        let mut targets = self.targets(self.home.leader()).await?;
        // No proxy can add less latency than one that only copies bytes.
        let copying = self
            .launcher
            .etcd_proxy("gateway start", self.home.leader());
        targets.push(Target::new("tcp-proxy", copying.await?));
        for (name, rate) in [("put, 200/s", Some(200.0)), ("put, 64 in flight", None)] {
            let mut samples = self
                .rounds(name, &targets, Operation::Put, IN_FLIGHT, rate)
                .await?;
            if rate.is_none() {
                self.report.compare(
                    format!("{name}, CPU"),
                    "µs",
                    samples.cpu(),
                    Goal::AtMostTimes(2.0 / 3.0, "grpc-proxy"),
                );
            }
            if let Some(direct) = samples.0.remove("etcd")
                && rate.is_some()
            {
                let difference =
                    |(a, b): (&Sample, &Sample)| a.load.latency_ms.p50 - b.load.latency_ms.p50;
                let added = samples.0.iter().map(|(name, rounds)| {
                    (*name, median(rounds.iter().zip(&direct).map(difference)))
                });
                self.report.compare(
                    format!("{name}, added p50"),
                    "ms",
                    added,
                    Goal::AtMostTimes(0.5, "grpc-proxy"),
                );
            }
        }
        Ok(())
    }

    /// Leaves authentication enabled on the home.
    async fn auth(&self) -> Result<()> {
        let file = self.launcher.new_dir("auth")?.join("password");
        fs::write(&file, PASSWORD)?;
        let home = format!(
            "[home]\n{}user = 'root'\npassword_file = {file:?}",
            endpoints([self.home.leader()])
        );
        let mut target = [Target::new(
            "anonymous",
            self.launcher.gateway("us", &home).await?,
        )];
        let reads = [
            ("serializable get", Operation::GetSerializable),
            ("linearizable get", Operation::GetLinearizable),
        ];
        let mut anonymous = Vec::new();
        for (name, operation) in reads {
            anonymous.push(
                self.rounds(name, &target, operation, IN_FLIGHT, None)
                    .await?,
            );
        }
        target[0].token = Some(enable_auth(&Client::connect(target[0].address).await?).await?);
        target[0].name = "meridian";
        for ((name, operation), mut samples) in reads.into_iter().zip(anonymous) {
            samples.0.extend(
                self.rounds(name, &target, operation, IN_FLIGHT, None)
                    .await?
                    .0,
            );
            let cpu = samples.best(|sample| sample.cpu_us + sample.home_cpu_us);
            self.report.compare(
                format!("authenticated {name}, CPU including the home"),
                "µs",
                cpu,
                Goal::AtMostTimes(1.25, "anonymous"),
            );
        }
        Ok(())
    }

    /// Starts the systems in front of the leader, which is reachable at `home`.
    async fn targets(&self, home: SocketAddr) -> Result<Vec<Target>> {
        let etcd = Target {
            name: "etcd",
            address: home,
            pid: self.home.members[0].process.id(),
            token: None,
            _server: None,
        };
        let mut targets = vec![
            etcd,
            Target::new("grpc-proxy", self.launcher.grpc_proxy(home).await?),
            Target::new("meridian", self.launcher.direct_gateway(home).await?),
        ];
        if let Some(launcher) = &self.baseline {
            let gateway = launcher.direct_gateway(home).await?;
            targets.push(Target::new("baseline", gateway));
        }
        Ok(targets)
    }

    async fn rounds(
        &self,
        name: &str,
        targets: &[Target],
        operation: Operation,
        in_flight: usize,
        rate: Option<f64>,
    ) -> Result<Samples> {
        let (rounds, warm_up_ms, run_ms) = if self.quick {
            (2, 500, 1500)
        } else {
            (5, 1000, 4000)
        };
        let schedule = |ms| Schedule::new(rate, Duration::from_millis(ms));
        let mut samples = Samples(BTreeMap::new());
        for target in (0..self.options.rounds.unwrap_or(rounds)).flat_map(|_| targets) {
            let mut clients = Client::connect_many(target.address, CONNECTIONS).await?;
            clients
                .iter_mut()
                .for_each(|client| client.token.clone_from(&target.token));
            let mut workload =
                Workload::new(operation, self.data, &clients, in_flight, &self.home.client).await?;
            workload.run(schedule(warm_up_ms)).await?;
            let reads_before = self.home_reads().await?;
            let started = Instant::now();
            let cpu = CpuTimer::start([target.pid])?;
            let home_cpu = CpuTimer::start(self.home.pids())?;
            let load = workload.run(schedule(run_ms)).await?;
            let sample = Sample {
                load,
                cpu_us: cpu.micros_per(load.operations)?,
                home_cpu_us: home_cpu.micros_per(load.operations)?,
                home_reads_per_second: (self.home_reads().await? - reads_before)
                    / started.elapsed().as_secs_f64(),
                resident_mib: resident_mib(target.pid)?,
            };
            self.report
                .detail(format!("{name}, {}", target.name), &sample);
            samples.0.entry(target.name).or_default().push(sample);
        }
        Ok(samples)
    }

    /// Returns the number of Range calls that the home has served, from etcd's metrics.
    async fn home_reads(&self) -> Result<f64> {
        let mut calls = 0.0;
        for address in self.home.addresses() {
            for line in str::from_utf8(&plain_http::get(address, "/metrics").await?.body)?.lines() {
                if line.starts_with("grpc_server_handled_total{")
                    && line.contains("grpc_method=\"Range\"")
                {
                    calls += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
                }
            }
        }
        Ok(calls)
    }
}

/// Enables authentication and returns the token of a user who may only read.
async fn enable_auth(client: &Client) -> Result<HeaderValue> {
    for name in ["root", "reader"] {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        let grant = pb::AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        };
        client
            .call::<()>(
                Method::AuthRoleAdd,
                &pb::AuthRoleAddRequest { name: name.into() },
            )
            .await?;
        client.call::<()>(Method::AuthUserAdd, &user).await?;
        client.call::<()>(Method::AuthUserGrantRole, &grant).await?;
    }
    let read = Permission {
        key: "!".into(),
        range_end: "~".into(),
        ..Default::default()
    };
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: "reader".into(),
        perm: Some(read),
    };
    client
        .call::<()>(Method::AuthRoleGrantPermission, &grant)
        .await?;
    client.call::<()>(Method::AuthEnable, &()).await?;
    let login = pb::AuthenticateRequest {
        name: "reader".into(),
        password: PASSWORD.into(),
    };
    let response: pb::AuthenticateResponse = client.call(Method::AuthAuthenticate, &login).await?;
    Ok(response.token.parse()?)
}
