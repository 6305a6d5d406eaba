//! Lists keys and their changes.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use meridian_runtime::{escape, unescape};

use crate::{
    job::{Job, records},
    past::{PastError, Stamp},
    point::Point,
    protocol::Line,
    space::{Edit, Error, Item},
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
        let Some(rest) = name
            .strip_prefix(&prefix[..])
            .filter(|_| job.selects(&name))
        else {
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

    let mut newest = BTreeMap::<(Revision, usize), (Stamp, Edit)>::new();
    let mut bytes = 0;
    let mut count = 0;
    // Older parts come from slower sources, and are read only while the newer ones have too few changes.
    let mut unread = parts.len();
    while unread > 0 && count == newest.len() {
        unread -= 1;
        let mut keep = |revision, stamp, edit: Edit| {
            (bytes, count) = (bytes + edit.bytes(), count + 1);
            newest.insert((revision, count), (stamp, edit));
            while newest.len() > job.limit || bytes > HISTORY_BYTES_MAX {
                bytes -= newest.pop_first().map_or(0, |(_, (_, edit))| edit.bytes());
            }
            Ok(())
        };
        for range in job.space.ranges(&job.selection) {
            job.walk(&range, &parts[unread..=unread], &mut keep).await?;
        }
    }

    if after < until && parts.first().is_none_or(|(_, part)| part.first > after) {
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
    let omitted = count - newest.len();
    if omitted > 0 {
        let bound = if unread > 0 { "At least " } else { "" };
        job.note(format!(
            "{bound}{omitted} earlier changes are not shown. Use --until or --limit to see them."
        ))
        .await?;
    }
    let mut stamps = Vec::new();
    for ((revision, _), (stamp, _)) in &mut newest {
        stamps.push((*revision, stamp));
    }
    job.fill(&mut stamps, |stamp| {
        stamp.time_ms.is_some() && stamp.author.is_some()
    })
    .await;
    for ((revision, _), (stamp, edit)) in newest {
        job.send(job.change(Some(revision), &stamp, &edit)).await?;
    }
    if since.is_none() && parts.first().is_some_and(|(_, part)| part.first == after) {
        job.note(coverage.describe()).await?;
    }
    Ok(Line::End { more: omitted > 0 })
}
