//! The two clusters of a mirror, and the small reads and writes that all parts of this crate share.
//!
//! A mirror reads from the [`Source`], which is the home, the cluster that accepts writes. It writes to the [`Standby`].

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_advice::Advice;
use meridian_home::{
    CallError,
    cluster::{Cluster, ExpectedKey, RangeRead, WriteOp},
};
use meridian_keyspace::{Commit, KeyRange, LeaseId, Record, Revision, record::Fields};
use meridian_revlog::{
    Epoch, Log, LogError,
    topology::{self, Topology, Trust},
};
use serde::{Deserialize, Serialize};

use crate::reserved;

/// The revision of a cluster that has never been written to.
pub(crate) const EMPTY_REVISION: Revision = Revision::new(1);

pub(crate) const LOG_OPEN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn rebuild_advice() -> String {
    format!("Rebuild the standby with `{}`", Advice::MirrorBootstrap)
}

/// Returns the advice for a standby that has revisions which the home lacks.
pub(crate) fn save_advice() -> String {
    format!(
        "If the home was restored or has lost writes, this standby has their only copy. \
    Save a snapshot of it before `{}` replaces it",
        Advice::MirrorBootstrap
    )
}

/// The cluster that a mirror reads from.
#[derive(Clone)]
pub struct Source {
    /// The revision log.
    pub log: Arc<dyn Log>,
    /// The client for calls to the home.
    pub home: Cluster,
    /// Verifies the topology records in the log.
    pub trust: Trust,
}

/// The cluster that a mirror writes to.
#[derive(Clone)]
pub struct Standby {
    /// Sends calls to any member.
    pub cluster: Cluster,
    /// One connection per member, for requests that must arrive in order.
    pub members: Vec<Cluster>,
}

/// One of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The source.
    Home,
    /// The copy.
    Standby,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Home => "home",
            Self::Standby => "standby",
        })
    }
}

/// Reads one key at a past revision.
pub(crate) async fn get_at(
    cluster: &Cluster,
    key: &[u8],
    at: Revision,
) -> Result<Option<Record>, CallError> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::single(key))
    };
    Ok(cluster.range(read).await?.records.pop())
}

/// Reads one commit from a log.
pub(crate) async fn commit_at(
    log: &dyn Log,
    at: Revision,
    epoch: Option<Epoch>,
) -> Result<Option<Commit>, LogError> {
    let batch = log.follow(at, epoch).await?.next().await.transpose()?;
    let first = batch.into_iter().flatten().next();
    Ok(first.filter(|commit| commit.revision == at))
}

/// Returns a commit's records without the mirror's own keys, which differ between the clusters.
pub fn user_records(commit: &Commit) -> impl Iterator<Item = &Record> {
    let records = commit.records.iter();
    records.filter(|record| !record.key().starts_with(reserved::PREFIX))
}

/// Returns the topology record (the key that names the home and the epoch), if `records` put it and its signature is valid.
pub(crate) fn topology_in(records: &[Record], trust: &Trust) -> Option<Topology> {
    let is_put = |record: &&Record| record.key() == topology::KEY && !record.is_tombstone();
    trust.read_key(records.iter().find(is_put)?)
}

/// Returns the operation that repeats `record` under the name `key`.
pub(crate) fn replay_op(key: Vec<u8>, record: &Record) -> WriteOp {
    let key = key.into();
    if record.is_tombstone() {
        return WriteOp::Delete { key };
    }
    let Fields { value, lease, .. } = record.fields();
    let value = Bytes::copy_from_slice(value);
    WriteOp::Put { key, value, lease }
}

/// Returns a put without a lease.
pub(crate) fn put_op(key: &'static [u8], value: impl Into<Bytes>) -> WriteOp {
    WriteOp::Put {
        key: key.into(),
        value: value.into(),
        lease: LeaseId::NONE,
    }
}

/// Returns the condition that `key` has this `mod_revision`. Zero means that it does not exist.
pub(crate) fn modified_at(key: &'static [u8], mod_revision: Revision) -> ExpectedKey {
    ExpectedKey {
        key: key.into(),
        mod_revision,
        version: None,
        value: None,
    }
}

/// Returns the leases that `ops` attach keys to. They may repeat.
pub(crate) fn attached_leases<'a>(ops: impl IntoIterator<Item = &'a WriteOp>) -> Vec<LeaseId> {
    let leases = ops.into_iter().filter_map(|op| match op {
        WriteOp::Put { lease, .. } if !lease.is_none() => Some(*lease),
        _ => None,
    });
    leases.collect()
}
