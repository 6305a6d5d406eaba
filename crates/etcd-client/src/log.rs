//! Reads the revision log from etcd.
//!
//! etcd sends a lagging watch at most 1,000 revisions every 100 ms. A reader that is far behind therefore
//! catches up with several watches in parallel, one per segment of 1,000 revisions.
//!
//! Every watch has a task that reads it even while the log's reader is idle. Unread responses would fill the
//! connection's receive window and block all other calls on it.

use std::{collections::VecDeque, sync::Arc};

use futures_util::{StreamExt, stream};
use meridian_home::{CallError, Outcome, WatchError};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{Commits, LogError};
use meridian_runtime::TaskGroup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tonic::Code;

use super::{
    client::NodeClient,
    watch::{HomeWatch, WatchKind, is_too_large},
};

/// If a segment exceeds the memory budget, one watch reads this many revisions before parallel catch-up resumes.
const SINGLE_WATCH_REVISIONS: i64 = 16 * SEGMENT_REVISIONS;

/// Limits of a watch's buffer. A single larger batch is accepted if the buffer is empty.
const BUFFER_BATCHES: usize = 4096;
const BUFFER_BYTES: u32 = 8 << 20;

/// etcd's `watchBatchMaxRevs`, so a segment is one response.
const SEGMENT_REVISIONS: i64 = 1000;

const CATCH_UP_REVISIONS_MIN: i64 = 4 * SEGMENT_REVISIONS;

/// Memory for all segments in flight.
const BUDGET_BYTES: usize = 64 << 20;

/// Memory reserved per segment. These sizes allow 32, 8 and 2 segments in parallel. More parallel segments are
/// faster, because all lagging watches share one read of the history, which etcd repeats every 100 ms.
const SEGMENT_BYTES_MIN: usize = BUDGET_BYTES / 32;
const SEGMENT_BYTES_INITIAL: usize = BUDGET_BYTES / 8;
const SEGMENT_BYTES_MAX: usize = BUDGET_BYTES / 2;

/// A segment reserves `MARGIN` times the size of the last completed segment. If that exceeds
/// [`SEGMENT_BYTES_INITIAL`], it reserves the larger of that constant and `MARGIN / 2` times the size.
const MARGIN: usize = 4;

/// A segment that exceeds its reservation raises the minimum reservation. Each completed segment then lowers
/// that minimum by 1/`FLOOR_DECAY`.
const FLOOR_DECAY: usize = 16;

pub(super) async fn follow(
    client: &NodeClient,
    tasks: &TaskGroup,
    from: Revision,
) -> Result<Commits, LogError> {
    let reader = LogReader {
        client: client.clone(),
        tasks: tasks.clone(),
        expected: from,
        single_watch_until: None,
    };
    let source = reader.open().await?;
    let commits = stream::try_unfold((reader, source), |(mut reader, mut source)| async {
        Ok(Some((reader.next(&mut source).await?, (reader, source))))
    });
    Ok(commits.boxed())
}

struct LogReader {
    client: NodeClient,
    tasks: TaskGroup,
    expected: Revision,
    single_watch_until: Option<Revision>,
}

enum Source {
    Parallel(Box<CatchUp>),
    Single(BufferedWatch),
}

impl LogReader {
    async fn next(&mut self, source: &mut Source) -> Result<Vec<Commit>, WatchError> {
        loop {
            if self
                .single_watch_until
                .take_if(|until| self.expected >= *until)
                .is_some()
            {
                *source = self.open().await?;
            }
            let commits = match source {
                Source::Parallel(catch_up) => match catch_up.next().await {
                    Some(Ok(commits)) => commits,
                    // The catch-up ended or failed. Switch to a single watch. If the error persists, that watch
                    // returns it.
                    end => {
                        if matches!(&end, Some(Err(error)) if is_too_large(error)) {
                            self.single_watch_until =
                                Some(Revision::new(self.expected.get() + SINGLE_WATCH_REVISIONS));
                        }
                        *source = Source::Single(spawn_buffer(self.watch().await?, &self.tasks));
                        continue;
                    }
                },
                Source::Single(watch) => match watch.recv().await {
                    Some((commits, _permit)) => commits?,
                    // The buffer overflowed, so the reader may be far behind again.
                    None => {
                        *source = self.open().await?;
                        continue;
                    }
                },
            };
            if let Some(last) = commits.last() {
                self.expected = last.revision.next();
                return Ok(commits);
            }
        }
    }

