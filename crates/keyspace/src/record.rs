//! Records, and the commits that write them.
//!
//! A record is stored as an encoded `mvccpb.KeyValue` in canonical form: fields in number order,
//! zero fields omitted. Responses and watch events can therefore copy it without encoding. A
//! deletion is a *tombstone* with only a key and a `mod_revision`, as in etcd's delete events.

use std::fmt;

use triomphe::Arc;

use crate::{LeaseId, Revision, varint};

// The protobuf tags of `mvccpb.KeyValue`.
const TAG_KEY: u8 = 0x0a;
const TAG_CREATE: u8 = 0x10;
const TAG_MOD: u8 = 0x18;
const TAG_VERSION: u8 = 0x20;
const TAG_VALUE: u8 = 0x2a;
const TAG_LEASE: u8 = 0x30;

/// One version of one key. Cloning shares the bytes.
///
/// This `Arc` has no weak count. With one, a typical record would fall into the allocator's next
/// size class (decision 0004).
#[derive(Clone, PartialEq, Eq)]
pub struct Record(Arc<[u8]>);

/// The fields of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Fields<'a> {
    /// The key; never empty.
    pub key: &'a [u8],
    /// The value; empty in a tombstone.
    pub value: &'a [u8],
    /// Revision of the key's creation; zero in a tombstone.
    pub create_revision: Revision,
    /// Revision of this version.
    pub mod_revision: Revision,
    /// 1 at creation, one more with each put; zero in a tombstone.
    pub version: i64,
    /// The lease attached to the key.
    pub lease: LeaseId,
}

/// The bytes are not a valid `KeyValue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid KeyValue: {0}")]
pub struct RecordError(&'static str);

impl From<varint::Error> for RecordError {
    fn from(_: varint::Error) -> Self {
        Self("malformed number")
    }
}

impl Record {
    /// Encodes a record.
    pub fn new(fields: Fields<'_>) -> Self {
        let mut bytes = Vec::with_capacity(fields.key.len() + fields.value.len() + 48);
        put_bytes(&mut bytes, TAG_KEY, fields.key);
        put_int(&mut bytes, TAG_CREATE, fields.create_revision.get());
        put_int(&mut bytes, TAG_MOD, fields.mod_revision.get());
        put_int(&mut bytes, TAG_VERSION, fields.version);
        put_bytes(&mut bytes, TAG_VALUE, fields.value);
        put_int(&mut bytes, TAG_LEASE, fields.lease.get());
        Self(bytes.into())
    }

    /// Creates the tombstone that deletes `key` at `revision`.
    pub fn tombstone(key: &[u8], revision: Revision) -> Self {
        Self::new(Fields {
            key,
            mod_revision: revision,
            ..Fields::default()
        })
    }

    /// Parses a `KeyValue` with a non-empty key. Accepts any field order and drops unknown fields.
    pub fn from_encoded(bytes: &[u8]) -> Result<Self, RecordError> {
        let fields = parse(bytes)?;
        if fields.key.is_empty() {
            return Err(RecordError("empty key"));
        }
        Ok(Self::new(fields))
    }

    /// Returns the encoded `KeyValue`.
    pub fn encoded(&self) -> &[u8] {
        &self.0
    }

    /// Parses all fields, which takes tens of nanoseconds.
    pub fn fields(&self) -> Fields<'_> {
        parse(&self.0).expect("records are canonically encoded")
    }

    /// Returns the key without parsing the other fields.
    pub fn key(&self) -> &[u8] {
        let (len, at) = canonical_varint(&self.0, 1);
        &self.0[at..at + len as usize]
    }

    /// Returns the `mod_revision` without parsing the later fields.
    pub fn mod_revision(&self) -> Revision {
        let mut at = self.key_end();
        if self.0.get(at) == Some(&TAG_CREATE) {
            at = canonical_varint(&self.0, at + 1).1;
        }
        match self.0.get(at) {
            Some(&TAG_MOD) => Revision::new(canonical_varint(&self.0, at + 1).0 as i64),
            Some(_) | None => Revision::ZERO,
        }
    }

    /// Whether this record deletes its key.
    pub fn is_tombstone(&self) -> bool {
        // Only a tombstone has no create_revision, the field after the key.
        self.0.get(self.key_end()) != Some(&TAG_CREATE)
    }

    fn key_end(&self) -> usize {
        let (len, at) = canonical_varint(&self.0, 1);
        at + len as usize
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields().fmt(f)
    }
}

fn put_int(out: &mut Vec<u8>, tag: u8, value: i64) {
    if value != 0 {
        out.push(tag);
        varint::put(out, value as u64);
    }
}

fn put_bytes(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    if !value.is_empty() {
        out.push(tag);
        varint::put(out, value.len() as u64);
        out.extend_from_slice(value);
    }
}

/// One revision, as the log delivers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The revision, which is also the `mod_revision` of each record.
    pub revision: Revision,
    /// The records written, in operation order. Never empty.
    pub records: Vec<Record>,
}

impl From<&Change> for Commit {
    fn from(change: &Change) -> Self {
        Self {
            revision: change.revision,
            records: change
                .events
                .iter()
                .map(|event| event.record.clone())
                .collect(),
        }
    }
}

/// One revision, after the keyspace has applied it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision.
    pub revision: Revision,
    /// The events in operation order. Never empty.
    pub events: Box<[Event]>,
}

