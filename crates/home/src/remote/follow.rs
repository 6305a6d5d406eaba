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
    own::NodeClient,
    pool::Pool,
    probe::LOWEST_KEY,
    streams::Pace,
    version,
    watch::{HomeWatch, Progress, is_too_large},
    wire::WatchBatch,
};
use crate::{CallError, EtcdError, Outcome, RangeChanges, RangeProgress, WatchError};
use meridian_revlog::{Commits, LogError};
use ahead::{CatchUp, SEGMENT_REVISIONS};
use drained::BufferedWatch;

/// How often the watch of a range asks how far it has come: its reader waits for that to hand
/// itself over to a replica's history, so it is asked often, and not for long.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// How long history is read from a member without a leader before another member is tried.
const LEADERLESS_WATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// So many revisions are read by one watch where some were too large for more.
const SINGLE_WATCH_REVISIONS: i64 = 16 * SEGMENT_REVISIONS;

/// Every commit from `from` on.
pub(super) async fn follow(
    client: &NodeClient,
    tasks: &TaskGroup,
    from: Revision,
) -> Result<Commits, LogError> {
    let mut follower = LogReader {
        client: client.clone(),
        tasks: tasks.clone(),
        reader: Reader::None,
        sequencer: Sequencer {
            expected: from,
            gaps: Gaps::Forbidden,
        },
        single_watch_until: None,
    };
    follower.reader = follower.open().await?;
    Ok(stream::try_unfold(follower, |mut follower| async { Ok(Some((follower.next().await?, follower))) }).boxed())
}

/// Follows the whole keyspace.
struct LogReader {
    client: NodeClient,
    tasks: TaskGroup,
    reader: Reader,
    sequencer: Sequencer,
    /// Up to here its revisions are read by one watch: some were found too large for more.
    single_watch_until: Option<Revision>,
}

/// Where its commits come from.
enum Reader {
    /// Nowhere: a watch is to be opened.
    None,
    /// The home is far ahead.
    Parallel(Box<CatchUp>),
    /// One watch.
    Single(BufferedWatch),
}

