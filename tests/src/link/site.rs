//! A site: a region whose own cluster can be the home, with its hub beside it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::NodeProcess;
use crate::{
    cluster::Cluster,
    gateway::binary,
    pki::{Authority, NodeCertificate},
    plain_http, ports,
    wait::{eventually, within},
    wan::{Conditions, Gate, UdpWan},
};

/// A move's document comes from memory: later than this, the process is not well, or frozen.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest a move is waited for: its own bounds are shorter.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// A site and its cluster.
#[derive(Debug)]
pub struct Site {
    /// The hub's process.
    pub machine: NodeProcess,
    /// Its region.
    pub region: String,
    /// Its own cluster.
    pub cluster: Cluster,
    /// UDP: where its hub listens.
    pub listen: SocketAddr,
    /// Everybody's way to its hub.
    pub wan: UdpWan,
    client: SocketAddr,
}

/// What a site is told of the others.
#[derive(Clone, Debug)]
pub struct SitePlan {
    /// The home before there was any move.
    pub first: String,
    /// Lines added to `[home]`.
    pub home: String,
    /// Lines added to `[move]`.
    pub move_lines: String,
    /// What everybody's way to its hub is like, each direction.
    pub conditions: Conditions,
}

/// What `meridian move …`, or another command, came to.
#[derive(Debug)]
pub struct CommandOutput {
    /// Whether it says that it went well.
    pub success: bool,
    /// What it said, and complained of.
    pub output: String,
}

/// A site whose process is not made yet: its ports are known, so that all can be told of all.
#[derive(Debug)]
pub struct PreparedSite {
    region: String,
    cluster: Cluster,
    wan: UdpWan,
    ports: [SocketAddr; 4],
}

impl PreparedSite {
    /// Ports for the site of `cluster`.
    ///
    /// # Errors
    /// When none is free.
    pub fn new(region: &str, cluster: Cluster, conditions: Conditions, seed: u64) -> Result<Self> {
        let ports = ports::free::<4>()?;
        let wan = UdpWan::start(ports[0], seed)?;
        wan.set(conditions);
        Ok(Self {
            region: region.to_owned(),
            cluster,
            wan,
            ports,
        })
    }

    /// Where its hub is reached.
    #[must_use]
    pub fn hub(&self) -> SocketAddr {
        self.wan.address()
    }
}

impl Site {
    /// Starts the processes of sites that know each other; does not wait for them.
    ///
    /// # Errors
    /// When one cannot be started.
    pub fn launch(
        places: Vec<PreparedSite>,
        plan: &SitePlan,
        authority: &Authority,
        dir: &Path,
    ) -> Result<Vec<Self>> {
        let hubs: BTreeMap<String, SocketAddr> = places
            .iter()
            .map(|prepared| (prepared.region.clone(), prepared.hub()))
            .collect();
        let site = |prepared: PreparedSite| {
            let region = prepared.region.clone();
            let identity = authority.issue_node(&NodeCertificate::hub(&region, "hub-0"))?;
            let sites = hubs
                .iter()
                .map(|(name, hub)| format!("{name} = [\"{hub}\"]\n"));
            let [listen, node, client, admin] = prepared.ports;
            let state: PathBuf = dir.join(format!("{region}-state"));
            let config = format!(
                "[node]\nname = \"hub-0\"\nregion = \"{region}\"\n\n\
                 [home]\nendpoints = {:?}\n{}\n\n[hub]\nlisten = \"{listen}\"\n\n\
                 [link]\nca = {:?}\ncert = {:?}\nkey = {:?}\n\n\
                 [gateway.etcd]\nlisten = \"{client}\"\n\n\
                 [move]\nfirst = \"{}\"\nstate_dir = {state:?}\nlisten = \"{node}\"\n\
                 peer_wait = \"1s\"\n{}\n\n[move.sites]\n{}\n\
                 [admin]\nlisten = \"{admin}\"\n\n[log]\nformat = \"text\"\nlevel = \"info\"\n",
                prepared.cluster.endpoints(),
                plan.home,
                authority.file(),
                identity.cert,
                identity.key,
                plan.first,
                plan.move_lines,
                sites.collect::<String>(),
            );
            let mut machine = NodeProcess::prepare((&region, "hub-0"), admin, &config, dir)?;
            machine.launch()?;
            Ok(Self {
                machine,
                region,
                cluster: prepared.cluster,
                listen,
                wan: prepared.wan,
                client,
            })
        };
        places.into_iter().map(site).collect()
    }

    /// URL of its own gateway.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.client)
    }

    /// What nothing gets through, or does again, on everybody's way to its hub.
    pub fn gate(&self, gate: Gate) {
        self.wan.gate(gate);
    }

    /// `/move.json`.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn status(&self) -> Result<Value> {
        let answer = plain_http::get(self.machine.admin, "/move.json");
        within(STATUS_TIMEOUT, "a site's standing", answer)
            .await??
            .json()
            .and_then(crate::expect::exact_numbers)
    }

    /// Waits until its stage is `stage`.
    ///
    /// # Errors
    /// When it does not come to it by the deadline.
    pub async fn wait_for_stage(&self, stage: &str, deadline: Duration) -> Result<()> {
        let what = format!("{} is {stage}", self.region);
        eventually(deadline, &what, || async {
            let status = self.status().await?;
            ensure!(status["stage"] == stage, "{status}");
            anyhow::Ok(())
        })
        .await
        .with_context(|| self.machine.log_tail())
    }

    /// Runs `meridian move` with `words`, asking this site.
    ///
    /// # Errors
    /// When it cannot be run, or does not end.
    pub async fn run_move(&self, args: &[&str]) -> Result<CommandOutput> {
        self.run(&[&["move"][..], args].concat()).await
    }

    /// Runs `meridian mirror verify`, asking this site.
    ///
    /// # Errors
    /// When it cannot be run, or does not end.
    pub async fn run_verify(&self) -> Result<CommandOutput> {
        self.run(&["mirror", "verify"]).await
    }

    async fn run(&self, args: &[&str]) -> Result<CommandOutput> {
        let mut command = self.command(args);
        let run = within(COMMAND_TIMEOUT, "meridian", command.output()).await?;
        let run = run.context("start meridian")?;
        let output = [run.stdout, run.stderr].map(|output| String::from_utf8_lossy(&output).into_owned());
        Ok(CommandOutput {
            success: run.status.success(),
            output: output.concat(),
        })
    }
}

impl Site {
    /// Begins the same, and does not wait for it.
    ///
    /// # Errors
    /// When it cannot be run.
    pub fn spawn_move(&self, args: &[&str]) -> Result<tokio::process::Child> {
        let mut command = self.command(&[&["move"][..], args].concat());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().context("start meridian move")
    }

    fn command(&self, args: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(binary());
        command
            .args(args)
            .arg("--admin")
            .arg(format!("http://{}", self.machine.admin))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

impl CommandOutput {
    /// What it said, if it went well.
    ///
    /// # Errors
    /// What it said, if it did not.
    pub fn expect_success(self) -> Result<String> {
        ensure!(self.success, "meridian move failed:\n{}", self.output);
        Ok(self.output)
    }
}
