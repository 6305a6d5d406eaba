//! Reads the home's log ahead of the replay, in its own task.
//!
//! The next revisions then arrive while the replay waits for the standby. The buffer is limited in bytes and in batches, so a slow
//! standby does not make it grow without bound.

use std::sync::Arc;

use meridian_home::Follower;
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::LogError;
use meridian_runtime::TaskGroup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    clusters::{LOG_OPEN_TIMEOUT, Source},
    status::tracker::StatusTracker,
};

/// The size of the buffer. A batch that is larger waits until the buffer is empty.
const BUFFER_BYTES: usize = 4 << 20;

/// The most batches in the buffer. The limit is high because under a steady load each batch has only one revision.
const BUFFER_BATCHES: usize = 1024;

type BufferedCommits = Result<(Vec<Commit>, OwnedSemaphorePermit), LogError>;

/// Delivers commits in order, without duplicates or gaps.
pub(super) struct Prefetcher(mpsc::Receiver<BufferedCommits>);

impl Prefetcher {
    pub(super) async fn open(
        source: &Source,
        from: Revision,
        tracker: StatusTracker,
        tasks: &TaskGroup,
    ) -> Result<Self, LogError> {
        let mut log = Follower::open(&*source.log, from, None, LOG_OPEN_TIMEOUT).await?;
        let (sender, receiver) = mpsc::channel(BUFFER_BATCHES);
        let capacity = Arc::new(Semaphore::new(BUFFER_BYTES));
        tasks.spawn("prefetch", async move {
            let forward = async {
                loop {
                    let commits = log.next().await?;
                    let Some(last) = commits.last() else { continue };
                    tracker.set_home_revision(last.revision);
                    let bytes = encoded_bytes(&commits).min(BUFFER_BYTES) as u32;
                    let permit = capacity.clone().acquire_many_owned(bytes).await;
                    let permit = permit.expect("the semaphore is never closed");
                    sender
                        .send(Ok((commits, permit)))
                        .await
                        .map_err(|_| ended())?;
                }
            };
            tokio::select! {
                error = forward => drop(sender.send(error).await),
                () = sender.closed() => {}
            }
        });
        Ok(Self(receiver))
    }

    /// Waits for the next commits. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Vec<Commit>, LogError> {
        Ok(self.0.recv().await.ok_or_else(ended)??.0)
    }

    pub(super) fn try_next(&mut self) -> Option<Result<Vec<Commit>, LogError>> {
        Some(self.0.try_recv().ok()?.map(|(commits, _)| commits))
    }
}

fn ended() -> LogError {
    LogError::Unavailable("the stream ended".into())
}

fn encoded_bytes(commits: &[Commit]) -> usize {
    let records = commits.iter().flat_map(|commit| &commit.records);
    records.map(|record| record.encoded().len()).sum()
}
