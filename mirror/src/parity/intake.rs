//! The home's revisions on their way to the standby.
//!
//! Invariant: what waits is bounded in bytes, the feed is read no faster than the standby takes.
//! Revisions come in order, once and without a gap: what a feed repeats, as one may that has just gone over
//! to another source, is dropped, and one that skips a revision is an error.

use std::{sync::Arc, time::Duration};

use meridian_home::Follower;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::LogError;
use meridian_runtime::TaskGroup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{Source, status::StatusTracker};

/// Bytes read ahead of the queue, and batches: under a steady load a batch is one revision, and a
/// volley wants many. A batch larger than all of it waits until nothing else is ahead.
const AHEAD_BYTES: usize = 4 << 20;
const AHEAD_BATCHES: usize = 1024;

/// How long a feed may take to open.
const OPENED: Duration = Duration::from_secs(30);

/// A feed being read.
pub(super) struct Intake {
    batches: mpsc::Receiver<Arrived>,
}

/// A batch, and the room that it takes until it is taken.
type Arrived = Result<(Vec<Commit>, OwnedSemaphorePermit), LogError>;

impl Intake {
    /// Reads from `from` on; the task ends with this intake or with `tasks`.
    pub(super) async fn open(
        source: &Source,
        from: Revision,
        board: StatusTracker,
        tasks: &TaskGroup,
    ) -> Result<Self, LogError> {
        let stream = Follower::open(&*source.log, from, None, OPENED).await?;
        let (sender, batches) = mpsc::channel(AHEAD_BATCHES);
        tasks.spawn("intake", read(stream, sender, board));
        Ok(Self {
            batches,
        })
    }

    /// The next revisions; waits for them. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Vec<Commit>, LogError> {
        let ended = || LogError::Unavailable("the home's log has ended".to_owned());
        Ok(self.batches.recv().await.ok_or_else(ended)??.0)
    }

    /// The next revisions, if some have come already.
    pub(super) fn try_next(&mut self) -> Result<Option<Vec<Commit>>, LogError> {
        match self.batches.try_recv() {
            Ok(arrived) => Ok(Some(arrived?.0)),
            Err(_) => Ok(None),
        }
    }
}

async fn read(
    mut stream: Follower,
    batches: mpsc::Sender<Arrived>,
    board: StatusTracker,
) {
    let room = Arc::new(Semaphore::new(AHEAD_BYTES));
    loop {
        let next = tokio::select! {
            next = stream.next() => next,
            () = batches.closed() => return,
        };
        let failed = next.is_err();
        let arrived = match next {
            Ok(commits) => {
                if let Some(last) = commits.last() {
                    board.set_home_revision(last.revision);
                }
                let Some(room) = take(&room, &commits, &batches).await else {
                    return;
                };
                Ok((commits, room))
            }
            Err(error) => Err(error),
        };
        if batches.send(arrived).await.is_err() || failed {
            return;
        }
    }
}

/// Room for a batch; none when nobody waits for it any more.
async fn take(
    room: &Arc<Semaphore>,
    commits: &[Commit],
    batches: &mpsc::Sender<Arrived>,
) -> Option<OwnedSemaphorePermit> {
    let records = commits.iter().flat_map(|commit| &commit.records);
    let bytes: usize = records.map(|record| record.encoded().len()).sum();
    let wanted = u32::try_from(bytes.min(AHEAD_BYTES)).expect("it is bounded by a small constant");
    tokio::select! {
        taken = room.clone().acquire_many_owned(wanted) => taken.ok(),
        () = batches.closed() => None,
    }
}
