//! Range reads, paged scans and the compacted revision.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use meridian_keyspace::{Commit, KeyRange, KeySpan, LeaseId, Record, Revision, record::Fields};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use tokio::time::timeout;
use tonic::Code;

use super::Cluster;
use crate::{CallError, Outcome, ResponseHeader, WatchError, paging::PageCursor};

const PAGE_KEYS_MAX: i64 = 1_000;
const PAGE_BYTES: usize = 1 << 20;

const UNUSED_KEY: &[u8] = b"meridian/v1/never-written";

const FIRST_REVISION: Revision = Revision::new(1);

/// The timeout of [`Cluster::compacted_revision`]. The call normally takes about 100 ms, the interval at
/// which etcd processes watches that start at an old revision.
const COMPACTED_TIMEOUT: Duration = Duration::from_secs(10);

/// A range request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRead {
    /// The keys.
    pub range: KeyRange,
    /// The revision, or `None` for the current one.
    pub at: Option<Revision>,
    /// Maximum number of keys, or zero for no limit.
    pub limit: i64,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether the member may respond from its local state.
    pub serializable: bool,
}

impl RangeRead {
    /// A linearizable read of the whole range.
    pub fn of(range: KeyRange) -> Self {
        Self {
            range,
            at: None,
            limit: 0,
            keys_only: false,
            serializable: false,
        }
    }

    /// Returns etcd's request.
    pub fn request(&self) -> RangeRequest {
        let (key, range_end) = self.range.to_wire();
        // etcd rejects the empty key; a zero byte is the lowest one.
        let key = if key.is_empty() { &[0] } else { key };
        RangeRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            limit: self.limit,
            revision: self.at.map_or(0, Revision::get),
            keys_only: self.keys_only,
            serializable: self.serializable,
            ..Default::default()
        }
    }
}

/// A range response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangePage {
    /// The response header.
    pub header: ResponseHeader,
    /// The records in key order.
    pub records: Vec<Record>,
    /// Whether the limit excluded any keys.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit.
    pub count: i64,
}

impl Cluster {
    /// Reads a range.
    pub async fn range(&self, read: RangeRead) -> Result<RangePage, CallError> {
        page(self.call(Method::KvRange, &read.request()).await?)
    }

    /// Reads one key. Linearizable.
    pub async fn get(&self, key: &[u8]) -> Result<(ResponseHeader, Option<Record>), CallError> {
        let page = self
            .range(RangeRead::of(KeyRange::from_wire(key, &[])))
            .await?;
        Ok((page.header, page.records.into_iter().next()))
    }

    /// Counts the keys in a range.
    pub async fn count(&self, range: &KeyRange, at: Option<Revision>) -> Result<i64, CallError> {
        let request = RangeRequest {
            count_only: true,
            ..RangeRead {
                at,
                ..RangeRead::of(range.clone())
            }
            .request()
        };
        let response: RangeResponse = self.call(Method::KvRange, &request).await?;
        Ok(response.count)
    }
}

/// Whether a read failed because its revision is compacted.
pub fn is_compacted(error: &CallError) -> bool {
    error.is(EtcdError::COMPACTED)
}

/// Whether a read failed because the cluster has not reached its revision.
pub fn is_future_revision(error: &CallError) -> bool {
    error.is(EtcdError::FUTURE_REVISION)
}

fn page(response: RangeResponse) -> Result<RangePage, CallError> {
    let records: Result<Vec<Record>, CallError> = response.kvs.iter().map(record).collect();
    Ok(RangePage {
        header: ResponseHeader::from_etcd(response.header),
        records: records?,
        more: response.more,
        count: response.count,
    })
}

pub(super) fn record(kv: &KeyValue) -> Result<Record, CallError> {
    if kv.key.is_empty() {
        let text = "etcd returned a record without a key";
        return Err(CallError::new(Code::Internal, text, Outcome::Unknown));
    }
    Ok(Record::new(Fields {
        key: &kv.key,
        value: &kv.value,
        create_revision: Revision::new(kv.create_revision),
        mod_revision: Revision::new(kv.mod_revision),
        version: kv.version,
        lease: LeaseId::new(kv.lease),
    }))
}

/// Reads a range at one revision, page by page.
pub struct KeyScan {
    cluster: Cluster,
    cursor: PageCursor,
    at: Revision,
}

