//! Keys that one revision writes more than once, as far as etcd lets its clients.
//!
//! A nested Txn may delete what one before it has put: that is sent as it is. And a key that was deleted
//! may be put if the delete had no upper bound (`etcdctl del --from-key`), whose range etcd takes for
//! empty when it looks for contradictions: such a delete is sent as one without bound again. Invariant:
//! it deletes what the home's did, and of all else the guard alone, if that lies behind; the guard is
//! written anew by the same revision. What is put after it then stands one place later in the revision
//! than at the home, which etcd's HashKV tells until that key is written again. Pure.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use meridian_home::cluster::WriteOp;
use meridian_keyspace::Record;

use super::plan::op;

/// etcd's end of a range without bound.
const UNBOUNDED: &[u8] = &[0];

/// Whether a revision writes a key more than once.
pub(super) fn writes_again(records: &[Record]) -> bool {
    let mut seen = HashSet::new();
    records.len() > 1 && !records.iter().all(|record| seen.insert(record.key()))
}

/// The operations of such a revision.
pub(super) fn ops(records: &[Record]) -> Vec<WriteOp> {
    let puts = puts(records);
    let mut ops = Vec::with_capacity(records.len() + 1);
    let mut place = 0;
    while let Some(record) = records.get(place) {
        place += 1;
        if !is_put_later(&puts, place - 1, record) {
            ops.push(op(record));
            continue;
        }
        ops.push(WriteOp::DeleteRange {
            key: Bytes::copy_from_slice(record.key()),
            end: Bytes::from_static(UNBOUNDED),
        });
        // All keys behind it went with it, in their order.
        while let Some(next) = records.get(place)
            && next.is_tombstone()
            && next.key() > records[place - 1].key()
        {
            place += 1;
        }
    }
    ops
}

/// The first key from which on a revision deletes everything and then goes on to put some of it.
pub(super) fn emptied_from(records: &[Record]) -> Option<&[u8]> {
    if !writes_again(records) {
        return None;
    }
    let puts = puts(records);
    let places = records.iter().enumerate();
    let starts = places.filter(|(place, record)| is_put_later(&puts, *place, record));
    starts.map(|(_, record)| record.key()).min()
}

/// Where each key is put; etcd lets a Txn put it once.
fn puts(records: &[Record]) -> HashMap<&[u8], usize> {
    let places = records.iter().enumerate();
    let puts = places.filter(|(_, record)| !record.is_tombstone());
    puts.map(|(place, record)| (record.key(), place)).collect()
}

fn is_put_later(puts: &HashMap<&[u8], usize>, place: usize, record: &Record) -> bool {
    record.is_tombstone() && puts.get(record.key()).is_some_and(|put| *put > place)
}

#[cfg(test)]
mod tests;
