//! Presents successive home clusters to clients as one cluster.
//!
//! Response headers carry the first home's cluster id and a raft term that grows across moves. Unary
//! responses also carry the metadata [`EPOCH`]. Everything else is passed on unchanged.

mod audit;
#[cfg(test)]
mod tests;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use meridian_etcd_api::{
    Method,
    fields::{Fields, Value},
};
use meridian_keyspace::{Fingerprint, KeyRange, Revision};
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use prost::encoding;

use self::audit::WriteAudit;
use crate::{
    Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader,
    StreamCall, WatchError,
    api::{AuthPolicy, PolicyRequest},
};

pub use audit::{DIRECT_WRITE_WINDOW, DirectWrite};

const UNSET: u64 = 0;

/// The raft term that clients see is offset by this much per epoch number. A cluster that holds an election
/// every minute needs two years to reach that many terms.
const TERMS_PER_EPOCH: u64 = 1_000_000;

/// The response metadata that holds the home's epoch.
pub const EPOCH: &str = "meridian-epoch";

const CLUSTER_ID: u32 = 1;
const RAFT_TERM: u32 = 4;

/// Wraps a hub's home: rewrites response headers and detects writes that bypass the hub.
pub struct VirtualCluster {
    home: Arc<dyn Home>,
    log: Arc<dyn Log>,
    id: Arc<AtomicU64>,
    epoch: AtomicU64,
    audit: Arc<WriteAudit>,
    term_offset: AtomicU64,
}

/// Where a response has its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderLocation {
    /// In field 1.
    Top,
    /// In field 1 of field 1, as in `RangeStream`.
    Wrapped,
}

impl VirtualCluster {
    /// Creates a wrapper that changes nothing until an id or epoch is set.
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

    /// Sets the epoch that unary responses report; zero for none. Call it before forwarding calls in that
    /// epoch.
    pub fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }

    /// Sets the cluster id for all responses, including those of open streams. Zero keeps the cluster's own.
    pub fn set_cluster_id(&self, id: u64) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Returns a sample of the recent revisions that no call through this wrapper created, oldest first.
    /// Waits up to a second for responses that are in flight.
    pub async fn direct_writes(&self) -> Vec<DirectWrite> {
        self.audit.report().await
    }

    /// Excludes the revisions up to `revision` from [`Self::direct_writes`].
    pub fn ignore_writes_up_to(&self, revision: Revision) {
        self.audit.restart(revision);
    }

    /// Offsets the raft term in responses, so that it exceeds the terms of all epochs before `epoch`.
    /// Call it if this cluster is the home in `epoch`.
    pub fn offset_terms_for_epoch(&self, epoch: u64) {
        let offset = epoch.saturating_sub(1).saturating_mul(TERMS_PER_EPOCH);
        self.term_offset.store(offset, Ordering::Release);
    }

    fn term_offset(&self) -> u64 {
        self.term_offset.load(Ordering::Acquire)
    }

    fn rewrite_header(&self, mut header: ResponseHeader) -> ResponseHeader {
        header.raft_term = header.raft_term.saturating_add(self.term_offset());
        match self.id.load(Ordering::Relaxed) {
            UNSET => header,
            cluster_id => ResponseHeader {
                cluster_id,
                ..header
            },
        }
    }
}

fn header_location(method: Method) -> HeaderLocation {
    if method == Method::KvRangeStream {
        HeaderLocation::Wrapped
    } else {
        HeaderLocation::Top
    }
}

fn rewrite_response(message: Bytes, id: &AtomicU64, term_offset: u64, at: HeaderLocation) -> Bytes {
    let message = match term_offset {
        0 => message,
        offset => with_term_offset(&message, offset, at).unwrap_or(message),
    };
    match id.load(Ordering::Relaxed) {
        UNSET => message,
        id => with_cluster_id(&message, id, at).unwrap_or(message),
    }
}