impl Change {
    /// Returns the encoded size of all records, including the replaced ones.
    pub fn bytes(&self) -> usize {
        self.events
            .iter()
            .map(|e| {
                e.record.encoded().len() + e.previous.as_ref().map_or(0, |p| p.encoded().len())
            })
            .sum()
    }
}

/// One put or delete within a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key's new record; a tombstone for a delete.
    pub record: Record,
    /// The record it replaced. `None` for a new key or a compacted revision.
    pub previous: Option<Record>,
}

/// Returns the varint at offset `at` of a record, and the offset after it.
#[inline]
fn canonical_varint(bytes: &[u8], at: usize) -> (u64, usize) {
    // Nearly all keys are shorter than 128 bytes.
    if let Some(byte @ ..0x80) = bytes.get(at) {
        return (u64::from(*byte), at + 1);
    }
    let mut rest = &bytes[at..];
    let value = varint::take(&mut rest).expect("records are canonically encoded");
    (value, bytes.len() - rest.len())
}

fn parse(mut bytes: &[u8]) -> Result<Fields<'_>, RecordError> {
    let mut fields = Fields::default();
    while !bytes.is_empty() {
        let tag = varint::take(&mut bytes)?;
        let (number, len) = match tag & 7 {
            0 => (varint::take(&mut bytes)?.cast_signed(), 0),
            1 => (0, 8),
            2 => (0, varint::take(&mut bytes)?),
            5 => (0, 4),
            _ => return Err(RecordError("unknown wire type")),
        };
        let payload = bytes.split_off(..usize::try_from(len).unwrap_or(usize::MAX));
        let payload = payload.ok_or(RecordError("truncated field"))?;
        match u8::try_from(tag) {
            Ok(TAG_KEY) => fields.key = payload,
            Ok(TAG_VALUE) => fields.value = payload,
            Ok(TAG_CREATE) => fields.create_revision = Revision::new(number),
            Ok(TAG_MOD) => fields.mod_revision = Revision::new(number),
            Ok(TAG_VERSION) => fields.version = number,
            Ok(TAG_LEASE) => fields.lease = LeaseId::new(number),
            _ => {}
        }
    }
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn full() -> Fields<'static> {
        Fields {
            key: b"key",
            value: b"value",
            create_revision: Revision::new(300),
            mod_revision: Revision::new(301),
            version: 2,
            lease: LeaseId::new(-1),
        }
    }

    #[test]
    fn encodes_fields_in_number_order() {
        let golden = [
            &b"\x0a\x03key\x10\xac\x02\x18\xad\x02\x20\x02\x2a\x05value\x30"[..],
            b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ]
        .concat();
        let record = Record::new(full());
        assert_eq!(record.encoded(), golden);
        assert_eq!(record.fields(), full());
        assert_eq!(record.mod_revision(), Revision::new(301));
        assert!(!record.is_tombstone());
    }

    #[test]
    fn tombstone_has_only_key_and_mod_revision() {
        let record = Record::tombstone(b"k", Revision::new(7));
        assert_eq!(record.encoded(), b"\x0a\x01k\x18\x07");
        assert!(record.is_tombstone());
        assert_eq!(record.mod_revision(), Revision::new(7));
        assert_eq!(record.fields().version, 0);
    }

    #[test]
    fn order_and_unknown_fields_do_not_matter() {
        // The value comes before the key, with unknown fields of each wire type in between.
        let bytes = b"\x2a\x05value\x50\x01\x59\0\0\0\0\0\0\0\0\x62\x01z\x6d\0\0\0\0\x18\xad\x02\x10\xac\x02\x0a\x03key\x20\x02";
        let record = Record::from_encoded(bytes).unwrap();
        assert_eq!(
            record,
            Record::new(Fields {
                lease: LeaseId::NONE,
                ..full()
            })
        );
    }

    #[test]
    fn malformed_input_is_rejected() {
        let check = |bytes: &[u8], reason| {
            assert_eq!(Record::from_encoded(bytes), Err(RecordError(reason)))
        };
        check(b"", "empty key");
        check(b"\x18\x01", "empty key");
        check(b"\x0a\x05abc", "truncated field");
        check(
            b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
            "truncated field",
        );
        check(b"\x0a\x01k\x18\x80", "malformed number");
        check(
            b"\x0a\x01k\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
            "malformed number",
        );
        check(b"\x0a\x01k\x5b", "unknown wire type");
        check(b"\x0a\x01k\x59\0", "truncated field");
    }

    proptest! {
        #[test]
        fn encoding_round_trips(
            key in prop::collection::vec(any::<u8>(), 1..200), value in prop::collection::vec(any::<u8>(), 0..300),
            create in 1..i64::MAX, modified in any::<i64>(), version in any::<i64>(), lease in any::<i64>(),
        ) {
            let fields = Fields {
                key: &key, value: &value, create_revision: Revision::new(create), mod_revision: Revision::new(modified),
                version, lease: LeaseId::new(lease),
            };
            let record = Record::new(fields);
            prop_assert_eq!(record.fields(), fields);
            prop_assert_eq!(record.key(), &key);
            prop_assert_eq!(record.mod_revision(), fields.mod_revision);
            prop_assert_eq!(Record::from_encoded(record.encoded()).unwrap(), record);
        }

        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(record) = Record::from_encoded(&bytes) {
                prop_assert_eq!(Record::from_encoded(record.encoded()).unwrap(), record);
            }
        }
    }
}
