//! etcd clusters on loopback.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    ports,
    process::{Process, clean_command, stdout_of},
    release::Release,
    wait::{TIMEOUT, within},
};

const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Configuration of an [`Etcd`] cluster.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// The release that all members run.
    pub release: &'static Release,
    /// Number of members.
    pub members: usize,
    /// Additional flags for every member. If a flag is repeated, the last value applies.
    pub flags: Vec<String>,
    /// Mutual TLS on the client ports.
    pub tls: Option<EtcdTls>,
}

impl EtcdConfig {
    /// Returns a configuration with etcd's default settings.
    pub fn new(release: &'static Release, members: usize) -> Self {
        Self {
            release,
            members,
            flags: Vec::new(),
            tls: None,
        }
    }

    /// Adds a flag, such as `--max-txn-ops=300`.
    #[must_use]
    pub fn flag(mut self, flag: &str) -> Self {
        self.flags.push(flag.to_owned());
        self
    }
}

/// The files for mutual TLS between a test and a cluster.
#[derive(Clone, Debug)]
pub struct EtcdTls {
    /// The certificate authority that both sides trust.
    pub ca: PathBuf,
    /// The members' certificate.
    pub server: Identity,
    /// The test's certificate.
    pub client: Identity,
}

/// A certificate and its private key.
#[derive(Clone, Debug)]
pub struct Identity {
    /// PEM file of the certificate.
    pub cert: PathBuf,
    /// PEM file of the key.
    pub key: PathBuf,
}

/// The name, ports and data directory of a member. Benchmarks use it to manage the processes themselves.
#[derive(Clone, Debug)]
pub struct MemberLayout {
    /// The member's name.
    pub name: String,
    /// Address of the client port.
    pub client: SocketAddr,
    /// URL of the peer port.
    pub peer_url: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// With TLS on the client port, a separate plaintext port serves `/health`.
    tls_health: Option<SocketAddr>,
}

impl MemberLayout {
    /// Reserves ports for a member that stores its data in `dir/name`.
    pub fn new(name: &str, dir: &Path) -> Result<Self> {
        let [client, peer] = ports::free()?;
        Ok(Self {
            name: name.to_owned(),
            client,
            peer_url: format!("http://{peer}"),
            data_dir: dir.join(name),
            tls_health: None,
        })
    }

    /// Returns the command that starts this member of `cluster`.
    pub fn command(&self, etcd: &Path, cluster: &[Self]) -> Command {
        let mut command = clean_command(etcd);
        command
            .args(self.bootstrap_flags(cluster))
            .args(["--listen-client-urls", &self.endpoint()])
            .args(["--advertise-client-urls", &self.endpoint()])
            .args(["--listen-peer-urls", &self.peer_url])
            .args(
                self.tls_health
                    .map(|address| format!("--listen-metrics-urls=http://{address}")),
            );
        command
    }

    /// Flags that both the server and `snapshot restore` accept.
    pub fn bootstrap_flags(&self, cluster: &[Self]) -> [String; 5] {
        let peers: Vec<_> = cluster
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url))
            .collect();
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--initial-cluster={}", peers.join(",")),
            // Gives the cluster a unique id, even if an earlier cluster had the same ports.
            format!("--initial-cluster-token={}", cluster[0].data_dir.display()),
        ]
    }

    fn endpoint(&self) -> String {
        let scheme = self.tls_health.map_or("http", |_| "https");
        format!("{scheme}://{}", self.client)
    }
}

/// An etcd cluster whose members are numbered from 0. Dropping it kills them and deletes their data.
#[derive(Debug)]
pub struct Etcd {
    config: EtcdConfig,
    members: Vec<MemberLayout>,
    processes: Vec<Option<Process>>,
    dir: TempDir,
}

impl Etcd {
    /// Starts an empty cluster and waits until every member is healthy.
    pub async fn start(config: &EtcdConfig) -> Result<Self> {
        let mut etcd = Self::prepare(config)?;
        etcd.start_all().await?;
        Ok(etcd)
    }

    /// Starts a cluster with one member.
    pub async fn single(release: &'static Release) -> Result<Self> {
        Self::start(&EtcdConfig::new(release, 1)).await
    }

    /// Starts a cluster from a snapshot file.
    pub async fn restore(config: &EtcdConfig, snapshot: &Path) -> Result<Self> {
        let mut etcd = Self::prepare(config)?;
        for member in &etcd.members {
            let mut command = clean_command(&config.release.restore_tool());
            command.args(["snapshot", "restore"]).arg(snapshot);
            stdout_of(command.args(member.bootstrap_flags(&etcd.members)))?;
        }
        etcd.start_all().await?;
        Ok(etcd)
    }

    /// Reserves ports and a directory. The caller can fill the data directories before [`Self::start_all`].
    pub fn prepare(config: &EtcdConfig) -> Result<Self> {
        let dir = TempDir::with_prefix("meridian-etcd-")?;
        let mut members = Vec::new();
        for n in 0..config.members {
            let mut member = MemberLayout::new(&format!("m{n}"), dir.path())?;
            if config.tls.is_some() {
                let [health] = ports::free()?;
                member.tls_health = Some(health);
            }
            members.push(member);
        }
        Ok(Self {
            config: config.clone(),
            processes: members.iter().map(|_| None).collect(),
            members,
            dir,
        })
    }

