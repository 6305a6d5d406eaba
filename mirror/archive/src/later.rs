//! Reads what happened after a restored revision, from which a restore takes the access rules (decision 0058).

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use meridian_keyspace::{Commit, KeyRange, Record, Revision, prefix_end};

use crate::{
    catalog::{Archive, Run, windows},
    format::RESTORED,
    replay::{ATTEMPTS, find},
    store::{ArchiveError, Result},
};

/// A step of the history after a revision.
#[derive(Debug)]
pub enum LaterStep {
    /// The keys that the next revision has changed.
    Commit(Commit),
    /// All keys at a revision that does not follow the previous step, because of a gap, a failover or a restore.
    Keys {
        /// That revision.
        revision: Revision,
        /// Its keys.
        records: Vec<Record>,
        /// Whether the archive lacks the revisions before it.
        follows_gap: bool,
    },
}

impl Archive {
    /// Returns the newest revision that the archive can restore, and its keys under `prefixes`.
    ///
    /// If objects are damaged, that may be an earlier revision than the archive's end.
    pub async fn newest_keys(&self, prefixes: &[String]) -> Result<(i64, Vec<Record>)> {
        // One range, because the log is read once for each.
        let start = prefixes.iter().min().map_or(&[][..], String::as_bytes);
        let ends = prefixes
            .iter()
            .filter_map(|prefix| prefix_end(prefix.as_bytes()));
        let range = KeyRange::from_wire(start, &ends.max().unwrap_or_default());
        let mut damage = BTreeMap::new();
        loop {
            let runs = self.catalog(damage.clone()).await?.runs(u64::MAX);
            let revision = windows(&runs).last().map_or(0, |window| window.last);
            let Some(start) = find(&runs, revision) else {
                return Ok((0, Vec::new()));
            };
            let mut records = Vec::new();
            let mut keep = |record: Record| {
                let has = |prefix: &String| record.key().starts_with(prefix.as_bytes());
                if prefixes.iter().any(has) {
                    records.push(record);
                }
                Ok::<_, ArchiveError>(())
            };
            let replay = self
                .store
                .replay(start, (&range, revision), &mut keep, &|| {});
            match replay.await {
                Err(ArchiveError::Damaged(name, problem)) if damage.len() < ATTEMPTS => {
                    if damage.insert(name.clone(), problem).is_some() {
                        return Err(ArchiveError::Damaged(name, problem));
                    }
                }
                result => return result.map(|_ttls| (revision, records)),
            }
        }
    }

    /// Passes all that happened in `range` after `revision` to `visit`, in the order in which it was archived. From a
    /// `branch`, that leads through each later branch to the archive's end.
    pub async fn visit_after(
        &self,
        revision: i64,
        branch: Option<u64>,
        range: &KeyRange,
        mut visit: impl FnMut(LaterStep),
    ) -> Result {
        let catalog = self.catalog(BTreeMap::new()).await?;
        let mut ends = catalog.branches().split_off(&branch.unwrap_or(u64::MAX));
        ends.insert(u64::MAX);
        // The number and the last revision of the last object that was visited.
        let mut visited = None;
        for end in ends {
            let runs = catalog.runs(end);
            if visited.is_none()
                && let Some((run, _)) = find(&runs, revision)
            {
                self.visit_log(run, revision, range, &mut visit).await?;
                visited = Some((run.end().0.last, run.end().1));
            }
            let Some((number, last)) = &mut visited else {
                break;
            };
            for run in &runs {
                let Some((next, _)) = run.links.iter().find(|(link, _)| link.last > *number) else {
                    continue;
                };
                *number = run.end().0.last;
                let snapshots = run.snapshots.iter().map(|snapshot| snapshot.revision);
                let later = snapshots.filter(|revision| *revision > next.header.after);
                let mut starts = [next.header.after].into_iter().chain(later);
                let Some((start, base)) = starts.find_map(|at| Some((at, run.base(at)?))) else {
                    continue;
                };
                let mut records = Vec::new();
                let mut keep = |record| {
                    records.push(record);
                    Ok::<_, ArchiveError>(())
                };
                let replay = (self.store).replay((run, base), (range, start), &mut keep, &|| {});
                replay.await?;
                visit(LaterStep::Keys {
                    revision: Revision::new(start),
                    records,
                    follows_gap: (1..RESTORED).contains(&(start - *last)),
                });
                *last = run.end().1;
                self.visit_log(run, start, range, &mut visit).await?;
            }
        }
        Ok(())
    }

    async fn visit_log(
        &self,
        run: &Run,
        after: i64,
        range: &KeyRange,
        visit: &mut impl FnMut(LaterStep),
    ) -> Result {
        let mut log = self.store.log(run, after, run.end().1);
        while let Some((_, mut body)) = log.try_next().await? {
            body.records.retain(|record| range.contains(record.key()));
            for records in (body.records).chunk_by(|a, b| a.mod_revision() == b.mod_revision()) {
                visit(LaterStep::Commit(Commit {
                    revision: records[0].mod_revision(),
                    records: records.to_vec(),
                }));
            }
        }
        Ok(())
    }
}
