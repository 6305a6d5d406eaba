//! A long history read by several watches at once.
//!
//! etcd hands a watch that is behind 1,000 revisions a round, and begins a round every 100 ms, so one
//! watch reads 7,000 to 10,000 a second at most, whatever the machine. Several watches are handed as
//! many each in the same round. Invariants: segments come out in order and whole, each from a watch
//! of its own; whatever goes wrong, the rest is read by one plain watch from where this one ended; what
//! all of them read is bounded ([`MemoryBudget`]), and no answer is read that would take more.
//! Each segment is read by a task of its own, to its end, whether or not the reader of the history
//! goes on: watches that nobody reads would fill the connection's window, and with it hold up every
//! other call on it.

mod room;

use std::collections::VecDeque;

use meridian_keyspace::{Commit, Revision};
use meridian_runtime::TaskGroup;
use tokio::sync::oneshot;
use tonic::Code;

use super::{Gaps, RevisionEvents, Sequencer, all_keys};
use crate::{
    CallError, Outcome, WatchError,
    remote::{
        own::NodeClient,
        watch::{HomeWatch, is_too_large},
    },
};
use room::MemoryBudget;

/// Revisions that one watch reads: what etcd hands it in one round (`watchBatchMaxRevs`), in one answer.
/// It would split the answer if it were asked to, at a price that grows with the square of its events.
pub(super) const SEGMENT_REVISIONS: i64 = 1000;

/// How far behind a reader must be for this to be worth it.
const CATCH_UP_REVISIONS_MIN: i64 = 4 * SEGMENT_REVISIONS;

/// A history being read ahead.
pub(super) struct CatchUp {
    client: NodeClient,
    tasks: TaskGroup,
    /// Where the next segment begins.
    next: Revision,
    /// The home's revision when it began; segments end at or below it.
    head: Revision,
    budget: MemoryBudget,
    /// In order.
    in_flight: VecDeque<PendingSegment>,
}

/// A segment under way. Its task ends when this is dropped.
struct PendingSegment {
    from: Revision,
    bytes_max: usize,
    read: oneshot::Receiver<Result<Segment, WatchError>>,
}

struct Segment {
    commits: Vec<Commit>,
    bytes: usize,
}

impl CatchUp {
    /// Reads from `from` up to about `head`; none if that is not far.
    pub(super) fn start(
        client: &NodeClient,
        tasks: &TaskGroup,
        from: Revision,
        head: Revision,
    ) -> Option<Self> {
        (head.get() - from.get() >= CATCH_UP_REVISIONS_MIN).then(|| Self {
            client: client.clone(),
            tasks: tasks.clone(),
            next: from,
            head,
            budget: MemoryBudget::default(),
            in_flight: VecDeque::new(),
        })
    }

    /// The next segment's commits; none when what is left is for a plain watch.
    pub(super) async fn next(&mut self) -> Option<Result<Vec<Commit>, WatchError>> {
        loop {
            self.fill();
            let read = (&mut self.in_flight.front_mut()?.read).await;
            let PendingSegment {
                from, bytes_max, ..
            } = self.in_flight.pop_front()?;
            // A task that ended without a word was stopped with its group.
            match read.ok()? {
                Ok(Segment { commits, bytes }) => {
                    self.budget.release(bytes_max, bytes);
                    return Some(Ok(commits));
                }
                Err(error) if is_too_large(&error) && self.budget.grow(bytes_max) => {
                    self.in_flight.clear();
                    self.next = from;
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Begins to read what there is room for.
    fn fill(&mut self) {
        loop {
            let end = Revision::new(self.next.get() + SEGMENT_REVISIONS);
            if end > self.head {
                return;
            }
            let Some(bytes_max) = self.budget.reserve() else {
                return;
            };
            let reading = self.start_segment(end, bytes_max);
            self.in_flight.push_back(reading);
            self.next = end;
        }
    }

    /// Begins to read from `next` up to `end`.
    fn start_segment(&self, end: Revision, bytes_max: usize) -> PendingSegment {
        let (mut done, read) = oneshot::channel();
        let reading = segment(self.client.clone(), (self.next, end), bytes_max);
        let stop = self.tasks.token();
        self.tasks.spawn("home-read-ahead", async move {
            tokio::select! {
                segment = reading => drop(done.send(segment)),
                () = done.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        PendingSegment {
            from: self.next,
            bytes_max,
            read,
        }
    }
}

/// The commits from `from` on, up to and without `end`, if they have no more bytes than this.
async fn segment(
    client: NodeClient,
    (from, end): (Revision, Revision),
    bytes_max: usize,
) -> Result<Segment, WatchError> {
    let mut watch = HomeWatch::open_within(&client, all_keys(from), bytes_max).await?;
    let mut sequencer = Sequencer {
        expected: from,
        gaps: Gaps::Forbidden,
    };
    let (mut commits, mut bytes) = (Vec::new(), 0);
    while sequencer.expected < end {
        if bytes > bytes_max {
            let message = "a segment of the home's history is too large";
            return Err(CallError::new(Code::OutOfRange, message, Outcome::Rejected).into());
        }
        let groups = sequencer.groups(watch.next().await?.events)?;
        for commit in groups.into_iter().map(RevisionEvents::into_commit) {
            if commit.revision >= end {
                break;
            }
            let records = commit.records.iter();
            bytes += records.map(|record| record.encoded().len()).sum::<usize>();
            commits.push(commit);
        }
    }
    Ok(Segment { commits, bytes })
}
