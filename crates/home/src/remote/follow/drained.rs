//! A watch that is read by a task of its own, whether or not its reader goes on.
//!
//! What nobody reads lies in the connection's window, and with a few such watches every other call on the
//! connection stands, probes too. Invariant: a watch is read at once for as long as it is open, and what
//! was read and not fetched is bounded; when that is full the watch is closed, and what it would have told
//! is told by another one, opened once all has been fetched. Opens none itself.

use std::sync::Arc;

use meridian_runtime::TaskGroup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    WatchError,
    remote::{watch::HomeWatch, wire::WatchBatch},
};

/// Batches that wait: one holds a revision or more, and one of few bytes takes some hundred.
const BUFFER_BATCHES: usize = 4096;

/// Bytes of records that wait. A batch alone may be larger; etcd made it so.
const BUFFER_BYTES: u32 = 8 << 20;

/// The reader's end; dropping it closes the watch.
pub(super) struct BufferedWatch {
    batches: mpsc::Receiver<(Result<WatchBatch, WatchError>, OwnedSemaphorePermit)>,
}

impl BufferedWatch {
    /// Reads `watch` under `tasks`.
    pub(super) fn start(watch: HomeWatch, tasks: &TaskGroup) -> Self {
        let (sender, batches) = mpsc::channel(BUFFER_BATCHES);
        let (stop, reading) = (tasks.token(), drain(watch, sender));
        tasks.spawn("home-watch", async move {
            stop.run_until_cancelled(reading).await;
        });
        Self { batches }
    }

    /// The next answer; none if the watch was closed because its reader came after too slowly.
    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        let (batch, _permit) = self.batches.recv().await?;
        Some(batch)
    }
}

async fn drain(
    mut watch: HomeWatch,
    batches: mpsc::Sender<(Result<WatchBatch, WatchError>, OwnedSemaphorePermit)>,
) {
    let budget = Arc::new(Semaphore::new(BUFFER_BYTES as usize));
    loop {
        let batch = tokio::select! {
            batch = watch.next() => batch,
            () = batches.closed() => return,
        };
        let (bytes, is_last) = match &batch {
            Ok(batch) => (bytes(batch), false),
            Err(_) => (0, true),
        };
        let Ok(permit) = budget.clone().try_acquire_many_owned(bytes) else {
            return;
        };
        // An end that finds no room is told by the next watch, if it is still so.
        if batches.try_send((batch, permit)).is_err() || is_last {
            return;
        }
    }
}

fn bytes(batch: &WatchBatch) -> u32 {
    let records = batch
        .events
        .iter()
        .map(|event| event.record.encoded().len());
    u32::try_from(records.sum::<usize>()).map_or(BUFFER_BYTES, |bytes| bytes.min(BUFFER_BYTES))
}
