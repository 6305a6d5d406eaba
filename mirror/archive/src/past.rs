//! The archive as a source for `history` and `undo`.

use std::collections::{BTreeMap, HashMap};

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use meridian_history::{Budget, Past, PastError, Reach, Stamp, Stamps, Visitor};
use meridian_keyspace::{Change, Event, KeyRange, Record, Revision};
use meridian_macros::async_trait;

use crate::{
    catalog::{Archive, Link, Run, windows},
    format::{Body, OBJECT_BYTES},
    replay::{OBJECTS_IN_FLIGHT, find},
    session::size,
    store::ArchiveError,
    timeline::Timeline,
};

/// Changes beyond this size are read twice instead of being kept in memory.
const KEPT_BYTES_MAX: usize = 2 * OBJECT_BYTES;

impl From<ArchiveError> for PastError {
    fn from(error: ArchiveError) -> Self {
        Self::Unavailable(format!("cannot read the archive: {error}"))
    }
}

impl Archive {
    async fn runs(&self) -> Result<Vec<Run>, ArchiveError> {
        Ok(self.catalog(BTreeMap::new()).await?.runs(u64::MAX))
    }

    /// The records in `range` of each revision that has any.
    fn commits<'a>(
        &'a self,
        run: &Run,
        timeline: &'a Timeline<'a>,
        range: &'a KeyRange,
        (after, until): (Revision, Revision),
    ) -> impl Stream<Item = Result<(Vec<Record>, Stamp), ArchiveError>> + Send + use<'a> {
        let split = move |(link, mut body): (Link, Body)| {
            body.records.retain(|record| range.contains(record.key()));
            let mut commits = Vec::new();
            for records in (body.records).chunk_by(|a, b| a.mod_revision() == b.mod_revision()) {
                let stamp = stamp(timeline, &link, &body, records[0].mod_revision());
                commits.push(Ok((records.to_vec(), stamp)));
            }
            stream::iter(commits)
        };
        let log = self.store.log(run, after.get(), until.get());
        log.map_ok(split).try_flatten()
    }
}

fn stamp(timeline: &Timeline<'_>, link: &Link, body: &Body, revision: Revision) -> Stamp {
    let number = revision.get() - link.header.after;
    let stamp = body.stamps.get(number as usize - 1).cloned();
    let (time_ms, is_exact, author) = stamp.unwrap_or_default();
    Stamp {
        time_ms: if is_exact {
            timeline.correct(link, time_ms)
        } else {
            None
        },
        author,
        write: None,
    }
}

#[async_trait]
impl Stamps for Archive {
    /// `revisions` must be in ascending order.
    async fn stamps(&self, revisions: &[Revision]) -> Vec<Stamp> {
        let mut stamps = vec![Stamp::default(); revisions.len()];
        if revisions.is_empty() {
            return stamps;
        }
        let runs = self.runs().await.unwrap_or_default();
        let timeline = Timeline::new(&self.store, &runs);
        let mut reads = Vec::new();
        for (link, last) in runs.iter().flat_map(|run| run.links.clone()) {
            let [start, end] = [link.header.after, last]
                .map(|bound| revisions.partition_point(|revision| revision.get() <= bound));
            if start < end {
                reads.push(async move { (self.store.body(&link).await, link, start..end) });
            }
        }
        let mut bodies = stream::iter(reads).buffered(OBJECTS_IN_FLIGHT);
        while let Some((Ok(body), link, indexes)) = bodies.next().await {
            for index in indexes {
                stamps[index] = stamp(&timeline, &link, &body, revisions[index]);
            }
        }
        stamps
    }
}

#[async_trait]
impl Past for Archive {
    fn name(&self) -> &'static str {
        "the archive"
    }

    fn replays(&self) -> bool {
        true
    }

    async fn reach(&self) -> Result<Vec<Reach>, PastError> {
        let reach = windows(&self.runs().await?)
            .into_iter()
            .map(|window| Reach {
                first: Revision::new(window.first),
                last: Revision::new(window.last),
            });
        Ok(reach.collect())
    }

    async fn changes(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
        budget: &Budget,
        visit: Visitor<'_, (Change, Stamp)>,
    ) -> Result<(), PastError> {
        let runs = self.runs().await?;
        let start = find(&runs, after.get()).ok_or(PastError::OutOfReach(after))?;
        start
            .0
            .base(until.get())
            .ok_or(PastError::OutOfReach(until))?;
        let timeline = Timeline::new(&self.store, &runs);
        // The log lacks the records that its events have replaced. A first pass finds the keys that may have one.
        let mut state = HashMap::<Vec<u8>, Option<Record>>::new();
        let mut room = budget.room();
        let mut kept = Vec::new();
        let mut kept_to = after;
        let mut bytes = 0;
        let mut commits = self.commits(start.0, &timeline, range, (after, until));
        while let Some((records, stamp)) = commits.try_next().await? {
            for record in &records {
                if record.fields().create_revision <= after
                    && state.insert(record.key().to_vec(), None).is_none()
                {
                    room.take(record.key().len() + size_of::<(Vec<u8>, Record)>())?;
                }
            }
            if bytes <= KEPT_BYTES_MAX {
                (kept_to, bytes) = (records[0].mod_revision(), bytes + size(&records));
                kept.push(Ok((records, stamp)));
            }
        }
        let mut replace = move |slot: &mut Option<Record>, record: Option<Record>| {
            room.release(size(slot.as_slice()));
            room.take(size(record.as_slice()))?;
            Ok::<_, PastError>(std::mem::replace(slot, record))
        };
        if !state.is_empty() {
            let mut keep = |record: Record| match state.get_mut(record.key()) {
                Some(slot) => replace(slot, Some(record)).map(drop),
                None => Ok::<_, PastError>(()),
            };
            (self
                .store
                .replay(start, (range, after.get()), &mut keep, &|| ()))
            .await?;
        }
        let has_more = bytes > KEPT_BYTES_MAX;
        let rest = has_more.then(|| self.commits(start.0, &timeline, range, (kept_to, until)));
        let mut commits = stream::iter(kept).chain(stream::iter(rest).flatten());
        while let Some((records, stamp)) = commits.try_next().await? {
            let revision = records[0].mod_revision();
            let mut events = Vec::new();
            for record in records {
                let (key, mut slot) = state
                    .remove_entry(record.key())
                    .unwrap_or_else(|| (record.key().to_vec(), None));
                let current = if record.is_tombstone() {
                    None
                } else {
                    Some(record.clone())
                };
                let previous = replace(&mut slot, current)?;
                if slot.is_some() {
                    state.insert(key, slot);
                }
                events.push(Event { record, previous });
            }
            let events = events.into();
            visit((Change { revision, events }, stamp))?;
        }
        Ok(())
    }

    async fn keys_at(
        &self,
        range: &KeyRange,
        revision: Revision,
        visit: Visitor<'_, Record>,
    ) -> Result<(), PastError> {
        let runs = self.runs().await?;
        let start = find(&runs, revision.get()).ok_or(PastError::OutOfReach(revision))?;
        let replay = self
            .store
            .replay(start, (range, revision.get()), visit, &|| ());
        replay.await.map(drop)
    }

    async fn revision_at(&self, time_ms: u64) -> Result<Option<Revision>, PastError> {
        let runs = self.runs().await?;
        let revision = Timeline::new(&self.store, &runs)
            .revision_at(time_ms..=time_ms)
            .await?;
        Ok(revision.map(Revision::new))
    }
}