    /// Starts or restarts all members and waits until they are healthy.
    pub async fn start_all(&mut self) -> Result<()> {
        (0..self.size()).try_for_each(|n| self.restart(n))?;
        for n in 0..self.size() {
            self.wait_healthy(n).await?;
        }
        Ok(())
    }

    /// Kills member `n` if it is running, and starts it with its existing data. Does not wait for it.
    pub fn restart(&mut self, n: usize) -> Result<()> {
        self.kill(n);
        let member = &self.members[n];
        let release = self.release();
        let mut command = member.command(&release.etcd, &self.members);
        command.args(["--logger=zap", "--log-outputs=stderr"]);
        if let Some(tls) = &self.config.tls {
            command
                .args(["--client-cert-auth", "--trusted-ca-file"])
                .arg(&tls.ca);
            command.arg("--cert-file").arg(&tls.server.cert);
            command.arg("--key-file").arg(&tls.server.key);
        }
        command.args(&self.config.flags);
        let name = format!("etcd {} {}", release.version, member.name);
        let log = member.data_dir.with_extension("log");
        self.processes[n] = Some(Process::spawn(&name, &mut command, &log)?);
        Ok(())
    }

    /// Waits until member `n` serves linearizable reads.
    pub async fn wait_healthy(&mut self, n: usize) -> Result<()> {
        let address = self.members[n].tls_health.unwrap_or(self.address(n));
        let process = self.processes[n]
            .as_mut()
            .context("the member is not running")?;
        process
            .wait_ready(|| async move {
                within(HEALTH_CHECK_TIMEOUT, "GET /health", check_health(address)).await?
            })
            .await
    }

    /// Adds a flag that applies to each member from its next start.
    pub fn add_flag(&mut self, flag: &str) {
        self.config.flags.push(flag.to_owned());
    }

    /// Kills member `n` and keeps its data.
    pub fn kill(&mut self, n: usize) {
        self.processes[n] = None;
    }

    /// Shuts member `n` down gracefully.
    pub async fn stop(&mut self, n: usize) -> Result<()> {
        if let Some(mut process) = self.processes[n].take() {
            process.signal(Signal::TERM)?;
            process.wait_exit(TIMEOUT).await?;
        }
        Ok(())
    }

    /// Freezes member `n`. Its sockets stay open, but it does not respond.
    pub fn pause(&self, n: usize) -> Result<()> {
        self.process(n)?.signal(Signal::STOP)
    }

    /// Undoes [`Self::pause`].
    pub fn resume(&self, n: usize) -> Result<()> {
        self.process(n)?.signal(Signal::CONT)
    }

    /// Returns the process id of member `n`.
    pub fn pid(&self, n: usize) -> Result<u32> {
        Ok(self.process(n)?.id())
    }

    /// Returns the release that the members run.
    pub fn release(&self) -> &'static Release {
        self.config.release
    }

    /// Returns the TLS files, if the client ports use TLS.
    pub fn tls(&self) -> Option<&EtcdTls> {
        self.config.tls.as_ref()
    }

    /// Returns the number of members, running or not.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// Returns a directory that is deleted with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the data directory of member `n`, which is named after the member and is inside [`Self::dir`].
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.members[n].data_dir.clone()
    }

    /// Returns the client address of member `n`.
    pub fn address(&self, n: usize) -> SocketAddr {
        self.members[n].client
    }

    /// Returns the client URL of member `n`.
    pub fn endpoint(&self, n: usize) -> String {
        self.members[n].endpoint()
    }

    /// Returns the client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(MemberLayout::endpoint).collect()
    }

    /// Returns the peer URL of member `n`.
    pub fn peer_url(&self, n: usize) -> String {
        self.members[n].peer_url.clone()
    }

    /// Returns the name and peer URL of each member.
    pub fn members(&self) -> Vec<(String, String)> {
        self.members
            .iter()
            .map(|member| (member.name.clone(), member.peer_url.clone()))
            .collect()
    }

    /// Runs `etcdctl` against all members and returns its standard output.
    pub fn etcdctl(&self, args: &[&str]) -> Result<String> {
        stdout_of(self.etcdctl_command().args(args))
    }

    /// Returns an `etcdctl` command with the endpoints of all members.
    pub fn etcdctl_command(&self) -> Command {
        self.etcdctl_for(&self.endpoints().join(","))
    }

    /// Saves a snapshot of member 0 and returns its path.
    pub fn snapshot(&self) -> Result<PathBuf> {
        let file = self.dir().join("snapshot.db");
        stdout_of(
            self.etcdctl_for(&self.endpoint(0))
                .args(["snapshot", "save"])
                .arg(&file),
        )?;
        Ok(file)
    }

    /// Returns the last log lines of every running member.
    pub fn log_tails(&self) -> String {
        let tails: Vec<_> = self
            .processes
            .iter()
            .flatten()
            .map(Process::log_tail)
            .collect();
        tails.join("\n")
    }

    fn etcdctl_for(&self, endpoints: &str) -> Command {
        let mut command = clean_command(&self.release().etcdctl);
        command.args([
            "--dial-timeout=30s",
            "--command-timeout=30s",
            "--endpoints",
            endpoints,
        ]);
        command
    }

    fn process(&self, n: usize) -> Result<&Process> {
        self.processes[n]
            .as_ref()
            .context("the member is not running")
    }
}

async fn check_health(address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!(
        "GET /health?exclude=NOSPACE HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(())
}
