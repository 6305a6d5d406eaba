//! Starts the servers under test on loopback. Dropping a server kills its process.

use std::{
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{Method, etcdserverpb::StatusResponse};
use meridian_testkit::{
    MemberLayout, Release, ports,
    process::{Process, clean_command},
};
use meridian_tests::{
    installation::{Group, HUB_PORT, Installation, PRIVATE_PORT, Plan, REGIONS},
    plain_http,
    wan::{Conditions, TcpWan, UdpWan},
};
use tempfile::TempDir;

use crate::{delay::DelayProxy, grpc::Client};

/// The timeouts are long because etcd shares its cores with the load generator. The quota fits millions of keys.
const ETCD_FLAGS: &str = "--heartbeat-interval=250 --election-timeout=2500 --quota-backend-bytes=8589934592 --logger=zap --log-level=warn";

/// Time for a server to load millions of keys.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
#[group(id = "servers")]
pub(crate) struct Options {
    /// The etcd binary, with etcdctl and etcdutl next to it [default: the newest installed].
    #[arg(long, global = true)]
    etcd_bin: Option<PathBuf>,
    /// The Meridian binary [default: the one next to this program].
    #[arg(long, global = true, env = "MERIDIAN_BIN")]
    meridian_bin: Option<PathBuf>,
    /// Where to create the temporary directory for data and logs.
    #[arg(long, global = true, default_value_os_t = env::temp_dir())]
    dir: PathBuf,
    /// Keep the temporary directory.
    #[arg(long, global = true)]
    keep: bool,
}

pub(crate) struct Launcher {
    pub(crate) etcd: PathBuf,
    pub(crate) meridian: PathBuf,
    /// The arguments of `env` that go before the command of each node and echo server.
    pub(crate) wrapper: Vec<String>,
    dir: TempDir,
}

/// A process and the address that its clients use.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
}

/// A running etcd cluster. The first member was the leader when it started.
pub(crate) struct Cluster {
    pub(crate) members: Vec<Server>,
    /// A connection to the leader.
    pub(crate) client: Client,
}

impl Cluster {
    async fn wait_for_leader(mut members: Vec<Server>) -> Result<Self> {
        let mut leader = None;
        for (n, Server { process, address }) in members.iter_mut().enumerate() {
            process
                .wait_ready(|| async { is_leader(*address).await.map(drop) })
                .await?;
            leader = leader.or(is_leader(*address).await?.then_some(n));
        }
        members.swap(0, leader.context("the cluster has no leader")?);
        let client = Client::connect(members[0].address).await?;
        Ok(Self { members, client })
    }

    pub(crate) fn leader(&self) -> SocketAddr {
        self.members[0].address
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.members.iter().map(|member| member.address)
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.members.iter().map(|member| member.process.id())
    }
}

/// A Meridian configuration file.
pub(crate) struct NodeFile {
    pub(crate) path: PathBuf,
    pub(crate) admin: SocketAddr,
}

