//! Compares mirrors with `etcdctl make-mirror` and with plain puts into the standby.
//!
//! Both clusters have three members. Progress is read from the standby, not from the mirror.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{Method, etcdserverpb::RangeResponse};
use meridian_testkit::{
    MemberLayout,
    process::{Process, clean_command, stdout_of},
};
use meridian_tests::{
    installation::{Installation, Machine},
    plain_http::admin_json,
    wan::Conditions,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    delay::DelayProxy,
    grpc::Client,
    load::{Schedule, Throughput},
    measure::{Arrivals, CpuTimer, Delivery, POLL_INTERVAL, peak_mib},
    report::{BenchReport, Goal},
    servers::{Cluster, HubWan, Launcher, NodeFile, endpoints, layout},
    workload::{Dataset, Operation, PREFIX, Workload},
};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
const CHECKPOINT_KEY: &str = "meridian/v1/mirror/logical/logical";
const PUTS: &str = "plain puts";
const NEAR_STANDBY: &str = "make-mirror near the standby";
const NEAR_HOME: &str = "make-mirror near the home";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds of catch-up; the best one counts [default: 3, or 1 with --quick].
    #[arg(long)]
    rounds: Option<usize>,
    /// Round-trip times between the regions, in milliseconds.
    #[arg(long, value_delimiter = ',', default_value = "0,40,150")]
    round_trips: Vec<u64>,
    /// Revisions to catch up on [default: 20000, or 4000 with --quick].
    #[arg(long)]
    revisions: Option<u64>,
    /// Maximum length of one measurement [default: 10s, or 4s with --quick].
    #[arg(long)]
    duration: Option<humantime::Duration>,
    /// Writes per second while lag is measured [default: half the rate of plain puts].
    #[arg(long)]
    rate: Option<f64>,
    /// Size of the data to bootstrap [default: 1 GiB, or 64 MiB with --quick].
    #[arg(long)]
    bootstrap_bytes: Option<u64>,
    /// Connect the mirror through a hub instead of directly to the home.
    #[arg(long)]
    hub: bool,
    /// Skip make-mirror.
    #[arg(long)]
    no_peers: bool,
    /// Run etcd without fsync.
    #[arg(long)]
    no_fsync: bool,
    #[command(flatten)]
    data: Dataset,
}

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    PeerPorts,
    ClientPorts,
    Logical,
}

/// All modes share one standby. The parity modes run first, because the logical mirror's writes make it diverge.
const MODES: [(Mode, &str); 3] = [
    (Mode::PeerPorts, "parity over peer ports"),
    (Mode::ClientPorts, "parity over client ports"),
    (Mode::Logical, "logical"),
];

/// How to determine which of the home's revisions the standby has reached.
#[derive(Clone, Copy)]
enum PositionSource {
    /// The standby's revision plus this offset.
    Revision(i64),
    Checkpoint,
}

impl PositionSource {
    fn of(mode: Mode) -> Self {
        if mode == Mode::Logical {
            Self::Checkpoint
        } else {
            Self::Revision(0)
        }
    }

