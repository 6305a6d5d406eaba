//! Compares the Consul frontend with Consul: prepared queries, health, KV and DNS.
//!
//! Meridian runs three regions, and the nearest remote one is frozen. Consul has all instances in one datacenter.

use std::{
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use hickory_proto::{
    op::{Edns, Message, Query},
    rr::RecordType,
};
use meridian_testkit::{ports, process::Process};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use crate::{
    consul::{self, HttpClient},
    load::{Schedule, Throughput},
    measure::{CpuTimer, Latencies},
    report::{BenchReport, Goal},
    servers::{Launcher, endpoints},
};

const CLIENTS: usize = 16;
const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const NODES_PER_REGION: usize = 100;
const KV_KEYS: usize = 1000;
const STATIC_QUERIES: usize = 100;

/// Consul before 1.14 accepts at most 64.
const OPERATIONS_PER_TXN: usize = 60;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The Consul binary. Without one, only Meridian is measured.
    #[arg(long, default_value = "consul")]
    consul_bin: PathBuf,
    /// Seconds per measurement [default: 8, or 2 with --quick].
    #[arg(long)]
    seconds: Option<u64>,
}

struct Agent {
    name: &'static str,
    process: Process,
    http: SocketAddr,
    dns: SocketAddr,
}

#[derive(Serialize)]
struct Sample {
    one_client: Throughput,
    all_clients: Throughput,
    cpu_us: f64,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let (services, seconds) = if quick { (1000, 2) } else { (10_000, 8) };
    let duration = Duration::from_secs(options.seconds.unwrap_or(seconds));
    let home = launcher.cluster(1, true).await?;
    let mut agents = Vec::new();
    for region in REGIONS {
        let [http, dns] = ports::free()?;
        let tables = format!(
            "[home]\n{}[gateway.consul]\nhttp = '{http}'\ndns = '{dns}'",
            endpoints(home.addresses())
        );
        let process = launcher.gateway(region, &tables).await?.process;
        agents.push(Agent {
            name: "meridian",
            process,
            http,
            dns,
        });
    }
    let remote_regions = agents.split_off(1);
    match consul::start(launcher, &options.consul_bin, "-dev").await {
        Ok((process, [http, dns])) => {
            report.version("consul", &options.consul_bin);
            agents.push(Agent {
                name: "consul",
                process,
                http,
                dns,
            });
        }
        Err(error) => report.progress(format_args!(
            "skipping Consul (see --consul-bin): {error:#}"
        )),
    }
    for agent in &agents {
        report.progress(format_args!(
            "registering {services} services with {}",
            agent.name
        ));
        fill(agent, services).await?;
    }
    remote_regions[0]
        .process
        .signal(rustix::process::Signal::STOP)?;

