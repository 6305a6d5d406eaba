//! The home's commits, and the changes of one range, from a watch each; a long history first from
//! several ([`ahead`]).
//!
//! Invariant: what comes out begins at the wanted revision, each revision whole and once; where
//! the whole keyspace is watched it is contiguous too, and the stream ends with an error rather
//! than leave one out. etcd never splits a revision over responses unless asked to, and it is not
//! asked to. A watch that failed is not opened again: the engine does that, from its own position.

mod ahead;
mod drained;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_keyspace::{Change, Commit, Event, KeyRange, Revision};
use meridian_runtime::TaskGroup;
use tonic::Code;

use super::{
    own::Own,
    pool::Pool,
    probe::LOWEST_KEY,
    streams::Pace,
    version,
    watch::{HomeWatch, Progress, is_too_large},
    wire::WatchBatch,
};
use crate::{CallError, Commits, EtcdError, Fate, FollowError, RangeChanges, RangeProgress};
use ahead::{Ahead, SEGMENT};
use drained::Drained;

/// How often the watch of a range asks how far it has come: its reader waits for that to hand
/// itself over to a replica's history, so it is asked often, and not for long.
const PROGRESS_PAUSE: Duration = Duration::from_millis(200);

/// How long history is read from a member without a leader before another member is tried.
const LEADERLESS_WATCH: Duration = Duration::from_secs(5);

/// So many revisions are read by one watch where some were too large for more.
const PLAIN: i64 = 16 * SEGMENT;

/// Every commit from `from` on.
pub(super) async fn follow(
    own: &Own,
    tasks: &TaskGroup,
    from: Revision,
) -> Result<Commits, FollowError> {
    let mut follower = Follower {
        own: own.clone(),
        tasks: tasks.clone(),
        reader: Reader::None,
        position: Position {
            due: from,
            gaps: Gaps::Forbidden,
        },
        plain_to: None,
    };
    follower.reader = follower.open().await?;
    Ok(stream::unfold(Some(follower), |follower| async {
        let mut follower = follower?;
        match follower.next().await {
            Ok(commits) => Some((Ok(commits), Some(follower))),
            Err(error) => Some((Err(error), None)),
        }
    })
    .boxed())
}

/// Follows the whole keyspace.
struct Follower {
    own: Own,
    tasks: TaskGroup,
    reader: Reader,
    position: Position,
    /// Up to here its revisions are read by one watch: some were found too large for more.
    plain_to: Option<Revision>,
}

/// Where its commits come from.
enum Reader {
    /// Nowhere: a watch is to be opened.
    None,
    /// The home is far ahead.
    Ahead(Box<Ahead>),
    /// One watch.
    Plain(Drained),
}

impl Follower {
    /// The next commits; never none.
    async fn next(&mut self) -> Result<Vec<Commit>, FollowError> {
        loop {
            let due = self.position.due;
            if self.plain_to.take_if(|to| due >= *to).is_some() {
                self.reader = Reader::None;
            }
            let commits = match &mut self.reader {
                Reader::None => {
                    self.reader = self.open().await?;
                    continue;
                }
                Reader::Ahead(ahead) => match ahead.next().await {
                    Some(Ok(commits)) => {
                        self.position.due = after(&commits).unwrap_or(due);
                        commits
                    }
                    Some(Err(error)) if is_too_large(&error) => {
                        self.plain_to = Some(Revision::new(due.get() + PLAIN));
                        self.reader = Reader::None;
                        continue;
                    }
                    // A plain watch says what is wrong, if it is still so.
                    Some(Err(_)) | None => {
                        let watch = self.watch().await?;
                        self.reader = Reader::Plain(Drained::begin(watch, &self.tasks));
                        continue;
                    }
                },
                Reader::Plain(watch) => match watch.next().await {
                    Some(batch) => {
                        let groups = self.position.groups(batch?.events)?;
                        groups.into_iter().map(Group::into_commit).collect()
                    }
                    // Meanwhile the home may be far ahead again.
                    None => {
                        self.reader = Reader::None;
                        continue;
                    }
                },
            };
            if !commits.is_empty() {
                return Ok(commits);
            }
        }
    }

    /// What reads from where this one stands.
    async fn open(&self) -> Result<Reader, FollowError> {
        let watch = self.watch().await?;
        let (from, to) = (self.position.due, watch.head());
        let ahead = Ahead::begin(&self.own, &self.tasks, from, to);
        Ok(match ahead {
            Some(ahead) if self.plain_to.is_none() => Reader::Ahead(Box::new(ahead)),
            Some(_) | None => Reader::Plain(Drained::begin(watch, &self.tasks)),
        })
    }

    async fn watch(&self) -> Result<HomeWatch, FollowError> {
        let create = everything(self.position.due);
        HomeWatch::open(&self.own, create, Progress::NotAsked, Pace::Node).await
    }
}

/// The revision that is due after these.
fn after(commits: &[Commit]) -> Option<Revision> {
    commits.last().map(|last| last.revision.next())
}

