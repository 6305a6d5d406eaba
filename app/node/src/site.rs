//! Connects the hub of a site to its etcd and to the arbiter.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_advice::Advice;
use meridian_etcd_client::{LocalSocket, RemoteConfig, RemoteHome};
use meridian_installation::{ArbiterLayout, SiteLayout};
use meridian_relay::NodeConfig;
use meridian_runtime::TaskGroup;
use meridian_site::{Arbiter, Bucket, Clusters, Site, Threads};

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
    let has_certificate_users = conf
        .gateway
        .iter()
        .any(|gateway| gateway.auth.client_cert_auth);
    if has_certificate_users && conf.hub.certificate_users.is_empty() {
        tracing::warn!(
            "hub.certificate_users is empty: clients with only a certificate can write only at the home's own hub. List their users with `{}`",
            Advice::ConfigSet
        );
    }
    let threads = Threads::start(tasks).context("cannot start the hub's threads")?;
    let connect = || {
        let config = RemoteConfig {
            local_socket: local_socket(site),
            connector: spec.connector(home),
            history_bytes_max: crate::config::history_response_bytes(spec),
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
    site.start_hub(conf, uplink, memory_bytes(spec), clusters, threads)
        .await
}

pub(super) fn connect_arbiter(site: &SiteLayout, threads: &Threads) -> Result<Arbiter> {
    match &site.arbiter {
        None => Ok(Arbiter::default()),
        Some(ArbiterLayout::Bucket(bucket)) => {
            let client = Bucket::open(&bucket.address, &bucket.object);
            Ok(Arbiter::in_bucket(bucket.generation, client))
        }
        Some(ArbiterLayout::Cluster {
            members,
            generation,
        }) => {
            let config = RemoteConfig {
                connector: Some(site.links.router.clone()),
                ..remote_config(members)?
            };
            let clients = connect_members(members, &config, &threads.authority);
            let clients = clients.context("cannot connect to the arbiter")?;
            Ok(Arbiter::in_cluster(*generation, clients))
        }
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
    spec.layout.site()?.space_quota(&spec.conf)
}
