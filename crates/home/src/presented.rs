//! Presents successive home clusters to clients as one cluster.
//!
//! Response headers carry the first home's cluster id and a raft term that grows across moves. Unary
//! responses also carry the metadata [`EPOCH`]. Everything else is passed on unchanged.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use meridian_etcd_api::Method;
use meridian_keyspace::{Fingerprint, KeyRange, Revision};

use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};

use crate::{
    Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError,
    api::{AuthPolicy, PolicyRequest},
};

mod audit;
mod patch;

use audit::WriteAudit;
pub use audit::{DIRECT_WRITE_WINDOW, DirectWrite};

/// No id is set: clusters go by their own.
const UNSET: u64 = 0;

/// Each move adds this to the presented raft term. A cluster that holds an election every minute needs
/// two years to use it up.
const TERMS_PER_EPOCH: u64 = 1_000_000;

/// The metadata that names the epoch of the home that answered.
pub const EPOCH: &str = "meridian-epoch";

/// A home whose answers carry one cluster id.
pub struct VirtualCluster {
    home: Arc<dyn Home>,
    log: Arc<dyn Log>,
    id: Arc<AtomicU64>,
    epoch: AtomicU64,
    audit: Arc<WriteAudit>,
    term_offset: AtomicU64,
}

/// How deep in an answer its header lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAt {
    /// It is the answer's field 1, as in every answer but one.
    Top,
    /// It is field 1 of field 1: a `RangeStream` wraps range answers.
    Wrapped,
}

impl VirtualCluster {
    /// The home as it is, until an id is set.
    pub fn new(home: Arc<dyn Home>, log: Arc<dyn Log>) -> Self {
        Self {
            home,
            log,
            id: Arc::new(AtomicU64::new(UNSET)),
            epoch: AtomicU64::new(0),
            audit: Arc::new(WriteAudit::new()),
            term_offset: AtomicU64::new(0),
        }
    }

    /// From now on unary answers name this epoch, which is the home's own; zero for none. The home
    /// is of it before any call that is sent on after this.
    pub fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }

    /// From now on answers carry this cluster id, those of streams under way too; zero for each
    /// cluster's own.
    pub fn set_cluster_id(&self, id: u64) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Returns a sample of the recent revisions that no call through this wrapper created, oldest first.
    /// Waits up to a second for responses that are in flight.
    pub async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.audit.report().await
    }

    /// Records that this cluster is the home in `epoch`, and raises its presented raft terms above
    /// those of all earlier epochs.
    pub fn set_term_epoch(&self, epoch: u64) {
        let offset = epoch.saturating_sub(1).saturating_mul(TERMS_PER_EPOCH);
        self.term_offset.store(offset, Ordering::Release);
    }

    fn term_offset(&self) -> u64 {
        self.term_offset.load(Ordering::Acquire)
    }

    fn rewrite_header(&self, mut rewrite_header: ResponseHeader) -> ResponseHeader {
        rewrite_header.raft_term = rewrite_header.raft_term.saturating_add(self.term_offset());
        match self.id.load(Ordering::Relaxed) {
            UNSET => rewrite_header,
            cluster_id => ResponseHeader {
                cluster_id,
                ..rewrite_header
            },
        }
    }
}

fn header_at(method: Method) -> HeaderAt {
    if method == Method::KvRangeStream {
        HeaderAt::Wrapped
    } else {
        HeaderAt::Top
    }
}

fn rewrite_response(message: Bytes, id: &AtomicU64, term_offset: u64, at: HeaderAt) -> Bytes {
    let message = match term_offset {
        0 => message,
        offset => patch::with_term_offset(&message, offset, at).unwrap_or(message),
    };
    match id.load(Ordering::Relaxed) {
        UNSET => message,
        id => patch::with_cluster_id(&message, id, at).unwrap_or(message),
    }
}

#[async_trait]
impl Home for VirtualCluster {
    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let at = header_at(call.method);
        let write = self.audit.begin(call.method);
        let outcome = self.home.unary(call).await;
        if let Some(write) = write {
            write.finish(&outcome);
        }
        let mut reply = outcome?;
        reply.message = rewrite_response(reply.message, &self.id, self.term_offset(), at);
        let epoch = self.epoch.load(Ordering::Acquire);
        if epoch > 0 {
            reply.metadata.insert(EPOCH, epoch.into());
        }
        Ok(reply)
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        let at = header_at(call.method);
        let replies = self.home.stream(call).await?;
        let id = Arc::clone(&self.id);
        let term_offset = self.term_offset();
        let messages = replies.messages;
        Ok(Replies {
            metadata: replies.metadata,
            messages: Box::pin(
                messages
                    .map(move |message| message.map(|bytes| rewrite_response(bytes, &id, term_offset, at))),
            ),
        })
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        let audited = (kind == ReadIndex::Node).then(|| self.audit.position());
        let header = self.home.read_index(kind).await?;
        // The first call, or the cluster was restored to an earlier revision.
        if audited.is_some_and(|audited| header.revision < audited) {
            self.audit.restart(header.revision);
        }
        Ok(self.rewrite_header(header))
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.home.watch_range(range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.home.auth_policy(request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}

#[async_trait]
impl Log for VirtualCluster {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.log.snapshot().await
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let audit = Arc::clone(&self.audit);
        Ok(self.log.follow(from, epoch).await?.inspect_ok(move |batch| audit.observe(batch)).boxed())
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        self.log.has_lost(write).await
    }
}

/// Rewrites the header of an arbitrary message, for `fuzz/`.
pub(crate) fn fuzz_header(message: &Bytes) {
    for at in [HeaderAt::Top, HeaderAt::Wrapped] {
        let _ = patch::with_cluster_id(message, u64::MAX, at);
        let _ = patch::with_term_offset(message, 1 << 40, at);
    }
}

#[cfg(test)]
mod tests;
