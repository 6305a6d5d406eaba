//! The lost tail: the revisions of this site's cluster that the home, which is another since, has not.
//!
//! They are read from the cluster's own history, with what each key was before, or from the file in which
//! the site keeps them as soon as it finds that it has parted; and each key is looked up at the new home.
//! Invariants: all revisions from the one at which the two part, up to the newest when it is opened, each
//! once, in order; no more than a page is held. Nothing is written to a cluster.

mod history;
mod kept;
mod text;

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{KeyRange, Record, Revision, record::Fields};
use meridian_runtime::TaskGroup;
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::timeout};

use super::{Context, own, status::Divergence};
use history::History;
pub(super) use kept::Cursor;
use kept::FileReader;

/// Pages that wait to be read.
const PAGES: usize = 2;

/// Revisions of a page.
const PAGE_REVISIONS: usize = 256;

/// Keys looked up at the home at one time.
const CONCURRENCY: usize = 16;

/// How often a promotion writes a leased key.
const PROMOTION_PUTS: i64 = 2;

/// How long the own cluster may take to tell the next revisions, and the home to tell a key.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A revision that is lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRevision {
    /// Its number, which the new home has given to another.
    pub revision: i64,
    /// When it was written, in seconds since 1970, where that is known; etcd keeps no times.
    pub time_unix: Option<u64>,
    /// What it wrote, in the order it did.
    pub keys: Vec<LostKey>,
}

/// A key that a lost revision wrote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostKey {
    /// The key.
    #[serde(with = "text")]
    pub key: Vec<u8>,
    /// What it was before; none if it was not there, or its history is compacted.
    #[serde(rename = "old", with = "text::optional")]
    pub old_value: Option<Vec<u8>>,
    /// What it became; none if it was deleted.
    #[serde(rename = "new", with = "text::optional")]
    pub new_value: Option<Vec<u8>>,
    /// Whether the new home has written it, or deleted it, since the two parted; none if it did not say.
    pub overwritten: Option<bool>,
}

/// Why the lost tail cannot be told.
#[derive(Debug, thiserror::Error)]
pub enum LostTailError {
    /// There is none: the cluster has not parted from the home, as far as is known here.
    #[error("this site's cluster has not parted from the home: there is no lost tail")]
    NotDiverged,
    /// It has not parted, and somebody else has written to it.
    #[error("this site's cluster has revisions that no home made: {0}")]
    Foreign(String),
    /// Its own history does not go back so far, and it was not kept either.
    #[error(
        "this site's cluster has compacted its history up to revision {compacted}, its lost tail begins \
         at {base}, and was not kept before"
    )]
    Compacted {
        /// How far.
        compacted: Revision,
        /// The first that is lost.
        base: Revision,
    },
    /// Its own cluster did not answer.
    #[error("this site's own cluster: {0}")]
    Cluster(String),
    /// The file that it is kept in.
    #[error("the lost tail in {path}: {reason}")]
    Disk {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The file has reached its size limit.
    #[error("{0} has reached its size limit; further lost writes are not saved")]
    TooLarge(PathBuf),
    /// etcd compacted some lost revisions before they were saved.
    #[error(
        "{total} revisions are lost, but etcd compacted {missing} of them before they were saved"
    )]
    Incomplete {
        /// How many are lost.
        total: i64,
        /// How many of them cannot be listed.
        missing: i64,
    },
    /// The site has no topology record to compare its cluster with.
    #[error("this site has not determined yet which region is the home")]
    NoTopology,
    /// The home no longer has the revision that this cluster is at.
    #[error("the home has compacted this cluster's revision, so the two cannot be compared")]
    NotComparable,
}