    let a = Some(RecordType::A);
    let srv = Some(RecordType::SRV);
    for (name, pattern, count, record_type) in [
        (
            "execute, local",
            "/v1/query/static-#/execute?stale",
            STATIC_QUERIES,
            None,
        ),
        (
            "execute, failover",
            "/v1/query/far-#/execute?stale",
            services,
            None,
        ),
        (
            "execute, template",
            "/v1/query/near-#/execute?stale",
            services,
            None,
        ),
        (
            "health service",
            "/v1/health/service/svc-#?passing&stale",
            services,
            None,
        ),
        ("KV get", "/v1/kv/bench/k-#?stale", KV_KEYS, None),
        ("DNS A of a service", "svc-#.service.consul.", services, a),
        (
            "DNS SRV of a service",
            "svc-#.service.consul.",
            services,
            srv,
        ),
        ("DNS A of a query", "near-#.query.consul.", services, a),
        (
            "DNS A of a query, failover",
            "far-#.query.consul.",
            services,
            a,
        ),
    ] {
        let failover = name.ends_with("failover");
        let numbers = (0..count).filter(|n| is_remote_only(*n) == failover);
        let requests: Vec<_> = numbers
            .map(|n| pattern.replace('#', &n.to_string()))
            .collect();
        let mut samples = Vec::new();
        for agent in if failover { &agents[..1] } else { &agents } {
            let sample = match record_type {
                Some(record_type) => agent.measure_dns(&requests, record_type, duration).await?,
                None => agent.measure_http(&requests, duration).await?,
            };
            report.detail(format!("{name}, {}", agent.name), &sample);
            samples.push((agent.name, sample));
        }
        let row = |metric, unit, value: fn(&Sample) -> f64, goal| {
            report.compare(
                format!("{name}, {metric}"),
                unit,
                samples
                    .iter()
                    .map(|(agent, sample)| (*agent, value(sample))),
                goal,
            );
        };
        row(
            "p99",
            "ms",
            |sample| sample.one_client.latency_ms.p99,
            Goal::AtMostTimes(1.0, "consul"),
        );
        row(
            "CPU",
            "µs",
            |sample| sample.cpu_us,
            Goal::AtMostTimes(1.0 / 3.0, "consul"),
        );
        row(
            "throughput",
            "/s",
            |sample| sample.all_clients.per_second,
            Goal::None,
        );
    }
    let mut wake_ups = Vec::new();
    for agent in &agents {
        wake_ups.push((agent.name, agent.measure_wake_up(duration).await?));
    }
    report.compare(
        "blocking KV read, write to wake-up, p99",
        "ms",
        wake_ups,
        Goal::None,
    );
    Ok(())
}

impl Agent {
    async fn measure_http(&self, paths: &[String], duration: Duration) -> Result<Sample> {
        let clients = try_join_all((0..CLIENTS).map(|_| HttpClient::connect(self.http))).await?;
        self.measure(clients, duration, async |client| {
            let path = &paths[fastrand::usize(..paths.len())];
            let body = client.send("GET", path, "").await?.into_body();
            ensure!(body.len() > 150, "{path} returned no result: {body:?}");
            Ok(())
        })
        .await
    }

    async fn measure_dns(
        &self,
        names: &[String],
        record_type: RecordType,
        duration: Duration,
    ) -> Result<Sample> {
        let mut queries = Vec::new();
        for name in names {
            let mut message = Message::query();
            let mut edns = Edns::new();
            edns.set_max_payload(1232);
            message
                .add_query(Query::query(name.parse()?, record_type))
                .set_edns(edns);
            queries.push(message.to_vec()?);
        }
        let sockets = try_join_all((0..CLIENTS).map(|_| UdpSocket::bind("127.0.0.1:0"))).await?;
        self.measure(sockets, duration, async |socket| {
            let n = fastrand::usize(..queries.len());
            let mut header = [0; 12];
            socket.send_to(&queries[n], self.dns).await?;
            socket.recv(&mut header).await?;
            let id = &header[..2];
            let answer_count = &header[6..8];
            ensure!(
                queries[n].starts_with(id) && answer_count != [0, 0],
                "no answer for {}",
                names[n]
            );
            Ok(())
        })
        .await
    }

    async fn measure<C>(
        &self,
        mut clients: Vec<C>,
        duration: Duration,
        request: impl AsyncFn(&mut C) -> Result<()>,
    ) -> Result<Sample> {
        Schedule::For(Duration::from_millis(500))
            .run_with(&mut clients, &request)
            .await?;
        let one_client = Schedule::For(duration / 2)
            .run_with(&mut clients[..1], &request)
            .await?;
        let cpu = CpuTimer::start([self.process.id()])?;
        let all_clients = Schedule::For(duration)
            .run_with(&mut clients, &request)
            .await?;
        Ok(Sample {
            one_client,
            all_clients,
            cpu_us: cpu.micros_per(all_clients.operations)?,
        })
    }

