//! Saves and lists the *lost tail*: the revisions that exist only in a former home's cluster after a failover.
//!
//! The revisions pass through three places:
//!
//! 1. At first they are only in etcd's history.
//! 2. The site's elected hub [`save`]s them to a file in its state directory, because a compaction would remove them.
//! 3. Before a repair replaces the cluster, [`preserve`] copies that file and checks that it is complete. The copy stays until an
//!    operator has reviewed it.
//!
//! [`LostTail`] reads the revisions for `meridian lost-writes`, from whichever place has them. It also looks each key up at the new
//! home, to show whether the key was overwritten there. Only one page is in memory at a time.

pub(crate) mod history;

use std::path::{Path, PathBuf};

use futures_util::{StreamExt, stream};
use history::{Cursor, FILE_BYTES_MAX, FileReader, History, LostRevision, LostTailError};
use meridian_home::{
    CallError,
    cluster::{Cluster, RangeRead},
};
use meridian_keyspace::{KeyRange, Revision};

use meridian_revlog::Epoch;
use tokio::fs;

use crate::{
    role::record::{LocalState, with_timeout},
    tenure::context::{Context, Divergence},
};

/// Concurrent lookups at the home.
const CONCURRENCY: usize = 16;

/// Appends the lost revisions that are not saved yet to the file. `end` caches the position of the file's end between calls.
pub(crate) async fn save(
    cx: &Context,
    divergence: &Divergence,
    end: &mut Option<Cursor>,
) -> Result<(), LostTailError> {
    let dir = &cx.parts.config.state_dir;
    let start = Cursor::start(dir, Revision::new(divergence.base));
    let cursor = match end.take() {
        Some(cached) if cached.path == start.path && cached.path.exists() => cached,
        Some(_) | None => start.seek_end().await?,
    };
    let last = Revision::new(divergence.last);
    end.insert(cursor)
        .append(&cx.copy.cluster, last, FILE_BYTES_MAX)
        .await
}

/// Copies the saved tail of a cluster that is about to be replaced to `lost-writes-EPOCH-BASE.jsonl`. Fails unless the copy has
/// every lost revision. Unless `needs_review` is set, the copy is marked as already acknowledged by an operator.
pub(crate) async fn preserve(
    dir: &Path,
    divergence: &Divergence,
    epoch: Epoch,
    needs_review: bool,
) -> Result<(), LostTailError> {
    let base = Revision::new(divergence.base);
    let mut next = divergence.base;
    let saved = Cursor::start(dir, base).path;
    let copy = dir.join("lost-writes.new");
    let failed = |error| LostTailError::Disk(copy.clone(), error);
    if !saved.exists() {
        return Err(LostTailError::NotSaved(next));
    }
    let bytes = fs::copy(&saved, &copy).await.map_err(failed)?;
    let sync = async |path| fs::File::open(path).await?.sync_all().await;
    sync(&*copy).await.map_err(failed)?;
    if let Some(mut reader) = FileReader::open(Cursor::start_of(copy.clone(), base)).await? {
        // An operator has to repair the original, not this copy.
        let in_original = |error| match error {
            LostTailError::BadLine(_, line, error) => {
                LostTailError::BadLine(saved.clone(), line, error)
            }
            error => error,
        };
        while let Some(page) = reader.next().await.map_err(in_original)? {
            next = page
                .iter()
                .fold(next, |next, lost| next + i64::from(lost.revision == next));
        }
    }
    if next <= divergence.last {
        let _ = fs::remove_file(&copy).await;
        return Err(if bytes >= FILE_BYTES_MAX {
            LostTailError::TooLarge(saved)
        } else {
            LostTailError::NotSaved(next)
        });
    }
    let mut preserved = dir.join(format!("lost-writes-{epoch}-{base}.jsonl"));
    if !needs_review {
        preserved.add_extension("acknowledged");
    }
    tracing::info!(file = %preserved.display(), "lost revisions saved");
    fs::rename(&copy, preserved).await.map_err(failed)?;
    sync(dir).await.map_err(failed)
}

/// Renames the file of a divergence that has been repaired. The next repair overwrites the renamed file.
pub(crate) async fn archive(dir: &Path, divergence: &Divergence) {
    let saved = Cursor::start(dir, Revision::new(divergence.base)).path;
    let _ = fs::rename(saved, dir.join("lost-tail.previous.jsonl")).await;
}

/// Returns the files that [`preserve`] has written and that no operator has acknowledged. Blocks the thread.
pub(crate) fn unacknowledged(dir: &Path) -> Vec<PathBuf> {
    let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = all
        .map(|file| file.path())
        .filter(|path| preserved_base(path).is_some())
        .collect();
    paths.sort_by_key(|path| preserved_base(path));
    paths
}

fn preserved_base(path: &Path) -> Option<Revision> {
    let numbers = path
        .file_name()?
        .to_str()?
        .strip_prefix("lost-writes-")?
        .strip_suffix(".jsonl")?;
    numbers.split_once('-')?.1.parse().ok().map(Revision::new)
}

