//! Tells apart the writes of several clients that share one revision (decision 0061).
//!
//! Such a revision also puts a [`Manifest`], which lists the author and the keys of each write. The manifest is one key,
//! so its earlier values last exactly as long as the changes that they describe.

use std::collections::{BTreeMap, BTreeSet};

use meridian_keyspace::{Change, KeyRange, Record, Revision, fnv1a};
use meridian_runtime::audit::Author;
use serde::{Deserialize, Serialize};

use crate::{
    job::{Coverage, Job},
    past::{PastError, Stamp},
    space::{Error, Selection},
};

/// The writes of one revision, which are numbered from 1. Those whose conditions were false have changed nothing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    #[serde(rename = "authors")]
    authors: Vec<Author>,
    /// The position of each write's author, and the [hashes](Manifest::hash) of its keys.
    #[serde(rename = "writes")]
    writes: Vec<(usize, Vec<u32>)>,
}

impl Manifest {
    /// The etcd key. Every gateway that groups writes may write under its prefix.
    pub const KEY: &str = "meridian/v1/catalog/writes";

    /// Stands for a key, because a gateway may read the manifest without the right to read that key. Two writes of one
    /// revision must not have a hash in common.
    pub fn hash(key: &[u8]) -> u32 {
        let hash = fnv1a(key);
        (hash >> 32) as u32 ^ hash as u32
    }

    /// Adds the next write.
    pub fn add(&mut self, author: &Author, hashes: Vec<u32>) {
        let known = self.authors.iter().position(|known| known == author);
        let position = known.unwrap_or_else(|| {
            self.authors.push(author.clone());
            self.authors.len() - 1
        });
        self.writes.push((position, hashes));
    }

    /// Returns the author of the revision as a whole. It has no address, which makes a reader look for the manifest.
    pub fn author(&self) -> Author {
        let common = |field: fn(&Author) -> &String| {
            let first = self.authors.first().map(field);
            let is_common =
                |first: &&String| self.authors.iter().all(|other| field(other) == *first);
            first.filter(is_common).cloned().unwrap_or_default()
        };
        Author {
            region: common(|author| &author.region),
            protocol: common(|author| &author.protocol),
            ..Author::default()
        }
    }

    /// Returns the value of [`Manifest::KEY`].
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest has only strings and numbers")
    }

    pub(crate) fn has_write(&self, number: usize) -> bool {
        (1..=self.writes.len()).contains(&number)
    }

    /// Returns the number and the author of the write that has changed a name.
    pub(crate) fn write_of(&self, job: &Job<'_>, name: &[u8]) -> Option<(usize, &Author)> {
        let ranges = job.space.ranges(&Selection {
            name: name.to_vec(),
            is_prefix: false,
        });
        let hash = Self::hash(ranges.first()?.span().start);
        let position = (self.writes.iter()).position(|(_, hashes)| hashes.contains(&hash))?;
        Some((position + 1, self.authors.get(self.writes[position].0)?))
    }
}

/// Visits the manifests of those of `revisions` that have one, as far as `coverage` reaches. A damaged one lists no writes.
pub(crate) async fn read(
    job: &Job<'_>,
    coverage: &Coverage<'_>,
    revisions: &BTreeSet<Revision>,
    visit: &mut (dyn FnMut(Revision, Manifest) -> Result<(), PastError> + Send),
) -> Result<(), Error> {
    let Some((first, last)) = revisions.first().zip(revisions.last()) else {
        return Ok(());
    };
    // Such a space has a journal, whose revisions no other writes share.
    if job.space.needs_all_keys() {
        return Ok(());
    }
    let range = KeyRange::single(Manifest::KEY.as_bytes());
    let newest = (job.replica).read(|keys| keys.get(range.span().start).map(Record::mod_revision));
    let Some(newest) = newest else {
        return Ok(());
    };
    let mut decode = |(change, _): (Change, Stamp)| match change.events.last() {
        Some(event) if revisions.contains(&change.revision) && !event.record.is_tombstone() => {
            let manifest = serde_json::from_slice(event.record.fields().value);
            visit(change.revision, manifest.unwrap_or_default())
        }
        Some(_) | None => Ok(()),
    };
    for (source, part) in coverage.parts(first.previous(), newest.min(*last)) {
        job.changes(source, &range, part, &mut decode).await?;
    }
    Ok(())
}

/// Returns the time and the author of each change of a name, as far as the replica has them. A revision can be zero.
pub async fn recent_stamps(
    job: &Job<'_>,
    changes: &[(Revision, &[u8])],
) -> Result<Vec<Stamp>, Error> {
    let revisions: Vec<_> = changes.iter().map(|(revision, _)| *revision).collect();
    let mut stamps = job.stamps[0].stamps(&revisions).await;
    stamps.resize_with(changes.len(), Stamp::default);
    let mut known = Vec::new();
    for ((revision, name), stamp) in changes.iter().zip(&mut stamps) {
        if *revision == Revision::ZERO {
            *stamp = Stamp::default();
        } else {
            known.push((*revision, *name, stamp));
        }
    }
    attribute(job, &job.coverage(job.now, job.now).await, known).await?;
    Ok(stamps)
}

/// Gives the stamp of each changed name the number and the author of its own write, if its revision has several.
pub(crate) async fn attribute(
    job: &Job<'_>,
    coverage: &Coverage<'_>,
    changes: Vec<(Revision, &[u8], &mut Stamp)>,
) -> Result<(), Error> {
    let mut by_revision = BTreeMap::<_, Vec<_>>::new();
    for (revision, name, stamp) in changes {
        if (stamp.author.as_ref()).is_none_or(|author| author.address.is_empty()) {
            by_revision.entry(revision).or_default().push((name, stamp));
        }
    }
    let revisions = by_revision.keys().copied().collect();
    let mut apply = |revision, manifest: Manifest| {
        for (name, stamp) in by_revision.remove(&revision).unwrap_or_default() {
            if let Some((number, author)) = manifest.write_of(job, name) {
                (stamp.write, stamp.author) = (Some(number), Some(author.clone()));
            }
        }
        Ok(())
    };
    read(job, coverage, &revisions, &mut apply).await
}
