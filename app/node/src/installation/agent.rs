//! Keeps a running node in step with the record, and renews its certificate.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use futures_util::future::join_all;
use meridian_conf::{ClientTls, Cluster, Conf, Link};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_runtime::{TaskGroup, unix_secs};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    directory::{CERTIFICATE, Directory},
    keys::check_fresh,
    protocol::{Refusal, Request, call},
    record::{Machine, Record, Role},
    server::{LocalRecord, Server},
};
use crate::{
    Node, Upstream,
    config::remote_config,
    etcd::{self, ManagedEtcd},
    site,
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time between two checks of the certificate, and between two reads of the record by the home's hub.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long the etcd members of a removed node may take to leave their clusters.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The part of a node that `meridian init` or `join` has set up.
pub struct Agent {
    local: Arc<LocalRecord>,
    config: PathBuf,
    /// The version from which the configuration was generated when it was loaded.
    version: i64,
}

impl Agent {
    /// Prepares the start of the node whose configuration file is `config`. Load that file again afterwards.
    /// The first start waits for the home; later ones need no other machine.
    pub async fn open(dir: &Path, config: &Path) -> Result<Self> {
        let dir = Directory::new(dir)?;
        if dir.path(Directory::REMOVED).exists() {
            bail!(Refusal::Removed);
        }
        let (mut record, me) = dir.record()?;
        while !record.started().any(|machine| machine.key == me.key) {
            match dir.call(&Request::Start, CHECK_INTERVAL).await {
                Ok(reply) => record = reply.record.context("the hub sent no record")?,
                Err(Refusal::Unavailable(problem)) => {
                    tracing::warn!(problem, "waiting for the home")
                }
                Err(refusal) => bail!(refusal),
            }
        }
        dir.store(&record)?;
        let (key, version) = (dir.key(Directory::NODE_KEY)?, record.version);
        let local = Arc::new(LocalRecord {
            dir,
            key,
            record: watch::Sender::new(Arc::new(record)),
        });
        let agent = Self {
            local,
            config: config.to_owned(),
            version,
        };
        if me.role == Role::Site {
            agent.renew(&me).await?;
        }
        Ok(agent)
    }

    /// Follows the record until this node is removed.
    pub async fn run(
        &self,
        conf: &Conf,
        node: Option<&Node>,
        etcd: &Arc<ManagedEtcd>,
        tasks: &TaskGroup,
    ) -> Result<()> {
        let upstream = node.map(|node| &node.components.upstream);
        let (me, hub) = (
            self.local.dir.record()?.1,
            upstream.and_then(Upstream::site),
        );
        let server = hub
            .map(|site| Server::start(self.local.clone(), site.clone(), conf, tasks))
            .transpose()?;
        let check = async {
            loop {
                if let Err(error) = self.renew(&me).await {
                    tracing::warn!("cannot renew this node's certificate: {error:#}");
                }
                // A hub may have failed between its write to etcd and its response.
                if let Some(server) = server
                    .as_ref()
                    .filter(|_| hub.is_some_and(|site| site.is_home()))
                    && let Ok(Err(error)) = timeout(CHECK_INTERVAL, server.read()).await
                {
                    tracing::warn!("cannot read the installation record: {error:#}");
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        let follow = async {
            let (mut records, mut applied) = (self.local.record.subscribe(), conf.clone());
            loop {
                let record = records.borrow_and_update().clone();
                if record.machine(&me.key).is_none() {
                    return;
                }
                let apply = async {
                    while record.version != self.version
                        && let Err(error) = self.apply(&mut applied, upstream, etcd).await
                    {
                        tracing::error!("cannot apply the installation's changes: {error:#}");
                        sleep(CHECK_INTERVAL).await;
                    }
                    enable_arbiter(server.as_deref(), &applied, &record, tasks).await;
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    _ = records.changed() => {}
                    () = apply => {}
                    () = self.wait_for_removal(&record) => return,
                }
            }
        };
        tokio::select! {
            () = check => {}
            () = follow => {}
        }
        self.local.dir.write(Directory::REMOVED, "")?;
        tracing::warn!("this machine was removed from the installation");
        Ok(())
    }

    /// Takes a removed node's members out of clusters of two, which need both members for that. Call it after the
    /// node has stopped serving.
    pub async fn leave_clusters(&self, etcd: &Arc<ManagedEtcd>) {
        let conf = meridian_conf::load(&self.config);
        let Some(mut conf) = conf
            .ok()
            .filter(|_| self.local.dir.path(Directory::REMOVED).exists())
        else {
            return;
        };
        for member in conf
            .etcd
            .iter_mut()
            .flat_map(|etcd| [&mut etcd.site, &mut etcd.arbiter])
        {
            member.take_if(|member| member.others.len() == 1);
        }
        if !matches!(
            timeout(REMOVAL_TIMEOUT, etcd::update(etcd, &conf)).await,
            Ok(Ok(()))
        ) {
            tracing::warn!("this machine's etcd member could not leave its cluster");
        }
    }

    async fn renew(&self, me: &Machine) -> Result<()> {
        let dir = &self.local.dir;
        let Err(reason) = dir
            .read(CERTIFICATE)
            .and_then(|pem| check_fresh(&pem, unix_secs()))
        else {
            return Ok(());
        };
        let chain = match me.role {
            Role::Site => dir.certify(me)?,
            Role::Witness | Role::Gateway => dir.call(&Request::Renew, Duration::ZERO).await?.chain,
        };
        block_in_place(|| dir.write(CERTIFICATE, chain))?;
        tracing::info!(%reason, "certificate renewed");
        Ok(())
    }

    /// Adopts newer records from all hubs. Returns when one of them reports that this node was removed.
    async fn wait_for_removal(&self, record: &Record) {
        let (local, removed) = (&self.local, tokio::sync::Notify::new());
        let fetch = async |hub: &Machine| {
            let hub = (hub.address(hub.port), Some(hub.key.clone()));
            loop {
                let fetched = async {
                    let reply = call(
                        &local.key,
                        &local.dir.root()?,
                        &hub,
                        &Request::Fetch(record.version),
                    )
                    .await?;
                    reply.record.map_or(Ok(()), |record| local.adopt(record))
                };
                match fetched.await.map_err(anyhow::Error::downcast) {
                    Ok(()) => {}
                    Err(Ok(Refusal::Removed)) => return removed.notify_one(),
                    Err(Ok(problem)) => {
                        tracing::debug!(%problem, "cannot fetch the installation record")
                    }
                    Err(Err(error)) => {
                        tracing::error!("cannot store the installation record: {error:#}")
                    }
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let others = record
            .hubs()
            .into_iter()
            .filter(|hub| hub.key != local.key.public());
        let fetches = async {
            join_all(others.map(&fetch)).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = removed.notified() => {}
            () = fetches => {}
        }
    }

    /// Loads the configuration again, and applies the lists of hubs and members in it. Other settings stay as they are.
    async fn apply(
        &self,
        applied: &mut Conf,
        upstream: Option<&Upstream>,
        etcd: &Arc<ManagedEtcd>,
    ) -> Result<()> {
        let conf = meridian_conf::load(&self.config)?;
        etcd::update(etcd, &conf).await?;
        let Some(upstream) = upstream else {
            return Ok(());
        };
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
        if let (Some(site), Some(old), Some(new)) =
            (upstream.site(), applied.roles.moving(), conf.roles.moving())
            && (&old.sites, &old.arbiter) != (&new.sites, &new.arbiter)
        {
            site::reconfigure(site, &conf, new)?;
        }
        *applied = conf;
        Ok(())
    }
}

/// Turns automatic failover on once the arbiter has three voting members. From then on the home needs a lease.
async fn enable_arbiter(server: Option<&Server>, conf: &Conf, record: &Record, tasks: &TaskGroup) {
    let endpoints = record.arbiter().filter_map(|one| {
        format!("https://{}", one.address(one.port + 4))
            .parse()
            .ok()
    });
    let endpoints = Vec::from_iter(endpoints);
    let (Some(server), Some(Link { ca, identity, .. })) = (server, conf.roles.link()) else {
        return;
    };
    if record.has_arbiter || endpoints.is_empty() {
        return;
    }
    let tls = Some(ClientTls {
        ca: Some(ca.clone()),
        identity: Some(identity.clone()),
    });
    let arbiter = Cluster {
        endpoints,
        login: None,
        tls,
        peers: None,
    };
    // Dropping the guard closes the connections.
    let tasks = tasks.child("new-arbiter");
    let _stop = tasks.token().drop_guard();
    let connect = || {
        anyhow::Ok(RemoteHome::connect(
            RemoteConfig {
                connections: 1,
                ..remote_config(&arbiter)?
            },
            &tasks,
        )?)
    };
    let arbiter = match connect() {
        Ok(arbiter) => meridian_home::cluster::Cluster::new(arbiter, None),
        Err(error) => return tracing::error!("cannot connect to the arbiter: {error:#}"),
    };
    let attempt = async || {
        let members = timeout(CHECK_INTERVAL, arbiter.members()).await??;
        let voters = members.iter().filter(|member| !member.is_learner).count();
        anyhow::ensure!(voters >= 3, "it has {voters} of 3 members");
        let enable = |record: &mut Record| {
            record.has_arbiter = true;
            Ok(())
        };
        anyhow::Ok(server.change(false, enable).await?)
    };
    for count in 1_u64.. {
        match attempt().await {
            Ok(_) => return,
            Err(error) if count.is_multiple_of(30) => {
                tracing::warn!("automatic failover waits for the arbiter: {error:#}")
            }
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}