    /// Waits up to `timeout` for revision `target`, and returns the revision reached.
    async fn poll(
        self,
        standby: &Cluster,
        mirror: &mut Process,
        target: i64,
        timeout: Duration,
    ) -> Result<i64> {
        let started = Instant::now();
        loop {
            let response = standby.client.get(CHECKPOINT_KEY).await?;
            let revision = match (self, response.kvs.first()) {
                (Self::Revision(offset), _) => {
                    response.header.unwrap_or_default().revision + offset
                }
                (Self::Checkpoint, None) => 0,
                (Self::Checkpoint, Some(kv)) => {
                    let checkpoint: Value = serde_json::from_slice(&kv.value)?;
                    if checkpoint["phase"] == "following" {
                        checkpoint["home_revision"].as_i64().unwrap_or(0)
                    } else {
                        0
                    }
                }
            };
            if revision >= target || started.elapsed() > timeout {
                return Ok(revision);
            }
            ensure!(
                mirror.exit_status()?.is_none(),
                "the mirror exited\n{}",
                mirror.log_tail()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::poll`], but a timeout is an error.
    async fn reach(self, standby: &Cluster, mirror: &mut Process, target: i64) -> Result<i64> {
        let revision = self.poll(standby, mirror, target, CATCH_UP_TIMEOUT).await?;
        ensure!(
            revision >= target,
            "the mirror stalled before revision {target}\n{}",
            mirror.log_tail()
        );
        Ok(revision)
    }
}

/// The emulated network between the regions. A round-trip time of zero needs no emulator.
#[derive(Default)]
struct Network {
    proxies: Vec<DelayProxy>,
    hub_pid: Option<u32>,
}

impl Network {
    /// Returns an address that reaches `target` with the given round-trip time.
    fn delay(&mut self, target: SocketAddr, rtt_ms: u64) -> Result<SocketAddr> {
        if rtt_ms == 0 {
            return Ok(target);
        }
        let proxy = DelayProxy::start(target, Duration::from_millis(rtt_ms))?;
        let address = proxy.address();
        self.proxies.push(proxy);
        Ok(address)
    }
}

/// The result of one catch-up. CPU time is per revision. `home_cpu_us` includes the hub.
#[derive(Clone, Copy, Serialize)]
struct CatchUp {
    per_second: f64,
    mirror_cpu_us: f64,
    home_cpu_us: f64,
    standby_cpu_us: f64,
    peak_mib: f64,
}

struct Benchmark<'a> {
    options: &'a Options,
    launcher: &'a Launcher,
    report: &'a BenchReport,
    duration: Duration,
    revisions: u64,
    /// With `--hub`: the home's installation, the WAN, and the machine whose link the mirrors use.
    linked: Option<(Installation, HubWan, Machine)>,
    home: Cluster,
    standby_layout: Vec<MemberLayout>,
    /// Number of puts so far. Each put writes its sequence number at the start of its value.
    puts: Cell<u64>,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let (rounds, seconds, revisions, bytes) = if quick {
        (1, 4, 4000, 64 << 20)
    } else {
        (3, 10, 20_000, 1 << 30)
    };
    let home = launcher.cluster(3, !options.no_fsync).await?;
    let mut linked = None;
    if options.hub {
        let mut installation = Installation::start(&launcher.plan(&[&home])?).await?;
        let machine = installation.new_gateway("ap", Some("mirror"), &[]).await?;
        let wan = HubWan::start(&mut installation, Duration::ZERO).await?;
        linked = Some((installation, wan, machine));
    }
    let benchmark = Benchmark {
        options,
        launcher,
        report,
        duration: options
            .duration
            .map_or(Duration::from_secs(seconds), Into::into),
        revisions: options.revisions.unwrap_or(revisions),
        linked,
        home,
        standby_layout: layout(3, &launcher.new_dir("standby")?)?,
        puts: Cell::new(0),
    };
    options.data.fill(&benchmark.home.client).await?;
    report
        .section(
            "catch-up",
            benchmark.catch_up(options.rounds.unwrap_or(rounds)),
        )
        .await;
    report.section("lag", benchmark.lag()).await;
    report
        .section(
            "bootstrap",
            benchmark.bootstrap(options.bootstrap_bytes.unwrap_or(bytes)),
        )
        .await;
    Ok(())
}

impl Benchmark<'_> {
    async fn catch_up(&self, rounds: usize) -> Result<()> {
        let mut best = BTreeMap::new();
        let mut put_rate = 0.0;
        let mut record = |name, rtt, result: CatchUp| {
            self.report
                .detail(format!("catch-up, {name}, RTT {rtt} ms"), result);
            let best = best.entry((name, rtt)).or_insert(result);
            if result.per_second > best.per_second {
                *best = result;
            }
        };
        for _ in 0..rounds.max(1) {
            let standby = self.new_standby().await?;
            for (mode, name, rtt) in self.variants() {
                record(name, rtt, self.mirror_catch_up(&standby, mode, rtt).await?);
            }
            let round_trips = if self.options.no_peers {
                &[][..]
            } else {
                &self.options.round_trips[..]
            };
            for &rtt in round_trips {
                record(
                    NEAR_STANDBY,
                    rtt,
                    self.make_mirror_catch_up(&standby, rtt, 0).await?,
                );
                if rtt > 0 {
                    record(
                        NEAR_HOME,
                        rtt,
                        self.make_mirror_catch_up(&standby, 0, rtt).await?,
                    );
                }
            }
            put_rate = self.put_rate(&standby).await?.max(put_rate);
        }
        for (mode, name, rtt) in self.variants() {
            let values = |peer, value: fn(&CatchUp) -> f64| {
                let theirs = best.get(&(peer, rtt)).map(|result| (peer, value(result)));
                [("meridian", value(&best[&(name, rtt)]))]
                    .into_iter()
                    .chain(theirs)
            };
            let rates = |peer| values(peer, |result| result.per_second);
            let metric = format!("catch-up, {name}, RTT {rtt} ms");
            let goal = Goal::AtLeastTimes(if mode == Mode::Logical { 2.5 } else { 0.5 }, PUTS);
            self.report.compare(
                &metric,
                "rev/s",
                rates(PUTS).chain([(PUTS, put_rate)]),
                goal,
            );
            let (factor, peer) = if rtt == 0 {
                (4.0, NEAR_STANDBY)
            } else {
                (100.0, NEAR_HOME)
            };
            self.report.compare(
                &metric,
                "rev/s",
                rates(peer),
                Goal::AtLeastTimes(factor, peer),
            );
            let cpu = values(NEAR_STANDBY, |result| result.mirror_cpu_us);
            self.report
                .compare(format!("{metric}, mirror CPU"), "µs", cpu, Goal::None);
        }
        Ok(())
    }

    async fn mirror_catch_up(&self, standby: &Cluster, mode: Mode, rtt_ms: u64) -> Result<CatchUp> {
        let (file, network) = self.configure(mode, rtt_ms).await?;
        let from = self.home.client.revision().await?;
        let progress = PositionSource::of(mode);
        let mut revisions = self.revisions;
        if mode == Mode::Logical {
            // Exclude the initial copy. Use more revisions, because thousands fit into one transaction.
            progress
                .reach(standby, &mut self.launcher.node(&file).await?, from)
                .await?;
            revisions *= 4;
        }
        self.write(Schedule::Count(revisions)).await?;
        let mut mirror = self.launcher.spawn_node(&file)?;
        let result = self
            .time_catch_up(standby, &mut mirror, &network, progress, from)
            .await?;
        progress
            .reach(standby, &mut mirror, from + revisions as i64)
            .await?;
        self.verify(standby, mode).await?;
        let status = admin_json(file.admin, "/mirror.json").await?;
        self.report.detail(
            "transactions",
            json!({"revisions": revisions, "refused": status["refused"]}),
        );
        Ok(result)
    }

    async fn make_mirror_catch_up(
        &self,
        standby: &Cluster,
        home_rtt_ms: u64,
        standby_rtt_ms: u64,
    ) -> Result<CatchUp> {
        let from = self.home.client.revision().await?;
        let mut network = Network::default();
        let progress = PositionSource::Revision(from - standby.client.revision().await?);
        self.write(Schedule::Count(self.revisions)).await?;
        let source = network.delay(self.home.leader(), home_rtt_ms)?;
        let target = network.delay(standby.leader(), standby_rtt_ms)?;
        // `--rev` skips the initial copy.
        let arguments = format!(
            "--endpoints {source} make-mirror --prefix {PREFIX} --dest-prefix {PREFIX} --rev {} {target}",
            from + 1
        );
        let mut mirror = self.launcher.spawn(
            "make-mirror",
            &mut self.launcher.etcd_tool("etcdctl", &arguments),
        )?;
        self.time_catch_up(standby, &mut mirror, &network, progress, from)
            .await
    }

    /// Measures from the first mirrored revision after `from`, which excludes the mirror's start-up.
    async fn time_catch_up(
        &self,
        standby: &Cluster,
        mirror: &mut Process,
        network: &Network,
        progress: PositionSource,
        from: i64,
    ) -> Result<CatchUp> {
        let end = self.home.client.revision().await?;
        let first = progress.reach(standby, mirror, from + 1).await?;
        let started = Instant::now();
        let home_cpu = CpuTimer::start(self.home.pids().chain(network.hub_pid))?;
        let mirror_cpu = CpuTimer::start([mirror.id()])?;
        let standby_cpu = CpuTimer::start(standby.pids())?;
        let revisions = (progress.poll(standby, mirror, end, self.duration).await? - first) as u64;
        ensure!(revisions > 0, "too fast to measure: raise --revisions");
        Ok(CatchUp {
            per_second: revisions as f64 / started.elapsed().as_secs_f64(),
            mirror_cpu_us: mirror_cpu.micros_per(revisions)?,
            home_cpu_us: home_cpu.micros_per(revisions)?,
            standby_cpu_us: standby_cpu.micros_per(revisions)?,
            peak_mib: peak_mib(mirror.id())?,
        })
    }

    /// Measures the time from a watch event at the home to the same event at the standby.
    async fn lag(&self) -> Result<()> {
        let high_rate = match self.options.rate {
            Some(rate) => rate,
            None => self.put_rate(&self.new_standby().await?).await? / 2.0,
        };
        let standby = self.new_standby().await?;
        for (mode, name, rtt) in self.variants() {
            let (file, _network) = self.configure(mode, rtt).await?;
            let mut mirror = self.launcher.node(&file).await?;
            for rate in [200.0, high_rate] {
                self.write(Schedule::Rate(rate, Duration::from_secs(2)))
                    .await?;
                PositionSource::of(mode)
                    .reach(&standby, &mut mirror, self.home.client.revision().await?)
                    .await?;
                let arrivals = [Arrivals::default(), Arrivals::default()];
                let mut watches = Vec::new();
                for (cluster, arrivals) in [&self.home, &standby].into_iter().zip(arrivals.clone())
                {
                    watches.push(
                        cluster
                            .client
                            .watch(PREFIX, 1, move |event| arrivals.record(event.stamp()))
                            .await?,
                    );
                }
                let load = self.write(Schedule::Rate(rate, self.duration)).await?;
                Delivery::wait(load.operations as usize, &arrivals).await;
                let delivery = Delivery::take(&arrivals[0].times(), &arrivals[1..]);
                let metric = format!("lag, {name}, RTT {rtt} ms, {:.0} rev/s", load.per_second);
                self.report.detail(&metric, delivery);
                self.report.value(
                    format!("{metric}, p99"),
                    "ms",
                    delivery.latency_ms.p99,
                    Goal::AtMost(rtt as f64 / 2.0 + 50.0),
                );
                // A logical mirror may skip a put whose key is overwritten.
                if mode != Mode::Logical {
                    self.report.value(
                        format!("{metric}, missing or duplicate"),
                        "rev",
                        delivery.errors(),
                        Goal::AtMost(0.0),
                    );
                }
            }
        }
        Ok(())
    }

    async fn bootstrap(&self, bytes: u64) -> Result<()> {
        Dataset {
            value_bytes: 4096,
            ..Dataset::new(bytes / 4096)
        }
        .fill(&self.home.client)
        .await?;
        let tools_seconds = self.restore_standby()?.as_secs_f64();
        for &rtt in &self.options.round_trips {
            let (file, _network) = self.configure(Mode::ClientPorts, rtt).await?;
            let dir = self.clear_standby()?;
            let mut command = clean_command(&self.launcher.meridian);
            command
                .args(["mirror", "bootstrap", "--config"])
                .arg(&file.path);
            command
                .arg("--to")
                .arg(dir.join("snapshot.db"))
                .arg("--data-dir")
                .arg(dir);
            command
                .arg("--tool")
                .arg(self.launcher.etcd.with_file_name("etcdutl"));
            for member in &self.standby_layout {
                command.arg(format!("--member={}={}", member.name, member.peer_url));
            }
            let started = Instant::now();
            let mut process = self.launcher.spawn("bootstrap", &mut command)?;
            let mut peak = 0.0;
            while process.exit_status()?.is_none() {
                peak = peak_mib(process.id()).unwrap_or(peak);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            ensure!(
                process
                    .exit_status()?
                    .is_some_and(|status| status.success()),
                process.log_tail()
            );
            let metric = format!("bootstrap of {} MiB, RTT {rtt} ms", bytes >> 20);
            let times = [
                ("meridian", started.elapsed().as_secs_f64()),
                ("etcdctl and etcdutl, RTT 0", tools_seconds),
            ];
            self.report.compare(&metric, "s", times, Goal::None);
            self.report.value(
                format!("{metric}, peak memory"),
                "MiB",
                peak,
                Goal::AtMost(256.0),
            );
        }
        Ok(())
    }

    /// Returns every combination of mode and round-trip time.
    fn variants(&self) -> impl Iterator<Item = (Mode, &'static str, u64)> {
        MODES.into_iter().flat_map(|(mode, name)| {
            self.options
                .round_trips
                .iter()
                .map(move |rtt| (mode, name, *rtt))
        })
    }

    async fn configure(&self, mode: Mode, rtt_ms: u64) -> Result<(NodeFile, Network)> {
        let mut network = Network::default();
        let peers: Vec<_> = self
            .standby_layout
            .iter()
            .map(|member| &member.peer_url)
            .collect();
        let (mode, extra) = match mode {
            Mode::PeerPorts => (
                "parity",
                format!("[mirror.standby.peers]\nendpoints = {peers:?}"),
            ),
            Mode::ClientPorts => ("parity", String::new()),
            Mode::Logical => (
                "logical",
                format!("[mirror.logical]\nrules = [{{ prefix = '{PREFIX}' }}]"),
            ),
        };
        let standby = endpoints(self.standby_layout.iter().map(|member| member.client));
        let tables = format!(
            "[mirror]\nname = '{mode}'\nmode = '{mode}'\n[mirror.standby]\n{standby}{extra}"
        );
        let Some((installation, wan, machine)) = &self.linked else {
            let addresses: Result<Vec<_>> = self
                .home
                .addresses()
                .map(|address| network.delay(address, rtt_ms))
                .collect();
            let tables = format!("[home]\n{}{tables}", endpoints(addresses?));
            return Ok((self.launcher.configure("ap", "mirror", &tables)?, network));
        };
        network.hub_pid = Some(installation.hubs[0].process.id()?);
        wan.links
            .set(Conditions::half_of(Duration::from_millis(rtt_ms)));
        let mut config = fs::read_to_string(machine.process.file())?.parse::<toml::Table>()?;
        config.extend(tables.parse::<toml::Table>()?);
        let file = NodeFile {
            path: self.launcher.new_dir("mirror")?.join("meridian.toml"),
            admin: machine.admin(),
        };
        fs::write(&file.path, toml::to_string(&config)?)?;
        Ok((file, network))
    }

    async fn write(&self, schedule: Schedule) -> Result<Throughput> {
        let clients = Client::connect_many(self.home.leader(), 4).await?;
        let data = self.options.data;
        let put = async |n: usize| {
            let number = self.puts.replace(self.puts.get() + 1);
            clients[n % clients.len()]
                .put(data.key(number % data.keys), data.value(number))
                .await
                .map(drop)
        };
        schedule.run(256, put).await
    }

    /// Returns the highest rate of concurrent puts that `standby` accepts.
    async fn put_rate(&self, standby: &Cluster) -> Result<f64> {
        let clients = Client::connect_many(standby.leader(), 8).await?;
        let mut best = 0.0;
        for in_flight in [64, 256] {
            let mut puts = Workload::new(
                Operation::Put,
                self.options.data,
                &clients,
                in_flight,
                &standby.client,
            )
            .await?;
            puts.run(Schedule::For(Duration::from_millis(500))).await?;
            let load = puts.run(Schedule::For(self.duration)).await?;
            self.report
                .detail(format!("{PUTS}, {in_flight} in flight"), load);
            best = load.per_second.max(best);
        }
        Ok(best)
    }

    /// Fails unless the standby has the home's data.
    async fn verify(&self, standby: &Cluster, mode: Mode) -> Result<()> {
        let all = self.options.data.range(0, self.options.data.keys, false);
        let home: RangeResponse = self.home.client.call(Method::KvRange, &all).await?;
        let copy: RangeResponse = standby.client.call(Method::KvRange, &all).await?;
        let [expected, actual] =
            [&home, &copy].map(|range| range.kvs.iter().map(|kv| (&kv.key, &kv.value)));
        ensure!(
            expected.eq(actual),
            "the standby's values differ from the home's"
        );
        ensure!(
            mode == Mode::Logical || home.kvs == copy.kvs,
            "the standby's revisions differ from the home's"
        );
        Ok(())
    }

    async fn new_standby(&self) -> Result<Cluster> {
        self.restore_standby()?;
        self.launcher
            .start_cluster(&self.standby_layout, !self.options.no_fsync)
            .await
    }

    /// Copies the home into the standby's data directories with etcd's tools, and returns how long that took.
    fn restore_standby(&self) -> Result<Duration> {
        let file = self.clear_standby()?.join("snapshot.db");
        let started = Instant::now();
        let save = format!("--endpoints {} snapshot save", self.home.leader());
        stdout_of(self.launcher.etcd_tool("etcdctl", &save).arg(&file))?;
        for member in &self.standby_layout {
            let mut restore = self.launcher.etcd_tool("etcdutl", "snapshot restore");
            stdout_of(
                restore
                    .arg(&file)
                    .args(member.bootstrap_flags(&self.standby_layout)),
            )?;
        }
        Ok(started.elapsed())
    }

    /// Empties the standby's directory and returns it.
    fn clear_standby(&self) -> Result<&Path> {
        let dir = self.standby_layout[0]
            .data_dir
            .parent()
            .context("no directory")?;
        fs::remove_dir_all(dir)?;
        fs::create_dir(dir)?;
        Ok(dir)
    }
}
