//! The state and helpers that all service handlers share.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;
use meridian_runtime::TaskGroup;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::Code;

use super::{
    disk::MemoryDisk,
    state::{CommittedState, PendingState},
    writer::Job,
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
    pub(super) disk: MemoryDisk,
    pub(super) client_urls: Vec<String>,
    pub(super) committed: Arc<CommittedState>,
    pub(super) tasks: TaskGroup,
    pub(super) jobs: mpsc::Sender<Job>,
    pub(super) queue_bytes: Arc<Semaphore>,
}

impl Node {
    /// Applies a change with a payload of `bytes`, and returns once readers see it. Not cancel-safe.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        bytes: usize,
        change: impl FnOnce(&mut PendingState) -> Result<T, EtcdError> + Send + 'static,
    ) -> Result<T, CallError> {
        let (reply, result) = oneshot::channel();
        let permit = Arc::clone(&self.queue_bytes)
            .acquire_many_owned(bytes.clamp(1, QUEUE_BYTES) as u32)
            .await;
        let job: Job = Box::new(move |state| {
            drop(permit);
            let changed = change(state);
            Box::new(move || _ = reply.send(changed))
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