    async fn open(&self) -> Result<Source, WatchError> {
        let watch = self.watch().await?;
        if self.single_watch_until.is_some()
            || watch.head.get() - self.expected.get() < CATCH_UP_REVISIONS_MIN
        {
            return Ok(Source::Single(spawn_buffer(watch, &self.tasks)));
        }
        Ok(Source::Parallel(Box::new(CatchUp {
            client: self.client.clone(),
            tasks: self.tasks.clone(),
            next: self.expected,
            head: watch.head,
            budget: MemoryBudget::default(),
            in_flight: VecDeque::new(),
        })))
    }

    async fn watch(&self) -> Result<HomeWatch, WatchError> {
        HomeWatch::open(
            &self.client,
            WatchKind::Log {
                response_bytes_max: usize::MAX,
            },
            self.expected,
        )
        .await
    }
}

type BufferedWatch = mpsc::Receiver<(Result<Vec<Commit>, WatchError>, OwnedSemaphorePermit)>;

/// Reads `watch` into a buffer. Closes the watch when the buffer is full or the receiver is dropped.
fn spawn_buffer(mut watch: HomeWatch, tasks: &TaskGroup) -> BufferedWatch {
    let (sender, receiver) = mpsc::channel(BUFFER_BATCHES);
    let stop = tasks.token();
    let budget = Arc::new(Semaphore::new(BUFFER_BYTES as usize));
    let read = async move {
        loop {
            let batch = tokio::select! {
                batch = watch.next_commits() => batch,
                () = sender.closed() => return,
            };
            let bytes = batch
                .as_deref()
                .map_or(0, encoded_bytes)
                .min(BUFFER_BYTES as usize);
            let failed = batch.is_err();
            let Ok(permit) = budget.clone().try_acquire_many_owned(bytes as u32) else {
                return;
            };
            if sender.try_send((batch, permit)).is_err() || failed {
                return;
            }
        }
    };
    tasks.spawn("home-watch", async move {
        _ = stop.run_until_cancelled(read).await
    });
    receiver
}

fn encoded_bytes(commits: &[Commit]) -> usize {
    commits
        .iter()
        .flat_map(|commit| &commit.records)
        .map(|record| record.encoded().len())
        .sum()
}

/// Reads segments in parallel and returns them in order.
struct CatchUp {
    client: NodeClient,
    tasks: TaskGroup,
    /// Where the next segment begins.
    next: Revision,
    /// etcd's revision at the start. No segment goes beyond it.
    head: Revision,
    budget: MemoryBudget,
    in_flight: VecDeque<PendingSegment>,
}