#[async_trait]
impl Home for VirtualCluster {
    fn generation(&self) -> u64 {
        self.home.generation()
    }

    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let at = header_location(call.method);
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
        let at = header_location(call.method);
        let replies = self.home.stream(call).await?;
        let id = Arc::clone(&self.id);
        let term_offset = self.term_offset();
        let messages = replies.messages;
        Ok(Replies {
            metadata: replies.metadata,
            messages: Box::pin(messages.map(move |message| {
                message.map(|bytes| rewrite_response(bytes, &id, term_offset, at))
            })),
        })
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        let audited = (kind == ReadIndex::Node).then(|| self.audit.position());
        let header = self.home.read_index(kind).await?;
        // The audit is ahead of the cluster if the cluster was restored to an earlier revision, or if the
        // audit has not started yet (its position is then the maximum revision).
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
        Ok(self
            .log
            .follow(from, epoch)
            .await?
            .inspect_ok(move |batch| audit.observe(batch))
            .boxed())
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        self.log.has_lost(write).await
    }
}

/// Rewrites the header of an arbitrary message, for `fuzz/`.
pub(crate) fn fuzz_header(message: &Bytes) {
    for at in [HeaderLocation::Top, HeaderLocation::Wrapped] {
        let _ = with_cluster_id(message, u64::MAX, at);
        let _ = with_term_offset(message, 1 << 40, at);
    }
}

/// Sets the cluster id. Returns `None` if that changes nothing or there is no header.
pub(super) fn with_cluster_id(message: &Bytes, id: u64, at: HeaderLocation) -> Option<Bytes> {
    patch_response(message, at, CLUSTER_ID, |_| id).map(Bytes::from)
}

/// Adds `offset` to the raft term. Returns `None` if that changes nothing.
pub(super) fn with_term_offset(message: &Bytes, offset: u64, at: HeaderLocation) -> Option<Bytes> {
    patch_response(message, at, RAFT_TERM, |term| match term {
        0 => 0,
        term => term.saturating_add(offset),
    })
    .map(Bytes::from)
}

fn patch_response(
    message: &[u8],
    at: HeaderLocation,
    number: u32,
    change: impl FnOnce(u64) -> u64,
) -> Option<Vec<u8>> {
    let (range, inner) = locate(message, 1, Value::bytes)?;
    let inner = match at {
        HeaderLocation::Top => patch_header(inner, number, change)?,
        HeaderLocation::Wrapped => patch_response(inner, HeaderLocation::Top, number, change)?,
    };
    let len = encoding::bytes::encoded_len(1, &inner);
    Some(splice(message, range, len, |out| {
        encoding::bytes::encode(1, &inner, out);
    }))
}

fn patch_header(header: &[u8], number: u32, change: impl FnOnce(u64) -> u64) -> Option<Vec<u8>> {
    let (range, old) = locate(header, number, Value::varint).unwrap_or((0..0, 0));
    let new = change(old);
    (new != old).then(|| {
        let len = encoding::uint64::encoded_len(number, &new);
        splice(header, range, len, |out| {
            encoding::uint64::encode(number, &new, out);
        })
    })
}

/// Returns the position, including the tag, and the value of the first field with this number.
fn locate<'a, T>(
    message: &'a [u8],
    number: u32,
    read: fn(Value<'a>) -> Option<T>,
) -> Option<(Range<usize>, T)> {
    let mut fields = Fields(message);
    loop {
        let start = message.len() - fields.0.len();
        let (found, value) = fields.next()?;
        if let Some(value) = read(value).filter(|_| found == number) {
            return Some((start..message.len() - fields.0.len(), value));
        }
    }
}

/// Replaces `range` with the `len` bytes that `encode` appends, with one allocation.
fn splice(
    message: &[u8],
    range: Range<usize>,
    len: usize,
    encode: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() - range.len() + len);
    out.extend_from_slice(&message[..range.start]);
    encode(&mut out);
    out.extend_from_slice(&message[range.end..]);
    out
}
