//! The state and helpers that all service handlers share.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::{CallError, Outcome, ResponseHeader};
use meridian_keyspace::Revision;
use meridian_runtime::TaskGroup;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::Code;

use super::{
    disk::Disk,
    state::{CommittedState, PendingState},
    writer::{Job, Responder, Writer},
};

/// etcd's default for `--max-request-bytes`.
pub(super) const REQUEST_BYTES_MAX: usize = 3 << 19;

/// etcd's gRPC message limit.
pub(super) const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + (512 << 10);

/// The id, tags and lengths that etcd adds to a request before it checks the size.
const PROPOSAL_OVERHEAD_BYTES: usize = 18;

/// Maximum size of the requests that are queued for the writer.
pub(super) const QUEUE_BYTES: usize = 48 * REQUEST_BYTES_MAX;

pub(super) struct Node {
    pub(super) name: String,
    pub(super) client_urls: Vec<String>,
    pub(super) committed: Arc<CommittedState>,
    pub(super) tasks: TaskGroup,
    pub(super) jobs: mpsc::Sender<Job>,
    pub(super) queue_bytes: Arc<Semaphore>,
}

impl Node {
    /// Applies a change with a payload of `bytes`, and returns once it is durable. Not cancel-safe.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        bytes: usize,
        change: impl FnOnce(&mut PendingState) -> Result<T, EtcdError> + Send + 'static,
    ) -> Result<T, CallError> {
        let job = |writer: &mut Writer, reply| {
            let result = change(&mut writer.pending);
            writer.defer_reply(reply, result);
            Ok(())
        };
        self.submit(bytes, job).await
    }

    /// Flushes all earlier changes, then gives `work` exclusive access to the file.
    pub(super) async fn with_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Disk, ResponseHeader) -> Result<Result<T, EtcdError>, redb::Error>
        + Send
        + 'static,
    ) -> Result<T, CallError> {
        let job = |writer: &mut Writer, reply| {
            writer.flush()?;
            let result = match writer.storage.file() {
                Some(disk) => work(disk, writer.committed.header())?,
                None => Err(EtcdError::NOT_CAPABLE),
            };
            writer.defer_reply(reply, result);
            Ok(())
        };
        self.submit(1, job).await
    }

    /// Compacts the history and returns the current revision. With `physical`, waits until the history is
    /// deleted from the file.
    pub(super) async fn compact(
        &self,
        revision: i64,
        physical: bool,
    ) -> Result<Revision, CallError> {
        let job = move |writer: &mut Writer, reply| {
            match writer.pending.compact(revision) {
                Ok(_) if physical => writer.compactions.push((revision, reply)),
                result => writer.defer_reply(reply, result),
            }
            Ok(())
        };
        self.submit(1, job).await
    }

    async fn submit<T: Send + 'static>(
        &self,
        bytes: usize,
        job: impl FnOnce(&mut Writer, Responder<T>) -> Result<(), redb::Error> + Send + 'static,
    ) -> Result<T, CallError> {
        let (reply, result) = oneshot::channel();
        let permit = Arc::clone(&self.queue_bytes)
            .acquire_many_owned(bytes.clamp(1, QUEUE_BYTES) as u32)
            .await;
        let job: Job = Box::new(move |writer| {
            drop(permit);
            job(writer, reply)
        });
        self.jobs
            .send(job)
            .await
            .map_err(|_| CallError::etcd(EtcdError::STOPPED, Outcome::NotSent))?;
        Ok(result
            .await
            .map_err(|_| CallError::etcd(EtcdError::STOPPED, Outcome::Unknown))??)
    }

    pub(super) fn header(&self) -> Option<pb::ResponseHeader> {
        self.header_at(self.committed.keyspace.revision())
    }

    pub(super) fn header_at(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        self.committed.header_at(revision).to_etcd()
    }
}

/// Decodes a request, with the errors of etcd's gRPC server.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, CallError> {
    if message.len() > MESSAGE_BYTES_MAX {
        let text = format!(
            "grpc: received message larger than max ({} vs. {MESSAGE_BYTES_MAX})",
            message.len()
        );
        return Err(CallError::new(
            Code::ResourceExhausted,
            text,
            Outcome::Rejected,
        ));
    }
    M::decode(message).map_err(|error| {
        let text = format!("grpc: error unmarshalling request: {error}");
        CallError::new(Code::Internal, text, Outcome::Rejected)
    })
}

pub(super) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn check_size(encoded: usize) -> Result<(), EtcdError> {
    if encoded + PROPOSAL_OVERHEAD_BYTES > REQUEST_BYTES_MAX {
        return Err(EtcdError::REQUEST_TOO_LARGE);
    }
    Ok(())
}

/// Drops the gRPC code of a rejection, as etcd's Lock and Election services do.
pub(super) fn hide_code(error: impl Into<CallError>) -> CallError {
    let error = error.into();
    if error.outcome == Outcome::Rejected {
        unknown_error(&error.message)
    } else {
        error
    }
}

pub(super) fn unknown_error(text: &str) -> CallError {
    CallError::new(Code::Unknown, text, Outcome::Rejected)
}

pub(super) fn unsupported(what: &str) -> CallError {
    let text = format!(
        "meridian: {what}: the embedded home is one unreplicated node for development; \
         use an etcd cluster as the home for this"
    );
    CallError::new(Code::Unimplemented, text, Outcome::Rejected)
}
