//! Tests a takeover on a temporary copy of the standby, and times each step.
//!
//! A drill writes to neither the standby nor the home. Its directory and its etcd process are always removed.

mod record;
mod scratch;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{CheckpointedWrite, Cluster, is_compacted},
};
use meridian_keyspace::Revision;
use meridian_mirror::{
    bootstrap::Tool,
    leases::MARKER,
    promote::{
        PromoteOptions, {self},
    },
    reserved::DRILL,
};
use meridian_revlog::topology::Trust;
use meridian_runtime::unix_secs;
pub use record::{Record, Step};
pub use scratch::DrillError;
use scratch::{Scratch, disk_error};
use tokio::{fs::File, io::AsyncWriteExt, time::Instant};

use crate::record::{
    with_timeout, {self as topology},
};

/// The options of a drill.
#[derive(Clone, Debug)]
pub struct DrillConfig {
    /// An empty or new directory, which is removed afterwards.
    pub scratch: PathBuf,
    /// The etcd binary.
    pub etcd: PathBuf,
    /// etcd's restore tool, if it is not in `PATH`.
    pub tool: Option<PathBuf>,
    /// How to promote the copy. `None` for a site, whose takeover does not change the leases.
    pub promote: Option<PromoteOptions>,
}

/// The progress of a drill.
pub enum Progress<'a> {
    /// The received and total bytes of the snapshot.
    Download(u64, u64),
    /// A step has finished.
    Finished(&'a Step),
}

/// Checks that the site in `region` is a standby.
pub async fn check_site(cluster: &Cluster, trust: &Trust, region: &str) -> Result<(), DrillError> {
    let local = topology::read(cluster, trust, region).await?;
    if local.record.ok_or(DrillError::NoRecord)?.0.home == region {
        return Err(DrillError::IsHome(region.to_owned()));
    }
    Ok(())
}

/// Runs a drill of `standby`.
pub async fn run(
    config: &DrillConfig,
    standby: &Cluster,
    progress: impl Fn(Progress<'_>),
) -> Result<Record, DrillError> {
    let scratch = Scratch::create(&config.scratch)?;
    let status = with_timeout(standby.status()).await?;
    let tool = Tool::find(config.tool.as_deref(), &status.version).await?;
    let (mut steps, mut start) = (Vec::new(), Instant::now());
    let mut finished = |name: &str| {
        let ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let name = name.to_owned();
        let step = Step { name, ms };
        progress(Progress::Finished(&step));
        steps.push(step);
        start = Instant::now();
        ms
    };

    let bytes = fetch(standby, &scratch.snapshot(), &progress).await?;
    finished("fetch a snapshot of the standby");
    scratch.restore(&tool).await?;
    finished("restore the snapshot");
    let (etcd, copy) = scratch.start(&config.etcd, standby).await?;
    finished("start a temporary etcd");
    let (revision, compared) = compare(standby, &copy).await?;
    finished("compare its hash with the standby's");

    // Only the following two steps are part of a real failover.
    let leases = match &config.promote {
        Some(options) => promote::run(&copy, options, &|_| {}).await?.leases,
        None => {
            with_timeout(copy.lease_revoke(MARKER)).await?;
            with_timeout(copy.leases()).await?.1.len() as u64
        }
    };
    let mut takeover_ms = finished("promote the copy");
    write(&copy).await?;
    takeover_ms += finished("write and read a key");

    etcd.stop().await;
    std::fs::remove_dir_all(&config.scratch).map_err(disk_error(&config.scratch))?;
    Ok(Record {
        at_unix: unix_secs(),
        revision: revision.get(),
        bytes,
        compared,
        leases,
        takeover_ms,
        steps,
    })
}

/// Downloads a snapshot and returns its size. The restore tool verifies its hash.
async fn fetch(
    standby: &Cluster,
    path: &Path,
    progress: impl Fn(Progress<'_>),
) -> Result<u64, DrillError> {
    let disk = disk_error(path);
    let mut parts = standby.snapshot().await.map_err(DrillError::NoSnapshot)?;
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path).await.map_err(disk)?;
    let mut received = 0;
    while let Some(part) = parts.next().await.map_err(DrillError::NoSnapshot)? {
        file.write_all(&part.bytes).await.map_err(disk)?;
        received += part.bytes.len() as u64;
        progress(Progress::Download(received, received + part.remaining));
    }
    file.sync_all().await.map_err(disk)?;
    Ok(received)
}

/// Compares the copy's hash with the standby's, and fails if they differ.
///
/// Returns the copy's revision, and whether the comparison was possible. It is not possible if the
/// standby has compacted since the snapshot.
async fn compare(standby: &Cluster, scratch: &Cluster) -> Result<(Revision, bool), DrillError> {
    let restored = scratch.hash_kv(Revision::ZERO).await;
    let restored = restored.map_err(|error| DrillError::Scratch(error.to_string()))?;
    let revision = restored.header.revision;
    match with_timeout(standby.hash_kv(revision)).await {
        Ok(hash) if hash.compact_revision != restored.compact_revision => Ok((revision, false)),
        Ok(hash) if hash.hash == restored.hash => Ok((revision, true)),
        Ok(_) => Err(DrillError::Differs(revision)),
        Err(error) if is_compacted(&error) => Ok((revision, false)),
        Err(error) => Err(error.into()),
    }
}

async fn write(scratch: &Cluster) -> Result<(), DrillError> {
    let failed = |error: CallError| DrillError::Scratch(error.to_string());
    let put = CheckpointedWrite {
        checkpoint: Bytes::from_static(DRILL),
        after: Revision::ZERO,
        value: Bytes::from_static(b"drilled"),
        ops: Vec::new(),
    };
    scratch.write_checkpointed(&put).await.map_err(failed)?;
    match scratch.get(DRILL).await.map_err(failed)? {
        (_, Some(_)) => Ok(()),
        (_, None) => Err(DrillError::Scratch("it lost a write".to_owned())),
    }
}