/// Reads a lost tail in pages.
pub struct LostTail {
    home: Cluster,
    cluster: Cluster,
    /// The preserved file, if the cluster has been replaced. The revisions then come only from this file.
    preserved: Option<PathBuf>,
    file: Option<FileReader>,
    history: Option<History>,
    /// The cluster's revision, or why it cannot be read.
    last: Result<Revision, String>,
    base: Revision,
    listed: i64,
}

impl LostTail {
    /// Opens the lost tail of a cluster that has been replaced. Returns `None` unless `path` is a file that `preserve` has written.
    pub(crate) fn saved(home: &Cluster, path: PathBuf) -> Option<Self> {
        Some(Self {
            base: preserved_base(&path)?,
            home: home.clone(),
            // Only a placeholder: the site's own cluster has been replaced, so all revisions come from the preserved file.
            cluster: home.clone(),
            preserved: Some(path),
            file: None,
            history: None,
            last: Ok(Revision::ZERO),
            listed: 0,
        })
    }

    /// Opens the lost tail of the site's current cluster: from etcd's history if that is complete, and otherwise from the file.
    pub(crate) async fn open(cx: &Context) -> Result<Self, LostTailError> {
        let cluster = &cx.copy.cluster;
        let known = cx.parts.host.topology().clone();
        let newest = known.ok_or(LostTailError::NoTopology)?;
        let (divergence, last) = match cx.find_divergence(Some(&newest)).await {
            Ok((local, Some(divergence))) => (divergence, Ok(local.revision)),
            Ok((local, None)) => return Err(no_lost_tail_error(cx, &local)),
            // etcd may have been stopped for a rebuild. The saved file can still be listed.
            Err(error) => match cx.divergence() {
                Some(divergence) => (divergence, Err(error.to_string())),
                None => return Err(LostTailError::Unknown(error.to_string())),
            },
        };
        let base = Revision::new(divergence.base);
        let history = match last {
            Ok(last) => History::open(cluster, (base, last)).await.ok(),
            Err(_) => None,
        };
        let file = match history {
            None => FileReader::open(Cursor::start(&cx.parts.config.state_dir, base)).await?,
            Some(_) => None,
        };
        Ok(Self {
            home: cx.parts.source().home,
            cluster: cluster.clone(),
            preserved: None,
            file,
            history,
            last,
            base,
            listed: 0,
        })
    }

    /// Returns the next page. Returns `None` only if every lost revision has been listed.
    pub async fn next(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        let mut page = self.read_page().await?;
        let home = &self.home;
        let base = self.base;
        for lost in page.iter_mut().flatten() {
            stream::iter(&mut lost.keys)
                .for_each_concurrent(CONCURRENCY, |key| async move {
                    key.overwritten = is_overwritten(home, &key.key.0, base).await.ok();
                })
                .await;
        }
        Ok(page)
    }

    async fn read_page(&mut self) -> Result<Option<Vec<LostRevision>>, LostTailError> {
        if let (Some(path), None) = (&self.preserved, &self.file) {
            self.file = FileReader::open(Cursor::start_of(path.clone(), self.base)).await?;
        }
        if let Some(file) = &mut self.file
            && let Some(page) = file.next().await?
        {
            self.listed += page.len() as i64;
            return Ok(Some(page));
        }
        if self.preserved.is_some() {
            return Ok(None);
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
            missing => Err(LostTailError::Incomplete(total, missing)),
        }
    }
}

/// Returns why the cluster has no lost tail to list:
///
/// - `NotComparable`: the home has compacted the cluster's revision, so the two cannot be compared.
/// - `Foreign`: a client has written to this standby directly, or the cluster is not a copy of the home.
/// - `NotDiverged`: the cluster has no lost writes.
fn no_lost_tail_error(cx: &Context, local: &LocalState) -> LostTailError {
    let state = cx.mirror_status().map(|mirror| mirror.state);
    if state == Some(meridian_standby::status::State::NeedsBootstrap) && cx.mismatch().is_none() {
        return LostTailError::NotComparable;
    }
    let direct_writes = local.direct_writes_after().map(|mirrored| {
        format!(
            "revisions {} to {} were written directly",
            mirrored.next(),
            local.revision
        )
    });
    direct_writes
        .or_else(|| cx.mismatch())
        .map_or(LostTailError::NotDiverged, LostTailError::Foreign)
}

/// Returns whether a client has written `key` at the home since `base`.
async fn is_overwritten(home: &Cluster, key: &[u8], base: Revision) -> Result<bool, CallError> {
    let (_, now) = with_timeout(home.get(key)).await?;
    if let Some(now) = now {
        return Ok(now.mod_revision() >= base);
    }
    let before = RangeRead {
        at: Some(base.previous()),
        ..RangeRead::of(KeyRange::from_wire(key, &[]))
    };
    let then = with_timeout(home.range(before)).await?;
    Ok(!then.records.is_empty())
}
