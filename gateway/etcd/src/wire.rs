//! Encodes responses as gRPC frames.
//!
//! Range and watch responses are encoded by hand: the replica stores each record as an encoded
//! `KeyValue`, which only needs to be copied. The output is identical to prost's.

use bytes::{Buf, BufMut, Bytes};
use meridian_home::ResponseHeader;
use meridian_keyspace::{Event, RangeSummary, Record};
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

/// Length of gRPC's message prefix: a flag byte and a 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Space for the prefix and the longest header: its tag, its length and four tagged varints.
const HEADROOM_BYTES: usize = PREFIX_BYTES + 2 + 4 * (1 + 10);

/// Length of a field whose value is 1 or `true`.
const FLAG_BYTES: usize = 2;

// Protobuf tags, named after their message and field.
const HEADER: u8 = 0x0a;
const RANGE_KVS: u8 = 0x12;
const RANGE_MORE: u8 = 0x18;
const RANGE_COUNT: u8 = 0x20;
const RANGE_STREAM_RESPONSE: u8 = 0x0a;
const KV_KEY: u8 = 0x0a;
const KV_CREATE_REVISION: u8 = 0x10;
const KV_MOD_REVISION: u8 = 0x18;
const KV_VERSION: u8 = 0x20;
const KV_LEASE: u8 = 0x30;
const WATCH_ID: u8 = 0x10;
const WATCH_FRAGMENT: u8 = 0x38;
const WATCH_EVENTS: u8 = 0x5a;
const EVENT_TYPE: u8 = 0x08;
const EVENT_KV: u8 = 0x12;
const EVENT_PREV_KV: u8 = 0x1a;

/// Builds a frame in one buffer. The header and the prefix are written last, in front of the body.
pub(crate) struct ResponseBuilder(Vec<u8>);

impl ResponseBuilder {
    pub(crate) fn with_capacity(body_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADROOM_BYTES + body_bytes);
        bytes.put_bytes(0, HEADROOM_BYTES);
        Self(bytes)
    }

    /// Starts with the encoded fields that follow the header.
    pub(crate) fn from_body(body: &[u8]) -> Self {
        let mut builder = Self::with_capacity(body.len());
        builder.0.extend_from_slice(body);
        builder
    }

    /// Starts with the body of a `RangeResponse` for a single key.
    pub(crate) fn point(record: Option<&Record>) -> Self {
        let Some(record) = record else {
            return Self::with_capacity(0);
        };
        // Reserve the exact size: converting a buffer that has spare capacity costs a second allocation.
        let mut builder = Self::with_capacity(slice_bytes(record.encoded().len()) + FLAG_BYTES);
        put_slice(&mut builder.0, RANGE_KVS, record.encoded());
        put_number(&mut builder.0, RANGE_COUNT, 1);
        builder
    }

    pub(crate) fn body(&self) -> &[u8] {
        &self.0[HEADROOM_BYTES..]
    }

    /// Adds a record to a `RangeResponse`.
    pub(crate) fn put_record(&mut self, record: &Record, keys_only: bool) {
        if keys_only {
            put_without_value(&mut self.0, record)
        } else {
            put_slice(&mut self.0, RANGE_KVS, record.encoded())
        }
    }

    pub(crate) fn finish_range(
        mut self,
        mut header: ResponseHeader,
        summary: &RangeSummary,
    ) -> Bytes {
        put_number(&mut self.0, RANGE_MORE, summary.more.into());
        put_number(&mut self.0, RANGE_COUNT, summary.count as u64);
        header.revision = summary.current;
        self.finish(&header)
    }

    pub(crate) fn finish(mut self, header: &ResponseHeader) -> Bytes {
        let header = EncodedHeader::new(header);
        let start = HEADROOM_BYTES - header.len;
        self.0[start..HEADROOM_BYTES].copy_from_slice(header.as_slice());
        write_prefix(&mut self.0[start - PREFIX_BYTES..]);
        let mut frame = Bytes::from(self.0);
        frame.advance(start - PREFIX_BYTES);
        frame
    }
}

/// The `header` field of a response, including its tag and length.
pub(crate) struct EncodedHeader {
    bytes: [u8; HEADROOM_BYTES],
    len: usize,
}

