//! Connects the installation's driver to the node's configuration and to its hub.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_frontend::login::operators_login;
use meridian_installation::{
    Directory, Driver, Layout, LocalRecord, Record, RecordFollower, SiteHub, etcd::MemberOptions,
};
use meridian_macros::async_trait;
use meridian_runtime::{TaskGroup, connect, dns};
use meridian_site::Site;

use crate::{
    Node, NodeSpec,
    config::{own_logins, remote_config},
    home_client::HomeClient,
    site,
    status::Components,
};

/// Starts the driver, the machine's TCP port and its etcd members.
pub async fn start_driver(spec: &NodeSpec, local: Arc<LocalRecord>) -> Result<Arc<Driver>> {
    let conf = &spec.conf;
    let listen = spec
        .tcp_address()
        .context("the node is in no installation")?;
    let home = conf.home.as_ref().map(remote_config).transpose();
    let home = home.context("cannot use [home]")?;
    let options = MemberOptions {
        binary: conf.etcd.binary.clone(),
        flags: conf.etcd.flags.clone(),
        login: home.and_then(|home| home.credentials),
    };
    Driver::start(local, listen, options).await
}

/// Returns what applies later records to a node that has started with `layout`. A witness has no `node`.
pub fn follower(driver: &Driver, layout: &Layout, node: Option<&Node>) -> Box<dyn RecordFollower> {
    Box::new(LayoutUpdater {
        dir: driver.directory().clone(),
        applied: layout.clone(),
        node: node.map(|node| node.components.clone()),
    })
}

/// Gives the driver the hub of a site, and serves the record.
pub(crate) fn attach(
    driver: &Arc<Driver>,
    site: &Arc<Site>,
    spec: &NodeSpec,
    tasks: &TaskGroup,
) -> Result<()> {
    let conf = &spec.conf;
    let links = spec.layout.links().context("a site has links")?.clone();
    let hub = site.clone();
    let at_start = conf.clone();
    let connect = move |tasks: &TaskGroup| {
        let client = HomeClient::through(other_sites_hubs(&hub), &at_start, &links, tasks)?;
        Ok((client.home, client.snapshots))
    };
    driver.attach(SiteHub::new(
        site.clone(),
        &conf.moving.repair_command,
        Box::new(connect),
    ));
    // The driver has the site.
    let source = Arc::downgrade(driver);
    site.grant_frontends(Box::new(move || {
        let prefixes = source.upgrade().map(|driver| driver.frontend_prefixes());
        prefixes.unwrap_or_default()
    }));
    // The disks of an operator's own etcd are on other machines.
    if site.config().is_managed {
        let source = Arc::downgrade(driver);
        site.check_disk_with(Box::new(move || {
            source
                .upgrade()
                .is_some_and(|driver| driver.has_slow_disk())
        }));
    }
    site.protect_logins(own_logins(conf)?);
    let password_file = operators_login(conf).map(|login| login.password_file.clone());
    // The hubs of a site reach each other directly, so no load balancer accepts this.
    site.probe_hosts_with(Box::new(|address| {
        Box::pin(async move {
            let found = dns::resolve(&address).await.unwrap_or_default();
            connect::tcp(&found[..]).await.is_ok()
        })
    }));
    meridian_installation::listen(driver, password_file, tasks)
}

/// Returns the current hubs of the other sites.
fn other_sites_hubs(site: &Site) -> Vec<String> {
    let config = site.config();
    let newest = site.host().topology().clone();
    let recorded = newest.iter().flat_map(|record| &record.sites);
    let mut sites: Vec<_> = config.sites.iter().chain(recorded).collect();
    sites.retain(|(region, _)| **region != config.region);
    // The home goes first, because a third site may respond although it does not reach the home.
    sites.sort_by_key(|(region, _)| newest.as_ref().is_none_or(|record| record.home != **region));
    let mut hubs = Vec::new();
    for hub in sites.into_iter().flat_map(|(_, hubs)| hubs) {
        if !hubs.contains(hub) {
            hubs.push(hub.clone());
        }
    }
    hubs
}

struct LayoutUpdater {
    dir: Directory,
    applied: Layout,
    node: Option<Arc<Components>>,
}

#[async_trait]
impl RecordFollower for LayoutUpdater {
    async fn apply(&mut self, record: &Record) -> Result<()> {
        let Some(node) = &self.node else {
            return Ok(());
        };
        let layout = tokio::task::block_in_place(|| self.dir.layout(record))?;
        if let Some(links) = &node.upstream.links {
            let hubs = layout.uplink_hubs(&node.name.region);
            links.node().add_hubs(hubs).await;
        }
        if let Some(site) = node.upstream.site()
            && let Some((old, new)) = self.applied.site().zip(layout.site())
        {
            new.apply_to(site, old, || site::connect_arbiter(new, site.threads()))?;
        }
        self.applied = layout;
        Ok(())
    }
}
