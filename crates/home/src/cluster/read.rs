//! Reads of a cluster's keys: one page of a range, one key, a count.
//!
//! Invariant: a page that is pinned to a revision shows that revision or is refused ("compacted",
//! "future revision"), never another. Going through all pages is [`KeyScan`]'s.

mod scan;

use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, record::Fields};
use tonic::Code;

use super::{Cluster, parse_header};
use crate::{CallError, ResponseHeader, Outcome};

pub use scan::KeyScan;

/// What is read. A limit of zero is no limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRead {
    /// Which keys.
    pub range: KeyRange,
    /// At which revision; the newest when none is named.
    pub at: Option<Revision>,
    /// At most so many keys.
    pub limit: i64,
    /// Without their values.
    pub keys_only: bool,
    /// From the member that is asked, as far as it is; else linearizable.
    pub serializable: bool,
}

impl RangeRead {
    /// Everything in `range`, newest, linearizable.
    pub fn of(range: KeyRange) -> Self {
        Self {
            range,
            at: None,
            limit: 0,
            keys_only: false,
            serializable: false,
        }
    }
}

/// What was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangePage {
    /// Who answered, and the revision it was at.
    pub header: ResponseHeader,
    /// In key order.
    pub records: Vec<Record>,
    /// Whether the limit left some out.
    pub more: bool,
    /// Keys in the range, those left out too.
    pub count: i64,
}

impl Cluster {
    /// One page of a range, in key order.
    ///
    /// # Errors
    /// The cluster's refusal ([`is_compacted`], [`is_future`]), or a fault on the way.
    pub async fn range(&self, read: RangeRead) -> Result<RangePage, CallError> {
        let (key, range_end) = read.range.to_wire();
        // A range from the empty key is spelt with a zero byte; no key is empty.
        let key = if key.is_empty() { &[0] } else { key };
        let request = RangeRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            limit: read.limit,
            revision: read.at.map_or(0, Revision::get),
            keys_only: read.keys_only,
            serializable: read.serializable,
            ..Default::default()
        };
        page(self.call(Method::KvRange, &request).await?)
    }

    /// One key as it is now, linearizable.
    ///
    /// # Errors
    /// As for [`Cluster::range`].
    pub async fn get(&self, key: &[u8]) -> Result<(ResponseHeader, Option<Record>), CallError> {
        let page = self
            .range(RangeRead::of(KeyRange::from_wire(key, &[])))
            .await?;
        Ok((page.header, page.records.into_iter().next()))
    }

    /// The keys that were written after `revision` and are there, without their values, `limit` of
    /// them at most: as far as the member that answers is, whether it has a leader or not.
    ///
    /// # Errors
    /// As for [`Cluster::range`].
    pub async fn changed_since(
        &self,
        revision: Revision,
        limit: i64,
    ) -> Result<RangePage, CallError> {
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            min_mod_revision: revision.next().get(),
            // One more, to see whether there are more.
            limit: limit + 1,
            keys_only: true,
            serializable: true,
            ..Default::default()
        };
        let mut page = page(self.call(Method::KvRange, &request).await?)?;
        let limit = usize::try_from(limit).unwrap_or(0);
        page.more = page.records.len() > limit;
        page.records.truncate(limit);
        // What etcd counts is not bounded by the revision.
        page.count = i64::try_from(page.records.len()).unwrap_or(i64::MAX);
        Ok(page)
    }

    /// How many keys a range has.
    ///
    /// # Errors
    /// As for [`Cluster::range`].
    pub async fn count(&self, range: &KeyRange, at: Option<Revision>) -> Result<i64, CallError> {
        let (key, range_end) = range.to_wire();
        let key = if key.is_empty() { &[0] } else { key };
        let request = RangeRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            revision: at.map_or(0, Revision::get),
            count_only: true,
            ..Default::default()
        };
        let response: RangeResponse = self.call(Method::KvRange, &request).await?;
        Ok(response.count)
    }
}

/// Whether a read was refused because its revision has been compacted away.
pub fn is_compacted(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected && error.message == EtcdError::COMPACTED.message()
}

/// Whether a read was refused because the cluster does not have its revision yet.
pub fn is_future(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected && error.message == EtcdError::FUTURE_REVISION.message()
}

fn page(response: RangeResponse) -> Result<RangePage, CallError> {
    let records: Result<Vec<Record>, CallError> = response.kvs.iter().map(record).collect();
    Ok(RangePage {
        header: parse_header(response.header.as_ref()),
        records: records?,
        more: response.more,
        count: response.count,
    })
}

pub(super) fn record(kv: &KeyValue) -> Result<Record, CallError> {
    if kv.key.is_empty() {
        let response = "the cluster's answer has a record without a key";
        return Err(CallError::new(Code::Internal, response, Outcome::Unknown));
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
