//! A hub process.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use anyhow::Result;

use super::process::NodeProcess;
use crate::{
    pki::{Authority, Identity, NodeCertificate},
    ports,
};

/// Configuration of a [`Hub`].
#[derive(Clone, Debug)]
pub struct HubPlan {
    pub region: String,
    pub name: String,
    /// Client URLs of the home cluster.
    pub home: Vec<String>,
    /// Lines added to `[home]`.
    pub home_lines: String,
    pub address: IpAddr,
    /// Lines added to `[link]`.
    pub link: String,
}

impl HubPlan {
    pub fn new(home: Vec<String>) -> Self {
        Self {
            region: "us".to_owned(),
            name: "hub-0".to_owned(),
            home,
            home_lines: String::new(),
            address: Ipv4Addr::LOCALHOST.into(),
            link: String::new(),
        }
    }

    fn config(&self, [listen, admin]: [SocketAddr; 2], ca: &Path, own: &Identity) -> String {
        let Self {
            region,
            name,
            home,
            home_lines,
            ..
        } = self;
        format!(
            "[node]\nname = \"{name}\"\nregion = \"{region}\"\n\n[home]\nendpoints = {home:?}\n{home_lines}\n\n\
             [hub]\nlisten = \"{listen}\"\n\n\
             [link]\nca = {ca:?}\ncert = {:?}\nkey = {:?}\n{}\n\
             [admin]\nlisten = \"{admin}\"\n\n[log]\nformat = \"text\"\nlevel = \"info\"\n",
            own.cert, own.key, self.link,
        )
    }
}

#[derive(Debug)]
pub struct Hub {
    pub process: NodeProcess,
    /// The QUIC address.
    pub listen: SocketAddr,
}

impl Hub {
    /// Starts a hub and waits until it is ready.
    pub async fn start(plan: &HubPlan, authority: &Authority, dir: &Path) -> Result<Self> {
        let certificate = NodeCertificate::hub(&plan.region, &plan.name);
        let identity = authority.issue_node(&certificate)?;
        let [mut listen, admin] = ports::free()?;
        listen.set_ip(plan.address);
        let config = plan.config([listen, admin], &authority.file(), &identity);
        let mut process = NodeProcess::start((&plan.region, &plan.name), admin, &config, dir)?;
        process.ready().await?;
        Ok(Self { process, listen })
    }
}
