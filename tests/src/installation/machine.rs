//! One machine of an installation.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use toml::Table;

use super::{ARBITER_PORT, CLIENT_PORT, HUB_PORT, RELAY_PORT, SITE_ETCD_PORT};
use crate::{
    client::{Client, as_root},
    expect,
    node::NodeProcess,
    pki::{Authority, NodeCertificate},
    plain_http::{self, admin_json},
    release::Release,
    wait::{TIMEOUT, eventually, poll, within},
    wan::{Host, Port, UdpWan},
};

/// Longer than any command waits for another machine while there is little data.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// After this time, [`Machine::write`] tries again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a node listens while the emulator has its port.
pub const PRIVATE_PORT: u16 = 17379;

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub success: bool,
    /// Standard output followed by standard error.
    pub output: String,
    stdout: String,
    what: String,
}

impl CommandOutput {
    /// Returns all output, or an error if the command failed.
    pub fn expect_success(&self) -> Result<String> {
        ensure!(self.success, "{} failed: {}", self.what, self.output);
        Ok(self.output.clone())
    }
}

/// One machine: a node, and the etcd members that it runs.
#[derive(Debug)]
pub struct Machine {
    /// `REGION/NAME`.
    pub id: String,
    pub region: String,
    pub name: String,
    pub role: Role,
    pub address: Ipv4Addr,
    pub dir: PathBuf,
    /// Its place in the network, if the installation has [`Hosts`](super::Hosts).
    pub host: Option<usize>,
    pub process: NodeProcess,
    /// How many machines have joined before it.
    pub number: usize,
    /// The path of the clients' certificate, without its extension. `None` if the port has no TLS.
    pub(super) credentials: Option<PathBuf>,
    pub(super) has_users: bool,
    /// The URL of the first member of its site's external cluster.
    pub(super) external: Option<String>,
    pub(super) emulated: Option<Host>,
}

impl Machine {
    /// Replaces its own etcd and the tools at once. Returns the path of the server.
    pub fn install_etcd(&self, release: &Release) -> Result<PathBuf> {
        let [dir, next] = ["tools", "next"].map(|extension| self.dir.with_extension(extension));
        std::os::unix::fs::symlink(release.etcd.with_file_name(""), &next)?;
        std::fs::rename(next, &dir)?;
        Ok(dir.join("etcd"))
    }

    /// Changes settings, given as TOML, from the next start on. Skips those that this machine's role does not have.
    ///
    /// All settings of all tests pass through here.
    pub fn set(&self, settings: &str) -> Result<()> {
        let mut new: Table = settings.parse()?;
        new.retain(|table, _| match self.role {
            Role::Site => true,
            Role::Gateway => !["archive", "etcd", "home", "hub", "move"].contains(&table),
            Role::Witness => table == "admin",
        });
        let mut all = fs::read_to_string(self.process.file())?.parse()?;
        merge(&mut all, new);
        // A node that runs may read the file at any time.
        let next = self.dir.join("next.toml");
        fs::write(&next, toml::to_string(&all)?)?;
        Ok(fs::rename(next, self.process.file())?)
    }

    /// Shuts the node down, changes settings, starts it, and waits until it is ready. The home stays where it is.
    pub async fn restart_with(&mut self, settings: &str) -> Result<()> {
        let is_home = self.role == Role::Site && self.site_status().await?["home"] == *self.region;
        if is_home {
            self.run(&["move", "pause"]).await?;
        }
        self.process.terminate()?;
        self.process.wait_stopped().await?;
        self.set(settings)?;
        self.start()?;
        match self.role {
            Role::Witness => self.process.fully_ready().await?,
            Role::Site | Role::Gateway => self.process.ready().await?,
        }
        if is_home {
            self.run(&["move", "resume"]).await?;
        }
        Ok(())
    }

