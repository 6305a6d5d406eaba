//! A gateway process that reaches the home through hubs.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use anyhow::{Context, Result};

use super::process::NodeProcess;
use crate::{
    client::Client,
    pki::{Authority, Identity, NodeCertificate},
    ports, users,
    wan::{Conditions, Gate, UdpWan, Volume},
};

/// Configuration of a [`Node`].
#[derive(Clone, Debug)]
pub struct NodePlan {
    pub region: String,
    pub name: String,
    /// Replaces the certificate that would be issued for this region and name.
    pub identity: Option<Identity>,
    /// Lines added to `[link]`.
    pub link: String,
    /// Lines added to `[gateway.etcd]`.
    pub etcd: String,
    /// Lines added to `[gateway.replica]`.
    pub replica: String,
    /// Further tables.
    pub tables: String,
    /// WAN conditions between the node and each hub, per direction.
    pub conditions: Conditions,
    /// If set, the node listens on this address and connects to the hubs without an emulator.
    pub direct: Option<IpAddr>,
    /// Seed of the WAN emulators.
    pub seed: u64,
}

impl NodePlan {
    pub fn new(region: &str, name: &str) -> Self {
        Self {
            region: region.to_owned(),
            name: name.to_owned(),
            identity: None,
            link: String::new(),
            etcd: String::new(),
            replica: String::new(),
            tables: String::new(),
            conditions: Conditions::default(),
            direct: None,
            seed: 0,
        }
    }
}

#[derive(Debug)]
pub struct Node {
    pub process: NodeProcess,
    pub region: String,
    pub name: String,
    pub client: SocketAddr,
    /// The QUIC address for other nodes of the region.
    pub listen: SocketAddr,
    /// The emulator between this node and each hub.
    pub wans: Vec<UdpWan>,
    /// The emulator through which other nodes of the region reach this one.
    pub lan: UdpWan,
    conditions: Conditions,
    as_root: bool,
}

impl Node {
    /// Starts a node without waiting for it.
    pub fn launch(
        plan: &NodePlan,
        hubs: &[SocketAddr],
        authority: &Authority,
        dir: &Path,
    ) -> Result<Self> {
        let plan = match &plan.identity {
            Some(_) => plan.clone(),
            None => NodePlan {
                identity: Some(
                    authority.issue_node(&NodeCertificate::node(&plan.region, &plan.name))?,
                ),
                ..plan.clone()
            },
        };
        Self::launch_with_ca_file(&plan, hubs, &authority.file(), dir)
    }

    /// Like [`Self::launch`], but needs only the CA's certificate. `plan.identity` must be set.
    pub fn launch_with_ca_file(
        plan: &NodePlan,
        hubs: &[SocketAddr],
        ca: &Path,
        dir: &Path,
    ) -> Result<Self> {
        let identity = plan.identity.as_ref().context("plan.identity is not set")?;
        let [client, admin, mut listen] = ports::free::<3>()?;
        listen.set_ip(plan.direct.unwrap_or(listen.ip()));
        let mut wans = Vec::new();
        let emulated: &[SocketAddr] = if plan.direct.is_some() { &[] } else { hubs };
        for (hub, seed) in emulated.iter().zip(plan.seed..) {
            let wan = UdpWan::start(*hub, seed)?;
            wan.set(plan.conditions);
            wans.push(wan);
        }
        let lan = UdpWan::start(listen, !plan.seed)?;
        let addresses = Addresses {
            client,
            admin,
            listen,
            lan: if plan.direct.is_some() {
                listen
            } else {
                lan.address()
            },
            hubs: match plan.direct {
                Some(_) => hubs.iter().map(SocketAddr::to_string).collect(),
                None => wans.iter().map(|wan| wan.address().to_string()).collect(),
            },
        };
        let config = plan.config(&addresses, ca, identity);
        let id = (plan.region.as_str(), plan.name.as_str());
        Ok(Self {
            process: NodeProcess::start(id, admin, &config, dir)?,
            region: plan.region.clone(),
            name: plan.name.clone(),
            client,
            listen,
            wans,
            lan,
            conditions: plan.conditions,
            as_root: false,
        })
    }

    pub fn connect(&self) -> Result<Client> {
        Client::connect(&self.endpoint())
    }

    /// Adds root's credentials to [`Self::endpoint`].
    pub fn log_in_as_root(&mut self) {
        self.as_root = true;
    }

    pub fn endpoint(&self) -> String {
        let url = format!("http://{}", self.client);
        match self.as_root {
            true => users::as_root(&url),
            false => url,
        }
    }

    /// Opens or blocks the paths to all hubs.
    pub fn gate_wan(&self, gate: Gate) {
        self.wans.iter().for_each(|wan| wan.gate(gate));
    }

    pub fn set_wan(&mut self, conditions: Conditions) {
        self.conditions = conditions;
        self.wans.iter().for_each(|wan| wan.set(conditions));
    }

    pub fn conditions(&self) -> Conditions {
        self.conditions
    }

    /// Returns the WAN traffic so far: from the hubs, and to the hubs.
    pub fn wan_traffic(&self) -> (Volume, Volume) {
        let sum = |loads: Vec<Volume>| loads.into_iter().fold(Volume::default(), |a, b| a + b);
        (
            sum(self.wans.iter().map(|wan| wan.reverse().sent).collect()),
            sum(self.wans.iter().map(|wan| wan.forward().sent).collect()),
        )
    }
}

struct Addresses {
    client: SocketAddr,
    admin: SocketAddr,
    listen: SocketAddr,
    lan: SocketAddr,
    hubs: Vec<String>,
}

impl NodePlan {
    fn config(&self, at: &Addresses, ca: &Path, own: &Identity) -> String {
        format!(
            "[node]\nname = \"{}\"\nregion = \"{}\"\n\n\
             [link]\nhubs = {:?}\nlisten = \"{}\"\nadvertise = \"{}\"\n\
             ca = {ca:?}\ncert = {:?}\nkey = {:?}\n{}\n\
             [gateway.etcd]\nlisten = \"{}\"\n{}\n\n[gateway.replica]\n{}\n\n\
             [admin]\nlisten = \"{}\"\n\n[log]\nformat = \"text\"\nlevel = \"info\"\n{}\n",
            self.name,
            self.region,
            at.hubs,
            at.listen,
            at.lan,
            own.cert,
            own.key,
            self.link,
            at.client,
            self.etcd,
            self.replica,
            at.admin,
            self.tables,
        )
    }
}
