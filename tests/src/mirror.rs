//! A mirror as a process: `meridian run` with `[mirror]`, between a home and a standby.
//!
//! Its ways to each member of either lead through forwarders, so that it can be cut off from both.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    cluster::Cluster,
    gateway::binary,
    link::NodeProcess,
    plain_http, ports,
    wait::{eventually, within},
    wan::{Conditions, Gate, Wan},
};

/// A status comes from memory: later than this, the process is not well, or frozen.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// What to start.
#[derive(Clone, Debug)]
pub struct MirrorPlan {
    /// Its name.
    pub name: String,
    /// For how long leases outlive it, as the file spells it.
    pub lease_hold: String,
    /// Who it is at the home, if it is anybody: a user, and the file of the password.
    pub home_login: Option<(String, PathBuf)>,
    /// Whether it sends revisions in rows, by the standby's peer ports.
    pub raft_proposals: bool,
}

impl MirrorPlan {
    /// One at parity.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            lease_hold: "10m".to_owned(),
            home_login: None,
            raft_proposals: false,
        }
    }

    /// Its configuration file.
    #[must_use]
    pub fn config(&self, home: &[String], standby: &[String], admin: SocketAddr) -> String {
        let login = self.home_login.as_ref().map(|(user, file)| {
            let file = file.display().to_string();
            format!("user = {user:?}\npassword_file = {file:?}\n")
        });
        format!(
            "[node]\nname = \"{name}\"\nregion = \"ap\"\n\n[home]\nendpoints = {home:?}\n{login}\n\
             [mirror]\nname = \"{name}\"\nmode = \"parity\"\nlease_hold = \"{hold}\"\n\n\
             [mirror.standby]\nendpoints = {standby:?}\n\n[admin]\nlisten = \"{admin}\"\n\n\
             [log]\nformat = \"text\"\nlevel = \"info\"\n",
            name = self.name,
            login = login.unwrap_or_default(),
            hold = self.lease_hold,
        )
    }
}

/// A mirror and its ways.
#[derive(Debug)]
pub struct Mirror {
    /// The process.
    pub machine: NodeProcess,
    home: Vec<Wan>,
    /// To the client ports, then to the peer ports.
    standby: [Vec<Wan>; 2],
}

impl Mirror {
    /// Gives `plan` its ways and its file in `dir`, and does not start it.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn prepare(
        plan: &MirrorPlan,
        home: &Cluster,
        standby: &Cluster,
        dir: &Path,
    ) -> Result<Self> {
        let peers = standby.members();
        let peers: Vec<_> = peers
            .iter()
            .map(|(_, peer)| address(peer))
            .collect::<Result<_>>()?;
        let home = proxies(addresses(home)).await?;
        let standby = [proxies(addresses(standby)).await?, proxies(peers).await?];
        let [admin] = ports::free::<1>()?;
        let urls = |ways: &[Wan]| -> Vec<String> { ways.iter().map(Wan::endpoint).collect() };
        let mut config = plan.config(&urls(&home), &urls(&standby[0]), admin);
        if plan.raft_proposals {
            let peers = urls(&standby[1]);
            config.push_str(&format!(
                "\n[mirror.standby.peers]\nendpoints = {peers:?}\n"
            ));
        }
        Ok(Self {
            machine: NodeProcess::prepare(("ap", &plan.name), admin, &config, dir)?,
            home,
            standby,
        })
    }

    /// What nothing gets through, or does again, on its ways to the home.
    pub fn gate_home(&self, gate: Gate) {
        set(&self.home, gate);
    }

    /// The same on its ways to the standby.
    pub fn gate_standby(&self, gate: Gate) {
        self.standby.iter().for_each(|proxies| set(proxies, gate));
    }

    /// `/mirror.json`.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn status(&self) -> Result<Value> {
        let answer = plain_http::get(self.machine.admin, "/mirror.json");
        let answer = within(STATUS_TIMEOUT, "a status", answer).await??;
        ensure!(answer.status.is_success(), "{}", answer.status);
        answer.json()
    }

    /// Waits until its state is `state`, and gives the whole status.
    ///
    /// # Errors
    /// When it does not come to that by the deadline.
    pub async fn wait_for_state(&self, state: &str, deadline: Duration) -> Result<Value> {
        let what = format!("{} is {state}", self.machine.name);
        let reached = eventually(deadline, &what, || async {
            let status = self.status().await?;
            ensure!(status["state"] == state, "{status}");
            Ok(status)
        });
        reached.await.with_context(|| self.machine.log_tail())
    }

    /// `meridian mirror verify`, by the process itself; its report.
    ///
    /// # Errors
    /// When it is not proven that both sides are equal: what it says.
    pub async fn verify(&self, options: &[&str]) -> Result<Value> {
        let mut command = Command::new(binary());
        command
            .args(["mirror", "verify", "--json", "--admin"])
            .arg(format!("http://{}", self.machine.admin))
            .args(options)
            .stdin(Stdio::null());
        let ran = tokio::task::spawn_blocking(move || command.output()).await?;
        let ran = ran.context("start meridian mirror verify")?;
        let output = String::from_utf8_lossy(&ran.stdout).into_owned();
        ensure!(
            ran.status.success(),
            "meridian mirror verify: {}\n{output}{}",
            ran.status,
            String::from_utf8_lossy(&ran.stderr)
        );
        let last = output.lines().last().context("it said nothing")?;
        serde_json::from_str(last).with_context(|| format!("JSON, not {last:?}"))
    }
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    (0..cluster.size())
        .map(|member| cluster.address(member))
        .collect()
}

fn address(url: &str) -> Result<SocketAddr> {
    let address = url.trim_start_matches("http://").parse();
    address.with_context(|| format!("an address in {url}"))
}

async fn proxies(targets: Vec<SocketAddr>) -> Result<Vec<Wan>> {
    let mut proxies = Vec::new();
    for target in targets {
        proxies.push(Wan::start(target).await?);
    }
    Ok(proxies)
}

fn set(proxies: &[Wan], gate: Gate) {
    for proxy in proxies {
        proxy.set(Conditions::default().with_gate(gate));
    }
}
