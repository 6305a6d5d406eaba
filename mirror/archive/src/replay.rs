//! Computes the keys at a revision from a snapshot and the log after it.

use std::collections::BTreeMap;

use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use meridian_keyspace::{KeyRange, KeySpan, Record, prefix_end};

use crate::{
    catalog::{Link, Run},
    format::{Body, Header, KeyBounds, Snapshot, Ttls},
    store::{ArchiveError, FOREIGN, Result, Store},
};

/// Each takes about twice `OBJECT_BYTES` of memory.
pub(crate) const OBJECTS_IN_FLIGHT: usize = 4;

/// How many damaged objects a restore tries to avoid.
pub(crate) const ATTEMPTS: usize = 8;

impl Store {
    pub(crate) async fn body(&self, link: &Link) -> Result<Body> {
        let (header, body) = self.get::<Header>(&link.name()).await?;
        if header.id == link.header.id && body.stamps.len() as i64 == header.last - header.after {
            Ok(body)
        } else {
            Err(ArchiveError::Damaged(link.name(), FOREIGN))
        }
    }

    /// Reads the revisions after `after`, up to `until`. Each body comes with its link.
    pub(crate) fn log(
        &self,
        run: &Run,
        after: i64,
        until: i64,
    ) -> BoxStream<'_, Result<(Link, Body)>> {
        let read = move |(link, last): (Link, i64)| async move {
            let mut body = self.body(&link).await?;
            body.records
                .retain(|record| (after + 1..=last).contains(&record.mod_revision().get()));
            body.leases.retain(|(revision, ..)| *revision <= last);
            body.listed.retain(|(revision, ..)| *revision <= last);
            Ok((link, body))
        };
        stream::iter(run.between(after, until))
            .map(read)
            .buffered(OBJECTS_IN_FLIGHT)
            .boxed()
    }

    /// Passes the keys in `range` at `revision` to `sink`, in key order. Returns the TTLs of at least their leases,
    /// as far as they are known, and the home's list of leases. Calls `progress` for each object.
    pub(crate) async fn replay<E: From<ArchiveError>>(
        &self,
        (run, base): (&Run, &Snapshot),
        (range, revision): (&KeyRange, i64),
        sink: &mut (dyn FnMut(Record) -> Result<(), E> + Send),
        progress: &(dyn Fn() + Sync),
    ) -> Result<(Ttls, Ttls), E> {
        let mut changed = BTreeMap::new();
        let mut ttls = Ttls::new();
        let mut listed = Ttls::new();
        let mut log = self.log(run, base.revision, revision);
        while let Some((_, body)) = log.try_next().await? {
            ttls.extend(body.leases.iter().map(|(_, id, ttl)| (*id, *ttl)));
            for (_, id, ttl) in body.listed {
                if id == 0 {
                    listed.clear();
                }
                listed.insert(id, ttl);
            }
            for record in body
                .records
                .into_iter()
                .filter(|record| range.contains(record.key()))
            {
                changed.insert(record.key().to_vec(), record);
            }
            progress();
        }
        let read = |name: String| async move {
            if *range != KeyRange::all() && !overlaps(&self.header(&name).await?, range.span()) {
                return Ok(Body::default());
            }
            Ok::<_, ArchiveError>(self.get::<KeyBounds>(&name).await?.1)
        };
        let mut parts = stream::iter(base.names())
            .map(read)
            .buffered(OBJECTS_IN_FLIGHT);
        let mut changed = changed.into_values().peekable();
        let mut emit = |record: Record| {
            if record.is_tombstone() {
                Ok(())
            } else {
                sink(record)
            }
        };
        while let Some(part) = parts.try_next().await? {
            for (_, id, ttl) in part.leases {
                ttls.entry(id).or_insert(ttl);
            }
            if !listed.contains_key(&0) {
                for (_, id, ttl) in part.listed {
                    listed.entry(id).or_insert(ttl);
                }
            }
            for old in part
                .records
                .into_iter()
                .filter(|record| range.contains(record.key()))
            {
                while let Some(new) = changed.next_if(|new| new.key() < old.key()) {
                    emit(new)?;
                }
                emit(changed.next_if(|new| new.key() == old.key()).unwrap_or(old))?;
            }
            progress();
        }
        listed.retain(|_, ttl| *ttl > 0);
        changed.try_for_each(emit).map(|()| (ttls, listed))
    }
}

fn overlaps((first, last): &KeyBounds, span: KeySpan<'_>) -> bool {
    KeySpan::from_wire(first, &prefix_end(last).unwrap_or(vec![0])).overlaps(&span)
}

/// The run and the snapshot from which `revision` is restored.
pub(crate) fn find(runs: &[Run], revision: i64) -> Option<(&Run, &Snapshot)> {
    runs.iter()
        .rev()
        .find_map(|run| Some((run, run.base(revision)?)))
}