impl Launcher {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let etcd = match &options.etcd_bin {
            Some(etcd) => etcd.clone(),
            None => Release::newest()?.etcd.clone(),
        };
        let meridian = options
            .meridian_bin
            .clone()
            .unwrap_or(env::current_exe()?.with_file_name("meridian"));
        ensure!(
            meridian.is_file(),
            "{} does not exist: use `cargo xtask bench` or --meridian-bin",
            meridian.display()
        );
        let mut dir = TempDir::with_prefix_in("meridian-bench-", &options.dir)?;
        dir.disable_cleanup(options.keep);
        Ok(Self {
            etcd,
            meridian,
            wrapper: Vec::new(),
            dir,
        })
    }

    /// Returns a launcher that starts another Meridian binary.
    pub(crate) fn with_binary(&self, meridian: &Path) -> Result<Self> {
        Self::new(&Options {
            etcd_bin: Some(self.etcd.clone()),
            meridian_bin: Some(meridian.into()),
            dir: self.dir.path().into(),
            keep: true,
        })
    }

    /// Creates a directory with a unique name.
    pub(crate) fn new_dir(&self, prefix: &str) -> Result<PathBuf> {
        Ok(TempDir::with_prefix_in(format!("{prefix}-"), &self.dir)?.keep())
    }

    /// Returns a command for `etcd`, `etcdctl` or `etcdutl`, with space-separated arguments.
    pub(crate) fn etcd_tool(&self, name: &str, arguments: &str) -> Command {
        let mut command = clean_command(&self.etcd.with_file_name(name));
        command.args(arguments.split_whitespace());
        command
    }

    /// Starts `command` with a log file of its own.
    pub(crate) fn spawn(&self, name: &str, command: &mut Command) -> Result<Process> {
        Process::spawn(name, command, &self.new_dir(name)?.join("log"))
    }

    /// Starts an empty cluster.
    pub(crate) async fn cluster(&self, size: usize, fsync: bool) -> Result<Cluster> {
        self.start_cluster(&layout(size, &self.new_dir("cluster")?)?, fsync)
            .await
    }

    pub(crate) async fn start_cluster(
        &self,
        layout: &[MemberLayout],
        fsync: bool,
    ) -> Result<Cluster> {
        let mut members = Vec::new();
        for member in layout {
            let mut command = member.command(&self.etcd, layout);
            command
                .args(ETCD_FLAGS.split(' '))
                .args((!fsync).then_some("--unsafe-no-fsync"));
            members.push(Server {
                process: self.spawn("etcd", &mut command)?,
                address: member.client,
            });
        }
        Cluster::wait_for_leader(members).await
    }

    /// Starts three members with etcd's default timeouts.
    pub(crate) async fn default_cluster(&self) -> Result<Cluster> {
        let layout = layout(3, &self.new_dir("cluster")?)?;
        let mut members = Vec::new();
        for member in &layout {
            members.push(Server {
                process: self.spawn("etcd", &mut member.command(&self.etcd, &layout))?,
                address: member.client,
            });
        }
        Cluster::wait_for_leader(members).await
    }

    /// Starts three members that are `rtt` apart, with etcd's default timeouts. Also returns the WAN between them.
    pub(crate) async fn stretched_cluster(
        &self,
        rtt: Duration,
    ) -> Result<(Cluster, Vec<DelayProxy>)> {
        let mut layout = layout(3, &self.new_dir("cluster")?)?;
        let listen = ports::free::<3>()?;
        let mut members = Vec::new();
        let mut wan = Vec::new();
        for (member, listen) in layout.iter_mut().zip(listen) {
            let proxy = DelayProxy::start(listen, rtt)?;
            member.peer_url = format!("http://{}", proxy.address());
            wan.push(proxy);
        }
        for (member, listen) in layout.iter().zip(listen) {
            let mut command = member.command(&self.etcd, &layout);
            command
                .arg(format!("--listen-peer-urls=http://{listen}"))
                .arg("--log-level=error");
            members.push(Server {
                process: self.spawn("etcd", &mut command)?,
                address: member.client,
            });
        }
        Ok((Cluster::wait_for_leader(members).await?, wan))
    }

    pub(crate) async fn grpc_proxy(&self, home: SocketAddr) -> Result<Server> {
        let dir = self.new_dir("proxy")?;
        // The proxy exits after a few seconds if it cannot reach its advertised address.
        let command = format!(
            "grpc-proxy start --advertise-client-url ADDRESS --max-send-bytes 67108864 --data-dir {}",
            dir.display()
        );
        self.etcd_proxy(&command, home).await
    }

    /// Starts `etcd grpc-proxy`, or `etcd gateway`, which only copies bytes. `ADDRESS` in `command` stands for its own.
    pub(crate) async fn etcd_proxy(&self, command: &str, home: SocketAddr) -> Result<Server> {
        let [address] = ports::free()?;
        let command = command.replace("ADDRESS", &address.to_string());
        let arguments = format!("{command} --endpoints {home} --listen-addr {address}");
        let mut process = self.spawn("proxy", &mut self.etcd_tool("etcd", &arguments))?;
        process
            .wait_ready(|| async { Client::connect(address).await?.revision().await.map(drop) })
            .await?;
        Ok(Server { process, address })
    }

    pub(crate) async fn echo(&self, response_bytes: usize) -> Result<Server> {
        let [address] = ports::free()?;
        let mut command = self.wrapped(&env::current_exe()?);
        let mut process = self.spawn(
            "echo",
            command.args(["echo", &address.to_string(), &response_bytes.to_string()]),
        )?;
        process
            .wait_ready(|| async { Client::connect(address).await.map(drop) })
            .await?;
        Ok(Server { process, address })
    }

    fn wrapped(&self, program: &Path) -> Command {
        let mut command = clean_command(Path::new("env"));
        command.args(&self.wrapper).arg(program);
        command
    }

    /// Writes a configuration that consists of `[node]`, `[admin]` and `tables`.
    pub(crate) fn configure(&self, region: &str, name: &str, tables: &str) -> Result<NodeFile> {
        let [admin] = ports::free()?;
        let path = self.new_dir(name)?.join("meridian.toml");
        fs::write(
            &path,
            format!(
                "[node]\nname = '{name}'\nregion = '{region}'\n[admin]\nlisten = '{admin}'\n{tables}"
            ),
        )?;
        Ok(NodeFile { path, admin })
    }

    /// Starts `meridian run` without waiting for it.
    pub(crate) fn spawn_node(&self, file: &NodeFile) -> Result<Process> {
        let mut command = self.wrapped(&self.meridian);
        command.args(["run", "--config"]).arg(&file.path);
        Process::spawn("meridian", &mut command, &file.path.with_extension("log"))
    }

    /// Starts `meridian run` and waits until it is ready.
    pub(crate) async fn node(&self, file: &NodeFile) -> Result<Process> {
        let mut process = self.spawn_node(file)?;
        let started = Instant::now();
        while let Err(error) = process
            .wait_ready(|| plain_http::check_ready(file.admin))
            .await
        {
            if process.exit_status()?.is_some() || started.elapsed() > LOAD_TIMEOUT {
                return Err(error);
            }
        }
        Ok(process)
    }

    /// Starts a gateway for etcd clients. `tables` connects it to the home.
    pub(crate) async fn gateway(&self, region: &str, tables: &str) -> Result<Server> {
        let [address] = ports::free()?;
        let file = self.configure(
            region,
            &format!("bench-{region}"),
            &format!("[gateway.etcd]\nlisten = '{address}'\n{tables}"),
        )?;
        Ok(Server {
            process: self.node(&file).await?,
            address,
        })
    }

    /// Starts a gateway that connects to `home` itself, and serves the protocol in `tables`.
    pub(crate) async fn frontend(&self, home: &Cluster, tables: &str) -> Result<Process> {
        let home = endpoints(home.addresses());
        let tables = format!("{tables}[gateway.etcd]\nlisten = '127.0.0.1:0'\n[home]\n{home}");
        self.node(&self.configure("us", "gateway", &tables)?).await
    }

    /// Starts a gateway that connects to etcd itself.
    pub(crate) async fn direct_gateway(&self, home: SocketAddr) -> Result<Server> {
        self.gateway("us", &format!("[home]\n{}", endpoints([home])))
            .await
    }

    /// Fails unless installations would run this launcher's binary.
    pub(crate) fn check_installation_binary(&self) -> Result<()> {
        ensure!(
            env::var_os("MERIDIAN_BIN").is_some_and(|path| path == self.meridian),
            "this benchmark needs MERIDIAN_BIN instead of --meridian-bin"
        );
        Ok(())
    }

    /// Returns a plan without TLS for clients, with one hub for each cluster, in the order of [`REGIONS`].
    pub(crate) fn plan(&self, clusters: &[&Cluster]) -> Result<Plan> {
        self.check_installation_binary()?;
        let mut plan = Plan::default().without_tls();
        for (region, cluster) in REGIONS.into_iter().zip(clusters) {
            plan.groups.push(Group::site(region, 1));
            plan.endpoints.push(cluster.addresses().collect());
        }
        Ok(plan)
    }
}