impl LostTailError {
    /// What an operator does about it.
    pub fn fix(&self) -> &'static str {
        match self {
            Self::NotDiverged => "ask the hub of the site that was home before the failover",
            Self::Foreign(_) => {
                "what they wrote is here alone: read it with etcdctl if it is wanted, before the cluster is \
                 begun anew"
            }
            Self::Compacted { .. } | Self::Incomplete { .. } => {
                "its keys as they are now are still there: read them with etcdctl, or take a snapshot, \
                 before `meridian move rebuild`; a backup of this cluster may have the rest"
            }
            Self::TooLarge(_) => {
                "run `meridian move lost-tail --export` before etcd compacts its history"
            }
            Self::NotComparable => {
                "if the home was restored from a backup, this cluster may have newer writes: keep its data directory"
            }
            Self::NoTopology => "check the links to the other sites, then retry",
            Self::Cluster(_) => "start this site's etcd with its old data directory, then retry",
            Self::Disk { .. } => {
                "make room in move.state_dir, or let this node read and write there; it is tried again \
                 by itself"
            }
        }
    }
}

/// A lost tail, in pages.
pub struct LostTail {
    /// From which revision to which.
    pub divergence: Divergence,
    pages: mpsc::Receiver<Result<Vec<LostRevision>, LostTailError>>,
}

impl LostTail {
    /// The next page; none after the last. Cancel-safe.
    ///
    /// # Errors
    /// [`LostTailError`]; then it is not whole, and no more comes.
    pub async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        self.pages.recv().await.transpose()
    }
}

pub(super) async fn open(cx: &Arc<Context>, tasks: &TaskGroup) -> Result<LostTail, LostTailError> {
    let (divergence, tail) = Tail::open(cx).await?;
    let (send, pages) = mpsc::channel(PAGES);
    let reading = Reading {
        home: cx.hub.source().home,
        base: Revision::new(divergence.base),
        send,
    };
    let token = tasks.token();
    tasks.spawn("lost tail", async move {
        token.run_until_cancelled(reading.run(tail)).await;
    });
    Ok(LostTail { divergence, pages })
}

/// Appends the lost revisions that are not saved yet to the file. `end` caches the end of the file.
pub(super) async fn save(
    cx: &Context,
    divergence: &Divergence,
    end: &mut Option<Cursor>,
) -> Result<(), LostTailError> {
    let start = Cursor::start(&cx.config.state_dir, Revision::new(divergence.base));
    let cursor = match end.take() {
        Some(cached) if cached.path == start.path && cached.path.exists() => cached,
        Some(_) | None => start.seek_end().await?,
    };
    let last = Revision::new(divergence.last);
    end.insert(cursor)
        .append(&cx.local.cluster, last, kept::FILE_BYTES_MAX)
        .await
}

/// Reads a lost tail from etcd's history, and from the file as far as etcd cannot provide it. It ends
/// without an error only if it has returned every revision up to the cluster's current one.
struct Tail {
    cluster: Cluster,
    file: Option<FileReader>,
    history: Option<History>,
    /// The cluster's revision, or why it cannot be read.
    last: Result<Revision, String>,
    base: Revision,
    listed: i64,
}

impl Tail {
    async fn open(cx: &Context) -> Result<(Divergence, Self), LostTailError> {
        let cluster = &cx.local.cluster;
        let known = cx.hub.newest_record().borrow().clone();
        let newest = known.ok_or(LostTailError::NoTopology)?;
        let local = cx.read_for_lost_writes(Some(&newest)).await;
        let (divergence, last) = match local {
            Ok(local) => {
                let record = local.record.as_ref().map(|(record, _)| record);
                let divergence = Divergence::of(record, local.revision, &newest);
                (
                    divergence.ok_or_else(|| no_lost_tail_error(cx, &local))?,
                    Ok(local.revision),
                )
            }
            // It may have been stopped for a rebuild.
            Err(error) => match cx.mirror.divergence() {
                Some(divergence) => (divergence, Err(error.to_string())),
                None => return Err(LostTailError::Cluster(error.to_string())),
            },
        };
        let base = Revision::new(divergence.base);
        let history = match last {
            Ok(last) => History::open(cluster, (base, last)).await.ok(),
            Err(_) => None,
        };
        let file = match history {
            Some(_) => None,
            None => FileReader::open(Cursor::start(&cx.config.state_dir, base)).await?,
        };
        Ok((
            divergence,
            Self {
                cluster: cluster.clone(),
                file,
                history,
                last,
                base,
                listed: 0,
            },
        ))
    }

