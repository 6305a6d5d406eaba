//! Measures start-up, paged lists, watches and moves with millions of keys.

use std::{
    cell::Cell,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{Method, etcdserverpb as pb};
use meridian_testkit::{Release, wait::eventually};
use meridian_tests::{
    cluster::{Cluster, EtcdConfig},
    installation::{ASYNCHRONOUS, Installation, Machine, Plan},
    plain_http, standby,
    wan::{Conditions, Gate, Port},
};

use crate::{
    failover::first_write,
    grpc::Client,
    load::Schedule,
    measure::{Arrivals, CpuTimer, Delivery, Times, resident_mib},
    moves::write_forever,
    report::{BenchReport, Goal},
    servers::{LOAD_TIMEOUT, Launcher, endpoints},
    workload::{Dataset, PREFIX},
};

const RTT: Duration = Duration::from_millis(40);
const PAGE_KEYS: i64 = 500;
const WATCHES_PER_STREAM: usize = 50_000;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of keys, with values of 100 bytes. A tenth of them are watched [default: 10000000, or 100000 with --quick].
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..))]
    keys: Option<u64>,
}

struct Benchmark<'a> {
    launcher: &'a Launcher,
    report: &'a BenchReport,
    data: Dataset,
    etcd_pid: u32,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let keys = options
        .keys
        .unwrap_or(if quick { 100_000 } else { 10_000_000 });
    let data = Dataset {
        keys,
        key_bytes: 32,
        value_bytes: 100,
    };
    let config = EtcdConfig::new(Release::newest()?, 1)
        .flag("--quota-backend-bytes=8589934592")
        .flag("--max-request-bytes=1577000");
    let home = Cluster::start(&config).await?;
    data.fill(&Client::connect(home.address(0)).await?).await?;
    let benchmark = Benchmark {
        launcher,
        report,
        data,
        etcd_pid: home.pid(0)?,
    };
    report
        .section("gateway", benchmark.gateway(home.address(0)))
        .await;
    report
        .section("sites", benchmark.sites(home, &config))
        .await;
    Ok(())
}