impl Cluster {
    /// Starts a scan of `range` at revision `at`.
    pub fn scan(&self, range: &KeyRange, at: Revision) -> KeyScan {
        KeyScan {
            cluster: self.clone(),
            cursor: PageCursor::new(range.span(), PAGE_BYTES, PAGE_KEYS_MAX),
            at,
        }
    }
}

/// Reads the log through ordinary calls. This works over any home, but catches up more slowly than the log of a
/// `RemoteHome` and does not detect a restored cluster.
#[async_trait]
impl Log for Cluster {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let revision = self.read_index().await?.revision;
        let all = KeySpan::ALL.to_owned();
        let keys_total = self.count(&all, Some(revision)).await?.unsigned_abs();
        let pages = stream::try_unfold(self.scan(&all, revision), |mut scan| async {
            Ok(scan.next_page().await?.map(|page| (page, scan)))
        });
        Ok(LogSnapshot {
            provenance: None,
            revision,
            keys_total,
            pages: pages.boxed(),
        })
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        let changes = self.home.watch_range(KeySpan::ALL.to_owned(), from).await?;
        let commits = changes.map_ok(|progress| {
            progress
                .changes
                .iter()
                .map(Commit::from)
                .collect::<Vec<_>>()
        });
        Ok(commits
            .try_filter(|commits| std::future::ready(!commits.is_empty()))
            .err_into()
            .boxed())
    }
}

impl KeyScan {
    /// Returns the next non-empty page of about 1 MiB, or `None` at the end. Can be retried after an error.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Record>>, CallError> {
        while let Some((range, limit)) = self.cursor.next_page() {
            let page = self
                .cluster
                .range(RangeRead {
                    at: Some(self.at),
                    limit,
                    ..RangeRead::of(range)
                })
                .await?;
            self.cursor.advance(&page.records, page.count, page.more);
            if !page.records.is_empty() {
                return Ok(Some(page.records));
            }
        }
        Ok(None)
    }
}

impl Cluster {
    /// Returns the cluster's compacted revision, or zero if it was never compacted.
    ///
    /// The only cheap way to get it is to watch revision 1 and read the error. If that revision is not compacted,
    /// the watch makes etcd read its whole store, so a range request checks for that case first.
    pub async fn compacted_revision(&self) -> Result<Revision, CallError> {
        self.compacted_revision_by(UNUSED_KEY).await
    }

    /// Returns whether the cluster is compacted beyond `revision`. This takes one linearizable read.
    pub async fn is_compacted_past(&self, revision: Revision) -> Result<bool, CallError> {
        let read = RangeRead {
            at: Some(revision.max(FIRST_REVISION)),
            ..RangeRead::of(KeyRange::single(UNUSED_KEY))
        };
        match self.range(read).await {
            Err(error) if is_compacted(&error) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Like [`Cluster::compacted_revision`], for a login that may read `key`.
    pub async fn compacted_revision_by(&self, key: &[u8]) -> Result<Revision, CallError> {
        let result = timeout(COMPACTED_TIMEOUT, self.find_compacted_revision(key)).await;
        result.unwrap_or_else(|_| {
            let message = "reading the compacted revision timed out";
            Err(CallError::new(
                Code::Unavailable,
                message,
                Outcome::Rejected,
            ))
        })
    }

    async fn find_compacted_revision(&self, key: &[u8]) -> Result<Revision, CallError> {
        let key = KeySpan::single(key).to_owned();
        let first = RangeRead {
            at: Some(FIRST_REVISION),
            keys_only: true,
            serializable: true,
            ..RangeRead::of(key.clone())
        };
        match self.range(first).await {
            Ok(_) => return Ok(Revision::ZERO),
            Err(error) if is_compacted(&error) => {}
            Err(error) => return Err(error),
        }
        let watch = async {
            let mut changes = self.home.watch_range(key, FIRST_REVISION).await?;
            // etcd confirms a watch before it checks the start revision.
            while changes
                .next()
                .await
                .ok_or_else(CallError::connection_lost)??
                .complete_to
                < FIRST_REVISION
            {}
            Ok(())
        };
        match watch.await {
            Ok(()) => Ok(Revision::ZERO),
            Err(WatchError::Compacted {
                compacted: Revision::ZERO,
            }) => Err(CallError::new(
                Code::Internal,
                "etcd did not report its compacted revision",
                Outcome::Rejected,
            )),
            Err(WatchError::Compacted { compacted }) => Ok(compacted),
            Err(WatchError::Call(error)) => Err(error),
        }
    }
}