    async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        if let Some(file) = &mut self.file
            && let Some(page) = file.next().await?
        {
            self.listed += page.len() as i64;
            return Ok(Some(page));
        }
        let last = self.last.clone().map_err(LostTailError::Cluster)?;
        let history = match &mut self.history {
            Some(history) => history,
            None => {
                let from = self.file.take().map_or(self.base, |file| file.cursor.next);
                self.history
                    .insert(History::open_remaining(&self.cluster, (from, last)).await?)
            }
        };
        if let Some(page) = history.next().await? {
            self.listed += page.len() as i64;
            return Ok(Some(page));
        }
        let total = last.get() - self.base.get() + 1;
        match total - self.listed {
            ..=0 => Ok(None),
            missing => Err(LostTailError::Incomplete { total, missing }),
        }
    }
}

/// Distinguishes a cluster without lost writes from a standby that a client has written to.
fn no_lost_tail_error(cx: &Context, local: &own::LocalState) -> LostTailError {
    let state = cx.mirror.status().map(|mirror| mirror.state);
    if state == Some(crate::status::State::NeedsBootstrap) && cx.mismatch().is_none() {
        return LostTailError::NotComparable;
    }
    let unnoticed = local.foreign_since().map(|mirrored| {
        format!(
            "revisions {} to {} were written directly",
            mirrored.next(),
            local.revision
        )
    });
    unnoticed
        .or_else(|| cx.mismatch())
        .map_or(LostTailError::NotDiverged, LostTailError::Foreign)
}

struct Reading {
    home: Cluster,
    base: Revision,
    send: mpsc::Sender<Result<Vec<LostRevision>, LostTailError>>,
}

impl Reading {
    async fn run(self, mut tail: Tail) {
        loop {
            let page = match tail.next().await {
                Ok(Some(page)) => Ok(self.compared(page).await),
                Ok(None) => return,
                Err(error) => Err(error),
            };
            let is_last = page.is_err();
            if self.send.send(page).await.is_err() || is_last {
                return;
            }
        }
    }

    /// The same, with what the new home has made of the keys.
    async fn compared(&self, page: Vec<LostRevision>) -> Vec<LostRevision> {
        let mut compared = Vec::with_capacity(page.len());
        for lost in page {
            let keys = stream::iter(lost.keys)
                .map(|key| self.key(key))
                .buffered(CONCURRENCY)
                .collect()
                .await;
            compared.push(LostRevision { keys, ..lost });
        }
        compared
    }

    async fn key(&self, key: LostKey) -> LostKey {
        LostKey {
            overwritten: self.is_overwritten(&key.key).await.ok(),
            ..key
        }
    }

    /// Whether the home has written a key since the two parted: what it has, beside what it had then.
    async fn is_overwritten(&self, key: &[u8]) -> Result<bool, CallError> {
        let silent = |_| CallError::deadline_exceeded(meridian_home::Outcome::Unknown);
        let (_, now) = timeout(READ_TIMEOUT, self.home.get(key))
            .await
            .map_err(silent)??;
        // A promotion writes leased keys alone.
        let is_plain =
            |now: &Record| now.mod_revision() < self.base || now.fields().lease.is_none();
        if let Some(now) = now.as_ref().filter(|now| is_plain(now)) {
            return Ok(now.mod_revision() >= self.base);
        }
        let before = meridian_home::cluster::RangeRead {
            at: Some(self.base.previous()),
            ..meridian_home::cluster::RangeRead::of(KeyRange::from_wire(key, &[]))
        };
        let then = timeout(READ_TIMEOUT, self.home.range(before))
            .await
            .map_err(silent)??;
        Ok(match (then.records.first(), &now) {
            (None, None) => false,
            (Some(then), Some(now)) => !is_promoted(then, now),
            (Some(_), None) | (None, Some(_)) => true,
        })
    }
}

/// Whether all that has become of a leased key is what promotions do: they take it off its lease and put it
/// back, with the value that it had.
fn is_promoted(then: &Record, now: &Record) -> bool {
    let (then, now) = (then.fields(), now.fields());
    let same = |of: &Fields<'_>| (of.create_revision, of.lease) == (now.create_revision, now.lease);
    same(&then) && then.value == now.value && (now.version - then.version) % PROMOTION_PUTS == 0
}

#[cfg(test)]
mod tests;
