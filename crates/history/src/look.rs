//! Lists the changes of keys.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;

use crate::{
    budget::Room,
    job::{Job, reached},
    past::{Past, PastError, Reach, Stamp},
    point::Point,
    protocol::{Interface, Line, Period},
    shared,
    space::{Edit, Error},
    timelines::Timelines,
};

/// The newest changes take at most this fraction of the budget. While an interval is read, its changes take as much again.
const BUDGET_FRACTION: usize = 4;

/// The length of the first interval that is read, and how much longer each older one is.
const INTERVAL_REVISIONS_MIN: i64 = 1024;
const INTERVAL_GROWTH: i64 = 16;

/// An interval is divided if it has this many more revisions with changes than are wanted. etcd sends 1,000 at a time, and
/// reads the whole rest of its history for each such batch.
const SURPLUS_REVISIONS_MAX: usize = 2000;

/// The newest of the changes that were added, within the job's limit and its memory.
struct NewestChanges<'a> {
    /// By their revision, and then the order in which they were added.
    changes: BTreeMap<(Revision, usize), (Stamp, Edit)>,
    room: Room<'a>,
    bytes_max: usize,
    limit: usize,
    added: usize,
    /// The newest revision that has changes which are left out, and their number. They are its first ones.
    cut: (Revision, usize),
}

/// Where a period ends within its last revision.
#[derive(Clone, Copy)]
struct End {
    revision: Revision,
    /// How many more changes of that revision belong to the period.
    count: usize,
}

impl End {
    /// Whether the next change of `revision` belongs to the period.
    fn includes_next(&mut self, revision: Revision) -> bool {
        if revision != self.revision {
            return true;
        }
        let is_included = self.count > 0;
        self.count = self.count.saturating_sub(1);
        is_included
    }
}

impl<'a> NewestChanges<'a> {
    fn new(job: &Job<'a>) -> Self {
        Self {
            changes: BTreeMap::new(),
            room: job.budget.room(),
            bytes_max: job.budget.total() / BUDGET_FRACTION,
            limit: job.limit,
            added: 0,
            cut: (Revision::ZERO, 0),
        }
    }

    fn add(&mut self, revision: Revision, stamp: Stamp, edit: Edit) -> Result<(), PastError> {
        self.added += 1;
        // A small change may still fit, but would hide the gap before the newer ones.
        if revision < self.cut.0 {
            return Ok(());
        }
        self.room.take(edit.bytes())?;
        self.changes.insert((revision, self.added), (stamp, edit));
        while (self.changes.len() > self.limit
            || self.changes.len() > 1 && self.room.taken() > self.bytes_max)
            && let Some(((revision, _), (_, oldest))) = self.changes.pop_first()
        {
            self.room.release(oldest.bytes());
            let earlier = if self.cut.0 == revision {
                self.cut.1
            } else {
                0
            };
            self.cut = (revision, earlier + 1);
        }
        Ok(())
    }

    fn omitted(&self) -> usize {
        self.added - self.changes.len()
    }

    /// Reads `parts` backwards, in growing intervals, until it has enough. Returns whether it has read them all.
    async fn read(
        &mut self,
        job: &Job<'a>,
        parts: &[(&dyn Past, Reach)],
        end: End,
    ) -> Result<bool, Error> {
        let mut unread = parts.to_vec();
        let mut length = INTERVAL_REVISIONS_MIN;
        let mut growth = INTERVAL_GROWTH;
        while self.omitted() == 0
            && let Some((source, whole)) = unread.pop()
        {
            let is_divisible = !source.replays() && !job.space.needs_all_keys();
            let mut part = whole;
            if is_divisible {
                part.first = whole
                    .first
                    .max(Revision::new((whole.last.get() - length).max(0)));
            }
            let revisions = part.last.get() - part.first.get();
            let may_divide = is_divisible && revisions > INTERVAL_REVISIONS_MIN;
            let Some(mut found) = Self::of_interval(job, (source, part), end, may_divide).await?
            else {
                unread.push((source, whole));
                (length, growth) = ((revisions / 4).max(INTERVAL_REVISIONS_MIN), 1);
                continue;
            };
            self.added += found.omitted();
            self.cut = found.cut;
            for ((revision, _), (stamp, edit)) in std::mem::take(&mut found.changes) {
                found.room.release(edit.bytes());
                self.add(revision, stamp, edit)?;
            }
            if whole.first < part.first {
                unread.push((
                    source,
                    Reach {
                        last: part.first,
                        ..whole
                    },
                ));
            }
            length = length.saturating_mul(growth);
        }
        Ok(unread.is_empty())
    }

    /// Returns `None` if the interval has far more changes than are wanted, and `may_divide`.
    async fn of_interval(
        job: &Job<'a>,
        part: (&dyn Past, Reach),
        mut end: End,
        may_divide: bool,
    ) -> Result<Option<Self>, Error> {
        let mut found = Self::new(job);
        let mut last = Revision::ZERO;
        let mut revisions = 0;
        let mut is_too_long = false;
        for range in job.space.ranges(&job.selection) {
            let mut keep = |revision, stamp, edit| {
                revisions += usize::from(std::mem::replace(&mut last, revision) != revision);
                is_too_long = may_divide && revisions > job.limit + SURPLUS_REVISIONS_MAX;
                if is_too_long {
                    return Err(PastError::TooLarge);
                }
                if end.includes_next(revision) {
                    found.add(revision, stamp, edit)?;
                }
                Ok(())
            };
            let result = job.walk(&range, &[part], &mut keep).await;
            if is_too_long {
                return Ok(None);
            }
            result?;
        }
        Ok(Some(found))
    }
}

/// Sends the newest changes between two points, oldest first.
pub async fn history(job: &Job<'_>, period: &Period) -> Result<Line, Error> {
    let until = match &period.until {
        Some(text) => job.revision_of(text).await?.min(job.now),
        None => job.now,
    };
    let mut end = End {
        revision: until,
        count: period.count.unwrap_or(usize::MAX),
    };
    let since = match &period.since {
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

    let mut newest = NewestChanges::new(job);
    let has_read_all = newest.read(job, &parts, end).await?;
    let mut shows_versions = false;
    if has_read_all
        && reached(&parts, after) < until
        && let Some(timelines) = Timelines::read(job).await?
    {
        for change in timelines.changes() {
            let revision = change.revision;
            let is_read = |(_, part): &(_, Reach)| part.first < revision && revision <= part.last;
            if after < revision
                && revision <= until
                && !parts.iter().any(is_read)
                && end.includes_next(revision)
            {
                newest.add(revision, change.stamp, change.edit)?;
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
        let bound = if has_read_all { "" } else { "At least " };
        let line = match job.interface {
            Interface::Command => Line::Note {
                text: format!(
                    "{bound}{omitted} earlier changes are not shown. Use --until or --limit to see them."
                ),
            },
            Interface::Page => Line::Earlier {
                until: newest.cut.0.to_string(),
                count: newest.cut.1,
            },
        };
        job.send(line).await?;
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
