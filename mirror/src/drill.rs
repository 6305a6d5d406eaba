//! A drill: the standby's takeover rehearsed on a scratch restore of it, step by step, with times.
//!
//! Owns the order of the steps and the judgement. Invariant: neither the standby nor its home is
//! written to; what is made lies in one scratch directory and one process of our own, and both go
//! with the drill, however it ends.

mod record;
mod scratch;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{Cluster, CheckpointedWrite, SnapshotDownload, is_compacted},
};
use meridian_keyspace::Revision;
use tokio::{fs::File, io::AsyncWriteExt, time::timeout};

use crate::{
    bootstrap::{BootstrapError, Tool},
    promote::{self, PromoteError, PromoteOptions},
    reserved::DRILL,
};

pub use record::{Record, RecordError, Step, describe_metrics, publish};
use scratch::Scratch;

/// How long the standby may take to answer a question.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What a drill works with.
#[derive(Clone, Debug)]
pub struct DrillConfig {
    /// An empty directory, or one to be made, for the restored cluster; it is removed.
    pub scratch: PathBuf,
    /// etcd itself, if not in the search path.
    pub etcd: PathBuf,
    /// etcd's restoring tool, if not in the search path.
    pub tool: Option<PathBuf>,
    /// What the standby's leases are promoted by.
    pub promote: PromoteOptions,
}

/// What is going on, for people.
pub trait Watcher: Sync {
    /// A step begins.
    fn begins(&self, step: &str);
    /// Bytes of the snapshot that are here, and still to come.
    fn bytes(&self, received: u64, remaining: u64);
    /// It has ended, after so long.
    fn ended(&self, step: &Step);
}

/// Why a drill came to no end.
#[derive(Debug, thiserror::Error)]
pub enum DrillError {
    /// The standby did not answer, or refused.
    #[error("the standby: {0}")]
    Standby(CallError),
    /// The standby is a home without a database to copy.
    #[error("the standby gives no snapshot of itself: {0}; a drill needs an etcd cluster")]
    NoSnapshot(CallError),
    /// A file or the scratch directory.
    #[error("{path} cannot be used; give another --scratch, or make room")]
    Disk {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        source: std::io::Error,
    },
    /// The scratch directory holds something.
    #[error("{0} is not empty, and a drill removes its scratch; give another --scratch")]
    NotEmpty(PathBuf),
    /// etcd's tool.
    #[error(transparent)]
    Tool(#[from] BootstrapError),
    /// The scratch cluster does not serve.
    #[error("the restored etcd does not serve: {0}")]
    Scratch(String),
    /// Its promotion failed: a failover now would fail in the same way.
    #[error("the restored standby cannot be promoted")]
    Promote(#[from] PromoteError),
    /// What was restored is not what the standby holds.
    #[error(
        "the restored history differs: at revision {revision} its hash is {scratch}, the standby's is {standby}; look for a bad disk with `meridian mirror verify --hashkv`"
    )]
    Differs {
        /// Where.
        revision: Revision,
        /// The scratch cluster's hash.
        scratch: u32,
        /// The standby's.
        standby: u32,
    },
}

/// Rehearses a takeover of `standby`.
///
/// # Errors
/// [`DrillError`]; the scratch is gone all the same.
pub async fn run(
    config: &DrillConfig,
    standby: &Cluster,
    watcher: &dyn Watcher,
) -> Result<Record, DrillError> {
    let mut steps = Steps {
        watcher,
        done: Vec::new(),
    };
    let scratch = Scratch::create(&config.scratch)?;
    let status = with_timeout(standby.status()).await?;
    let tool = Tool::find(config.tool.as_deref(), &status.version).await?;

    let began = steps.begin("fetch a snapshot of the standby");
    let bytes = fetch(standby, &scratch.snapshot(), watcher).await?;
    steps.end(began, "fetch a snapshot of the standby");

    let began = steps.begin("restore it");
    scratch.restore(&tool).await?;
    steps.end(began, "restore it");

    let began = steps.begin("start etcd on it");
    let (etcd, cluster) = scratch.start(&config.etcd, standby).await?;
    steps.end(began, "start etcd on it");

    let began = steps.begin("compare its history with the standby's");
    let (revision, compared) = compare(standby, &cluster).await?;
    steps.end(began, "compare its history with the standby's");

    // From here on it is what a failover does, too: the time that counts.
    let takeover = Instant::now();
    let began = steps.begin("promote it");
    let promoted = promote::run(&cluster, &config.promote, &|_| {}).await?;
    steps.end(began, "promote it");

    let began = steps.begin("write and read on it");
    write(&cluster).await?;
    steps.end(began, "write and read on it");
    let takeover = takeover.elapsed();

    etcd.stop().await;
    scratch.remove()?;
    Ok(Record::new(
        revision,
        bytes,
        compared,
        promoted.leases,
        takeover,
        steps.done,
    ))
}

/// The steps so far.
struct Steps<'a> {
    watcher: &'a dyn Watcher,
    done: Vec<Step>,
}

impl Steps<'_> {
    fn begin(&self, name: &str) -> Instant {
        self.watcher.begins(name);
        Instant::now()
    }

    fn end(&mut self, began: Instant, name: &str) {
        let step = Step {
            name: name.to_owned(),
            ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
        };
        self.watcher.ended(&step);
        self.done.push(step);
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, DrillError> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => answer.map_err(DrillError::Standby),
        Err(_) => Err(DrillError::Standby(CallError::connection_lost())),
    }
}

/// Writes the standby's database to `path` as it comes; its length. etcd's tool checks the hash at
/// its end.
async fn fetch(standby: &Cluster, path: &Path, watcher: &dyn Watcher) -> Result<u64, DrillError> {
    let disk = |source| DrillError::Disk {
        path: path.to_owned(),
        source,
    };
    let mut parts: SnapshotDownload = standby.snapshot().await.map_err(DrillError::NoSnapshot)?;
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .await
        .map_err(disk)?;
    let mut received = 0;
    while let Some(part) = parts.next().await.map_err(DrillError::NoSnapshot)? {
        file.write_all(&part.bytes).await.map_err(disk)?;
        received += part.bytes.len() as u64;
        watcher.bytes(received, part.remaining);
    }
    file.sync_all().await.map_err(disk)?;
    Ok(received)
}

/// Compares the restored history with the standby's at the restored revision; that, and whether they
/// could be compared: a standby that compacted meanwhile hashes less history.
async fn compare(standby: &Cluster, scratch: &Cluster) -> Result<(Revision, bool), DrillError> {
    let restored = scratch.hash_kv(Revision::ZERO).await;
    let restored = restored.map_err(|error| DrillError::Scratch(error.to_string()))?;
    let revision = restored.header.revision;
    match timeout(CALL_TIMEOUT, standby.hash_kv(revision)).await {
        Ok(Ok(hash)) if hash.compact_revision != restored.compact_revision => Ok((revision, false)),
        Ok(Ok(hash)) if hash.hash == restored.hash => Ok((revision, true)),
        Ok(Ok(hash)) => Err(DrillError::Differs {
            revision,
            scratch: restored.hash,
            standby: hash.hash,
        }),
        Ok(Err(error)) if is_compacted(&error) => Ok((revision, false)),
        Ok(Err(error)) => Err(DrillError::Standby(error)),
        Err(_) => Err(DrillError::Standby(CallError::connection_lost())),
    }
}

/// The first write after a takeover, and a linearizable read of it.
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

#[cfg(test)]
mod tests;
