//! Compares the Nacos frontend with a Nacos server, if one is given.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_tests::nacos::{Connection, Nacos, named};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    load::Schedule,
    measure::{CpuTimer, median, resident_mib},
    report::{BenchReport, Goal},
    servers::Launcher,
};

/// Each client registers this many instances, and each service has as many.
const INSTANCES_EACH: usize = 10;
const CONFIGS: usize = 1000;
const CONFIG_BYTES: usize = 1000;
const IN_FLIGHT: usize = 64;
const REGISTRATIONS_IN_FLIGHT: usize = 256;
const ROUNDS: u16 = 7;

/// Long enough for the work that either server does after its responses.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// After 20 s of silence Nacos probes a client, and under load it misses the responses.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(8);

const A_THIRD: Goal = Goal::AtMostTimes(1.0 / 3.0, "nacos");
const A_QUARTER: Goal = Goal::AtMostTimes(0.25, "nacos");

#[derive(clap::Args)]
#[group(id = "nacos-server")]
pub(crate) struct Options {
    /// The HTTP address of an empty Nacos server on this machine, without authentication. Its port must not be
    /// 8848, which the gateway uses.
    #[arg(long, requires = "nacos_pid")]
    nacos: Option<SocketAddr>,
    /// Its process id.
    #[arg(long, requires = "nacos")]
    nacos_pid: Option<u32>,
}

impl Options {
    /// Returns the address and the process id of the Nacos server.
    pub(crate) fn server(&self) -> Option<(SocketAddr, u32)> {
        self.nacos.zip(self.nacos_pid)
    }
}

/// Returns the settings of a gateway at `nacos` for clients that all have one address.
pub(crate) fn frontend(nacos: Nacos) -> String {
    format!(
        "{}[gateway.limits]\nconnections = {{ per_client = 32768, total = 32768 }}\nwatches = {{ per_client = 1048576, total = 1048576 }}\n\
         streams = {{ per_client = 32768, total = 32768 }}\n",
        nacos.settings()
    )
}

/// The name, unit, goal and value of each measurement of one system.
type Results = Vec<(String, &'static str, Goal, f64)>;

struct Benchmark<'a> {
    report: &'a BenchReport,
    /// Each has a connection, and is a subscriber and a listener.
    clients: usize,
    round: Duration,
    last_health_check: Cell<Instant>,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    meridian_runtime::os::raise_open_files_limit();
    let benchmark = Benchmark {
        report,
        clients: if quick { 1000 } else { 10_000 },
        round: Duration::from_millis(if quick { 500 } else { 3000 }),
        last_health_check: Cell::new(Instant::now()),
    };
    let ours = {
        let home = launcher.cluster(1, true).await?;
        let nacos = Nacos::free()?;
        let gateway = launcher.frontend(&home, &frontend(nacos)).await?;
        let pids: Vec<_> = [gateway.id()].into_iter().chain(home.pids()).collect();
        benchmark.measure(nacos, &pids).await?
    };
    let theirs = match options.server() {
        Some((address, pid)) => benchmark.measure(Nacos::at(address), &[pid]).await?,
        None => Results::new(),
    };
    for (n, (name, unit, goal, value)) in ours.into_iter().enumerate() {
        let peer = theirs.get(n).map(|(.., value)| ("nacos", *value));
        report.compare(
            name,
            unit,
            [("meridian", value)].into_iter().chain(peer),
            goal,
        );
    }
    Ok(())
}

