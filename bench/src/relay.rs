//! Measures the traffic, CPU time and latency of sending the log to another region.
//!
//! A consumer is a receiver of the log in that region: a gateway, a grpc-proxy or a direct watch.
//!
//! Fifty gateway processes do not fit on two cores. Most consumers therefore run inside the benchmark: they
//! receive and decode the log, but have no replica. Latency counts from the home's acknowledgement of a write.

pub(crate) mod objects;

use std::{
    cell::RefCell,
    fs,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use futures_util::StreamExt;
use meridian_keyspace::Revision;
use meridian_link::{Congestion, Endpoint, LinkConfig, NodeName, StreamKind, WINDOW_BYTES};
use meridian_relay::{
    Node, NodeConfig,
    wire::{LogReply, SubscribeRequest},
};
use meridian_revlog::BatchReader;
use meridian_runtime::TaskGroup;
use meridian_testkit::wait::{TIMEOUT, eventually};
use meridian_tests::{
    installation::{HUB_PORT, Installation, Machine, RELAY_PORT},
    wan::{Conditions, TcpWan},
};
use serde::Serialize;
use serde_json::json;

use self::objects::{Objects, PREFIX};
use crate::{
    grpc::{Client, Task, spawn},
    load::Schedule,
    measure::{Arrivals, CpuTimer, Delivery, Times, median},
    report::{BenchReport, Goal},
    servers::{Cluster, HubWan, Launcher, Server},
};

const RTT: Duration = Duration::from_millis(80);
const PROXIES_MAX: usize = 10;
const PROXIES: &str = "grpc-proxies";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Numbers of consumers to measure [default: 1,10,50, or 1,10 with --quick].
    #[arg(long, value_delimiter = ',')]
    consumers: Option<Vec<usize>>,
    /// Writes per second.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
    /// Number of objects that are updated.
    #[arg(long, default_value_t = 1000)]
    objects: usize,
    /// Length of a measurement [default: 10s, or 3s with --quick].
    #[arg(long)]
    duration: Option<humantime::Duration>,
    /// Number of subscribers in the fan-out section.
    #[arg(long, default_value_t = 1000)]
    subscribers: usize,
    /// Congestion controller of the hub and the gateway processes, as in `link.congestion`.
    #[arg(long, default_value = "cubic")]
    congestion: String,
    /// Skip grpc-proxy and direct watches.
    #[arg(long)]
    no_peers: bool,
}

/// The consumers in one region, and the processes and tasks behind them.
struct Region {
    arrivals: Vec<Arrivals>,
    gateways: Vec<Machine>,
    proxies: Vec<Server>,
    readers: Vec<Task>,
    tasks: TaskGroup,
}

impl Region {
    fn new() -> Self {
        Self {
            arrivals: Vec::new(),
            gateways: Vec::new(),
            proxies: Vec::new(),
            readers: Vec::new(),
            tasks: TaskGroup::root("region"),
        }
    }

    fn add_consumer(&mut self) -> Arrivals {
        let arrivals = Arrivals::default();
        self.arrivals.push(arrivals.clone());
        arrivals
    }

    async fn watch(&mut self, address: SocketAddr) -> Result<()> {
        let client = Client::connect(address).await?;
        let arrivals = self.add_consumer();
        self.readers.push(
            client
                .watch(PREFIX, 1, move |event| arrivals.record(event.revision()))
                .await?,
        );
        Ok(())
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.tasks.token().cancel();
    }
}

#[derive(Serialize)]
struct Sample {
    bytes_per_revision: f64,
    idle_bytes_per_second: f64,
    steady: Delivery,
    burst: Delivery,
    burst_per_second: f64,
}

struct Benchmark<'a> {
    options: &'a Options,
    launcher: &'a Launcher,
    report: &'a BenchReport,
    duration: Duration,
}

/// An etcd cluster and the objects in it.
struct Home {
    cluster: Cluster,
    objects: RefCell<Objects>,
}

