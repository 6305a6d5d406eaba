//! The single writer. It evaluates a batch of jobs, stores their changes, publishes them and then responds.
//!
//! At shutdown, it finishes the jobs that it has accepted.

use std::sync::Arc;

use meridian_runtime::TaskGroup;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{
    disk::MemoryDisk,
    state::{CommittedState, PendingState},
};

const QUEUE_JOBS: usize = 4096;

/// Evaluating this many takes less than 10 ms.
const BATCH_JOBS: usize = 1024;

/// Makes a change, and returns the function that responds.
pub(super) type Job = Box<dyn FnOnce(&mut PendingState) -> Box<dyn FnOnce()> + Send>;

struct Writer {
    pending: PendingState,
    disk: MemoryDisk,
    committed: Arc<CommittedState>,
}

pub(super) fn start(
    pending: PendingState,
    disk: MemoryDisk,
    committed: Arc<CommittedState>,
    tasks: &TaskGroup,
) -> mpsc::Sender<Job> {
    let (sender, jobs) = mpsc::channel(QUEUE_JOBS);
    let writer = Writer {
        pending,
        disk,
        committed,
    };
    tasks.spawn_permanent("writer", writer.run(jobs, tasks.token()));
    sender
}

impl Writer {
    async fn run(mut self, mut jobs: mpsc::Receiver<Job>, stop: CancellationToken) {
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                1.. = jobs.recv_many(&mut batch, BATCH_JOBS) => {}
                () = stop.cancelled() => {
                    jobs.close();
                    if jobs.recv_many(&mut batch, BATCH_JOBS).await == 0 {
                        return;
                    }
                }
            }
            self.process(batch);
        }
    }

    fn process(&mut self, jobs: Vec<Job>) {
        let replies: Vec<_> = jobs.into_iter().map(|job| job(&mut self.pending)).collect();
        let mutations = self.pending.take_mutations();
        // A hash reads both under this lock.
        let mut contents = self.disk.lock();
        mutations
            .iter()
            .for_each(|mutation| contents.append(mutation.clone()));
        self.committed.publish(&mutations);
        drop(contents);
        replies.into_iter().for_each(|reply| reply());
    }
}
