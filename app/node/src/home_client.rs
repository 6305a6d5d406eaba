//! Connects a command to the home. It opens no listener, so the node with the same configuration can keep
//! running.

use std::sync::Arc;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use meridian_conf::Conf;
use meridian_etcd_client::RemoteHome;
use meridian_home::{Home, cluster::Cluster, durability::UngatedHome};
use meridian_installation::LinkLayout;
use meridian_macros::async_trait;
use meridian_relay::{PeerClient, SpoolError, SpoolOffset};
use meridian_runtime::TaskGroup;
use meridian_standby::bootstrap::{
    DirectSnapshots, Download, DownloadError, ResumePoint, SnapshotSource,
};

use super::{
    NodeSpec,
    config::{
        node_name, remote_config, {self},
    },
};

/// A command's connection to the home.
pub struct HomeClient {
    /// Makes calls.
    pub home: Cluster,
    /// Downloads the home's database.
    pub snapshots: Box<dyn SnapshotSource>,
}

impl HomeClient {
    /// Connects like the node of `spec`: directly or through its hubs. A site's machine connects to the other sites.
    pub fn open(spec: &NodeSpec, tasks: &TaskGroup) -> Result<Self> {
        let NodeSpec { conf, layout } = spec;
        if let Some(links) = layout.links() {
            return Self::through(layout.uplink_hubs(&conf.node.region), conf, links, tasks);
        }
        let home = conf.home.as_ref().context(crate::WITNESS)?;
        let config = remote_config(home).context("cannot use [home]")?;
        let home = RemoteHome::connect(config, tasks).context("cannot use [home]")?;
        let home = Cluster::new(home as Arc<dyn Home>, config::home_login(conf)?);
        Ok(Self {
            snapshots: Box::new(DirectSnapshots(home.clone())),
            home,
        })
    }

    /// Connects to the first of `hubs` that responds.
    pub(crate) fn through(
        hubs: Vec<String>,
        conf: &Conf,
        links: &LinkLayout,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let link = links.link_config(&conf.link);
        let peer = PeerClient::open(&link, &node_name(conf), hubs, tasks)
            .context("cannot open the link")?;
        // In synchronous mode the home's hub holds back responses until a standby has stored their revisions.
        // Bypass that, because this command may be rebuilding that standby.
        let home = if peer.is_hub() {
            Arc::new(UngatedHome(peer.home(tasks)))
        } else {
            peer.home(tasks)
        };
        let home = Cluster::new(home, config::home_login(conf)?);
        Ok(Self {
            snapshots: Box::new(HubSnapshots(peer, home.clone())),
            home,
        })
    }
}

/// Returns a client for probing hubs with the node's certificate.
pub fn peer_client(conf: &Conf, links: &LinkLayout, tasks: &TaskGroup) -> Result<Arc<PeerClient>> {
    Ok(PeerClient::open(
        &links.link_config(&conf.link),
        &node_name(conf),
        Vec::new(),
        tasks,
    )?)
}

/// Downloads through a hub, which keeps the file so that a download can resume.
struct HubSnapshots(Arc<PeerClient>, Cluster);

#[async_trait]
impl SnapshotSource for HubSnapshots {
    async fn open(&self, resume: Option<ResumePoint>) -> Result<Download, DownloadError> {
        let resume = resume.map(|ResumePoint { id, offset }| SpoolOffset { id, offset });
        let login = self.1.login_metadata().await;
        let login = login.map_err(|error| DownloadError::Interrupted(error.to_string()))?;
        let spooled = self.0.download(resume, &login).await;
        let spooled = spooled.map_err(download_error)?;
        Ok(Download {
            id: Some(spooled.id),
            offset: spooled.offset,
            size: spooled.size,
            bytes: spooled
                .bytes
                .map(|part| part.map_err(download_error))
                .boxed(),
        })
    }
}

fn download_error(error: SpoolError) -> DownloadError {
    match error {
        SpoolError::Interrupted(why) => DownloadError::Interrupted(why),
        SpoolError::Rejected(why) => DownloadError::Refused(why),
    }
}