impl Benchmark<'_> {
    /// Starts a gateway, and reports how long that takes and what it costs the home's etcd.
    async fn start<T>(
        &self,
        source: &str,
        start: impl Future<Output = Result<(SocketAddr, T)>>,
    ) -> Result<T> {
        let started = Instant::now();
        let cpu = CpuTimer::start([self.etcd_pid])?;
        let (address, gateway) = start.await?;
        let row = |metric, seconds| {
            self.report.value(
                format!("start from {source}{metric}"),
                "s",
                seconds,
                Goal::None,
            );
        };
        row("", started.elapsed().as_secs_f64());
        row(", CPU of etcd", cpu.micros_per(1)? / 1e6);
        let count = self.list(address, 1).await?.1;
        ensure!(count == self.data.keys, "the replica has {count} keys");
        self.report.progress(format_args!("started from {source}"));
        Ok(gateway)
    }

    async fn gateway(&self, etcd: SocketAddr) -> Result<()> {
        let etcd_mib = resident_mib(self.etcd_pid)?;
        let limit = self.data.keys;
        let limits =
            format!("[gateway.limits]\nwatches = {{ per_client = {limit}, total = {limit} }}");
        let tables = format!("{limits}\n[home]\n{}", endpoints([etcd]));
        let start = async {
            let server = self.launcher.gateway("ap", &tables).await?;
            Ok((server.address, server))
        };
        let gateway = self.start("etcd", start).await?;
        let pid = gateway.process.id();
        let memory = [("meridian", resident_mib(pid)?), ("etcd", etcd_mib)];
        self.report.compare(
            "resident memory",
            "MiB",
            memory,
            Goal::AtMostTimes(0.5, "etcd"),
        );
        let pages = [
            ("meridian", self.list(gateway.address, 200).await?.0),
            ("etcd", self.list(etcd, 3).await?.0),
        ];
        self.report.compare(
            format!("page of {PAGE_KEYS} keys, p50"),
            "ms",
            pages,
            Goal::AtMostTimes(0.01, "etcd"),
        );
        let ours = self.watch(gateway.address, pid).await?;
        drop(gateway);
        let theirs = self.watch(etcd, self.etcd_pid).await?;
        let metrics = [
            ("time to create", "s"),
            ("memory", "MiB"),
            ("put to event, p99", "ms"),
        ];
        for (n, (metric, unit)) in metrics.into_iter().enumerate() {
            let name = format!("{} watches, {metric}", self.data.keys / 10);
            self.report.compare(
                name,
                unit,
                [("meridian", ours[n]), ("etcd", theirs[n])],
                Goal::None,
            );
        }
        Ok(())
    }

    /// Reads the first pages of a list as Kubernetes does. Returns their median time in ms, and the number of keys.
    async fn list(&self, server: SocketAddr, pages: u64) -> Result<(f64, u64)> {
        let first = pb::RangeRequest {
            key: PREFIX.into(),
            range_end: self.data.key(self.data.keys),
            limit: PAGE_KEYS,
            ..Default::default()
        };
        let client = Client::connect(server).await?;
        let count = Cell::new(0);
        let page = async |request: &mut pb::RangeRequest| {
            let page: pb::RangeResponse = client.call(Method::KvRange, &*request).await?;
            count.update(|count| count.max(page.count as u64));
            request.key = [&page.kvs.last().context("an empty page")?.key[..], &[0]]
                .concat()
                .into();
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
            }
            Ok(())
        };
        let pages = Schedule::Count(pages.min(self.data.keys / PAGE_KEYS as u64));
        Ok((
            pages.run_with(&mut [first], page).await?.latency_ms.p50,
            count.get(),
        ))
    }

    /// Watches every tenth key, and writes some of them. Returns the seconds and MiB of the watches, and the events' p99.
    async fn watch(&self, server: SocketAddr, pid: u32) -> Result<[f64; 3]> {
        let client = Client::connect(server).await?;
        let arrivals = [Arrivals::default()];
        let keys: Vec<_> = (0..self.data.keys).step_by(10).collect();
        let started = Instant::now();
        let mib = resident_mib(pid)?;
        let mut streams = Vec::new();
        for keys in keys.chunks(WATCHES_PER_STREAM) {
            let create = |n: &u64| pb::WatchCreateRequest {
                key: self.data.key(*n),
                ..Default::default()
            };
            let watchers = keys.iter().map(create).collect();
            let arrivals = arrivals[0].clone();
            streams.push(
                client
                    .watch_each(watchers, move |event| arrivals.record(event.revision()))
                    .await?,
            );
        }
        let seconds = started.elapsed().as_secs_f64();
        let mib = resident_mib(pid)? - mib;
        let mut written = Times::new();
        for n in keys.iter().step_by(keys.len() / 1000) {
            let sent = Instant::now();
            written.insert(
                client.put(self.data.key(*n), self.data.value(*n)).await?,
                sent,
            );
        }
        Delivery::wait(written.len(), &arrivals).await;
        let delivery = Delivery::take(&written, &arrivals);
        ensure!(delivery.errors() == 0.0, "events were lost or repeated");
        Ok([seconds, mib, delivery.latency_ms.p99])
    }

    /// Starts gateways behind a hub. Then moves the home to a second site, kills that, and fails over to the first.
    async fn sites(&self, home: Cluster, config: &EtcdConfig) -> Result<()> {
        let mut copy = Cluster::prepare(config)?;
        standby::bootstrap(&home, &copy).await?;
        let started = Instant::now();
        copy.restart(0)?;
        let is_serving = || async { Client::connect(copy.address(0)).await?.revision().await };
        eventually(LOAD_TIMEOUT, "the standby starts", is_serving).await?;
        self.report.compare(
            "start of etcd",
            "s",
            [("etcd", started.elapsed().as_secs_f64())],
            Goal::None,
        );

        let mut plan = Plan::two_sites()?
            .without_gateways()
            .with_defaults()
            .without_tls()
            .set(ASYNCHRONOUS)
            .with_wan(Conditions::half_of(RTT));
        plan.peer_ports = true;
        let mut installation = Installation::launch(&plan, vec![home, copy]).await?;
        let mut gateways = Vec::new();
        for name in ["a", "b"] {
            gateways.push(installation.new_gateway("ap", Some(name), &[]).await?);
        }
        let sites = &mut installation.hubs;
        settle(&sites[0], &sites[1]).await?;
        self.report.progress("the sites are ready");

        // The second gateway of a region copies the replica of the first, its delegate. Neither has a delay.
        for (source, gateway) in ["a hub", "a neighbour"].iter().zip(&mut gateways) {
            gateway.wan().set_uplink(Conditions::default());
            let start = async {
                gateway.start()?;
                eventually(LOAD_TIMEOUT, "the gateway is ready", || {
                    plain_http::check_ready(gateway.admin())
                })
                .await?;
                Ok((gateway.client_address(), ()))
            };
            self.start(source, start).await?;
        }
        drop(gateways);

        let us = sites[0].client_address();
        let longest_ms = Cell::new(0.0);
        let switchover = async {
            sites[0]
                .run_move(&["switchover", "--to", "eu"])
                .await?
                .expect_success()?;
            settle(&sites[1], &sites[0]).await
        };
        tokio::select! {
            result = switchover => result?,
            Err(error) = write_forever(us, &longest_ms) => return Err(error),
        }
        let goal = Goal::AtMost(10e3 * RTT.as_secs_f64());
        self.report.value(
            "longest write during a switchover",
            "ms",
            longest_ms.get(),
            goal,
        );

        sites[1].wan().gate(Port::Hub, Gate::Blackhole);
        sites[1].process.kill();
        installation.clusters[1].kill(0);
        let client = Client::connect(us).await?;
        let started = Instant::now();
        let failover =
            sites[0].run_move(&["failover", "--to", "us", "--accept-loss", "1000revs,10m"]);
        let (output, ms) = tokio::try_join!(failover, first_write(&client, started))?;
        output.expect_success()?;
        self.report
            .value("failover command to the first write", "ms", ms, Goal::None);
        let count = self.list(us, 1).await?.1;
        ensure!(count == self.data.keys, "{count} keys are left");
        Ok(())
    }
}

/// Waits until both hubs are ready, and `standby` mirrors `home`.
async fn settle(home: &Machine, standby: &Machine) -> Result<()> {
    let follows = eventually(LOAD_TIMEOUT, "the standby follows", || async {
        // Frequent requests would take CPU time from the hubs.
        tokio::time::sleep(Duration::from_millis(200)).await;
        plain_http::check_ready(home.process.admin).await?;
        plain_http::check_ready(standby.process.admin).await?;
        ensure!(home.site_status().await?["stage"] == "leading");
        let status = standby.site_status().await?;
        ensure!(status["mirror"]["state"] == "following", "{status}");
        anyhow::Ok(())
    });
    follows.await.with_context(|| standby.process.log_tail())
}
