//! A mirror process. It reaches the home and the standby through proxies, so a test can disconnect it from
//! either.

pub mod compare;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    cluster::Cluster,
    gateway::binary,
    node::NodeProcess,
    plain_http, ports,
    process::clean_command,
    wait::eventually,
    wan::{Conditions, Gate, TcpWan},
};

/// Gives a standby the home's default request limit, plus space for the mirror's guard.
pub const STANDBY_LIMIT_FLAG: &str = "--max-request-bytes=1576960";

/// Configuration of a [`Mirror`] in parity mode.
#[derive(Clone, Debug)]
pub struct MirrorPlan {
    pub name: String,
    pub lease_hold: String,
    /// User name and password file for the home.
    pub home_login: Option<(String, PathBuf)>,
    /// Whether to send revisions as raft proposals to the standby's peer ports.
    pub raft_proposals: bool,
}

impl MirrorPlan {
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            lease_hold: "10m".to_owned(),
            home_login: None,
            raft_proposals: false,
        }
    }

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

#[derive(Debug)]
pub struct Mirror {
    pub process: NodeProcess,
    home: Vec<TcpWan>,
    /// Proxies for the client ports, and for the peer ports.
    standby: [Vec<TcpWan>; 2],
}

impl Mirror {
    /// Starts the proxies and writes the configuration, but does not start the mirror.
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
        let urls =
            |proxies: &[TcpWan]| -> Vec<String> { proxies.iter().map(TcpWan::endpoint).collect() };
        let mut config = plan.config(&urls(&home), &urls(&standby[0]), admin);
        if plan.raft_proposals {
            let peers = urls(&standby[1]);
            config.push_str(&format!(
                "\n[mirror.standby.peers]\nendpoints = {peers:?}\n"
            ));
        }
        Ok(Self {
            process: NodeProcess::prepare(("ap", &plan.name), admin, &config, dir)?,
            home,
            standby,
        })
    }

    /// Prepares two mirrors, of which exactly one uses the peer ports: the first if `raft_proposals` is set.
    pub async fn prepare_two(
        home: &Cluster,
        standby: &Cluster,
        raft_proposals: bool,
        dir: &Path,
    ) -> Result<[Self; 2]> {
        let plan = |name, raft_proposals| MirrorPlan {
            raft_proposals,
            ..MirrorPlan::new(name)
        };
        Ok([
            Self::prepare(&plan("one", raft_proposals), home, standby, dir).await?,
            Self::prepare(&plan("two", !raft_proposals), home, standby, dir).await?,
        ])
    }

    /// Opens or blocks the connections to the home.
    pub fn gate_home(&self, gate: Gate) {
        set(&self.home, gate);
    }

    /// Opens or blocks the connections to the standby.
    pub fn gate_standby(&self, gate: Gate) {
        self.standby.iter().for_each(|proxies| set(proxies, gate));
    }

    /// Returns `/mirror.json`.
    pub async fn status(&self) -> Result<Value> {
        plain_http::admin_json(self.process.admin, "/mirror.json").await
    }

    pub async fn wait_for_state(&self, state: &str, deadline: Duration) -> Result<Value> {
        let what = format!("{} is {state}", self.process.name);
        let reached = eventually(deadline, &what, || async {
            let status = self.status().await?;
            ensure!(status["state"] == state, "{status}");
            Ok(status)
        });
        reached.await.with_context(|| self.process.log_tail())
    }

    /// Runs `meridian mirror verify` and returns its report. Fails unless both clusters are equal.
    pub async fn verify(&self, options: &[&str]) -> Result<Value> {
        let mut command = clean_command(&binary());
        command
            .args(["mirror", "verify", "--json", "--admin"])
            .arg(format!("http://{}", self.process.admin))
            .args(options)
            .stdin(Stdio::null());
        let output =
            tokio::task::spawn_blocking(move || crate::process::stdout_of(&mut command)).await??;
        let report = output.lines().last().context("no output")?;
        serde_json::from_str(report).with_context(|| format!("invalid JSON: {report:?}"))
    }
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    (0..cluster.size())
        .map(|member| cluster.address(member))
        .collect()
}

fn address(url: &str) -> Result<SocketAddr> {
    let address = url.trim_start_matches("http://").parse();
    address.with_context(|| format!("invalid address in {url}"))
}

async fn proxies(targets: Vec<SocketAddr>) -> Result<Vec<TcpWan>> {
    let mut proxies = Vec::new();
    for target in targets {
        proxies.push(TcpWan::start(target).await?);
    }
    Ok(proxies)
}

fn set(proxies: &[TcpWan], gate: Gate) {
    for proxy in proxies {
        proxy.set(Conditions::default().with_gate(gate));
    }
}
