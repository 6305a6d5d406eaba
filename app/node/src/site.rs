//! Starts the hub of a site from its configuration.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_conf::{Move, StandbyLoss};
use meridian_etcd_client::{LocalSocket, RemoteConfig, RemoteHome};
use meridian_home::{Durability, cluster::Cluster};
use meridian_installation::SiteLayout;
use meridian_relay::{HubConfig, NodeConfig};
use meridian_revlog::topology::Trust;
use meridian_runtime::TaskGroup;
use meridian_site::{Clusters, FailoverConfig, Site, SiteConfig, Threads, Timeouts};

use super::{
    NodeSpec,
    config::{THE_HOME, memory_bytes, read_login, remote_config},
    standby::{connect_members, connect_with_log},
};

/// Connects to the site's cluster, and starts its hub. `uplink` leads to the other sites.
pub(super) async fn start(
    spec: &NodeSpec,
    site: &SiteLayout,
    uplink: NodeConfig,
    tasks: &TaskGroup,
) -> Result<Arc<Site>> {
    let conf = &spec.conf;
    let home = conf.home.as_ref().context("a site needs [home]")?;
    let has_certificate_users = conf.gateway.iter().any(|it| it.auth.client_cert_auth);
    if has_certificate_users && conf.hub.certificate_users.is_empty() {
        tracing::warn!(
            "hub.certificate_users is empty: clients with only a certificate can write only at the home's own hub. List their users with `meridian config set`"
        );
    }
    let hub = HubConfig {
        me: uplink.me.clone(),
        certificate_users: conf.hub.certificate_users.clone(),
        listen: conf.hub.listen.unwrap_or(site.listen),
        link: uplink.link.clone(),
        window_bytes: uplink.window_bytes,
    };
    let trust =
        meridian_relay::open_trust(&hub.link).context("cannot use the node's certificate")?;
    let threads = Threads::start(tasks).context("cannot start the hub's threads")?;
    let connect = || {
        let config = RemoteConfig {
            local_socket: local_socket(site),
            connector: spec.connector(home),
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
    let clusters = Clusters {
        clients,
        replication,
        log,
        authority,
        arbiter: connect_arbiter(site, &threads)?,
        home_login: read_login(home.login.as_ref(), THE_HOME)?,
    };
    let config = site_config(spec, site, trust);
    Site::start(config, (hub, uplink), clusters, threads)
        .await
        .context("cannot start the hub")
}

pub(super) fn connect_arbiter(site: &SiteLayout, threads: &Threads) -> Result<Vec<Cluster>> {
    let Some(arbiter) = &site.arbiter else {
        return Ok(Vec::new());
    };
    let config = RemoteConfig {
        connector: Some(site.links.router.clone()),
        ..remote_config(arbiter)?
    };
    connect_members(arbiter, &config, &threads.authority).context("cannot connect to the arbiter")
}

fn site_config(spec: &NodeSpec, site: &SiteLayout, trust: Trust) -> SiteConfig {
    let conf = &spec.conf;
    let moving = &conf.moving;
    SiteConfig {
        name: conf.node.name.clone(),
        region: conf.node.region.clone(),
        first_home: site.first_home.clone(),
        sites: site.links.hubs.clone(),
        state_dir: site.state_dir.clone(),
        recovery: site.recovery.clone(),
        lockout: moving.lockout,
        maintenance: moving.maintenance || site.member.is_some(),
        is_managed: site.member.is_some(),
        space_quota: space_quota(spec),
        memory_bytes: memory_bytes(spec),
        failover: FailoverConfig {
            has_arbiter: site.arbiter.is_some(),
            durability: durability(moving),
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
        trust,
    }
}

fn local_socket(site: &SiteLayout) -> Option<LocalSocket> {
    let member = site.member.as_ref()?;
    Some(LocalSocket {
        member: member.client.clone(),
        path: meridian_installation::etcd::site_socket(&member.dir),
    })
}

/// The quota in bytes that the hub enforces for this node's managed etcd, which itself reports a higher one.
pub fn space_quota(spec: &NodeSpec) -> Option<u64> {
    spec.layout.site_member()?;
    meridian_installation::etcd::space_quota(&spec.conf.etcd.flags)
}

fn durability(moving: &Move) -> Durability {
    match moving.durability {
        meridian_conf::Durability::Home => Durability::Home,
        meridian_conf::Durability::Standby => Durability::Standby,
    }
}
