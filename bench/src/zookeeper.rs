//! Compares the ZooKeeper frontend with a ZooKeeper server, and with an observer in another region.

pub(crate) mod client;

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use meridian_gateway_zookeeper::{
    client::Client,
    proto::{ANY_VERSION, ClientRequest, Error},
};
use meridian_testkit::ports;
use meridian_tests::installation::Installation;
use rustix::process::{Resource, getrlimit, setrlimit};

use self::client::{
    CHILDREN, CLASS_PATH, PERSISTENT, call, connect_all, create, fill, frontend, get, new_session,
    path, random_path, set, start,
};
use crate::{
    delay::DelayProxy,
    load::{Schedule, Throughput},
    measure::{CpuTimer, resident_mib},
    report::{BenchReport, Goal},
    servers::{Cluster, HubWan, Launcher, Server},
};

const RTT: Duration = Duration::from_millis(80);
const IN_FLIGHT: usize = 64;
const STEADY_CLIENTS: usize = 256;
const CONTENDERS: usize = 100;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The Java class path of ZooKeeper.
    #[arg(long, default_value = CLASS_PATH)]
    class_path: String,
    /// Size of the tree, in thousands of nodes [default: 1000, or 10 with --quick].
    #[arg(long)]
    thousands: Option<usize>,
}

