//! Changes the TTLs of leases in an etcd snapshot while the snapshot streams through, without storing it.
//!
//! A site's etcd holds leases with TTLs of decades. The hub uses this editor to give a client's backup the original TTLs. The
//! snapshot keeps its size, and gets a new checksum.
//!
//! The pages of a database file come in no useful order, so the editor cannot follow the tree and examines each page by itself. An
//! entry counts as a lease if its key equals the id in its value. Free pages with former leases are edited too, which does no harm.

use aws_lc_rs::digest::{self, SHA256};
use meridian_keyspace::LeaseId;

use super::{
    bolt::{self, DatabaseError, Element},
    snapshot::{LEASE_BUCKET, decode_lease},
};

/// The number of pages that are examined together.
///
/// If there are only a few leases, bbolt stores them inline in the root page, which can overflow into a second page. It needs no
/// third page, because bbolt leaves at most four entries unsplit, and an inline bucket takes at most a quarter of a page.
const WINDOW_PAGES: usize = 2;

// The bytes that begin the fields of `leasepb.Lease`. etcd writes them in this order.
const ID: u8 = 0x08;
const TTL: u8 = 0x10;
const REMAINING_TTL: u8 = 0x18;

/// The bit that is set in each byte of a Protobuf number except the last.
const CONTINUES: u8 = 0x80;

/// Edits one snapshot. It holds at most two pages between calls.
pub struct TtlEditor {
    page_bytes: Option<usize>,
    /// The bytes that were not returned yet. They begin with the page `next_id`.
    held: Vec<u8>,
    next_id: u64,
    received: digest::Context,
    returned: digest::Context,
}

impl Default for TtlEditor {
    fn default() -> Self {
        Self {
            page_bytes: None,
            held: Vec::new(),
            next_id: 0,
            received: digest::Context::new(&SHA256),
            returned: digest::Context::new(&SHA256),
        }
    }
}

impl TtlEditor {
    /// Takes the next bytes of the database, and returns the next edited bytes. With `is_last`, it returns all that remain.
    ///
    /// `new_ttl` gets a lease and its TTL in seconds, and returns the new TTL, or `None` to keep the old TTL. The old TTL also
    /// stays if the new TTL has a longer encoding. Fails if the bytes are not a database.
    pub fn edit(
        &mut self,
        bytes: &[u8],
        is_last: bool,
        new_ttl: impl Fn(LeaseId, i64) -> Option<i64>,
    ) -> Result<Vec<u8>, DatabaseError> {
        self.received.update(bytes);
        self.held.extend(bytes);
        if self.page_bytes.is_none() {
            self.page_bytes = bolt::page_bytes(&self.held)?;
        }
        let page_bytes = match self.page_bytes {
            Some(page_bytes) => page_bytes,
            None if is_last => return Err(DatabaseError::Invalid("it is too short")),
            None => return Ok(Vec::new()),
        };
        let window_bytes = WINDOW_PAGES * page_bytes;
        let needed = if is_last { 1 } else { window_bytes };
        let mut done = 0;
        while self.held.len() >= done + needed {
            let end = self.held.len().min(done + window_bytes);
            edit_page(&mut self.held[done..end], self.next_id, &new_ttl);
            done = end.min(done + page_bytes);
            self.next_id += 1;
        }
        let rest = self.held.split_off(done);
        let edited = std::mem::replace(&mut self.held, rest);
        self.returned.update(&edited);
        Ok(edited)
    }

    /// The number of bytes that were received, but not returned yet.
    pub fn held_bytes(&self) -> u64 {
        self.held.len() as u64
    }

    /// Takes the checksum that follows the database, and returns the checksum of the edited database. Fails if the original
    /// checksum is wrong, so that a damaged snapshot does not get a valid checksum.
    pub fn finish(self, checksum: &[u8]) -> Result<Vec<u8>, DatabaseError> {
        if self.received.finish().as_ref() != checksum {
            return Err(DatabaseError::Invalid("its checksum is wrong"));
        }
        Ok(self.returned.finish().as_ref().to_vec())
    }
}

fn edit_page(bytes: &mut [u8], id: u64, new_ttl: &impl Fn(LeaseId, i64) -> Option<i64>) {
    for Element { key, value, .. } in bolt::elements_of_leaf(bytes, id, LEASE_BUCKET) {
        if let Some((lease, ttl)) = decode_lease(&bytes[key], &bytes[value.clone()])
            && let Some(ttl) = new_ttl(lease, ttl)
        {
            set_ttl(&mut bytes[value], ttl);
        }
    }
}