    /// Returns the p99, in milliseconds, from the start of a write to the end of a blocking read.
    async fn measure_wake_up(&self, duration: Duration) -> Result<f64> {
        const KEY: &str = "/v1/kv/bench/k-0";
        let mut reader = HttpClient::connect(self.http).await?;
        let mut writer = HttpClient::connect(self.http).await?;
        let mut latencies = Latencies::default();
        let end = Instant::now() + duration;
        let mut response = reader.send("GET", KEY, "").await?;
        while Instant::now() < end {
            let path = format!(
                "{KEY}?stale&wait=20s&index={}",
                response.headers()["x-consul-index"].to_str()?
            );
            let read = async { anyhow::Ok((reader.send("GET", &path, "").await?, Instant::now())) };
            let write = async {
                // Let the read start waiting.
                tokio::time::sleep(Duration::from_millis(3)).await;
                let started = Instant::now();
                writer.send("PUT", KEY, &path).await.map(|_| started)
            };
            let ((changed, woken), started) = tokio::try_join!(read, write)?;
            ensure!(
                changed.body() != response.body(),
                "the read returned without a change"
            );
            latencies.record(woken.saturating_duration_since(started));
            response = changed;
        }
        Ok(latencies.percentiles().p99)
    }
}

/// One service in ten has no instance in `us`.
fn is_remote_only(service: usize) -> bool {
    service % 10 == 9
}

/// Registers `services` services with five instances each, and writes the keys and prepared queries.
async fn fill(agent: &Agent, services: usize) -> Result<()> {
    let mut client = HttpClient::connect(agent.http).await?;
    for (subnet, region) in REGIONS.into_iter().enumerate() {
        let node = |n| json!({"Node": {"Verb": "set", "Node": {"Node": format!("{region}-n{n}"), "Address": format!("10.{subnet}.0.{n}")}}});
        let mut operations: Vec<_> = (0..NODES_PER_REGION).map(node).collect();
        for service in 0..services {
            let placement = if is_remote_only(service) {
                ["eu", "eu", "ap", "ap", "ap"]
            } else {
                ["us", "us", "eu", "eu", "ap"]
            };
            operations.extend(
                (0..5)
                    .filter(|n| placement[*n] == region)
                    .flat_map(|n| instance(region, service, n)),
            );
        }
        let datacenter = if agent.name == "consul" { "us" } else { region };
        for txn in operations.chunks(OPERATIONS_PER_TXN) {
            client
                .send("PUT", &format!("/v1/txn?dc={datacenter}"), json!(txn))
                .await?;
        }
    }
    for key in 0..KV_KEYS {
        client
            .send("PUT", &format!("/v1/kv/bench/k-{key}"), "x".repeat(200))
            .await?;
    }
    let service =
        |name: &str| json!({"Service": name, "OnlyPassing": true, "Failover": {"NearestN": 2}});
    let templates = ["near-", "far-"].map(|prefix| {
        let template = json!({"Type": "name_prefix_match", "Regexp": format!("^{prefix}(.*)$")});
        json!({"Name": prefix, "Template": template, "Service": service("svc-${match(1)}")})
    });
    let queries = (0..STATIC_QUERIES)
        .map(|n| json!({"Name": format!("static-{n}"), "Service": service(&format!("svc-{n}"))}));
    for query in queries.chain(templates) {
        client.send("POST", "/v1/query", query).await?;
    }
    Ok(())
}

fn instance(region: &str, service: usize, n: usize) -> [Value; 2] {
    let name = format!("svc-{service}");
    let id = format!("svc-{service}-{n}");
    let node = format!("{region}-n{}", (service * 5 + n) % NODES_PER_REGION);
    [
        json!({"Service": {"Verb": "set", "Node": node, "Service": {
            "ID": id, "Service": name, "Port": 8000 + n, "Address": format!("10.9.{}.{}", service % 250, n + 1),
            "Tags": ["v1", "bench"], "Meta": {"version": "1.2.3"}}}}),
        json!({"Check": {"Verb": "set", "Check": {
            "Node": node, "CheckID": format!("service:{id}"), "Name": "alive", "Status": "passing",
            "ServiceID": id, "ServiceName": name}}}),
    ]
}
