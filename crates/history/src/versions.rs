//! Former values that a protocol keeps in keys of their own, so that they survive etcd's compaction.
//!
//! 1. The transaction that replaces or deletes a value also writes a copy of it ([`Versions::copy`]). The copy's
//!    `mod_revision` is therefore the revision at which the value has ended.
//! 2. A background task deletes the copies that exceed the bounds ([`Versions::excess`]).
//! 3. `history` and `undo` read the copies for the revisions that no other source has (`timelines`).
//!
//! A copy must never make a write fail, so a write goes ahead without its copy if there is no room for both.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, record::Fields};
use meridian_runtime::{audit::AUTHOR, unix_time};
use serde::{Deserialize, Serialize};

use crate::past::Stamp;

/// Separates a name from the revision in a copy's key. Names must not contain it.
const SEPARATOR: u8 = b'#';

/// etcd's default limit on a request. A transaction with a larger pair of values would be sent in vain.
const PAIR_BYTES_MAX: usize = 1536 << 10;

const COPIES_PER_NAME_MAX: usize = 100;

/// The bound on all copies together, which every replica holds in memory.
const TOTAL_BYTES_MAX: usize = 64 << 20;

/// Each copy counts as this much larger, which limits their number to 32,768.
const COPY_OVERHEAD_BYTES: usize = 2 << 10;

/// Where a protocol keeps its values and their copies.
#[derive(Clone, Copy, Debug)]
pub struct Versions {
    /// The key of a current value is this prefix and its name.
    pub values: &'static [u8],
    /// The key of a copy is this prefix, the name, `#`, and the revision that has written the value.
    pub copies: &'static [u8],
}

/// A stored value that a write is about to replace or delete.
#[derive(Clone, Copy, Debug)]
pub struct Former<'a> {
    /// The value of its etcd key.
    pub value: &'a [u8],
    /// The key's `create_revision`.
    pub created: Revision,
    /// The key's `mod_revision`.
    pub written: Revision,
}

/// The line of JSON that precedes the value in a copy.
#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(rename = "created")]
    created: i64,
    #[serde(rename = "written")]
    written: i64,
    #[serde(rename = "is_deleted")]
    is_deleted: bool,
    /// The time and author of the write that has ended the value.
    #[serde(rename = "ended")]
    ended: Stamp,
}

impl Versions {
    /// Returns the key and value to put in the transaction that gives `key` the value `new`, or deletes it. That
    /// transaction must be guarded by `former.written`. Returns `None` if both values do not fit into one request.
    pub fn copy(
        &self,
        key: &[u8],
        former: Former<'_>,
        new: Option<&[u8]>,
    ) -> Option<(Vec<u8>, Vec<u8>)> {
        let name = key.strip_prefix(self.values)?;
        if former.value.len() + new.map_or(0, <[u8]>::len) > PAIR_BYTES_MAX {
            return None;
        }
        let author = AUTHOR.try_with(|author| author.as_deref().cloned());
        let header = Header {
            created: former.created.get(),
            written: former.written.get(),
            is_deleted: new.is_none(),
            ended: Stamp {
                time_ms: Some(unix_time().as_millis() as u64),
                author: author.ok().flatten(),
                write: None,
            },
        };
        // The leading zeros sort the copies of a name by their age.
        let revision = format!("{:020}", header.written);
        let header = serde_json::to_vec(&header).expect("a header has only strings and numbers");
        Some((
            [self.copies, name, &[SEPARATOR], revision.as_bytes()].concat(),
            [&header[..], b"\n", former.value].concat(),
        ))
    }

    /// Returns the keys of the copies of one name, or of all names with a prefix.
    pub(crate) fn range(&self, name: &[u8], is_prefix: bool) -> KeyRange {
        let mut prefix = [self.copies, name].concat();
        if !is_prefix {
            prefix.push(SEPARATOR);
        }
        KeyRange::prefix(&prefix)
    }