impl LogReader {
    /// The next commits; never none.
    async fn next(&mut self) -> Result<Vec<Commit>, WatchError> {
        loop {
            let expected = self.sequencer.expected;
            if self.single_watch_until.take_if(|to| expected >= *to).is_some() {
                self.reader = Reader::None;
            }
            let commits = match &mut self.reader {
                Reader::None => {
                    self.reader = self.open().await?;
                    continue;
                }
                Reader::Parallel(ahead) => match ahead.next().await {
                    Some(Ok(commits)) => {
                        self.sequencer.expected = after(&commits).unwrap_or(expected);
                        commits
                    }
                    Some(Err(error)) if is_too_large(&error) => {
                        self.single_watch_until = Some(Revision::new(expected.get() + SINGLE_WATCH_REVISIONS));
                        self.reader = Reader::None;
                        continue;
                    }
                    // A plain watch says what is wrong, if it is still so.
                    Some(Err(_)) | None => {
                        let watch = self.watch().await?;
                        self.reader = Reader::Single(BufferedWatch::start(watch, &self.tasks));
                        continue;
                    }
                },
                Reader::Single(watch) => match watch.next().await {
                    Some(batch) => {
                        let groups = self.sequencer.groups(batch?.events)?;
                        groups.into_iter().map(RevisionEvents::into_commit).collect()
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
    async fn open(&self) -> Result<Reader, WatchError> {
        let watch = self.watch().await?;
        let (from, to) = (self.sequencer.expected, watch.head());
        let ahead = CatchUp::start(&self.client, &self.tasks, from, to);
        Ok(match ahead {
            Some(ahead) if self.single_watch_until.is_none() => Reader::Parallel(Box::new(ahead)),
            Some(_) | None => Reader::Single(BufferedWatch::start(watch, &self.tasks)),
        })
    }

    async fn watch(&self) -> Result<HomeWatch, WatchError> {
        let create = all_keys(self.sequencer.expected);
        HomeWatch::open(&self.client, create, Progress::Never, Pace::Node).await
    }
}

/// The revision that is due after these.
fn after(commits: &[Commit]) -> Option<Revision> {
    commits.last().map(|last| last.revision.next())
}

/// The changes of `range` from `from` on, and how far they are complete.
pub(super) async fn watch_range(
    client: &NodeClient,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, WatchError> {
    match open_range(client, range.clone(), from).await {
        // Committed history needs no leader. But the member may be partitioned and never catch up.
        Err(WatchError::Call(error)) if error.message == EtcdError::NO_LEADER.message() => {
            let changes = open_range(&client.without_leader(), range, from).await?;
            let changes = changes.take_until(tokio::time::sleep(LEADERLESS_WATCH_TIMEOUT));
            Ok(changes.chain(stream::iter([Err(error.into())])).boxed())
        }
        opened => opened,
    }
}

async fn open_range(
    client: &NodeClient,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, WatchError> {
    let follower = if progress_is_trusted(&client.pool) {
        let ask = Progress::Every(PROGRESS_INTERVAL);
        let watch = HomeWatch::open(client, one_range(&range, from), ask, Pace::Client).await?;
        RangeFollower {
            watch,
            sequencer: Sequencer {
                expected: from,
                gaps: Gaps::Allowed,
            },
            filter: None,
        }
    } else {
        let create = WatchCreateRequest {
            prev_kv: true,
            ..all_keys(from)
        };
        let watch = HomeWatch::open(client, create, Progress::Never, Pace::Client).await?;
        let sequencer = Sequencer {
            // Revision 1 is the empty keyspace and has no events.
            expected: from.max(Revision::new(2)),
            gaps: Gaps::Forbidden,
        };
        RangeFollower {
            watch,
            sequencer,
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

fn all_keys(from: Revision) -> WatchCreateRequest {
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
    sequencer: Sequencer,
    /// What to keep, if everything is watched.
    filter: Option<KeyRange>,
}

impl RangeFollower {
    async fn next(&mut self) -> Result<RangeProgress, WatchError> {
        loop {
            let batch = self.watch.next().await?;
            let before = self.sequencer.expected;
            let is_confirmation = batch.created;
            let changes = self.changes(batch)?;
            if is_confirmation || !changes.is_empty() || self.sequencer.expected > before {
                let complete_to = self.sequencer.expected.previous();
                return Ok(RangeProgress {
                    changes,
                    complete_to,
                });
            }
        }
    }

    fn changes(&mut self, batch: WatchBatch) -> Result<Vec<Change>, WatchError> {
        if self.filter.is_none() && batch.is_progress() {
            self.sequencer.expected = self.sequencer.expected.max(batch.header.revision.next());
        }
        let groups = self.sequencer.groups(batch.events)?;
        let filter = self.filter.as_ref();
        Ok(groups
            .into_iter()
            .filter_map(|group| group.into_change(filter))
            .collect())
    }
}

/// Where the reader of a watch stands.
struct Sequencer {
    /// No revision below this one is owed.
    expected: Revision,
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
struct RevisionEvents {
    revision: Revision,
    events: Vec<Event>,
}

impl Sequencer {
    /// The revisions among `events` that have not come before. etcd repeats revisions after some
    /// of its faults (issues 15271, 20221): a repetition is dropped, a gap is an error.
    fn groups(&mut self, events: Vec<Event>) -> Result<Vec<RevisionEvents>, WatchError> {
        let mut groups: Vec<RevisionEvents> = Vec::new();
        for event in events {
            let revision = event.record.mod_revision();
            match groups.last_mut() {
                Some(last) if last.revision == revision => last.events.push(event),
                Some(_) | None if revision < self.expected => {}
                Some(_) | None => groups.push(self.begin(revision, event)?),
            }
        }
        Ok(groups)
    }

    fn begin(&mut self, revision: Revision, event: Event) -> Result<RevisionEvents, WatchError> {
        if revision > self.expected && self.gaps == Gaps::Forbidden {
            let text = format!("the home's watch skipped from {} to {revision}", self.expected);
            return Err(CallError::new(Code::DataLoss, text, Outcome::Rejected).into());
        }
        self.expected = revision.next();
        Ok(RevisionEvents {
            revision,
            events: vec![event],
        })
    }
}

impl RevisionEvents {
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