/// An installation with one hub. Each needs a cluster of its own.
struct Hub {
    installation: Installation,
    home: Home,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let (seconds, counts) = if quick {
        (3, vec![1, 10])
    } else {
        (10, vec![1, 10, 50])
    };
    let counts = options.consumers.as_ref().unwrap_or(&counts);
    let benchmark = Benchmark {
        options,
        launcher,
        report,
        duration: options
            .duration
            .map_or(Duration::from_secs(seconds), Into::into),
    };
    report
        .section("consumers", benchmark.consumers(counts))
        .await;
    report.section("hub-cpu", benchmark.hub_cpu(counts)).await;
    report.section("hop", benchmark.hop()).await;
    report.section("fan-out", benchmark.fan_out()).await;
    Ok(())
}

impl Benchmark<'_> {
    async fn consumers(&self, counts: &[usize]) -> Result<()> {
        for &count in counts {
            let mut samples = vec![("meridian", self.through_delegate(count).await?)];
            if !self.options.no_peers {
                samples.push(("direct watches", self.through_grpc(count, false).await?));
                if count <= PROXIES_MAX {
                    samples.push((PROXIES, self.through_grpc(count, true).await?));
                }
            }
            for (name, sample) in &samples {
                self.report
                    .detail(format!("{count} consumers, {name}"), sample);
            }
            let row = |metric, unit, value: fn(&Sample) -> f64, goal| {
                let values = samples.iter().map(|(name, sample)| (*name, value(sample)));
                self.report
                    .compare(format!("{count} consumers, {metric}"), unit, values, goal);
            };
            let goal = if count == PROXIES_MAX {
                Goal::AtMostTimes(1.0 / 40.0, PROXIES)
            } else {
                Goal::None
            };
            row(
                "WAN bytes per revision",
                "B",
                |sample| sample.bytes_per_revision,
                goal,
            );
            row(
                "p99 at 80 ms RTT",
                "ms",
                |sample| sample.steady.latency_ms.p99,
                Goal::AtMost(0.7e3 * RTT.as_secs_f64()),
            );
            row(
                "missing or duplicate",
                "rev",
                |sample| sample.steady.errors() + sample.burst.errors(),
                Goal::AtMost(0.0),
            );
        }
        Ok(())
    }

    async fn through_delegate(&self, count: usize) -> Result<Sample> {
        let mut hub = self.hub().await?;
        let machines = hub.join("eu", count).await?;
        let wan = HubWan::start(&mut hub.installation, RTT).await?;
        let region = hub.region(machines, PROCESSES_MAX).await?;
        self.sample(&hub.home, &region.arrivals, || {
            wan.links.forward().sent.wire_bytes + wan.links.reverse().sent.wire_bytes
        })
        .await
    }

    async fn through_grpc(&self, count: usize, use_proxies: bool) -> Result<Sample> {
        let home = self.home().await?;
        let wan = TcpWan::start(home.cluster.leader()).await?;
        let mut region = Region::new();
        wan.set(Conditions::half_of(RTT));
        for _ in 0..count {
            if use_proxies {
                region
                    .proxies
                    .push(self.launcher.grpc_proxy(wan.address()).await?);
            }
            region
                .watch(
                    region
                        .proxies
                        .last()
                        .map_or(wan.address(), |proxy| proxy.address),
                )
                .await?;
        }
        self.sample(&home, &region.arrivals, || {
            wan.forward().sent.wire_bytes + wan.reverse().sent.wire_bytes
        })
        .await
    }

    /// Measures steady writes, then a burst, then an idle period.
    async fn sample(
        &self,
        home: &Home,
        consumers: &[Arrivals],
        wan_bytes: impl Fn() -> u64,
    ) -> Result<Sample> {
        self.warm_up(home, consumers).await?;
        let before = wan_bytes();
        let written = home.write(self.steady(), consumers).await?;
        let bytes_per_revision = (wan_bytes() - before) as f64 / written.len() as f64;
        let steady = Delivery::take(&written, consumers);

        let period = self.duration / 3;
        let written = home.write(Schedule::For(period), consumers).await?;
        let burst = Delivery::take(&written, consumers);
        let burst_per_second = written.len() as f64 / period.as_secs_f64();

        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = wan_bytes();
        tokio::time::sleep(period).await;
        let idle_bytes_per_second = (wan_bytes() - before) as f64 / period.as_secs_f64();
        Ok(Sample {
            bytes_per_revision,
            idle_bytes_per_second,
            steady,
            burst,
            burst_per_second,
        })
    }

    /// Runs a hub with many consumers and a hub with one at the same time, so that noise affects both.
    async fn hub_cpu(&self, counts: &[usize]) -> Result<()> {
        for &count in counts.iter().filter(|count| **count > 1) {
            let mut hub = self.hub().await?;
            let mut baseline = self.hub().await?;
            let _wans = [
                HubWan::start(&mut hub.installation, RTT).await?,
                HubWan::start(&mut baseline.installation, RTT).await?,
            ];
            let many = hub.join("eu", count).await?;
            let one = baseline.join("eu", 1).await?;
            let region = hub.region(many, 1).await?;
            let single = baseline.region(one, 1).await?;
            let mut ratios = Vec::new();
            self.warm_up(&hub.home, &region.arrivals).await?;
            self.warm_up(&baseline.home, &single.arrivals).await?;
            for _ in 0..3 {
                let [many, one] = [&hub, &baseline]
                    .map(|hub| CpuTimer::start([hub.installation.hubs[0].process.id()?]));
                let (written, baseline_written) = tokio::try_join!(
                    hub.home.write(self.steady(), &region.arrivals),
                    baseline.home.write(self.steady(), &single.arrivals),
                )?;
                let many = many?.micros_per(written.len() as u64)?;
                let one = one?.micros_per(baseline_written.len() as u64)?;
                ensure!(
                    Delivery::take(&written, &region.arrivals).missing == 0
                        && Delivery::take(&baseline_written, &single.arrivals).missing == 0,
                    "revisions are missing"
                );
                self.report.detail(
                    format!("{count} consumers"),
                    json!({"hub_cpu_us": many, "baseline_cpu_us": one}),
                );
                ratios.push(many / one);
            }
            self.report.value(
                format!("hub CPU, {count} consumers relative to 1"),
                "×",
                median(ratios),
                Goal::AtMost(1.1),
            );
        }
        Ok(())
    }

    /// Compares a node behind a delegate with a node that reads from the hub, revision by revision.
    async fn hop(&self) -> Result<()> {
        let mut hub = self.hub().await?;
        let ap = hub.join("ap", 1).await?;
        let eu = hub.join("eu", 2).await?;
        let direct = hub.region(ap, 0).await?;
        let relayed = hub.region(eu, 1).await?;
        let both = [direct.arrivals[0].clone(), relayed.arrivals[1].clone()];
        self.warm_up(&hub.home, &both).await?;
        for rate in [self.options.rate, 100.0] {
            let written = hub
                .home
                .write(Schedule::Rate(rate, self.duration), &both)
                .await?;
            let added = Delivery::take(&both[0].times(), &both[1..]);
            self.report.detail(
                format!("{rate} rev/s"),
                json!({"direct": Delivery::take(&written, &both[..1]), "added": added}),
            );
            self.report.value(
                format!("latency added by a delegate, {rate} rev/s, p99"),
                "ms",
                added.latency_ms.p99,
                Goal::None,
            );
        }
        Ok(())
    }

    /// Connects many subscribers to one delegate. They verify checksums but do not decode the log.
    async fn fan_out(&self) -> Result<()> {
        // A node accepts only 16 links with the same name.
        const LINKS_PER_NAME: usize = 10;
        let mut hub = self.hub().await?;
        let count = self.options.subscribers;
        let mut machines = hub.join("eu", 1 + count.div_ceil(LINKS_PER_NAME)).await?;
        let subscribers = machines.split_off(1);
        let delegate = node_name(&machines[0]);
        let address = format!("{}:{RELAY_PORT}", machines[0].address);
        let mut region = hub.region(machines, 1).await?;
        let from = hub.home.cluster.client.revision().await? + 1;
        for (first, machine) in (0..count).step_by(LINKS_PER_NAME).zip(&subscribers) {
            let endpoint = Arc::new(Endpoint::open(
                None,
                &link_config(machine),
                &node_name(machine),
                &region.tasks,
            )?);
            for _ in (first..count).take(LINKS_PER_NAME) {
                let link = endpoint.connect_node(&address, &delegate).await?;
                let (mut send, mut receive) = link.open(StreamKind::Log).await?;
                send.message(&SubscribeRequest {
                    from,
                    ..SubscribeRequest::default()
                })
                .await?;
                let reply: LogReply = receive.message_within(TIMEOUT).await?;
                reply
                    .into_result()
                    .map_err(|error| anyhow!("subscription rejected: {error:?}"))?;
                let arrivals = region.add_consumer();
                let endpoint = Arc::clone(&endpoint);
                region.readers.push(spawn(async move {
                    let _keep_open = (endpoint, link, send);
                    let mut frames = BatchReader::default();
                    while let Some(chunk) = receive.chunk().await? {
                        frames.push(chunk);
                        while let Some(batch) = frames.next()? {
                            (batch.first().get().max(from)..=batch.last().get())
                                .for_each(|revision| arrivals.record(revision));
                        }
                    }
                    Ok(())
                }));
            }
        }
        self.warm_up(&hub.home, &region.arrivals).await?;
        let cpu = CpuTimer::start([region.gateways[0].process.id()?])?;
        let written = hub.home.write(self.steady(), &region.arrivals).await?;
        let row = |metric, unit, value, goal| {
            self.report
                .value(format!("{count} subscribers, {metric}"), unit, value, goal)
        };
        row(
            "delegate CPU per revision",
            "µs",
            cpu.micros_per(written.len() as u64)?,
            Goal::None,
        );
        let delivery = Delivery::take(&written, &region.arrivals);
        row("maximum latency", "ms", delivery.latency_ms.max, Goal::None);
        row(
            "missing or duplicate",
            "rev",
            delivery.errors(),
            Goal::AtMost(0.0),
        );
        Ok(())
    }

    async fn home(&self) -> Result<Home> {
        let home = Home {
            // Without fsync, the disk does not add to the latencies.
            cluster: self.launcher.cluster(1, false).await?,
            objects: RefCell::new(Objects::new(self.options.objects, 11_357)),
        };
        home.write(Schedule::Count(3 * self.options.objects as u64), &[])
            .await?;
        Ok(home)
    }

    async fn hub(&self) -> Result<Hub> {
        let home = self.home().await?;
        let congestion = format!("link.congestion = '{}'", self.options.congestion);
        let plan = self.launcher.plan(&[&home.cluster])?.set(&congestion);
        let installation = Installation::start(&plan).await?;
        Ok(Hub { installation, home })
    }

    fn steady(&self) -> Schedule {
        Schedule::Rate(self.options.rate, self.duration)
    }

    async fn warm_up(&self, home: &Home, consumers: &[Arrivals]) -> Result<()> {
        let written = home
            .write(
                Schedule::Rate(self.options.rate, self.duration / 3),
                consumers,
            )
            .await?;
        ensure!(
            Delivery::take(&written, consumers).missing == 0,
            "the warm-up writes did not arrive"
        );
        Ok(())
    }
}

