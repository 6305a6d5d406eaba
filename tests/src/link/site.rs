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

use super::Machine;
use crate::{
    cluster::Cluster,
    gateway::binary,
    pki::{Authority, NodeCertificate},
    plain_http, ports,
    wait::{eventually, within},
    wan::{Conditions, Gate, UdpWan},
};

/// A move's document comes from memory: later than this, the process is not well, or frozen.
const STATUS_PATIENCE: Duration = Duration::from_secs(10);

/// The longest a move is waited for: its own bounds are shorter.
const MOVE_PATIENCE: Duration = Duration::from_secs(90);

/// A site and its cluster.
#[derive(Debug)]
pub struct Site {
    /// The hub's process.
    pub machine: Machine,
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
    pub moving: String,
    /// What everybody's way to its hub is like, each direction.
    pub between: Conditions,
}

/// What `meridian move …`, or another command, came to.
#[derive(Debug)]
pub struct Moved {
    /// Whether it says that it went well.
    pub well: bool,
    /// What it said, and complained of.
    pub said: String,
}

/// A site whose process is not made yet: its ports are known, so that all can be told of all.
#[derive(Debug)]
pub struct Place {
    region: String,
    cluster: Cluster,
    wan: UdpWan,
    at: [SocketAddr; 4],
}

impl Place {
    /// Ports for the site of `cluster`.
    ///
    /// # Errors
    /// When none is free.
    pub fn of(region: &str, cluster: Cluster, between: Conditions, seed: u64) -> Result<Self> {
        let at = ports::free::<4>()?;
        let wan = UdpWan::start(at[0], seed)?;
        wan.set(between);
        Ok(Self {
            region: region.to_owned(),
            cluster,
            wan,
            at,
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
        places: Vec<Place>,
        plan: &SitePlan,
        authority: &Authority,
        dir: &Path,
    ) -> Result<Vec<Self>> {
        let hubs: BTreeMap<String, SocketAddr> = places
            .iter()
            .map(|place| (place.region.clone(), place.hub()))
            .collect();
        let site = |place: Place| {
            let region = place.region.clone();
            let identity = authority.issue_node(&NodeCertificate::of_hub(&region, "hub-0"))?;
            let sites = hubs
                .iter()
                .map(|(name, hub)| format!("{name} = [\"{hub}\"]\n"));
            let [listen, node, client, admin] = place.at;
            let state: PathBuf = dir.join(format!("{region}-state"));
            let config = format!(
                "[node]\nname = \"hub-0\"\nregion = \"{region}\"\n\n\
                 [home]\nendpoints = {:?}\n{}\n\n[hub]\nlisten = \"{listen}\"\n\n\
                 [link]\nca = {:?}\ncert = {:?}\nkey = {:?}\n\n\
                 [gateway.etcd]\nlisten = \"{client}\"\n\n\
                 [move]\nfirst = \"{}\"\nstate_dir = {state:?}\nlisten = \"{node}\"\n\
                 peer_wait = \"1s\"\n{}\n\n[move.sites]\n{}\n\
                 [admin]\nlisten = \"{admin}\"\n\n[log]\nformat = \"text\"\nlevel = \"info\"\n",
                place.cluster.endpoints(),
                plan.home,
                authority.file(),
                identity.cert,
                identity.key,
                plan.first,
                plan.moving,
                sites.collect::<String>(),
            );
            let mut machine = Machine::prepare((&region, "hub-0"), admin, &config, dir)?;
            machine.launch()?;
            Ok(Self {
                machine,
                region,
                cluster: place.cluster,
                listen,
                wan: place.wan,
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
    pub async fn standing(&self) -> Result<Value> {
        let answer = plain_http::get(self.machine.admin, "/move.json");
        within(STATUS_PATIENCE, "a site's standing", answer)
            .await??
            .json()
            .and_then(crate::expect::exact_numbers)
    }

    /// Waits until its stage is `stage`.
    ///
    /// # Errors
    /// When it does not come to it by the deadline.
    pub async fn comes_to(&self, stage: &str, deadline: Duration) -> Result<()> {
        let what = format!("{} is {stage}", self.region);
        eventually(deadline, &what, || async {
            let standing = self.standing().await?;
            ensure!(standing["stage"] == stage, "{standing}");
            anyhow::Ok(())
        })
        .await
        .with_context(|| self.machine.log_tail())
    }

    /// Runs `meridian move` with `words`, asking this site.
    ///
    /// # Errors
    /// When it cannot be run, or does not end.
    pub async fn moves(&self, words: &[&str]) -> Result<Moved> {
        self.ran(&[&["move"][..], words].concat()).await
    }

    /// Runs `meridian mirror verify`, asking this site.
    ///
    /// # Errors
    /// When it cannot be run, or does not end.
    pub async fn verified(&self) -> Result<Moved> {
        self.ran(&["mirror", "verify"]).await
    }

    async fn ran(&self, words: &[&str]) -> Result<Moved> {
        let mut command = self.command(words);
        let ran = within(MOVE_PATIENCE, "meridian", command.output()).await?;
        let ran = ran.context("start meridian")?;
        let said = [ran.stdout, ran.stderr].map(|said| String::from_utf8_lossy(&said).into_owned());
        Ok(Moved {
            well: ran.status.success(),
            said: said.concat(),
        })
    }
}

impl Site {
    /// Begins the same, and does not wait for it.
    ///
    /// # Errors
    /// When it cannot be run.
    pub fn begin_move(&self, words: &[&str]) -> Result<tokio::process::Child> {
        let mut command = self.command(&[&["move"][..], words].concat());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().context("start meridian move")
    }

    fn command(&self, words: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(binary());
        command
            .args(words)
            .arg("--admin")
            .arg(format!("http://{}", self.machine.admin))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

impl Moved {
    /// What it said, if it went well.
    ///
    /// # Errors
    /// What it said, if it did not.
    pub fn well(self) -> Result<String> {
        ensure!(self.well, "meridian move failed:\n{}", self.said);
        Ok(self.said)
    }
}