    /// Restarts a gateway so that it reaches the links of `hub`, but cannot follow the installation. A thief would do that.
    pub async fn stop_following(&mut self, hub: &Self) -> Result<UdpWan> {
        /// Has only UDP.
        const DETOUR_PORT: u16 = 27379;
        self.kill().await?;
        let file = self.dir.join("installation.json");
        let mut record: Value = serde_json::from_slice(&fs::read(&file)?)?;
        // It asks only this entry for the record. Under another name, that does not pass through the link either.
        let machines = record["machines"].as_array_mut().context("no machines")?;
        let mut stand_in = machines[hub.number].clone();
        stand_in["name"] = "stand-in".into();
        stand_in["port"] = DETOUR_PORT.into();
        machines[hub.number]["state"]["has_started"] = false.into();
        machines.push(stand_in);
        fs::write(file, record.to_string())?;
        let [detour, private] = [DETOUR_PORT, PRIVATE_PORT].map(|port| (hub.address, port).into());
        let proxy = UdpWan::start_at(detour, private, 0)?;
        self.start()?;
        Ok(proxy)
    }

    /// Gives the node another certificate for its key, and keeps it from storing a renewed one.
    pub fn replace_certificate(
        &self,
        authority: &Authority,
        certificate: &NodeCertificate,
    ) -> Result<()> {
        fs::create_dir(self.dir.join("node.crt.new"))?;
        let chain = authority.certify_node(certificate, &self.dir.join("node.key"))?;
        Ok(fs::write(self.dir.join("node.crt"), chain)?)
    }

    /// Puts the machine behind the emulator, as if behind a NAT.
    pub(super) async fn emulate(&mut self, mut host: Host) -> Result<()> {
        let at = |port| SocketAddr::from((self.address, port));
        let private = at(PRIVATE_PORT);
        match self.role {
            Role::Site => {
                host.expose(Port::Hub, at(HUB_PORT), private).await?;
                self.set(&format!("hub.listen = '{private}'"))?;
            }
            Role::Gateway => {
                host.expose(Port::Relay, at(RELAY_PORT), private).await?;
                self.set(&format!("link.listen = '{private}'"))?;
            }
            Role::Witness => {}
        }
        self.emulated = Some(host);
        Ok(())
    }

    /// Controls the machine's links. Its connections for the list of machines and to the arbiter are not affected.
    pub fn wan(&self) -> &Host {
        self.emulated.as_ref().expect("the plan has a WAN")
    }

    /// Starts the node. It does not wait until the node is ready.
    pub fn start(&mut self) -> Result<()> {
        ensure!(!self.is_started(), "{} has been started", self.id);
        self.process.launch()
    }

    /// Waits until the installation has noted the first start. A node opens its ports after that.
    pub async fn wait_started(&mut self) -> Result<()> {
        if self.role != Role::Witness {
            let admin = self.admin();
            let responds = || async move { plain_http::get(admin, "/readyz").await.map(drop) };
            return self.process.wait_until(responds).await;
        }
        poll("the witness starts", || async {
            let listed = self.listed_machines().await?;
            let own = listed.iter().find(|entry| entry["name"] == *self.name);
            let has_started = own.is_some_and(|own| own["state"]["has_started"] == true);
            ensure!(has_started, "{}", self.log());
            Ok(())
        })
        .await
    }

    /// Whether the node was started, and was neither killed nor waited for.
    pub fn is_started(&self) -> bool {
        self.process.id().is_ok()
    }

    /// Kills the node, and waits until its etcd members have ended with it.
    pub async fn kill(&mut self) -> Result<()> {
        let members = self.members();
        self.process.kill();
        let have_ended = async || {
            ensure!(members.iter().copied().all(has_ended), "one still runs");
            Ok(())
        };
        eventually(TIMEOUT, "the etcd members end", have_ended).await
    }