/// Returns a name and the id of each node and etcd member of `installation`.
pub(crate) fn installation_processes(installation: &Installation) -> Result<Vec<(String, u32)>> {
    let mut processes = Vec::new();
    for machine in installation.machines() {
        processes.push((format!("{} node", machine.id), machine.process.id()?));
        for pid in machine.member_ids() {
            let is_arbiter =
                fs::read_to_string(format!("/proc/{pid}/cmdline"))?.contains("arbiter");
            let kind = if is_arbiter { "arbiter" } else { "etcd" };
            processes.push((format!("{} {kind}", machine.id), pid));
        }
    }
    Ok(processes)
}

pub(crate) fn layout(size: usize, dir: &Path) -> Result<Vec<MemberLayout>> {
    (0..size)
        .map(|n| MemberLayout::new(&format!("m{n}"), dir))
        .collect()
}

/// Returns the `endpoints` line of a configuration table.
pub(crate) fn endpoints(addresses: impl IntoIterator<Item = SocketAddr>) -> String {
    let urls: Vec<_> = addresses
        .into_iter()
        .map(|address| format!("http://{address}"))
        .collect();
    format!("endpoints = {urls:?}\n")
}

/// An emulated WAN in front of the first hub. Unlike that of a [`Plan`], it also delays nodes inside the benchmark's
/// process, and adds nothing to the links within a region.
pub(crate) struct HubWan {
    pub(crate) links: UdpWan,
    _tcp: TcpWan,
}

impl HubWan {
    /// Moves the hub to another port and takes its place, because nodes dial the address in the topology record.
    pub(crate) async fn start(installation: &mut Installation, rtt: Duration) -> Result<Self> {
        let hub = &mut installation.hubs[0];
        let [public, private] =
            [HUB_PORT, PRIVATE_PORT].map(|port| SocketAddr::from((hub.address, port)));
        hub.restart_with(&format!("hub.listen = '{private}'"))
            .await?;
        let links = UdpWan::start_at(public, private, 1)?;
        links.set(Conditions::half_of(rtt));
        Ok(Self {
            links,
            _tcp: TcpWan::start_at(public, private, 0).await?,
        })
    }
}

/// Fails until the cluster has a leader.
async fn is_leader(member: SocketAddr) -> Result<bool> {
    let status: StatusResponse = Client::connect(member)
        .await?
        .call(Method::MaintenanceStatus, &())
        .await?;
    ensure!(status.leader != 0, "no leader yet");
    Ok(status.leader == status.header.unwrap_or_default().member_id)
}
