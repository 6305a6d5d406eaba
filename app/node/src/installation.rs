//! Connects the installation's driver to the node's configuration and to its hub.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use meridian_conf::{Conf, EtcdMember, FilePair, Roles};
use meridian_installation::{
    Driver, LocalRecord, Record, Settings, SiteHub,
    etcd::{Kind, Launch, MemberConfig, Members, find_etcd},
};
use meridian_runtime::{TaskGroup, connect, tls::Identity};
use meridian_site::Site;

use crate::{
    config::{operators_login, own_logins, remote_config},
    home_client::HomeClient,
    site,
    status::Components,
};

/// Starts the driver, and the etcd members that `conf` lists.
pub async fn start_driver(conf: &Conf, local: Option<Arc<LocalRecord>>) -> Result<Arc<Driver>> {
    let record = local.as_ref().map(|local| local.get()).unwrap_or_default();
    let members = members(conf, &record)?;
    if let Some(member) = members.site.as_ref().or(members.arbiter.as_ref()) {
        find_etcd(member.launch.binary.as_deref()).await?;
    }
    Driver::start(local, members)
}

/// Returns the settings in `file`, from which `conf` was loaded. A witness has no `node`.
pub fn settings(file: &Path, conf: &Conf, node: Option<&crate::Node>) -> Box<dyn Settings> {
    Box::new(ConfigurationFile {
        path: file.to_owned(),
        loaded: conf.clone(),
        applied: conf.clone(),
        node: node.map(|node| node.components.clone()),
    })
}

/// Gives the driver the hub of a site, and serves the record if there is one.
pub(crate) fn attach(
    driver: &Arc<Driver>,
    site: &Arc<Site>,
    conf: &Conf,
    tasks: &TaskGroup,
) -> Result<()> {
    let Some(moving) = conf.roles.moving() else {
        return Ok(());
    };
    let hub = site.clone();
    let at_start = conf.clone();
    let connect = move |tasks: &TaskGroup| {
        // A third site may respond although it does not reach the home.
        let newest = hub.host().topology().clone();
        let at_home = newest.and_then(|record| record.sites.get(&record.home).cloned());
        let conf = with_current_hubs(at_start.clone(), &hub);
        let client = HomeClient::open_preferring(&at_home.unwrap_or_default(), &conf, tasks)?;
        Ok((client.home, client.snapshots))
    };
    driver.attach(SiteHub::new(
        site.clone(),
        &moving.repair_command,
        Box::new(connect),
    ));
    if driver.record().is_none() {
        return Ok(());
    }
    // The driver has the site.
    let source = Arc::downgrade(driver);
    site.grant_frontends(Box::new(move || {
        let prefixes = source.upgrade().map(|driver| driver.frontend_prefixes());
        prefixes.unwrap_or_default()
    }));
    site.protect_logins(own_logins(conf)?);
    let password_file = operators_login(conf).map(|login| login.password_file.clone());
    // The TCP port has the number of the hub's UDP port.
    site.probe_hosts_with(Box::new(|address| {
        Box::pin(async { connect::tcp(address).await.is_ok() })
    }));
    meridian_installation::listen(driver, site.hub().local_addr(), password_file, tasks)
}

/// Adds the hubs that have joined or moved since the start.
fn with_current_hubs(mut conf: Conf, site: &Site) -> Conf {
    let recorded = site.host().topology().clone().map(|record| record.sites);
    if let Roles::Hub {
        moving: Some(moving),
        ..
    } = &mut conf.roles
    {
        for (region, hubs) in recorded.iter().flatten().chain(&site.config().sites) {
            let known = moving.sites.entry(region.clone()).or_default();
            for hub in hubs.iter().flat_map(|hub| hub.parse()) {
                if !known.contains(&hub) {
                    known.push(hub);
                }
            }
        }
    }
    conf
}

fn members(conf: &Conf, record: &Record) -> Result<Members> {
    let Some(etcd) = &conf.etcd else {
        return Ok(Members::default());
    };
    let region = &conf.node.region;
    let config = |kind, member: &EtcdMember, flags, login| {
        let FilePair { cert, key } = etcd.identity.clone();
        MemberConfig {
            launch: Launch {
                kind,
                name: format!("{}@{region}", conf.node.name),
                generation: record.generation(kind, region),
                dir: etcd.dir.clone(),
                binary: etcd.binary.clone(),
                flags,
                ca: etcd.ca.clone(),
                identity: Identity { cert, key },
                crl: etcd.crl.clone(),
                client: member.client.clone(),
                peer: member.peer.clone(),
            },
            others: member.others.clone(),
            removed: [member.removed.clone(), record.former_peers(kind, region)].concat(),
            restart_version: record.restart_version(kind),
            login,
        }
    };
    let home = conf.roles.home().map(remote_config).transpose();
    let login = home
        .context("cannot use [home]")?
        .and_then(|home| home.credentials);
    Ok(Members {
        site: (etcd.site.as_ref())
            .map(|member| config(Kind::Site, member, etcd.flags.clone(), login)),
        arbiter: (etcd.arbiter.as_ref())
            .map(|member| config(Kind::Arbiter, member, Vec::new(), None)),
    })
}

/// Only the lists of hubs and members are applied. `settings` applies what the operator changes.
struct ConfigurationFile {
    path: PathBuf,
    loaded: Conf,
    applied: Conf,
    node: Option<Arc<Components>>,
}

#[async_trait]
impl Settings for ConfigurationFile {
    fn load(&mut self, record: &Record) -> Result<Members> {
        let conf = meridian_conf::load(&self.path)?;
        let members = members(&conf, record)?;
        self.loaded = conf;
        Ok(members)
    }

    async fn apply(&mut self, record: &Record) -> Result<()> {
        let Some(upstream) = self.node.as_ref().map(|node| &node.upstream) else {
            return Ok(());
        };
        let conf = &self.loaded;
        let hubs = match (conf.roles.moving(), conf.roles.uplink()) {
            (Some(moving), _) => site::other_sites_hubs(moving, &conf.node.region),
            (_, uplink) => uplink
                .iter()
                .flat_map(|uplink| &uplink.hubs)
                .map(ToString::to_string)
                .collect(),
        };
        if let Some(links) = &upstream.links {
            links.node().add_hubs(hubs).await;
        }
        if let (Some(site), Some(old), Some(new)) = (
            upstream.site(),
            self.applied.roles.moving(),
            conf.roles.moving(),
        ) && ((&old.sites, &old.arbiter) != (&new.sites, &new.arbiter)
            || site.config().recovery != record.recovery)
        {
            site::reconfigure(site, conf, new, record.recovery.clone())?;
        }
        self.applied = conf.clone();
        Ok(())
    }
}
