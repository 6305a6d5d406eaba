//! One batch after another, on a thread that may block.

use std::sync::{Arc, atomic::Ordering};

use meridian_etcd_api::EtcdError;
use meridian_keyspace::Revision;

use super::super::{
    disk::Disk,
    hash,
    head::PendingState,
    job::{Responder, DiskJob, Job},
    published::CommittedState,
};

/// An answer that waits until its batch is durable.
type DeferredReply = Box<dyn FnOnce() + Send>;

pub(super) struct Writer {
    pending: PendingState,
    disk: Disk,
    committed: Arc<CommittedState>,
    index: u64,
    replies: Vec<DeferredReply>,
    /// Physical compactions that wait for the disk, with the revision.
    compactions: Vec<(i64, Responder<Revision>)>,
}

impl Writer {
    pub(super) fn new(pending: PendingState, disk: Disk, committed: Arc<CommittedState>) -> Self {
        let index = committed.index.load(Ordering::Acquire);
        let writer = Self {
            pending,
            disk,
            committed,
            index,
            replies: Vec::new(),
            compactions: Vec::new(),
        };
        writer.publish_sizes();
        writer
    }

    /// Whether there is something to do without any job.
    pub(super) fn has_background_work(&self) -> bool {
        self.disk.is_compacting()
    }

    /// Does the jobs and one bounded part of the background work.
    pub(super) fn process(&mut self, jobs: Vec<Job>) -> Result<(), redb::Error> {
        for job in jobs {
            self.evaluate(job)?;
        }
        self.flush()?;
        if self.disk.is_compacting() {
            self.disk.compact_step()?;
            self.publish_sizes();
        }
        self.finish_compactions();
        Ok(())
    }

    fn evaluate(&mut self, job: Job) -> Result<(), redb::Error> {
        match job {
            Job::Single(op, reply) => {
                let done = self.pending.single(op);
                self.defer_reply(reply, done);
            }
            Job::Txn(txn, reply) => {
                let done = self.pending.transact(&txn);
                self.defer_reply(reply, done);
            }
            Job::Compact {
                revision,
                physical,
                response: reply,
            } => match self.pending.compact(revision) {
                Ok(_) if physical => self.compactions.push((revision, reply)),
                done => self.defer_reply(reply, done),
            },
            Job::Grant {
                id,
                ttl_secs,
                response: reply,
            } => {
                let done = self.pending.grant(id, ttl_secs);
                self.defer_reply(reply, done);
            }
            Job::Revoke(id, reply) => {
                let done = self.pending.revoke(id);
                self.defer_reply(reply, done);
            }
            Job::Expire(ids, reply) => {
                let done = self.pending.expire(&ids);
                self.defer_reply(reply, done);
            }
            Job::Disk(job) => {
                self.flush()?;
                self.with_disk(job)?;
            }
        }
        Ok(())
    }

    fn with_disk(&mut self, job: DiskJob) -> Result<(), redb::Error> {
        match job {
            DiskJob::Hash(reply) => {
                let sum = self.disk.checksum()?;
                self.defer_reply(reply, Ok((sum, self.pending.revision())));
            }
            DiskJob::HashKv { revision, response: reply } => {
                let hashed = hash::hash_kv(&self.disk, revision, self.pending.revision())?;
                self.defer_reply(reply, hashed);
            }
            DiskJob::Defragment(reply) => {
                self.disk.defragment()?;
                self.publish_sizes();
                self.defer_reply(reply, Ok(()));
            }
        }
        Ok(())
    }

    fn defer_reply<T: Send + 'static>(&mut self, reply: Responder<T>, done: Result<T, EtcdError>) {
        self.replies.push(Box::new(move || {
            // The caller may have gone; the change stands.
            let _ = reply.send(done);
        }));
    }

    /// Persists what was evaluated, publishes it, and answers.
    fn flush(&mut self) -> Result<(), redb::Error> {
        let mutations = self.pending.take_mutations();
        if !mutations.is_empty() {
            self.index += mutations.len() as u64;
            self.disk.commit(&mutations, self.index)?;
            metrics::counter!("meridian_embedded_home_commits_total").increment(1);
            metrics::counter!("meridian_embedded_home_steps_total").increment(mutations.len() as u64);
            self.committed.publish(&mutations, self.index);
            self.publish_sizes();
        }
        for reply in self.replies.drain(..) {
            reply();
        }
        Ok(())
    }

    fn finish_compactions(&mut self) {
        let revision = self.pending.revision();
        for (compacted, reply) in std::mem::take(&mut self.compactions) {
            if self.disk.is_compacted_to(compacted) {
                let _ = reply.send(Ok(revision));
            } else {
                self.compactions.push((compacted, reply));
            }
        }
    }

    fn publish_sizes(&self) {
        self.committed
            .file_bytes
            .store(self.disk.file_bytes(), Ordering::Relaxed);
        self.committed
            .stored_bytes
            .store(self.disk.stored_bytes(), Ordering::Relaxed);
    }
}
