//! Connects a command to the home. It opens no listener, so the node with the same configuration can keep
//! running.

use std::sync::Arc;

use anyhow::{Context, Result};
use async_trait::async_trait;
use futures_util::StreamExt;
use meridian_conf::{Conf, Link, Roles};
use meridian_delegate::{NodeName, PeerClient, SpoolError, SpoolOffset};
use meridian_etcd_client::RemoteHome;
use meridian_home::{
    Home,
    cluster::{Cluster, Credentials},
    durability::UngatedHome,
};
use meridian_runtime::TaskGroup;
use meridian_standby::bootstrap::{
    DirectSnapshots, Download, DownloadError, ResumePoint, SnapshotSource,
};

use super::{
    config::{
        link_config, node_name, remote_config, {self},
    },
    site::other_sites_hubs,
};

/// A command's connection to the home.
pub struct HomeClient {
    /// Makes calls.
    pub home: Cluster,
    /// Downloads the home's database.
    pub snapshots: Box<dyn SnapshotSource>,
}

impl HomeClient {
    /// Connects like the node of `conf`: directly or through its hubs.
    pub fn open(conf: &Conf, tasks: &TaskGroup) -> Result<Self> {
        Self::open_preferring(&[], conf, tasks)
    }

    /// Like [`Self::open`]. A site tries the hubs at the `preferred` addresses first.
    pub(crate) fn open_preferring(
        preferred: &[String],
        conf: &Conf,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let home_login = config::home_login(conf)?;
        let me = node_name(conf);
        match &conf.roles {
            // Commands on a site need the other sites' data, not that of the local cluster.
            Roles::Hub {
                link,
                moving: Some(moving),
                ..
            } => {
                let mut hubs = other_sites_hubs(moving, &me.region);
                hubs.sort_by_key(|hub| !preferred.contains(hub));
                Self::linked(link, (&me, hubs), home_login, tasks).context("cannot open the link")
            }
            Roles::Direct { home, .. }
            | Roles::Hub {
                home, moving: None, ..
            } => {
                let config = remote_config(home).context("cannot use [home]")?;
                let home = RemoteHome::connect(config, tasks).context("cannot use [home]")?;
                let home = Cluster::new(home as Arc<dyn Home>, home_login);
                Ok(Self {
                    snapshots: Box::new(DirectSnapshots(home.clone())),
                    home,
                })
            }
            Roles::Witness => anyhow::bail!(crate::WITNESS),
            Roles::Region { link, uplink, .. } => {
                let hubs = uplink.hubs.iter().map(ToString::to_string).collect();
                Self::linked(link, (&me, hubs), home_login, tasks).context("cannot open the link")
            }
        }
    }

    fn linked(
        link: &Link,
        (me, hubs): (&NodeName, Vec<String>),
        home_login: Option<Credentials>,
        tasks: &TaskGroup,
    ) -> Result<Self> {
        let peer = PeerClient::open(&link_config(link), me, hubs, tasks)?;
        // In synchronous mode the home's hub holds back responses until a standby has stored their revisions.
        // Bypass that, because this command may be rebuilding that standby.
        let home = match peer.is_hub() {
            true => Arc::new(UngatedHome(peer.home(tasks))),
            false => peer.home(tasks),
        };
        let home = Cluster::new(home, home_login);
        Ok(Self {
            snapshots: Box::new(HubSnapshots(peer, home.clone())),
            home,
        })
    }
}

/// Returns a client for probing hubs with the node's certificate.
pub fn peer_client(conf: &Conf, link: &Link, tasks: &TaskGroup) -> Result<Arc<PeerClient>> {
    Ok(PeerClient::open(
        &link_config(link),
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
