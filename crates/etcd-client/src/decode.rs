//! Decodes range and watch responses directly into [`Record`]s, without intermediate `KeyValue`s.

use meridian_etcd_api::{
    etcdserverpb,
    fields::{Fields, MalformedField, Value},
};
use meridian_home::{ResponseHeader, cluster::RangePage};
use meridian_keyspace::{Event, Record, Revision};
use prost::Message;

/// A response that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the home sent a malformed response: {0}")]
pub(super) struct Malformed(String);

impl From<MalformedField> for Malformed {
    fn from(error: MalformedField) -> Self {
        Self(error.to_string())
    }
}

/// A `WatchResponse`.
#[derive(Debug, Default)]
pub(super) struct WatchBatch {
    pub(super) header: ResponseHeader,
    pub(super) created: bool,
    pub(super) canceled: bool,
    pub(super) compacted: Revision,
    pub(super) cancel_reason: String,
    /// Whether the next response continues this one.
    pub(super) is_fragment: bool,
    /// Ordered by revision, then by operation.
    pub(super) events: Vec<Event>,
}

impl WatchBatch {
    /// Whether this is a progress notification: all events up to `header.revision` were sent.
    pub(super) fn is_progress(&self) -> bool {
        !self.created && !self.canceled && self.events.is_empty()
    }
}

/// Reads a `RangeResponse`: header 1, kvs 2, more 3, count 4.
pub(super) fn range_page(message: &[u8]) -> Result<RangePage, Malformed> {
    let mut page = RangePage::default();
    let mut fields = Fields(message);
    while let Some((number, value)) = fields.try_next()? {
        match (number, value) {
            (1, Value::Bytes(header)) => page.header = read_header(header)?,
            (2, Value::Bytes(record)) => page.records.push(read_record(record)?),
            (3, Value::Varint(more)) => page.more = more != 0,
            (4, Value::Varint(count)) => page.count = count as i64,
            _ => {}
        }
    }
    Ok(page)
}

/// Reads a `WatchResponse`: header 1, created 3, canceled 4, compact_revision 5, cancel_reason 6,
/// fragment 7, events 11.
pub(super) fn watch_batch(message: &[u8]) -> Result<WatchBatch, Malformed> {
    let mut batch = WatchBatch::default();
    let mut fields = Fields(message);
    while let Some((number, value)) = fields.try_next()? {
        match (number, value) {
            (1, Value::Bytes(header)) => batch.header = read_header(header)?,
            (3, Value::Varint(created)) => batch.created = created != 0,
            (4, Value::Varint(canceled)) => batch.canceled = canceled != 0,
            (5, Value::Varint(revision)) => batch.compacted = Revision::new(revision as i64),
            (6, Value::Bytes(why)) => batch.cancel_reason = String::from_utf8_lossy(why).into(),
            (7, Value::Varint(fragment)) => batch.is_fragment = fragment != 0,
            (11, Value::Bytes(event)) => batch.events.push(read_event(event)?),
            _ => {}
        }
    }
    Ok(batch)
}

/// Reads an `Event`: type 1 (0 put, 1 delete), kv 2, prev_kv 3.
fn read_event(event: &[u8]) -> Result<Event, Malformed> {
    let mut is_delete = false;
    let mut record = None;
    let mut previous = None;
    let mut fields = Fields(event);
    while let Some((number, value)) = fields.try_next()? {
        match (number, value) {
            (1, Value::Varint(kind)) => is_delete = kind == 1,
            (2, Value::Bytes(bytes)) => record = Some(read_record(bytes)?),
            (3, Value::Bytes(bytes)) => previous = Some(read_record(bytes)?),
            _ => {}
        }
    }
    let mut record = record.ok_or_else(|| Malformed("an event without a key".to_owned()))?;
    if is_delete {
        record = Record::tombstone(record.key(), record.mod_revision());
    }
    Ok(Event { record, previous })
}

fn read_record(bytes: &[u8]) -> Result<Record, Malformed> {
    Record::from_encoded(bytes).map_err(|e| Malformed(e.to_string()))
}

fn read_header(bytes: &[u8]) -> Result<ResponseHeader, Malformed> {
    let header = etcdserverpb::ResponseHeader::decode(bytes)
        .map_err(|e| Malformed(format!("header: {e}")))?;
    Ok(ResponseHeader::from_etcd(Some(header)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_etcd_api::{
        etcdserverpb::{RangeResponse, WatchResponse},
        mvccpb::KeyValue,
    };

    use super::*;

    fn key_value(key: &'static str, revision: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from(key),
            value: Bytes::from("v"),
            create_revision: 2,
            mod_revision: revision,
            version: 3,
            lease: 7,
        }
    }

    fn header() -> Option<etcdserverpb::ResponseHeader> {
        Some(etcdserverpb::ResponseHeader {
            cluster_id: 1,
            member_id: 2,
            revision: 30,
            raft_term: 4,
        })
    }

    #[test]
    fn cancellation_has_the_compacted_revision_and_reason() {
        let message = WatchResponse {
            canceled: true,
            compact_revision: 12,
            cancel_reason: "why".to_owned(),
            ..WatchResponse::default()
        };
        let batch = watch_batch(&message.encode_to_vec()).unwrap();
        assert!(batch.canceled);
        assert_eq!(
            (batch.compacted, &*batch.cancel_reason),
            (Revision::new(12), "why")
        );
    }

    #[test]
    fn truncated_responses_never_panic() {
        let message = RangeResponse {
            header: header(),
            kvs: vec![key_value("a", 5)],
            ..Default::default()
        };
        let complete = message.encode_to_vec();
        for end in 0..complete.len() {
            let _ = range_page(&complete[..end]);
            let _ = watch_batch(&complete[..end]);
        }
        assert!(range_page(&complete[..complete.len() - 1]).is_err());
        assert!(range_page(&[0x12, 0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
        assert!(range_page(&[0x07]).is_err());
    }
}