/// How many of a region's consumers can be gateway processes.
const PROCESSES_MAX: usize = 2;

impl Hub {
    /// Adds machines that do not run. A join writes to the home, so call this before any consumer counts revisions.
    async fn join(&mut self, region: &str, count: usize) -> Result<Vec<Machine>> {
        let mut machines = Vec::new();
        for n in 0..count {
            let name = format!("{region}-{n}");
            machines.push(
                self.installation
                    .new_gateway(region, Some(&name), &[])
                    .await?,
            );
        }
        // A first start writes too.
        for machine in machines.iter_mut().take(PROCESSES_MAX) {
            machine.start()?;
            machine.wait_started().await?;
            machine.process.terminate()?;
            machine.process.wait_stopped().await?;
        }
        // Only the last machine has the complete list.
        if let Some((last, earlier)) = machines.split_last() {
            for machine in earlier {
                fs::copy(last.dir.join("members"), machine.dir.join("members"))?;
            }
        }
        Ok(machines)
    }

    /// Starts a consumer for each machine: up to `processes` gateway processes, then in-process nodes for the rest.
    /// Consumer 0 is the delegate.
    async fn region(&self, machines: Vec<Machine>, processes: usize) -> Result<Region> {
        let from = Revision::new(self.home.cluster.client.revision().await? + 1);
        let mut region = Region::new();
        let mut machines = machines.into_iter().enumerate();
        let expected_source = |n| if n == 0 { "hub" } else { "delegate" };
        for (n, mut gateway) in machines.by_ref().take(processes) {
            gateway.start()?;
            gateway.process.ready().await?;
            region.watch(gateway.client_address()).await?;
            eventually(TIMEOUT, "the gateway follows the log", || async {
                let link = gateway.process.link().await?;
                ensure!(link.source()? == expected_source(n), "{link}");
                Ok(())
            })
            .await?;
            region.gateways.push(gateway);
        }
        for (n, machine) in machines {
            let config = NodeConfig {
                link: link_config(&machine),
                me: node_name(&machine),
                hubs: vec![format!("{}:{HUB_PORT}", self.installation.hubs[0].address)],
                listen: Some(([127, 0, 0, 1], 0).into()),
                advertise: None,
                window_bytes: 16 << 20,
            };
            let node = Node::start(config, &region.tasks)?;
            let arrivals = region.add_consumer();
            let log = node.log();
            let mut commits =
                eventually(TIMEOUT, "the node connects", || log.follow(from, None)).await?;
            eventually(TIMEOUT, "the node follows the log", || async {
                ensure!(node.status().source == expected_source(n));
                Ok(())
            })
            .await?;
            region.readers.push(spawn(async move {
                let _keep_running = node;
                while let Some(batch) = commits.next().await {
                    batch?
                        .iter()
                        .for_each(|commit| arrivals.record(commit.revision.get()));
                }
                Ok(())
            }));
        }
        Ok(region)
    }
}

impl Home {
    /// Updates objects, waits for `consumers` to receive them, and returns when each revision was acknowledged.
    async fn write(&self, schedule: Schedule, consumers: &[Arrivals]) -> Result<Times> {
        let written = RefCell::new(Times::new());
        let put = async |_| {
            let (key, value) = self.objects.borrow_mut().write();
            let revision = self.cluster.client.put(key, value).await?;
            written.borrow_mut().insert(revision, Instant::now());
            Ok(())
        };
        Delivery::wait(schedule.run(64, put).await?.operations as usize, consumers).await;
        Ok(written.take())
    }
}

fn node_name(machine: &Machine) -> NodeName {
    NodeName {
        region: machine.region.clone(),
        name: machine.name.clone(),
    }
}

fn link_config(machine: &Machine) -> LinkConfig {
    LinkConfig {
        members: None,
        ca: machine.dir.join("ca.crt"),
        cert: machine.dir.join("node.crt"),
        key: machine.dir.join("node.key"),
        window_bytes: WINDOW_BYTES,
        congestion: Congestion::Cubic,
        failure_grace: Duration::ZERO,
        router: Default::default(),
    }
}