/// Dropping it cancels the segment's task.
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
    /// Returns the next segment, or `None` if less than a segment is left.
    async fn next(&mut self) -> Option<Result<Vec<Commit>, WatchError>> {
        loop {
            self.fill();
            let read = (&mut self.in_flight.front_mut()?.read).await;
            let PendingSegment {
                from, bytes_max, ..
            } = self.in_flight.pop_front()?;
            // The sender is dropped at shutdown.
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

    fn start_segment(&self, end: Revision, bytes_max: usize) -> PendingSegment {
        let (mut done, read) = oneshot::channel();
        let reading = read_segment(self.client.clone(), (self.next, end), bytes_max);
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

/// Reads the revisions `from..end`. Fails with [`is_too_large`] if they exceed `bytes_max`.
async fn read_segment(
    client: NodeClient,
    (from, end): (Revision, Revision),
    bytes_max: usize,
) -> Result<Segment, WatchError> {
    let mut watch = HomeWatch::open(
        &client,
        WatchKind::Log {
            response_bytes_max: bytes_max,
        },
        from,
    )
    .await?;
    let mut commits = Vec::<Commit>::new();
    let mut bytes = 0;
    while commits.last().is_none_or(|last| last.revision.next() < end) {
        if bytes > bytes_max {
            return Err(CallError::new(
                Code::OutOfRange,
                "log segment too large",
                Outcome::Rejected,
            )
            .into());
        }
        let mut batch = watch.next_commits().await?;
        batch.retain(|commit| commit.revision < end);
        bytes += encoded_bytes(&batch);
        commits.append(&mut batch);
    }
    Ok(Segment { commits, bytes })
}

#[derive(Debug)]
struct MemoryBudget {
    reserved: usize,
    per_segment: usize,
    floor: usize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self {
            reserved: 0,
            per_segment: SEGMENT_BYTES_INITIAL,
            floor: SEGMENT_BYTES_MIN,
        }
    }
}

impl MemoryBudget {
    fn reserve(&mut self) -> Option<usize> {
        let is_free = self.reserved + self.per_segment <= BUDGET_BYTES;
        if is_free {
            self.reserved += self.per_segment;
            Some(self.per_segment)
        } else {
            None
        }
    }

    fn release(&mut self, reserved: usize, bytes: usize) {
        self.reserved -= reserved;
        let per_segment = (bytes * MARGIN)
            .min(SEGMENT_BYTES_INITIAL)
            .max(bytes * MARGIN / 2);
        self.per_segment = per_segment.clamp(self.floor, SEGMENT_BYTES_MAX);
        self.floor = (self.floor - self.floor / FLOOR_DECAY).max(SEGMENT_BYTES_MIN);
    }

    /// Resets the budget after a segment has exceeded its reservation. Returns whether a larger one is
    /// possible.
    fn grow(&mut self, reserved: usize) -> bool {
        (self.reserved, self.floor) = (0, SEGMENT_BYTES_INITIAL);
        self.per_segment = (reserved * MARGIN).clamp(self.floor, SEGMENT_BYTES_MAX);
        reserved < SEGMENT_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves the whole budget and returns the number of segments in flight.
    fn fill(budget: &mut MemoryBudget, in_flight: &mut VecDeque<usize>) -> usize {
        in_flight.extend(std::iter::from_fn(|| budget.reserve()));
        assert!(in_flight.iter().sum::<usize>() <= BUDGET_BYTES);
        in_flight.len()
    }

    /// Returns how many segments are read in parallel after many segments of this size.
    fn concurrency(bytes: usize) -> usize {
        let mut budget = MemoryBudget::default();
        let mut in_flight = VecDeque::new();
        for _ in 0..100 {
            fill(&mut budget, &mut in_flight);
            budget.release(in_flight.pop_front().unwrap(), bytes);
        }
        fill(&mut budget, &mut in_flight)
    }

    #[test]
    fn small_segments_are_read_by_many_watches_and_large_ones_by_few() {
        assert_eq!(concurrency(0), 32);
        assert_eq!(concurrency(300 * 1000), 32);
        assert_eq!(concurrency(1 << 20), 16);
        assert_eq!(concurrency(4 << 20), 8);
        assert_eq!(concurrency(20 << 20), 2);
    }

    #[test]
    fn concurrency_drops_as_segments_grow() {
        let mut budget = MemoryBudget::default();
        let mut in_flight = VecDeque::new();
        fill(&mut budget, &mut in_flight);
        while in_flight.front() != Some(&SEGMENT_BYTES_MIN) {
            budget.release(in_flight.pop_front().unwrap(), 0);
            fill(&mut budget, &mut in_flight);
        }
        for left in [8, 2] {
            assert!(budget.grow(in_flight[0]));
            in_flight.clear();
            assert_eq!(fill(&mut budget, &mut in_flight), left);
        }
        assert!(!budget.grow(in_flight[0]));
    }

    #[test]
    fn concurrency_recovers_gradually() {
        let mut budget = MemoryBudget::default();
        let mut in_flight = VecDeque::new();
        fill(&mut budget, &mut in_flight);
        assert!(budget.grow(in_flight[0]));
        in_flight.clear();
        let mut concurrency = Vec::new();
        for _ in 0..100 {
            concurrency.push(fill(&mut budget, &mut in_flight));
            budget.release(in_flight.pop_front().unwrap(), 0);
        }
        assert!(
            concurrency.is_sorted() && concurrency[8] < 12,
            "{concurrency:?}"
        );
        assert_eq!(concurrency.last(), Some(&32));
    }
}
