//! Distinguishes two histories that use the same revision numbers.
//!
//! A cluster restored from a backup keeps its cluster id and reuses revisions. A reader that
//! resumes the log therefore checks that its source still has the last write that it applied.

use crate::{KeySpan, Keyspace, RangeQuery, Record, Revision};

/// Longer keys are not fingerprinted, because a fingerprint must fit into a small message.
const KEY_BYTES_MAX: usize = 1024;

/// A digest of one key's record at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The revision at which to read the key.
    pub revision: Revision,
    /// The key.
    pub key: Vec<u8>,
    /// FNV-1a of the record's revisions, version and value. It detects accidents, not attacks.
    pub digest: u64,
}

impl Fingerprint {
    /// Whether `record` is usable: not a deletion, and its key is not too long.
    pub fn accepts(record: &Record) -> bool {
        !record.is_tombstone() && record.key().len() <= KEY_BYTES_MAX
    }

    /// The fingerprint of a record that is live at `revision`.
    pub fn new(revision: Revision, record: &Record) -> Self {
        Self {
            revision,
            key: record.key().to_vec(),
            digest: digest(record),
        }
    }

    /// Whether `found`, the result of reading the key at the revision, is the same record.
    pub fn matches(&self, found: Option<&Record>) -> bool {
        found.is_some_and(|record| digest(record) == self.digest)
    }

    /// Whether `keyspace` has the same record; `None` if it cannot read the revision.
    pub fn is_in(&self, keyspace: &Keyspace) -> Option<bool> {
        let query = RangeQuery {
            revision: Some(self.revision),
            ..RangeQuery::of(KeySpan::from_wire(&self.key, &[]))
        };
        let mut matches = false;
        let mut compare = |record: &Record| matches = self.matches(Some(record));
        keyspace.range(&query, &mut compare).ok()?;
        Some(matches)
    }
}

fn digest(record: &Record) -> u64 {
    let fields = record.fields();
    let numbers = [
        fields.create_revision.get(),
        fields.mod_revision.get(),
        fields.version,
    ];

    fnv1a(
        numbers
            .map(i64::to_le_bytes)
            .as_flattened()
            .iter()
            .chain(fields.value),
    )
}

/// Computes the 64-bit FNV-1a hash, which is the same in every process. It is not cryptographic.
pub fn fnv1a<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