/// The name, unit and value of each measurement of one system.
#[derive(Default)]
struct Results(Vec<(String, &'static str, f64)>);

impl Results {
    fn add(&mut self, name: impl Into<String>, unit: &'static str, value: f64) {
        self.0.push((name.into(), unit, value));
    }

    fn add_load(&mut self, name: &str, load: Throughput) {
        self.add(name, "/s", load.per_second);
        self.add(format!("{name}, p50"), "ms", load.latency_ms.p50);
        self.add(format!("{name}, p99"), "ms", load.latency_ms.p99);
    }
}

struct Benchmark<'a> {
    options: &'a Options,
    launcher: &'a Launcher,
    report: &'a BenchReport,
    /// Each directory has `CHILDREN` nodes, so this is also the tree's size in thousands.
    directories: usize,
    sessions: usize,
    round: Duration,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let (directories, sessions, round_ms) = if quick {
        (10, 500, 300)
    } else {
        (1000, 10_000, 1500)
    };
    let benchmark = Benchmark {
        options,
        launcher,
        report,
        directories: options.thousands.unwrap_or(directories),
        sessions,
        round: Duration::from_millis(round_ms),
    };
    report.section("local", benchmark.local()).await;
    report.section("wan", benchmark.wan()).await;
    Ok(())
}

impl Benchmark<'_> {
    async fn local(&self) -> Result<()> {
        let ours = {
            let home = self.launcher.cluster(1, true).await?;
            let gateway = self.direct_gateway(&home).await?;
            self.measure_local(&gateway, home.pids().collect()).await?
        };
        let theirs = self
            .measure_local(&self.zookeeper(1, "").await?, Vec::new())
            .await?;
        self.compare(ours, theirs);
        Ok(())
    }

    async fn wan(&self) -> Result<()> {
        let ours = {
            let home = self.launcher.cluster(1, true).await?;
            let mut installation = Installation::start(&self.launcher.plan(&[&home])?).await?;
            let _wan = HubWan::start(&mut installation, RTT).await?;
            let [far] = ports::free()?;
            installation.add_gateway("eu", &frontend(far)).await?;
            installation.ready().await?;
            let hub = &installation.hubs[0];
            let near = self.direct_gateway(&home).await?;
            let pids: Vec<_> = home
                .pids()
                .chain([hub.process.id()?, near.process.id()])
                .collect();
            self.measure_wan(near.address, far, &pids).await?
        };
        let [quorum, election, observer_quorum, observer_election] = ports::free()?;
        let ensemble = |leader: SocketAddr| {
            format!(
                "standaloneEnabled=false\nserver.1={leader}:{}\nserver.2={observer_quorum}:{}:observer",
                election.port(),
                observer_election.port()
            )
        };
        let wan = DelayProxy::start(quorum, RTT)?;
        let leader = self.zookeeper(1, &ensemble(quorum)).await?;
        let observer = self.zookeeper(2, &ensemble(wan.address())).await?;
        let theirs = self
            .measure_wan(leader.address, observer.address, &[leader.process.id()])
            .await?;
        self.compare(ours, theirs);
        Ok(())
    }

    fn compare(&self, ours: Results, theirs: Results) {
        for ((name, unit, ours), (_, _, theirs)) in ours.0.into_iter().zip(theirs.0) {
            self.report.compare(
                name,
                unit,
                [("meridian", ours), ("zookeeper", theirs)],
                Goal::None,
            );
        }
    }

    /// `pids` are the processes that store the data for `server`. Their CPU time counts too.
    async fn measure_local(&self, server: &Server, mut pids: Vec<u32>) -> Result<Results> {
        pids.push(server.process.id());
        let mut results = Results::default();
        let nodes = self.directories * CHILDREN;
        let started = Instant::now();
        fill(server.address, self.directories).await?;
        results.add(
            format!("create {nodes} nodes"),
            "s",
            started.elapsed().as_secs_f64(),
        );
        self.report.progress("tree created");
        let mut clients = connect_all(server.address, vec![new_session(); self.sessions]).await?;

        for (name, request) in [
            ("getData", get as fn(String) -> ClientRequest),
            ("setData", set),
        ] {
            let operation = async |client: &mut Client| {
                call(client, request(random_path(self.directories)))
                    .await
                    .map(drop)
            };
            let busy = &mut clients[..IN_FLIGHT];
            let (load, cpu) = self.best_round(name, &pids, busy, operation).await?;
            results.add_load(name, load);
            results.add(format!("{name}, CPU"), "µs", cpu);
        }

        // Latency counts from the planned start, so a stall delays every write that is due during it.
        let idle = RefCell::new(clients.split_off(self.sessions - STEADY_CLIENTS));
        let write = async |_| {
            let mut client = idle.borrow_mut().pop().context("no idle client")?;
            call(&mut client, set(random_path(self.directories))).await?;
            idle.borrow_mut().push(client);
            Ok(())
        };
        let steady = Schedule::Rate(1000.0, 20 * self.round)
            .run(STEADY_CLIENTS, write)
            .await?;
        results.add_load("setData at 1000/s", steady);
        clients.extend(idle.into_inner());

        let watch = ClientRequest::AddWatch {
            path: path(0, 0),
            mode: 0,
        };
        try_join_all(clients.iter_mut().map(|client| call(client, watch.clone()))).await?;
        let notify = async |watchers: &mut Vec<Client>| {
            call(&mut watchers[0], set(path(0, 0))).await?;
            for watcher in watchers {
                watcher.next_event().await?;
            }
            Ok(())
        };
        let mut watchers = [clients];
        let (load, cpu) = self
            .best_round("watch", &pids, &mut watchers, notify)
            .await?;
        results.add(
            format!("notify {} watchers, p50", self.sessions),
            "ms",
            load.latency_ms.p50,
        );
        results.add("watch event, CPU", "µs", cpu / self.sessions as f64);
        results.add("resident memory", "MiB", resident_mib(server.process.id())?);
        results.add(
            "resident memory, including etcd",
            "MiB",
            pids.into_iter().map(resident_mib).sum::<Result<f64>>()?,
        );
        Ok(results)
    }

    /// `near` is the server in the home region and `far` the remote one. `home` has the home region's process ids.
    async fn measure_wan(
        &self,
        near: SocketAddr,
        far: SocketAddr,
        home: &[u32],
    ) -> Result<Results> {
        let mut results = Results::default();
        fill(far, 1).await?;
        let mut clients = connect_all(far, vec![new_session(); CONTENDERS / 2]).await?;
        for (name, request, count) in [
            ("remote getData", get as fn(String) -> ClientRequest, 1),
            ("remote setData", set, clients.len()),
        ] {
            let operation =
                async |client: &mut Client| call(client, request(random_path(1))).await.map(drop);
            results.add_load(
                name,
                self.best_round(name, home, &mut clients[..count], operation)
                    .await?
                    .0,
            );
        }

        call(&mut clients[0], create("/lock".to_owned(), PERSISTENT)).await?;
        clients.extend(connect_all(near, vec![new_session(); CONTENDERS / 2]).await?);
        results.add_load(
            "lock in two regions",
            contend(&mut clients, 3 * self.round).await?,
        );

        let mut sessions = vec![new_session(); self.sessions];
        for verb in ["connect", "reconnect"] {
            let name = format!("{verb} {} remote clients", self.sessions);
            let cpu = CpuTimer::start(home.iter().copied())?;
            let started = Instant::now();
            let clients = connect_all(far, sessions).await?;
            results.add(&name, "s", started.elapsed().as_secs_f64());
            // Includes deferred work, such as checkpoints.
            tokio::time::sleep(self.round).await;
            results.add(
                format!("{name}, CPU of the home"),
                "ms",
                cpu.micros_per(1)? / 1e3,
            );
            sessions = clients.into_iter().map(|client| client.session).collect();
        }
        Ok(results)
    }

    /// Returns the fastest round and its CPU time per operation. The first rounds warm up the JVM.
    async fn best_round<C>(
        &self,
        name: &str,
        pids: &[u32],
        clients: &mut [C],
        operation: impl AsyncFn(&mut C) -> Result<()>,
    ) -> Result<(Throughput, f64)> {
        let mut rounds = Vec::new();
        for _ in 0..5 {
            let cpu = CpuTimer::start(pids.iter().copied())?;
            let load = Schedule::For(self.round)
                .run_with(clients, &operation)
                .await?;
            rounds.push((load, cpu.micros_per(load.operations)?));
            self.report.detail(name, load);
        }
        rounds
            .into_iter()
            .max_by(|a, b| a.0.per_second.total_cmp(&b.0.per_second))
            .context("no rounds")
    }

    async fn direct_gateway(&self, home: &Cluster) -> Result<Server> {
        self.report.progress("starting a gateway");
        let [address] = ports::free()?;
        let process = self.launcher.frontend(home, &frontend(address)).await?;
        Ok(Server { process, address })
    }

    async fn zookeeper(&self, id: u8, ensemble: &str) -> Result<Server> {
        self.report.progress("starting ZooKeeper");
        start(self.launcher, &self.options.class_path, id, ensemble).await
    }
}

/// Lets all clients acquire and release one lock with the standard recipe.
async fn contend(clients: &mut [Client], duration: Duration) -> Result<Throughput> {
    let last_holder = Cell::new(String::new());
    let acquire_and_release = async |client: &mut Client| {
        let own: String = call(client, create("/lock/n".to_owned(), EPHEMERAL_SEQUENTIAL))
            .await?
            .parse()?;
        loop {
            let list = ClientRequest::GetChildren {
                path: "/lock".to_owned(),
                watch: false,
            };
            let names: Vec<String> = call(client, list).await?.parse()?;
            let paths = names.iter().map(|name| format!("/lock/{name}"));
            let Some(path) = paths.filter(|path| *path < own).max() else {
                break;
            };
            if client
                .call(ClientRequest::GetData { path, watch: true })
                .await?
                .header
                .error
                != Error::NoNode as i32
            {
                client.next_event().await?;
            }
        }
        ensure!(
            last_holder.replace(own.clone()) < own,
            "{own} got the lock out of order"
        );
        call(
            client,
            ClientRequest::Delete {
                path: own,
                version: ANY_VERSION,
            },
        )
        .await
        .map(drop)
    };
    Schedule::For(duration)
        .run_with(clients, acquire_and_release)
        .await
}