/// The changes of `range` from `from` on, and how far they are complete.
pub(super) async fn follow_range(
    own: &Own,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, FollowError> {
    match watch_range(own, range.clone(), from).await {
        // Committed history needs no leader. But the member may be partitioned and never catch up.
        Err(FollowError::Call(error)) if error.message == EtcdError::NO_LEADER.message() => {
            let changes = watch_range(&own.without_leader(), range, from).await?;
            let changes = changes.take_until(tokio::time::sleep(LEADERLESS_WATCH));
            Ok(changes.chain(stream::iter([Err(error.into())])).boxed())
        }
        opened => opened,
    }
}

async fn watch_range(
    own: &Own,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, FollowError> {
    let follower = if progress_is_trusted(&own.pool) {
        let ask = Progress::Every(PROGRESS_PAUSE);
        let watch = HomeWatch::open(own, one_range(&range, from), ask, Pace::Client).await?;
        RangeFollower {
            watch,
            position: Position {
                due: from,
                gaps: Gaps::Allowed,
            },
            filter: None,
        }
    } else {
        let create = WatchCreateRequest {
            prev_kv: true,
            ..everything(from)
        };
        let watch = HomeWatch::open(own, create, Progress::NotAsked, Pace::Client).await?;
        let position = Position {
            // Revision 1 is the empty keyspace and has no events.
            due: from.max(Revision::new(2)),
            gaps: Gaps::Forbidden,
        };
        RangeFollower {
            watch,
            position,
            filter: Some(range),
        }
    };
    Ok(stream::unfold(Some(follower), |follower| async {
        let mut follower = follower?;
        match follower.next().await {
            Ok(progress) => Some((Ok(progress), Some(follower))),
            Err(error) => Some((Err(error), None)),
        }
    })
    .boxed())
}

/// Whether every member's progress answers hold what they say.
fn progress_is_trusted(pool: &Pool) -> bool {
    pool.endpoints().iter().all(|endpoint| {
        endpoint
            .version()
            .is_some_and(|(version, _)| version::progress_is_trusted(version))
    })
}

fn everything(from: Revision) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::from_static(LOWEST_KEY),
        range_end: Bytes::from_static(LOWEST_KEY),
        start_revision: from.get(),
        ..Default::default()
    }
}

fn one_range(range: &KeyRange, from: Revision) -> WatchCreateRequest {
    let (key, range_end) = range.to_wire();
    let key = if key.is_empty() { LOWEST_KEY } else { key };
    WatchCreateRequest {
        key: Bytes::copy_from_slice(key),
        range_end: Bytes::copy_from_slice(range_end),
        start_revision: from.get(),
        prev_kv: true,
        ..Default::default()
    }
}

/// Follows one range, through a watch of it or of everything.
struct RangeFollower {
    watch: HomeWatch,
    position: Position,
    /// What to keep, if everything is watched.
    filter: Option<KeyRange>,
}

impl RangeFollower {
    async fn next(&mut self) -> Result<RangeProgress, FollowError> {
        loop {
            let batch = self.watch.next().await?;
            let before = self.position.due;
            let is_confirmation = batch.created;
            let changes = self.changes(batch)?;
            if is_confirmation || !changes.is_empty() || self.position.due > before {
                let complete_to = self.position.due.previous();
                return Ok(RangeProgress {
                    changes,
                    complete_to,
                });
            }
        }
    }

    fn changes(&mut self, batch: WatchBatch) -> Result<Vec<Change>, FollowError> {
        if self.filter.is_none() && batch.is_progress() {
            self.position.due = self.position.due.max(batch.facts.revision.next());
        }
        let groups = self.position.groups(batch.events)?;
        let filter = self.filter.as_ref();
        Ok(groups
            .into_iter()
            .filter_map(|group| group.into_change(filter))
            .collect())
    }
}

/// Where the reader of a watch stands.
struct Position {
    /// No revision below this one is owed.
    due: Revision,
    gaps: Gaps,
}

/// Whether revisions may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gaps {
    /// They may: only some keys are watched.
    Allowed,
    /// They may not: every revision changes some key.
    Forbidden,
}

/// The events of one revision.
struct Group {
    revision: Revision,
    events: Vec<Event>,
}

impl Position {
    /// The revisions among `events` that have not come before. etcd repeats revisions after some
    /// of its faults (issues 15271, 20221): a repetition is dropped, a gap is an error.
    fn groups(&mut self, events: Vec<Event>) -> Result<Vec<Group>, FollowError> {
        let mut groups: Vec<Group> = Vec::new();
        for event in events {
            let revision = event.record.mod_revision();
            match groups.last_mut() {
                Some(last) if last.revision == revision => last.events.push(event),
                Some(_) | None if revision < self.due => {}
                Some(_) | None => groups.push(self.begin(revision, event)?),
            }
        }
        Ok(groups)
    }

    fn begin(&mut self, revision: Revision, event: Event) -> Result<Group, FollowError> {
        if revision > self.due && self.gaps == Gaps::Forbidden {
            let text = format!("the home's watch skipped from {} to {revision}", self.due);
            return Err(CallError::new(Code::DataLoss, text, Fate::Refused).into());
        }
        self.due = revision.next();
        Ok(Group {
            revision,
            events: vec![event],
        })
    }
}

impl Group {
    fn into_commit(self) -> Commit {
        let records = self.events.into_iter().map(|event| event.record).collect();
        Commit {
            revision: self.revision,
            records,
        }
    }

    /// The change, of the range alone; none if it does not touch the range.
    fn into_change(mut self, filter: Option<&KeyRange>) -> Option<Change> {
        if let Some(range) = filter {
            self.events
                .retain(|event| range.contains(event.record.key()));
        }
        let events = self.events.into_boxed_slice();
        (!events.is_empty()).then_some(Change {
            revision: self.revision,
            events,
        })
    }
}

#[cfg(test)]
mod tests;