    /// Kills the node and empties its disk. Only the test's own settings are kept, for the next join.
    pub async fn wipe(&mut self) -> Result<()> {
        self.kill().await?;
        let settings = fs::read(self.process.file())?;
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path))?;
        }
        Ok(fs::write(self.dir.join("meridian.toml.former"), settings)?)
    }

    pub async fn restart(&mut self) -> Result<()> {
        self.kill().await?;
        self.start()
    }

    /// Waits until the node ends by itself, as it does after `meridian leave`.
    pub async fn wait_exit(&mut self) -> Result<()> {
        self.process.wait_exit().await
    }

    /// Stops the node and its etcd members until [`Self::thaw`].
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Runs `meridian` on this machine, and returns its standard output. Fails with all output if the command does.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        let result = self.attempt(arguments).await?;
        result.expect_success()?;
        Ok(result.stdout)
    }

    /// Runs a command that may fail.
    pub async fn attempt(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let what = format!("`meridian {}` on {}", arguments.join(" "), self.id);
        let ended = within(COMMAND_TIMEOUT, &what, self.command(arguments).output()).await??;
        let stdout = String::from_utf8_lossy(&ended.stdout).into_owned();
        Ok(CommandOutput {
            success: ended.status.success(),
            output: format!("{stdout}{}", String::from_utf8_lossy(&ended.stderr)),
            stdout,
            what,
        })
    }

    /// Attempts `meridian move`.
    pub async fn run_move(&self, arguments: &[&str]) -> Result<CommandOutput> {
        self.attempt(&[&["move"], arguments].concat()).await
    }

    /// Attempts `meridian mirror verify`.
    pub async fn run_verify(&self) -> Result<CommandOutput> {
        self.attempt(&["mirror", "verify"]).await
    }

    /// Like [`Self::run`], with `--json`.
    pub async fn run_json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.run(&[arguments, &["--json"]].concat()).await?;
        serde_json::from_str(&output).with_context(|| format!("invalid JSON: {output}"))
    }

    pub fn admin(&self) -> SocketAddr {
        self.process.admin
    }

    /// Returns the port for etcd clients.
    pub fn client_address(&self) -> SocketAddr {
        (self.address, CLIENT_PORT).into()
    }

    /// Returns the URL of that port for [`Client::connect`], with the credentials.
    pub fn endpoint(&self) -> String {
        self.with_login(self.anonymous_endpoint())
    }

    pub fn connect(&self) -> Result<Client> {
        Client::connect(&self.endpoint())
    }

    /// Returns a client that does not log in.
    pub fn connect_anonymously(&self) -> Result<Client> {
        Client::connect(&self.anonymous_endpoint())
    }

    fn anonymous_endpoint(&self) -> String {
        match &self.credentials {
            Some(path) => format!("https://{}#{}", self.client_address(), path.display()),
            None => format!("http://{}", self.client_address()),
        }
    }

    fn with_login(&self, url: String) -> String {
        if self.has_users { as_root(&url) } else { url }
    }

    /// Repeats a write through this machine until it succeeds, and returns its revision.
    pub async fn write(&self, key: &str, value: &str) -> Result<i64> {
        poll(&format!("a write through {} succeeds", self.id), || async {
            let client = self.connect()?;
            let write = client.write(key.to_owned(), value.to_owned());
            within(WRITE_TIMEOUT, "a write", write).await?
        })
        .await
    }

    /// Returns a hub's `/move.json`.
    pub async fn site_status(&self) -> Result<Value> {
        expect::require_safe_integers(admin_json(self.admin(), "/move.json").await?)
    }

    /// Waits until [`Self::site_status`] meets `condition`, and returns it.
    pub async fn wait_until(
        &self,
        what: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let met = poll(what, || async {
            let status = self.site_status().await?;
            ensure!(condition(&status), "{status}");
            Ok(status)
        });
        met.await.with_context(|| self.process.log_tail())
    }

    pub async fn wait_for_stage(&self, stage: &str) -> Result<()> {
        let what = format!("{} is {stage}", self.id);
        self.wait_until(&what, |status| status["stage"] == stage)
            .await
            .map(drop)
    }

    /// Returns what `meridian status --json` prints.
    pub async fn status(&self) -> Result<Value> {
        admin_json(self.admin(), "/status.json").await
    }

    /// Returns the overview: the home, the verdict and the advice.
    pub async fn overview(&self) -> Result<Value> {
        admin_json(self.admin(), "/overview.json").await
    }

    /// Returns the machines in this machine's record.
    pub async fn listed_machines(&self) -> Result<Vec<Value>> {
        let record = tokio::fs::read(self.dir.join("installation.json")).await?;
        let mut nodes: Value = serde_json::from_slice(&record)?;
        Ok(serde_json::from_value(nodes["machines"].take())?)
    }

    /// Returns a client that bypasses the hub: of this machine's member, or of the first member of an external cluster.
    pub fn site_etcd(&self) -> Result<Client> {
        match &self.external {
            Some(url) => Client::connect(&self.with_login(url.clone())),
            None => self.member_client(SITE_ETCD_PORT),
        }
    }

    /// Returns a client of this machine's member of the arbiter.
    pub fn arbiter(&self) -> Result<Client> {
        self.member_client(ARBITER_PORT)
    }

    /// Returns the output of all runs of the node.
    pub fn log(&self) -> String {
        self.process.log()
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.with_extension("log")
    }

    /// Returns a `meridian` command for this machine. The variables stand in for the defaults of a real one.
    pub fn command(&self, arguments: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::from(self.process.command());
        command
            .args(arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command.env("MERIDIAN_DIR", &self.dir);
        command.env("MERIDIAN_ADMIN", self.admin().to_string());
        command
    }

    fn member_client(&self, port: u16) -> Result<Client> {
        let identity = self.dir.join("node");
        Client::connect(&format!(
            "https://{}:{port}#{}",
            self.address,
            identity.display()
        ))
    }

    /// Fails if the node has ended by itself.
    pub fn check_running(&mut self) -> Result<()> {
        ensure!(
            !self.process.has_exited(),
            "{} has ended\n{}",
            self.id,
            self.process.log_tail()
        );
        Ok(())
    }

    /// Sends a signal to the node and its etcd members.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.signal_node(signal)?;
        self.signal_members(signal);
        Ok(())
    }

    pub fn signal_node(&self, signal: Signal) -> Result<()> {
        if self.is_started() {
            self.process.signal(signal)
        } else {
            Ok(())
        }
    }

    pub fn signal_members(&self, signal: Signal) {
        for member in self.members() {
            // It may have ended meanwhile.
            let _ = kill_process(member, signal);
        }
    }

    /// Returns the process ids of the etcd members that the node runs.
    pub fn member_ids(&self) -> impl Iterator<Item = u32> {
        self.members()
            .into_iter()
            .map(|pid| pid.as_raw_nonzero().get().unsigned_abs())
    }

    /// Returns the node's child processes.
    fn members(&self) -> Vec<Pid> {
        let Ok(node) = self.process.id() else {
            return Vec::new();
        };
        let parent = node.to_string();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
            .filter(|pid| process_field(*pid, "PPid:").is_some_and(|found| found == parent))
            .collect()
    }
}

/// Whether a process has closed its files. Its first thread is a zombie before the others have ended.
fn has_ended(pid: Pid) -> bool {
    let is_zombie = process_field(pid, "State:").is_none_or(|state| state.starts_with('Z'));
    is_zombie && process_field(pid, "Threads:").is_none_or(|threads| threads == "1")
}

fn process_field(pid: Pid, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.trim().to_owned())
}

fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(toml::Value::Table(old)), toml::Value::Table(new)) => merge(old, new),
            (_, new) => drop(into.insert(key, new)),
        }
    }
}

/// What a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Site,
    Witness,
    Gateway,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Site => "site",
            Self::Witness => "witness",
            Self::Gateway => "gateway",
        })
    }
}