impl EncodedHeader {
    pub(crate) fn new(header: &ResponseHeader) -> Self {
        let mut bytes = [0; HEADROOM_BYTES];
        let mut rest = &mut bytes[2..];
        put_number(&mut rest, 0x08, header.cluster_id);
        put_number(&mut rest, 0x10, header.member_id);
        put_number(&mut rest, 0x18, header.revision.get() as u64);
        put_number(&mut rest, 0x20, header.raft_term);
        let len = HEADROOM_BYTES - rest.len();
        (bytes[0], bytes[1]) = (HEADER, (len - 2) as u8);
        Self { bytes, len }
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Encodes events as `WatchResponse` frames for one watcher.
pub(crate) struct EventEncoder<'a> {
    pub(crate) header: &'a EncodedHeader,
    pub(crate) watch_id: i64,
    pub(crate) prev_kv: bool,
}

impl EventEncoder<'_> {
    /// Appends one frame, or none if there are no events. Returns the number of events.
    pub(crate) fn put<'e>(
        &self,
        out: &mut Vec<u8>,
        events: impl Iterator<Item = &'e Event>,
        is_fragment: bool,
    ) -> usize {
        let start = out.len();
        let mut count = 0;
        put_frame(out, |out| {
            out.extend_from_slice(self.header.as_slice());
            put_number(out, WATCH_ID, self.watch_id as u64);
            put_number(out, WATCH_FRAGMENT, is_fragment.into());
            for event in events {
                self.put_event(out, event);
                count += 1;
            }
        });
        if count == 0 {
            out.truncate(start);
        }
        count
    }

    /// Like [`Self::put`], but each frame has less than `limit` bytes or only one event.
    pub(crate) fn put_split(&self, out: &mut Vec<u8>, events: &[&Event], limit: usize) -> usize {
        let fixed = self.header.len + number_bytes(self.watch_id as u64);
        let fitting = |events: &[&Event], mut bytes: usize| {
            let overflow = events.iter().position(|event| {
                bytes += slice_bytes(self.event_bytes(event));
                bytes >= limit
            });
            overflow.map_or(events.len(), |count| count.max(1))
        };
        if fitting(events, fixed) == events.len() {
            return self.put(out, events.iter().copied(), false);
        }
        let mut rest = events;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(fitting(rest, fixed + FLAG_BYTES));
            self.put(out, now.iter().copied(), !later.is_empty());
            rest = later;
        }
        events.len()
    }

    fn event_bytes(&self, event: &Event) -> usize {
        let previous = if self.prev_kv {
            event.previous.as_ref()
        } else {
            None
        };
        usize::from(event.record.is_tombstone()) * FLAG_BYTES
            + slice_bytes(event.record.encoded().len())
            + previous.map_or(0, |record| slice_bytes(record.encoded().len()))
    }

    fn put_event(&self, out: &mut Vec<u8>, event: &Event) {
        out.push(WATCH_EVENTS);
        encode_varint(self.event_bytes(event) as u64, out);
        put_number(out, EVENT_TYPE, event.record.is_tombstone().into());
        put_slice(out, EVENT_KV, event.record.encoded());
        if self.prev_kv
            && let Some(record) = &event.previous
        {
            put_slice(out, EVENT_PREV_KV, record.encoded());
        }
    }
}

pub(crate) fn frame(message: &impl Message) -> Bytes {
    new_frame(message.encoded_len(), |out| message.encode_raw(out))
}

pub(crate) fn frame_bytes(message: &[u8]) -> Bytes {
    new_frame(message.len(), |out| out.extend_from_slice(message))
}

/// Frames a response whose own `header` field is unset.
pub(crate) fn frame_with_header(header: &ResponseHeader, message: &impl Message) -> Bytes {
    let mut builder = ResponseBuilder::with_capacity(message.encoded_len());
    message.encode_raw(&mut builder.0);
    builder.finish(header)
}

/// Frames an encoded `RangeResponse` as a `RangeStreamResponse`.
pub(crate) fn frame_range_chunk(response: &[u8]) -> Bytes {
    let len = slice_bytes(response.len());
    new_frame(len, |out| put_slice(out, RANGE_STREAM_RESPONSE, response))
}

fn new_frame(len: usize, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + len);
    put_frame(&mut frame, write);
    frame.into()
}

/// Appends a frame with the message that `write` produces.
pub(crate) fn put_frame(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX_BYTES]);
    write(out);
    write_prefix(&mut out[start..]);
}

