//! The links of `meridian dev`: real QUIC on loopback with a simulated delay, and new certificates at each
//! start.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use meridian_installation::{Directory, Key};
use meridian_link::{Congestion, LinkConfig, NodeName};
use meridian_relay::{Node, NodeConfig};
use meridian_runtime::{TaskGroup, unix_ms};

use super::wan::{self, ANY_PORT};

/// Bytes of compressed log that a node keeps.
const LOG_WINDOW_BYTES: usize = 64 << 20;

pub(super) struct Links {
    dir: Directory,
    root: Key,
    failure_grace: Duration,
    tasks: TaskGroup,
}

impl Links {
    /// Creates a CA in `dir`.
    pub(super) fn new(dir: &Path, failure_grace: Duration, tasks: TaskGroup) -> Result<Self> {
        let dir = Directory::new(dir)?;
        let root = Key::generate()?;
        dir.write(Directory::ROOT, root.certify_ca(&root.public())?)?;
        Ok(Self {
            dir,
            root,
            failure_grace,
            tasks,
        })
    }

    /// Starts a node behind `hubs`.
    pub(super) async fn start_node(
        &self,
        region: &str,
        hubs: Vec<String>,
        round_trip: Duration,
    ) -> Result<Node> {
        let (me, link) = self.identity(region, false)?;
        let config = NodeConfig {
            me,
            hubs,
            listen: Some(ANY_PORT),
            advertise: None,
            link,
            window_bytes: LOG_WINDOW_BYTES,
        };
        let node = Node::start(config, &self.tasks).context("cannot start the link")?;
        // Other regions measure their round trip to this node through a proxy with the same delay.
        let proxy = wan::start(ANY_PORT, node.local_addr(), round_trip / 2, &self.tasks);
        node.set_rtt_address(proxy.await?.to_string());
        Ok(node)
    }

    /// Issues the certificate of a region's hub or gateway.
    pub(super) fn identity(&self, region: &str, is_hub: bool) -> Result<(NodeName, LinkConfig)> {
        let node = NodeName {
            region: region.to_owned(),
            name: if is_hub {
                "hub".to_owned()
            } else {
                format!("dev-{region}")
            },
        };
        let mut hosts = vec!["node.meridian.internal"];
        if is_hub {
            hosts.push("hub.meridian.internal");
        }
        let private = Key::generate()?;
        let [cert, key] = ["crt", "key"].map(|kind| format!("{region}-{}.{kind}", node.name));
        self.dir.write(
            &cert,
            self.root
                .certify_node(&private.public(), &node.to_string(), &hosts, unix_ms())?,
        )?;
        self.dir.write(&key, private.to_pem())?;
        let link = LinkConfig {
            router: Default::default(),
            members: None,
            ca: self.dir.path(Directory::ROOT),
            cert: self.dir.path(&cert),
            key: self.dir.path(&key),
            window_bytes: meridian_link::WINDOW_BYTES,
            congestion: Congestion::Cubic,
            failure_grace: self.failure_grace,
        };
        Ok((node, link))
    }
}