impl Benchmark<'_> {
    /// The first of `pids` is the server, and the others store its data.
    async fn measure(&self, nacos: Nacos, pids: &[u32]) -> Result<Results> {
        let mut results = Results::new();
        self.report
            .detail("MiB without clients", resident_mib(pids[0])?);
        let clients = RefCell::new(Vec::new());
        let connect = async |_| {
            nacos
                .connect()
                .await
                .map(|client| clients.borrow_mut().push(client))
        };
        Schedule::Count(self.clients as u64)
            .run(IN_FLIGHT, connect)
            .await?;
        let mut clients = clients.into_inner();
        self.report
            .detail("MiB with the connections", resident_mib(pids[0])?);
        self.register(&clients, pids, &mut results).await?;
        self.report
            .detail("MiB with the instances", resident_mib(pids[0])?);

        let content = "key=value\n".repeat(CONFIG_BYTES / 10);
        // Concurrent writes run into lock timeouts in Nacos' embedded database.
        for n in 0..CONFIGS {
            self.keep_alive(&clients).await?;
            clients[0].publish(&format!("name-{n}"), &content).await?;
        }
        sleep(SETTLE_TIME).await;
        for (name, kind, count) in [
            ("query", "ServiceQueryRequest", self.clients),
            ("config read", "ConfigQueryRequest", CONFIGS),
        ] {
            let requests: Vec<_> = (0..count)
                .map(|n| named(&format!("name-{n}"), json!({})))
                .collect();
            let read = async |client: &mut Connection| {
                let response = client
                    .exchange(kind, &requests[fastrand::usize(..count)])
                    .await?;
                ensure!(response.len() > CONFIG_BYTES, "{response:?}");
                Ok(())
            };
            // The best round counts, because the first ones warm up the JVM.
            let mut least = f64::INFINITY;
            for _ in 0..ROUNDS {
                self.keep_alive(&clients).await?;
                let cpu = CpuTimer::start(pids.iter().copied())?;
                let load = Schedule::For(self.round)
                    .run_with(&mut clients[..IN_FLIGHT], read)
                    .await?;
                least = least.min(cpu.micros_per(load.operations)?);
                self.report.detail(name, load);
            }
            results.push((format!("{name}, CPU"), "µs", A_THIRD, least));
        }

        for (name, count) in [("name-1", self.clients / 10), ("name-0", self.clients)] {
            self.notify(&mut clients, count, nacos, name, &mut results)
                .await?;
        }
        results.push((
            "resident memory".to_owned(),
            "MiB",
            A_QUARTER,
            resident_mib(pids[0])?,
        ));
        let all = pids
            .iter()
            .copied()
            .map(resident_mib)
            .sum::<Result<f64>>()?;
        results.push((
            "resident memory, including etcd".to_owned(),
            "MiB",
            Goal::None,
            all,
        ));
        Ok(results)
    }

    /// Measures the second half of the registrations.
    async fn register(
        &self,
        clients: &[Connection],
        pids: &[u32],
        results: &mut Results,
    ) -> Result<()> {
        let half = self.clients * INSTANCES_EACH / 2;
        for first in [0, half] {
            let register = async |n: usize| {
                let client = (first + n) % self.clients;
                let service = (client + (first + n) / self.clients) % self.clients;
                clients[client]
                    .register(&format!("name-{service}"), client as u16)
                    .await
            };
            let own = CpuTimer::start([pids[0]])?;
            let all = CpuTimer::start(pids.iter().copied())?;
            let load = Schedule::Count(half as u64)
                .run(REGISTRATIONS_IN_FLIGHT, register)
                .await?;
            sleep(SETTLE_TIME).await;
            self.report.detail("registration", load);
            if first > 0 {
                results.push((
                    "registrations".to_owned(),
                    "/s",
                    Goal::None,
                    load.per_second,
                ));
                results.push((
                    "registration, CPU".to_owned(),
                    "µs",
                    A_THIRD,
                    own.micros_per(load.operations)?,
                ));
                results.push((
                    "registration, CPU including etcd".to_owned(),
                    "µs",
                    Goal::None,
                    all.micros_per(load.operations)?,
                ));
            }
        }
        Ok(())
    }

    /// Sends the health checks of real clients, between two measurements.
    async fn keep_alive(&self, clients: &[Connection]) -> Result<()> {
        if self.last_health_check.get().elapsed() >= HEALTH_CHECK_INTERVAL {
            let check = async |n: usize| {
                clients[n]
                    .exchange("HealthCheckRequest", &json!({}))
                    .await
                    .map(drop)
            };
            Schedule::Count(clients.len() as u64)
                .run(IN_FLIGHT, check)
                .await?;
            self.last_health_check.set(Instant::now());
        }
        Ok(())
    }

    /// Measures the time from a request until `count` of the clients have their push.
    async fn notify(
        &self,
        clients: &mut [Connection],
        count: usize,
        nacos: Nacos,
        name: &str,
        results: &mut Results,
    ) -> Result<()> {
        let subscribe = async |n: usize| {
            clients[n].subscribe(name).await?;
            clients[n].listen(name).await
        };
        Schedule::Count(count as u64)
            .run(IN_FLIGHT, subscribe)
            .await?;
        let mut writers = Vec::new();
        for audience in ["subscribers", "listeners"] {
            let mut millis = Vec::new();
            for port in 50_000..50_000 + ROUNDS {
                self.keep_alive(clients).await?;
                let writer = nacos.connect().await?;
                sleep(SETTLE_TIME).await;
                let started = Instant::now();
                let expected = if audience == "subscribers" {
                    writer.register(name, port).await?;
                    format!("#{port}#")
                } else {
                    writer.publish(name, &port.to_string()).await?;
                    "dataId".to_owned()
                };
                for client in &mut clients[..count] {
                    while !str::from_utf8(&client.next_push().await?.json)
                        .is_ok_and(|json| json.contains(&expected) && json.contains(name))
                    {
                    }
                }
                millis.push(started.elapsed().as_secs_f64() * 1e3);
                writers.push(writer);
            }
            self.report.detail(audience, &millis);
            results.push((
                format!("a change reaches {count} {audience}"),
                "ms",
                if audience == "subscribers" {
                    A_QUARTER
                } else {
                    Goal::AtMost(100.0)
                },
                median(millis),
            ));
        }
        Ok(())
    }
}
