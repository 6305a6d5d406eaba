//! The one writer: takes all waiting jobs, makes their changes durable in one transaction, lets
//! readers see them, and answers.
//!
//! Invariant: evaluate, persist, publish, answer, in this order, for a whole batch at a time. A
//! failure to persist stops the process: what it evaluated is not on disk, and nobody has been
//! told that it is. Jobs accepted before the stop are done.

mod batch;

use std::sync::Arc;

use meridian_runtime::TaskGroup;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::batch::Writer;
use super::{
    disk::Disk,
    head::PendingState,
    job::{Job, Queued},
    published::CommittedState,
};

/// Jobs that wait at most; their payload is bounded in bytes by the node.
pub(super) const QUEUE_JOBS: usize = 4096;

/// Jobs in one transaction: at some microseconds each, evaluation stays below 10 ms.
const BATCH_JOBS: usize = 1024;

/// Starts the writer.
pub(super) fn start(
    head: PendingState,
    disk: Disk,
    committed: Arc<CommittedState>,
    tasks: &TaskGroup,
) -> mpsc::Sender<Queued> {
    let (sender, jobs) = mpsc::channel(QUEUE_JOBS);
    let writer = Writer::new(head, disk, committed);
    tasks.spawn_permanent("writer", run(writer, jobs, tasks.token()));
    sender
}

async fn run(mut writer: Writer, mut jobs: mpsc::Receiver<Queued>, stop: CancellationToken) {
    loop {
        let mut batch = Vec::new();
        if writer.has_background_work() {
            take_waiting(&mut jobs, &mut batch);
        } else {
            tokio::select! {
                taken = jobs.recv_many(&mut batch, BATCH_JOBS) => if taken == 0 {
                    // Nobody can send any more.
                    stop.cancelled().await;
                },
                () = stop.cancelled() => {}
            }
        }
        if batch.is_empty() && stop.is_cancelled() {
            jobs.close();
            take_waiting(&mut jobs, &mut batch);
            if batch.is_empty() {
                return;
            }
        }
        match process_batch(writer, batch).await {
            Some(returned) => writer = returned,
            None => return,
        }
    }
}

fn take_waiting(jobs: &mut mpsc::Receiver<Queued>, batch: &mut Vec<Queued>) {
    while batch.len() < BATCH_JOBS {
        let Ok(job) = jobs.try_recv() else { return };
        batch.push(job);
    }
}

/// Does one batch on a thread that may block. Nothing comes back if the disk failed.
async fn process_batch(mut writer: Writer, batch: Vec<Queued>) -> Option<Writer> {
    let work = tokio::task::spawn_blocking(move || {
        let jobs: Vec<Job> = batch.into_iter().map(|queued| queued.job).collect();
        writer.process(jobs).map(|()| writer)
    });
    match work.await {
        Ok(Ok(writer)) => Some(writer),
        Ok(Err(error)) => {
            tracing::error!(%error, "the embedded home cannot write its file; stopping");
            None
        }
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