    /// Returns the copies to delete, given all copies in key order.
    ///
    /// A name keeps its newest copies. If all together are too large, the top folder that has the most loses its oldest
    /// copy, so that the writers of one folder cannot erase the past of the others.
    pub fn excess<'a>(&self, copies: &'a [Record]) -> Vec<&'a Record> {
        let mut excess = Vec::new();
        let mut folders = BTreeMap::<&[u8], Vec<&Record>>::new();
        for of_name in copies.chunk_by(|a, b| self.name(a) == self.name(b)) {
            let (older, newest) =
                of_name.split_at(of_name.len().saturating_sub(COPIES_PER_NAME_MAX));
            excess.extend(older);
            let mut path = self.name(&of_name[0]).split(|byte| *byte == b'/');
            let folder = path.next().unwrap_or_default();
            folders.entry(folder).or_default().extend(newest);
        }

        let size = |copy: &Record| copy.encoded().len() + COPY_OVERHEAD_BYTES;
        let mut folders: Vec<_> = folders.into_values().collect();
        let mut by_size = BinaryHeap::new();
        let mut total_bytes = 0;
        for (index, folder) in folders.iter_mut().enumerate() {
            folder.sort_by_key(|copy| Reverse(copy.mod_revision()));
            let bytes: usize = folder.iter().copied().map(size).sum();
            by_size.push((bytes, index));
            total_bytes += bytes;
        }
        while total_bytes > TOTAL_BYTES_MAX
            && let Some((bytes, index)) = by_size.pop()
            && let Some(oldest) = folders[index].pop()
        {
            excess.push(oldest);
            by_size.push((bytes - size(oldest), index));
            total_bytes -= size(oldest);
        }
        excess
    }

    fn name<'a>(&self, copy: &'a Record) -> &'a [u8] {
        let rest = copy.key().strip_prefix(self.copies).unwrap_or_default();
        let mut parts = rest.split(|byte| *byte == SEPARATOR);
        parts.next().unwrap_or_default()
    }

    /// Returns the record that a copy was made from, and how that ended. Returns `None` if the copy is malformed.
    pub(crate) fn restore(&self, copy: &Record) -> Option<(Record, End)> {
        let mut parts = copy.fields().value.splitn(2, |byte| *byte == b'\n');
        let header: Header = serde_json::from_slice(parts.next()?).ok()?;
        if !(1..=header.written).contains(&header.created) {
            return None;
        }
        let record = Record::new(Fields {
            key: &[self.values, self.name(copy)].concat(),
            value: parts.next()?,
            create_revision: Revision::new(header.created),
            mod_revision: Revision::new(header.written),
            // A copy does not store the number of writes, and no space reads it.
            version: 1,
            lease: LeaseId::NONE,
        });
        let end = End {
            revision: copy.mod_revision(),
            is_deletion: header.is_deleted,
            stamp: header.ended,
        };
        Some((record, end))
    }
}

/// The write that has replaced or deleted a value.
pub(crate) struct End {
    pub(crate) revision: Revision,
    pub(crate) is_deletion: bool,
    pub(crate) stamp: Stamp,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const VERSIONS: Versions = Versions {
        values: b"value/",
        copies: b"copy/",
    };

    /// Returns the copy that the revision `ended` writes. `revisions` are the value's creation, its write and `ended`.
    pub(crate) fn copy_of(
        name: &str,
        value: &[u8],
        revisions: [i64; 3],
        new: Option<&[u8]>,
    ) -> Record {
        let [created, written, ended] = revisions.map(Revision::new);
        let former = Former {
            value,
            created,
            written,
        };
        let key = format!("value/{name}");
        let (key, value) = VERSIONS.copy(key.as_bytes(), former, new).unwrap();
        Record::new(Fields {
            key: &key,
            value: &value,
            create_revision: ended,
            mod_revision: ended,
            version: 1,
            lease: LeaseId::NONE,
        })
    }

    #[test]
    fn flood_in_one_folder_stays_within_the_bounds_and_spares_the_others() {
        let mut copies = vec![copy_of("quiet/a", b"x", [2, 2, 3], None)];
        for written in 10..10 + COPIES_PER_NAME_MAX as i64 + 5 {
            let revisions = [10, written, written + 1];
            copies.push(copy_of("quiet/busy", b"x", revisions, Some(b"")));
        }
        let large = vec![0; 1 << 20];
        for written in 1000..1080 {
            let name = format!("flood/{written}");
            copies.push(copy_of(
                &name,
                &large,
                [written, written, written + 1],
                None,
            ));
        }
        copies.sort_by(|a, b| a.key().cmp(b.key()));

        let excess = VERSIONS.excess(&copies);
        let mut ended: Vec<_> = excess
            .iter()
            .map(|copy| copy.mod_revision().get())
            .collect();
        ended.sort_unstable();
        // 63 large copies fit beside the small ones.
        assert_eq!(ended, (11..=15).chain(1001..=1017).collect::<Vec<_>>());
    }
}