fn write_prefix(frame: &mut [u8]) {
    let len = u32::try_from(frame.len() - PREFIX_BYTES).expect("messages are smaller than 4 GiB");
    frame[1..PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
}

fn put_without_value(out: &mut Vec<u8>, record: &Record) {
    let fields = record.fields();
    let numbers = [
        (KV_CREATE_REVISION, fields.create_revision.get() as u64),
        (KV_MOD_REVISION, fields.mod_revision.get() as u64),
        (KV_VERSION, fields.version as u64),
        (KV_LEASE, fields.lease.get() as u64),
    ];
    let len: usize = numbers.iter().map(|(_, value)| number_bytes(*value)).sum();
    out.put_u8(RANGE_KVS);
    encode_varint((slice_bytes(fields.key.len()) + len) as u64, out);
    put_slice(out, KV_KEY, fields.key);
    for (tag, value) in numbers {
        put_number(out, tag, value);
    }
}

#[inline]
fn put_number(out: &mut impl BufMut, tag: u8, value: u64) {
    if value != 0 {
        out.put_u8(tag);
        encode_varint(value, out);
    }
}

fn put_slice(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    out.push(tag);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

fn number_bytes(value: u64) -> usize {
    match value {
        0 => 0,
        _ => 1 + encoded_len_varint(value),
    }
}

fn slice_bytes(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

#[cfg(test)]
mod tests {
    use meridian_etcd_api::{convert, etcdserverpb as pb};
    use meridian_keyspace::{LeaseId, Revision, record::Fields};
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn headers(revision: i64) -> (ResponseHeader, Option<pb::ResponseHeader>) {
        let cluster_id = u64::MAX;
        let member_id = 7;
        let raft_term = 300;
        let expected = pb::ResponseHeader {
            cluster_id,
            member_id,
            raft_term,
            revision,
        };
        let revision = Revision::new(revision);
        let header = ResponseHeader {
            cluster_id,
            member_id,
            raft_term,
            revision,
        };
        (header, Some(expected))
    }

    prop_compose! {
        fn record()(
            key in vec(any::<u8>(), 1..40),
            value in vec(any::<u8>(), 1..300),
            numbers in [1..i64::MAX, 1..i64::MAX, 1..1000, 0..3],
        ) -> Record {
            Record::new(Fields {
                key: &key,
                value: &value,
                create_revision: Revision::new(numbers[0]),
                mod_revision: Revision::new(numbers[1]),
                version: numbers[2],
                lease: LeaseId::new(numbers[3] << 40),
            })
        }
    }

    prop_compose! {
        fn event()(put in record(), previous in option::of(record()), deleted in any::<bool>()) -> Event {
            let record = if deleted { Record::tombstone(put.key(), put.mod_revision()) } else { put };
            Event { record, previous }
        }
    }

    proptest! {
        #[test]
        fn range_response_matches_prost(
            records in vec(record(), 0..8),
            keys_only: bool,
            more: bool,
            count in 0..i64::MAX,
            revision in 1..i64::MAX,
        ) {
            let mut builder = ResponseBuilder::with_capacity(0);
            records.iter().for_each(|record| builder.put_record(record, keys_only));
            let summary = RangeSummary { current: Revision::new(revision), count, more };
            let kvs = records.iter().map(|record| convert::key_value(record, keys_only)).collect();
            let expected = pb::RangeResponse { header: headers(revision).1, kvs, more, count };
            prop_assert_eq!(builder.finish_range(headers(1).0, &summary), frame(&expected));
        }

        #[test]
        fn point_response_matches_prost(record in option::of(record())) {
            let (ours, header) = headers(5);
            let kvs: Vec<_> = record.iter().map(|record| convert::key_value(record, false)).collect();
            let expected = pb::RangeResponse { header, count: kvs.len() as i64, kvs, more: false };
            prop_assert_eq!(ResponseBuilder::point(record.as_ref()).finish(&ours), frame(&expected));
        }

        #[test]
        fn watch_response_matches_prost(events in vec(event(), 0..6), watch_id: i64, prev_kv: bool) {
            let (ours, header) = headers(8);
            let mut out = b"earlier".to_vec();
            let encoder = EventEncoder { header: &EncodedHeader::new(&ours), watch_id, prev_kv };
            prop_assert_eq!(encoder.put(&mut out, events.iter(), false), events.len());
            let events = events.iter().map(|event| convert::event(event, prev_kv)).collect();
            let expected = pb::WatchResponse { header, watch_id, events, ..Default::default() };
            let expected = if expected.events.is_empty() { Bytes::new() } else { frame(&expected) };
            prop_assert_eq!(out.strip_prefix(b"earlier"), Some(&expected[..]));
        }

        #[test]
        fn fragments_contain_each_event_once(events in vec(event(), 1..30), limit in 200_usize..3000) {
            let (ours, header) = headers(8);
            let mut out = Vec::new();
            let mut received = Vec::new();
            let encoder = EventEncoder { header: &EncodedHeader::new(&ours), watch_id: 2, prev_kv: true };
            encoder.put_split(&mut out, &events.iter().collect::<Vec<_>>(), limit);
            let mut out = Bytes::from(out);
            while !out.is_empty() {
                let len = out.get_uint(PREFIX_BYTES) as usize;
                let response = pb::WatchResponse::decode(out.split_to(len)).unwrap();
                prop_assert_eq!((response.header, response.fragment), (header, !out.is_empty()));
                prop_assert!(len < limit || response.events.len() == 1);
                received.extend(response.events);
            }
            prop_assert!(events.iter().map(|event| convert::event(event, true)).eq(received));
        }
    }
}
