//! Lists keys and their changes.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use meridian_runtime::{escape, unescape};

use crate::{
    job::{Job, reached, records},
    past::{PastError, Reach, Stamp},
    point::Point,
    protocol::Line,
    shared,
    space::{Edit, Error, Item},
    timelines::Timelines,
};

/// Older changes are left out when the newer ones have this size.
const HISTORY_BYTES_MAX: usize = 256 << 20;

/// Sends the first names after `after`. All names that continue with the same text and a slash are one folder.
pub(crate) async fn list(job: &Job<'_>, after: &str) -> Result<Line, Error> {
    let prefix = &job.selection.name;
    let after = unescape(after);
    let mut entries = BTreeMap::<Vec<u8>, (u64, Option<Item>)>::new();
    let mut more = false;
    // Returns whether the name is beyond the page.
    let mut add = |mut name: Vec<u8>, item| {
        if !job.selects(&name) {
            return false;
        }
        let Some(rest) = name.strip_prefix(&prefix[..]) else {
            return false;
        };
        let slash = rest.iter().position(|byte| *byte == b'/');
        name.truncate(slash.map_or(usize::MAX, |slash| prefix.len() + slash + 1));
        if name > after {
            let entry = entries.entry(name.clone()).or_default();
            *entry = (entry.0 + 1, slash.is_none().then_some(item));
        }
        let dropped = (entries.len() > job.limit).then(|| entries.pop_last());
        more |= dropped.is_some();
        dropped.flatten().is_some_and(|(last, _)| last == name)
    };
    let replica = &*job.sources[0];
    let ranges = job.space.ranges(&job.selection);
    if job.space.needs_all_keys() {
        let records = records(replica, &ranges, job.now, &mut { usize::MAX }).await?;
        job.space
            .items(job.now, records, &mut |name, item| _ = add(name, item));
    } else {
        let mut visit = |record| match job.space.item(&record).map(|(name, item)| add(name, item)) {
            Some(true) => Err(PastError::TooLarge),
            _ => Ok(()),
        };
        for range in &ranges {
            match replica.keys_at(range, job.now, &mut visit).await {
                Err(PastError::TooLarge) => {}
                result => result?,
            }
        }
    }
    for (name, (count, item)) in entries {
        let value = item.map(|item| job.value(&item));
        job.send(Line::Key {
            key: escape(&name),
            count,
            value,
        })
        .await?;
    }
    Ok(Line::End { more })
}

/// The newest of the changes that were added, within a number and [`HISTORY_BYTES_MAX`].
#[derive(Default)]
struct NewestChanges {
    /// By their revision, and then the order in which they were added.
    changes: BTreeMap<(Revision, usize), (Stamp, Edit)>,
    bytes: usize,
    added: usize,
}

impl NewestChanges {
    fn add(&mut self, revision: Revision, stamp: Stamp, edit: Edit, limit: usize) {
        self.bytes += edit.bytes();
        self.added += 1;
        self.changes.insert((revision, self.added), (stamp, edit));
        while (self.changes.len() > limit || self.bytes > HISTORY_BYTES_MAX)
            && let Some((_, (_, oldest))) = self.changes.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
    }

    fn omitted(&self) -> usize {
        self.added - self.changes.len()
    }
}

/// Sends the newest changes between two points, oldest first.
pub(crate) async fn history(
    job: &Job<'_>,
    since: Option<&str>,
    until: Option<&str>,
) -> Result<Line, Error> {
    let until = match until {
        Some(text) => job.revision_of(text).await?.min(job.now),
        None => job.now,
    };
    let since = match since {
        Some(text) => Some(job.resolve(text).await?),
        None => None,
    };
    let after = match since {
        Some((Point::Revision(first), _)) => first.previous(),
        Some((Point::Time(_) | Point::Ago(_), last)) => last.unwrap_or_default(),
        None => Revision::ZERO,
    };
    let after = after.max(Revision::new(1));
    let coverage = job.coverage(after, until).await;
    let parts = coverage.parts(after, until);

    let mut newest = NewestChanges::default();
    // Older parts come from slower sources, and are read only while the newer ones have too few changes.
    let mut unread = parts.len();
    while unread > 0 && newest.omitted() == 0 {
        unread -= 1;
        let mut keep = |revision, stamp, edit| {
            newest.add(revision, stamp, edit, job.limit);
            Ok(())
        };
        for range in job.space.ranges(&job.selection) {
            job.walk(&range, &parts[unread..=unread], &mut keep).await?;
        }
    }
    let mut shows_versions = false;
    if unread == 0
        && reached(&parts, after) < until
        && let Some(timelines) = Timelines::read(job).await?
    {
        for change in timelines.changes() {
            let revision = change.revision;
            let is_read = |(_, part): &(_, Reach)| part.first < revision && revision <= part.last;
            if after < revision && revision <= until && !parts.iter().any(is_read) {
                newest.add(revision, change.stamp, change.edit, job.limit);
                shows_versions = true;
            }
        }
    }

    if shows_versions {
        job.note(format!(
            "{} Older changes come from the kept versions. Some can be missing, or lack their former value.",
            coverage.describe()
        ))
        .await?;
    } else if after < until && parts.first().is_none_or(|(_, part)| part.first > after) {
        job.note(format!(
            "Older changes are no longer available. {}",
            coverage.describe()
        ))
        .await?;
    }
    let ends = parts.iter().map(|(_, part)| part.last);
    let starts = parts
        .iter()
        .skip(1)
        .map(|(_, part)| part.first)
        .chain([until]);
    let gaps: Vec<_> = ends
        .zip(starts)
        .filter(|(end, start)| end < start)
        .collect();
    for (end, start) in gaps {
        job.note(format!(
            "The changes of revisions {} to {start} are not available.",
            end.next()
        ))
        .await?;
    }
    if let Some((_, None)) = since {
        job.note(
            "The nodes have no times from that far back, so changes without a time can be older."
                .to_owned(),
        )
        .await?;
    }
    let omitted = newest.omitted();
    if omitted > 0 {
        let bound = if unread > 0 { "At least " } else { "" };
        job.note(format!(
            "{bound}{omitted} earlier changes are not shown. Use --until or --limit to see them."
        ))
        .await?;
    }
    let mut stamps = Vec::new();
    for ((revision, _), (stamp, _)) in &mut newest.changes {
        stamps.push((*revision, stamp));
    }
    job.fill(&mut stamps, |stamp| {
        stamp.time_ms.is_some() && stamp.author.is_some()
    })
    .await;
    let changes = (newest.changes.iter_mut())
        .map(|((revision, _), (stamp, edit))| (*revision, &edit.name[..], stamp));
    shared::attribute(job, &coverage, changes.collect()).await?;
    for ((revision, _), (stamp, edit)) in newest.changes {
        job.send(job.change(Some(revision), &stamp, &edit)).await?;
    }
    if since.is_none() && parts.first().is_some_and(|(_, part)| part.first == after) {
        job.note(coverage.describe()).await?;
    }
    Ok(Line::End { more: omitted > 0 })
}
