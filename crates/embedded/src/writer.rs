//! The single writer. It evaluates a batch of jobs, syncs their changes, publishes them and then responds.
//!
//! A disk error stops the process. At shutdown, the writer finishes the jobs that it has accepted.

use std::sync::{Arc, atomic::Ordering};

use meridian_etcd_api::EtcdError;
use meridian_keyspace::Revision;
use meridian_runtime::TaskGroup;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::{
    disk::Disk,
    state::{CommittedState, PendingState},
};

const QUEUE_JOBS: usize = 4096;

/// Jobs per disk transaction. Evaluating them takes less than 10 ms.
const BATCH_JOBS: usize = 1024;

pub(super) type Job = Box<dyn FnOnce(&mut Writer) -> Result<(), redb::Error> + Send>;
pub(super) type Responder<T> = oneshot::Sender<Result<T, EtcdError>>;

pub(super) enum Storage {
    File(Disk),
    #[cfg(feature = "simulation")]
    Memory(Box<dyn Append>),
}

/// A disk in memory.
#[cfg(feature = "simulation")]
pub(super) trait Append: Send {
    fn append(&self, mutations: &[crate::disk::Mutation]);
}

impl Storage {
    pub(super) fn file(&mut self) -> Option<&mut Disk> {
        match self {
            Self::File(disk) => Some(disk),
            #[cfg(feature = "simulation")]
            Self::Memory(_) => None,
        }
    }
}

pub(super) struct Writer {
    pub(super) pending: PendingState,
    pub(super) storage: Storage,
    pub(super) committed: Arc<CommittedState>,
    /// Pending physical compactions. Each gets its response once the disk is compacted to its revision.
    pub(super) compactions: Vec<(i64, Responder<Revision>)>,
    replies: Vec<Box<dyn FnOnce() + Send>>,
}

pub(super) fn start(
    pending: PendingState,
    storage: Storage,
    committed: Arc<CommittedState>,
    tasks: &TaskGroup,
) -> mpsc::Sender<Job> {
    let (sender, jobs) = mpsc::channel(QUEUE_JOBS);
    let mut writer = Writer {
        pending,
        storage,
        committed,
        compactions: Vec::new(),
        replies: Vec::new(),
    };
    writer.publish_sizes();
    tasks.spawn_permanent("writer", run(writer, jobs, tasks.token()));
    sender
}

async fn run(mut writer: Writer, mut jobs: mpsc::Receiver<Job>, stop: CancellationToken) {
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
            () = async {}, if writer.storage.file().is_some_and(|disk| disk.is_compacting()) => {}
        }
        if writer.storage.file().is_none() {
            writer.process(batch).expect("only a file can fail");
            continue;
        }
        writer = match tokio::task::spawn_blocking(move || writer.process(batch).map(|()| writer))
            .await
        {
            Ok(Ok(writer)) => writer,
            Ok(Err(error)) => {
                return tracing::error!(%error, "disk write of the embedded home failed; stopping");
            }
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
    }
}

impl Writer {
    /// Sends `result` once the current batch is durable.
    pub(super) fn defer_reply<T: Send + 'static>(
        &mut self,
        reply: Responder<T>,
        result: Result<T, EtcdError>,
    ) {
        self.replies.push(Box::new(move || _ = reply.send(result)));
    }

    /// Syncs and publishes the pending changes, then sends the deferred replies.
    pub(super) fn flush(&mut self) -> Result<(), redb::Error> {
        let mutations = self.pending.take_mutations();
        if !mutations.is_empty() {
            let index = self.committed.index.load(Ordering::Acquire) + mutations.len() as u64;
            match &mut self.storage {
                Storage::File(disk) => disk.commit(&mutations, index)?,
                #[cfg(feature = "simulation")]
                Storage::Memory(disk) => disk.append(&mutations),
            }
            self.committed.publish(&mutations, index);
        }
        self.publish_sizes();
        self.replies.drain(..).for_each(|reply| reply());
        Ok(())
    }

    fn process(&mut self, jobs: Vec<Job>) -> Result<(), redb::Error> {
        jobs.into_iter().try_for_each(|job| job(self))?;
        self.flush()?;
        if let Some(disk) = self.storage.file().filter(|disk| disk.is_compacting()) {
            disk.compact_step()?;
            self.publish_sizes();
        }
        let disk = self.storage.file();
        for (_, reply) in self.compactions.extract_if(.., |(revision, _)| {
            disk.as_ref()
                .is_none_or(|disk| disk.is_compacted_to(*revision))
        }) {
            let _ = reply.send(Ok(self.pending.revision()));
        }
        Ok(())
    }

    fn publish_sizes(&mut self) {
        let Some(disk) = self.storage.file() else {
            return;
        };
        self.committed
            .file_bytes
            .store(disk.file_bytes(), Ordering::Relaxed);
        self.committed
            .stored_bytes
            .store(disk.stored_bytes, Ordering::Relaxed);
    }
}
