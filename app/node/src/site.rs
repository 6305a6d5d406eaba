//! Starts the hub of a site from its configuration.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result};
use meridian_conf::{Cluster as ClusterConf, Conf, Move};
use meridian_delegate::{HubConfig, NodeConfig};
use meridian_etcd_client::{LocalSocket, RemoteConfig, RemoteHome};
use meridian_home::Durability;
use meridian_revlog::topology::Trust;
use meridian_runtime::TaskGroup;
use meridian_site::{Clusters, FailoverConfig, Recovery, Site, SiteConfig, Threads, Timeouts};

use super::{
    config::{THE_HOME, read_login, remote_config},
    standby::{connect_members, connect_with_log},
};

/// Connects to `home`, the site's cluster, and starts its hub.
pub(super) async fn start(
    conf: &Conf,
    hub: HubConfig,
    home: &ClusterConf,
    recovery: Option<Recovery>,
    tasks: &TaskGroup,
) -> Result<Arc<Site>> {
    let (moving, trust) = (
        conf.roles.moving(),
        hub.link
            .trust()
            .context("cannot use the node's certificate")?,
    );
    let threads = Threads::start(tasks).context("cannot start the hub's threads")?;
    let connect = || {
        let config = RemoteConfig {
            local_socket: local_socket(conf),
            ..remote_config(home)?
        };
        let clients = RemoteConfig {
            forwards_clients: true,
            ..config.clone()
        };
        let clients = RemoteHome::connect(clients, &threads.clients)?;
        anyhow::Ok((
            clients,
            connect_with_log(home, config.clone(), &threads.replication)?,
            connect_with_log(home, config, &threads.authority)?.0,
        ))
    };
    let (clients, (replication, log), authority) = connect().context("cannot use [home]")?;
    let arbiter = moving.and_then(|moving| moving.arbiter.as_ref());
    let arbiter = arbiter.map(|arbiter| connect_members(arbiter, &threads.authority));
    let arbiter = arbiter
        .transpose()
        .context("cannot connect to the arbiter")?;
    let clusters = Clusters {
        clients,
        replication,
        log,
        authority,
        arbiter: arbiter.unwrap_or_default(),
        home_login: read_login(home.login.as_ref(), THE_HOME)?,
    };
    let mut uplink = NodeConfig::uplink_of(&hub);
    let config = match moving {
        Some(moving) => {
            uplink.hubs = other_sites_hubs(moving, &conf.node.region);
            uplink.listen = Some(moving.listen);
            uplink.advertise = moving.advertise.as_ref().map(ToString::to_string);
            SiteConfig {
                recovery,
                ..site_config(conf, moving, trust)
            }
        }
        None => SiteConfig {
            maintenance: has_member(conf),
            is_managed: has_member(conf),
            space_quota: space_quota(conf),
            ..SiteConfig::alone(&conf.node.region, &conf.node.name, trust)
        },
    };
    Site::start(config, (hub, uplink), clusters, threads)
        .await
        .context("cannot start the hub")
}

/// Applies the sites and the arbiter in `moving` to a running hub.
pub(super) fn reconfigure(
    site: &Site,
    conf: &Conf,
    moving: &Move,
    recovery: Option<Recovery>,
) -> Result<()> {
    let arbiter = moving
        .arbiter
        .as_ref()
        .map(|arbiter| connect_members(arbiter, &site.threads().authority));
    let members = arbiter
        .transpose()
        .context("cannot connect to the arbiter")?;
    let (mut config, new) = (
        site.config().clone(),
        site_config(conf, moving, Trust::without_ca()),
    );
    (config.sites, config.first_home) = (new.sites, new.first_home);
    config.recovery = recovery;
    config.failover.has_arbiter = members.is_some();
    site.reconfigure(config, members.unwrap_or_default());
    Ok(())
}

/// The configuration of a site that is listed in `[move]`.
fn site_config(conf: &Conf, moving: &Move, trust: Trust) -> SiteConfig {
    SiteConfig {
        name: conf.node.name.clone(),
        region: conf.node.region.clone(),
        first_home: moving.first.clone(),
        sites: hubs_by_region(moving),
        state_dir: Some(moving.state_dir.clone()),

        recovery: None,
        lockout: moving.lockout,
        maintenance: moving.maintenance || has_member(conf),
        is_managed: has_member(conf),
        space_quota: space_quota(conf),
        failover: FailoverConfig {
            has_arbiter: moving.arbiter.is_some(),
            durability: durability(moving),
            continue_without_standby: moving.continues_without_standby(),
            sites_can_change: conf.node.installation.is_some(),
        },
        timeouts: Timeouts {
            home_lease: moving.home_lease,
            standby_timeout: moving.standby_timeout,
            max_pause: moving.max_pause,
            peer_wait: moving.peer_wait,
            ..Timeouts::with_failure_grace(
                conf.roles
                    .link()
                    .map(|link| link.failure_grace)
                    .unwrap_or_default(),
            )
        },
        trust,
    }
}

fn local_socket(conf: &Conf) -> Option<LocalSocket> {
    let etcd = conf.etcd.as_ref()?;
    Some(LocalSocket {
        member: etcd.site.as_ref()?.client.clone(),
        path: meridian_installation::etcd::site_socket(&etcd.dir),
    })
}

fn has_member(conf: &Conf) -> bool {
    conf.etcd.as_ref().is_some_and(|etcd| etcd.site.is_some())
}

/// The quota in bytes that the hub enforces for this node's managed etcd, which itself reports a higher one.
pub fn space_quota(conf: &Conf) -> Option<u64> {
    let etcd = conf.etcd.as_ref().filter(|_| has_member(conf))?;
    meridian_installation::etcd::space_quota(&etcd.flags)
}

fn durability(moving: &Move) -> Durability {
    match moving.durability {
        meridian_conf::Durability::Home => Durability::Home,
        meridian_conf::Durability::Standby => Durability::Standby,
    }
}

/// The hubs of all sites but this region's.
pub(super) fn other_sites_hubs(moving: &Move, region: &str) -> Vec<String> {
    let elsewhere = moving.sites.iter().filter(|(name, _)| *name != region);
    let hubs = elsewhere.flat_map(|(_, hubs)| hubs);
    hubs.map(ToString::to_string).collect()
}

fn hubs_by_region(moving: &Move) -> BTreeMap<String, Vec<String>> {
    let each = moving.sites.iter();
    each.map(|(region, hubs)| {
        let hubs = hubs.iter().map(ToString::to_string).collect();
        (region.clone(), hubs)
    })
    .collect()
}