/// Overwrites the TTL of an encoded lease. Also sets its remaining TTL to zero, which etcd reads as the full TTL. Each number keeps
/// its length in bytes, because Protobuf accepts leading zeros.
fn set_ttl(mut lease: &mut [u8], ttl: i64) {
    while let [field @ (ID | TTL | REMAINING_TTL), rest @ ..] = lease
        && let Some(last) = rest.iter().position(|byte| byte & CONTINUES == 0)
    {
        let number;
        (number, lease) = rest.split_at_mut(last + 1);
        let mut value = match *field {
            ID => continue,
            TTL => ttl.unsigned_abs(),
            _ => 0,
        };
        if prost::length_delimiter_len(value as usize) > number.len() {
            return;
        }
        for byte in &mut *number {
            *byte = value as u8 | CONTINUES;
            value >>= 7;
        }
        number[last] &= !CONTINUES;
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, io::Read, os::unix::fs::FileExt};

    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::{
        bootstrap::{
            bolt::{Database, Entry},
            snapshot::{for_each_lease, lease_entry},
        },
        leases::extension::{self, EXTENDED_MAX_S},
    };

    /// All fields of `leasepb.Lease`.
    #[derive(Clone, PartialEq, Message)]
    struct Checkpointed {
        #[prost(int64, tag = "1")]
        id: i64,
        #[prost(int64, tag = "2")]
        ttl: i64,
        #[prost(int64, tag = "3")]
        remaining_ttl: i64,
    }

    fn original(_: LeaseId, ttl: i64) -> Option<i64> {
        extension::original(ttl)
    }

    fn sha256(bytes: &[u8]) -> Vec<u8> {
        digest::digest(&SHA256, bytes).as_ref().to_vec()
    }

    fn database_with(leases: Vec<Entry>) -> Vec<u8> {
        let mut file = Database::temporary(50);
        let database = Database::open(&file).unwrap();
        database.put_bucket(LEASE_BUCKET, leases).unwrap();
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        bytes
    }

    fn edit_all(database: &[u8], part_bytes: usize) -> Result<Vec<u8>, DatabaseError> {
        let mut editor = TtlEditor::default();
        let mut edited = Vec::new();
        let mut parts = database.chunks(part_bytes).peekable();
        while let Some(part) = parts.next() {
            edited.extend(editor.edit(part, parts.peek().is_none(), original)?);
        }
        assert_eq!(editor.finish(&sha256(database))?, sha256(&edited));
        Ok(edited)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_lease_gets_its_ttl_however_the_file_is_split(
            leases in prop::collection::btree_map(1i64.., (0..30u32, any::<bool>()), 0..400),
            part_bytes in 7usize..20_000,
        ) {
            let mut entries = Vec::new();
            let mut expected = BTreeMap::new();
            for (id, (bits, is_extended)) in leases {
                let ttl = EXTENDED_MAX_S.min(1 << bits);
                let stored = if is_extended { extension::extend(ttl) } else { ttl };
                entries.push(lease_entry(LeaseId::new(id), stored));
                expected.insert(LeaseId::new(id), ttl);
            }
            let database = database_with(entries);
            let edited = edit_all(&database, part_bytes).unwrap();
            prop_assert_eq!(edited.len(), database.len());
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&edited, 0).unwrap();
            let mut actual = BTreeMap::new();
            let edited = Database::open(&file).unwrap();
            for_each_lease(&edited, |id, ttl| _ = actual.insert(id, ttl)).unwrap();
            prop_assert_eq!(actual, expected);
        }

        #[test]
        fn damaged_pages_cause_no_panic(damage in prop::collection::vec(any::<(usize, u8)>(), 1..200)) {
            let leases = (1..300).map(|id| lease_entry(LeaseId::new(id), extension::extend(id)));
            let mut database = database_with(leases.collect());
            for (at, byte) in damage {
                // The headers and the first elements matter most.
                let page = at % database.len() / 4096;
                database[page * 4096 + at % 61] = byte;
            }
            if let Ok(edited) = edit_all(&database, 32 << 10) {
                prop_assert_eq!(edited.len(), database.len());
            }
        }
    }

    #[test]
    fn remaining_ttl_of_a_checkpoint_is_dropped() {
        for ttl in [1, 200, 3_000_000, EXTENDED_MAX_S] {
            let stored = Checkpointed {
                id: 7,
                ttl: extension::extend(ttl),
                remaining_ttl: extension::extend(ttl) - 300,
            };
            let mut edited = stored.encode_to_vec();
            set_ttl(&mut edited, ttl);
            let expected = Checkpointed {
                id: 7,
                ttl,
                remaining_ttl: 0,
            };
            assert_eq!(Checkpointed::decode(&edited[..]), Ok(expected));
        }
    }

    #[test]
    fn damaged_snapshot_gets_no_checksum() {
        let database = database_with(Vec::new());
        let mut editor = TtlEditor::default();
        editor.edit(&database, true, original).unwrap();
        assert!(editor.finish(&sha256(&database[1..])).is_err());
    }
}
