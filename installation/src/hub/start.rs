//! Builds the configuration of a node's links and starts its hub, from the node's `Layout` and its settings.
//!
//! The binary and the simulation with real hubs both use these functions. They differ only in their connections to etcd.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_conf::{Conf, StandbyLoss};
use meridian_home::Durability;
use meridian_link::{Congestion, LinkConfig, NodeName, WINDOW_BYTES};
use meridian_relay::NodeConfig;
use meridian_site::{Clusters, FailoverConfig, Site, SiteConfig, Threads, Timeouts};

use crate::{
    directory::layout::{Layout, LinkLayout, SiteLayout},
    etcd,
};

impl LinkLayout {
    /// Returns the configuration of these links, with the node's settings for them.
    pub fn link_config(&self, settings: &meridian_conf::Link) -> LinkConfig {
        LinkConfig {
            ca: self.ca.clone(),
            members: self.members.clone(),
            cert: self.identity.cert.clone(),
            key: self.identity.key.clone(),
            window_bytes: WINDOW_BYTES,
            failure_grace: settings.failure_grace,
            router: self.router.clone(),
            congestion: match settings.congestion {
                meridian_conf::Congestion::Cubic => Congestion::Cubic,
                meridian_conf::Congestion::Bbr => Congestion::Bbr,
            },
        }
    }
}

impl Layout {
    /// Returns the configuration of the node's connection to the hubs, or `None` if the node has no links. The node keeps
    /// `window_bytes` of the log in memory.
    pub fn uplink(&self, conf: &Conf, window_bytes: usize) -> Option<NodeConfig> {
        let links = self.links()?;
        Some(NodeConfig {
            me: NodeName {
                region: conf.node.region.clone(),
                name: conf.node.name.clone(),
            },
            hubs: self.uplink_hubs(&conf.node.region),
            listen: Some(conf.link.listen.unwrap_or(links.listen)),
            advertise: Some(links.advertise.clone()),
            link: links.link_config(&conf.link),
            window_bytes,
        })
    }
}

impl SiteLayout {
    /// Starts the machine's hub. `uplink` is the result of [`Layout::uplink`], and the node may use `memory_bytes`.
    ///
    /// Fails if the node's certificate, the hub's port or its state directory is unusable.
    pub async fn start_hub(
        &self,
        conf: &Conf,
        uplink: NodeConfig,
        memory_bytes: u64,
        clusters: Clusters,
        threads: Threads,
    ) -> Result<Arc<Site>> {
        let moving = &conf.moving;
        let trust = meridian_relay::open_trust(&uplink.link);
        let config = SiteConfig {
            name: conf.node.name.clone(),
            region: conf.node.region.clone(),
            first_home: self.first_home.clone(),
            sites: self.links.hubs.clone(),
            state_dir: self.state_dir.clone(),
            listen: conf.hub.listen.unwrap_or(self.listen),
            certificate_users: conf.hub.certificate_users.clone(),
            recovery: self.recovery.clone(),
            lockout: moving.lockout,
            maintenance: moving.maintenance || self.member.is_some(),
            is_managed: self.member.is_some(),
            space_quota: self.space_quota(conf),
            memory_bytes,
            failover: FailoverConfig {
                arbiter: clusters.arbiter.kind(),
                durability: match moving.durability {
                    meridian_conf::Durability::Home => Durability::Home,
                    meridian_conf::Durability::Standby => Durability::Standby,
                },
                continue_without_standby: moving.on_standby_loss == StandbyLoss::Continue,
                sites_can_change: conf.node.installation.is_some(),
            },
            timeouts: Timeouts {
                home_lease: moving.home_lease,
                standby_timeout: moving.standby_timeout,
                max_pause: moving.max_pause,
                peer_wait: moving.peer_wait,
                ..Timeouts::with_failure_grace(conf.link.failure_grace)
            },
            trust: trust.context("cannot use the node's certificate")?,
        };
        let site = Site::start(config, uplink, clusters, threads).await;
        site.context("cannot start the hub")
    }

    /// The quota in bytes that the hub enforces for a managed etcd. etcd itself reports a higher quota.
    pub fn space_quota(&self, conf: &Conf) -> Option<u64> {
        self.member.as_ref()?;
        etcd::space_quota(&conf.etcd.flags)
    }
}
