//! Runs the archiver of `[archive]`.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_archive::{ArchiveError, Archiver, Owner, Source, Store};
use meridian_conf::{Archive, Conf};
use meridian_data::ReplicaPast;
use meridian_engine::Engine;
use meridian_home::cluster::Cluster;
use meridian_installation::{Directory, Driver};
use meridian_revlog::Position;
use meridian_runtime::TaskGroup;

use crate::{
    NodeSpec, Upstream,
    config::{home_login, key_scope, node_name},
};

/// A hub must respond to `meridian config set` after two such checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks `[archive]`, without a request to it.
pub(crate) fn open(spec: &NodeSpec, archive: &Archive) -> Result<Store> {
    ensure!(
        !key_scope(spec).is_ok_and(|scope| scope.is_restricted()),
        "this node's certificate is restricted to key prefixes. Move [archive] to a hub"
    );
    Ok(Store::open(
        &archive.url,
        archive.key_file.as_deref(),
        archive.ca.as_deref(),
    )?)
}

/// Returns the node's installation as the owner of an archive, or `None` if it has none.
pub fn archive_owner(conf: &Conf) -> Result<Option<Owner>> {
    let Some(path) = &conf.node.installation else {
        return Ok(None);
    };
    let dir = Directory::new(path)?;
    Ok(Some(Owner {
        id: dir.installation_id()?,
        restored_from: dir.record()?.0.restore.map(|restore| restore.archive_end),
    }))
}

/// Checks that this machine can use the archive.
pub(crate) async fn check(spec: &NodeSpec, table: &Archive) -> Result<()> {
    let archive = meridian_archive::Archive::new(open(spec, table)?);
    let owner = archive_owner(&spec.conf)?;
    match tokio::time::timeout(CHECK_TIMEOUT, archive.check(owner.as_ref())).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(ArchiveError::Owned(text))) => bail!("archive.url: {text}. Choose another URL"),
        Ok(Err(ArchiveError::OwnerMayBeAlive(text))) => {
            bail!("archive.url: {text}. Repeat the command in a minute")
        }
        Ok(Err(error)) => bail!("archive.url: {error}"),
        Err(_) => bail!(
            "archive.url: the bucket does not respond. Check the URL, and the credentials in the node's environment"
        ),
    }
}

/// Returns `None` without `[archive]`.
pub(crate) fn start(
    spec: &NodeSpec,
    upstream: &Upstream,
    engine: &Arc<Engine>,
    driver: Option<Arc<Driver>>,
    tasks: &TaskGroup,
) -> Result<Option<Arc<Archiver>>> {
    let Some(archive) = &spec.conf.archive else {
        return Ok(None);
    };
    let stamps = ReplicaPast(engine.clone());
    let engine = engine.clone();
    let site = upstream.site().cloned();
    let source = Source {
        hub_users: Box::new(move || {
            let site = site.clone();
            Box::pin(async move { site?.users().await })
        }),
        owner: archive_owner(&spec.conf)?,
        installation: Box::new(move || driver.as_ref()?.backup()),
        node: node_name(&spec.conf).to_string(),
        log: upstream.log.clone(),
        home: Cluster::new(upstream.home.clone(), home_login(&spec.conf)?),
        trust: upstream.trust(),
        position: Box::new(move || Position {
            epoch: engine.replica_epoch(),
            revision: engine.revision(),
        }),
        stamps: Arc::new(stamps),
    };
    let store = open(spec, archive).context("cannot use [archive]")?;
    Ok(Some(Archiver::start(
        store,
        source,
        archive.retention,
        tasks,
    )))
}
