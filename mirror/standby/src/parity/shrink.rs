//! Finds a small transaction for a revision that is too large to replay key by key (decision 0008).
//!
//! The log lists every key and value that a revision has changed. But the request that caused it can be short: a range delete can
//! remove many long keys, and a put with `ignore_value` can rewrite a large value. The standby holds the state on which that
//! request ran, so the same shortcuts work there:
//!
//! - Deletes of consecutive keys become one range delete with the shortest possible bounds.
//! - A put that keeps a key's value or lease omits it.
//!
//! Each operation of the original request maps to at most one operation here, of at most the same size. The result must create
//! exactly the same records in the same order, or the standby would differ from the home.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{Cluster, WriteOp},
};
use meridian_keyspace::{Commit, KeyRange, Record};

use crate::reserved::GUARD;

/// The end of a range that has no upper bound.
pub(super) const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// A scan skips ahead to a prefix of a key of at most this length. Each byte can cost one count request.
const SKIP_PREFIX_BYTES: usize = 64;

/// What the standby holds around the keys of a commit, while that commit is applied.
#[derive(Default)]
struct Surroundings<'a> {
    /// The existing keys that belong to the commit, and their neighbours. The set may also contain a lower bound in place of a
    /// neighbour that was not read.
    live: BTreeSet<Bytes>,
    /// The keys that are still to be put. etcd rejects a transaction that has a bounded delete over one of them.
    pending: BTreeSet<&'a [u8]>,
    /// For each key that the commit puts, whether the put keeps the key's value and whether it keeps the key's lease.
    keeps: HashMap<&'a [u8], (bool, bool)>,
}

/// Returns operations that create the same records as `commit` in the same order, without writing the guard (the key that orders
/// mirrored transactions).
pub(super) async fn shrink(commit: &Commit, standby: &Cluster) -> Result<Vec<WriteOp>, CallError> {
    let mut state = Surroundings::read(commit, standby).await?;
    let records = commit.records.iter().filter(|record| record.key() != GUARD);
    let mut records = records.peekable();
    let mut ops = Vec::new();
    while let Some(record) = records.next() {
        if !record.is_tombstone() {
            ops.push(state.put(record));
            continue;
        }
        let mut run = vec![record.key()];
        while let Some(next) = records.next_if(|next| {
            next.is_tombstone() && state.live_after(run[run.len() - 1]) == Some(next.key())
        }) {
            run.push(next.key());
        }
        state.delete(&run, &mut ops);
    }
    Ok(ops)
}

impl<'a> Surroundings<'a> {
    /// Scans the standby at the previous revision, and skips the stretches that the commit does not touch.
    async fn read(commit: &'a Commit, standby: &Cluster) -> Result<Self, CallError> {
        let mut state = Self::default();
        let at = commit.revision.previous();
        // Each key of the commit, and the record that puts it.
        let mut touched = BTreeMap::from([(GUARD, None)]);
        for record in &commit.records {
            let put = touched.entry(record.key()).or_default();
            if !record.is_tombstone() {
                *put = Some(record);
                state.pending.insert(record.key());
            }
        }
        let next_touched = |from: &[u8]| {
            let mut rest = touched.range::<[u8], _>((Included(from), Unbounded));
            rest.next().map(|(key, put)| (*key, *put))
        };
        let mut scan = standby.scan(&KeyRange::all(), at);
        let mut last = Bytes::new();
        let mut may_skip = true;
        while let Some((next, _)) = next_touched(&last) {
            let start = &next[..next.len().min(SKIP_PREFIX_BYTES)];
            if may_skip && *start > *last {
                // Skip ahead to `start`. Instead of reading the key before it, use the longest prefix of `start` that has a key
                // below `start` as the lower neighbour.
                let prefixes = (1..start.len()).rev().map(|len| &start[..len]);
                for prefix in prefixes.take_while(|prefix| **prefix > *last) {
                    let below = KeyRange::from_wire(prefix, start);
                    if standby.count(&below, Some(at)).await? > 0 {
                        state.live.insert(Bytes::copy_from_slice(prefix));
                        break;
                    }
                }
                scan = standby.scan(&KeyRange::from_wire(start, &[0]), at);
            }
            let Some(page) = scan.next_page().await? else {
                break;
            };
            may_skip = true;
            for stored in &page {
                let key = Bytes::copy_from_slice(stored.key());
                if next_touched(&last).is_some_and(|(next, _)| *next <= *key) {
                    state.live.extend([last, key.clone()]);
                    may_skip = false;
                }
                if let Some(Some(put)) = touched.get(stored.key()) {
                    let old = stored.fields();
                    let new = put.fields();
                    // Version 1 means that the commit has deleted the stored key first.
                    let keeps_value =
                        new.version > 1 && !new.value.is_empty() && new.value == old.value;
                    let keeps_lease =
                        new.version > 1 && !new.lease.is_none() && new.lease == old.lease;
                    state.keeps.insert(put.key(), (keeps_value, keeps_lease));
                }
                last = key;
            }
        }
        state.live.insert(last);
        state.live.remove(GUARD);
        state.pending.insert(GUARD);
        Ok(state)
    }

    fn live_after(&self, key: &[u8]) -> Option<&[u8]> {
        let mut rest = self.live.range::<[u8], _>((Excluded(key), Unbounded));
        rest.next().map(|key| &**key)
    }

    fn put(&mut self, record: &Record) -> WriteOp {
        let key = Bytes::copy_from_slice(record.key());
        let fields = record.fields();
        let (keeps_value, keeps_lease) = self.keeps.remove(record.key()).unwrap_or_default();
        self.pending.remove(record.key());
        self.live.insert(key.clone());
        WriteOp::Update {
            key,
            value: if keeps_value {
                None
            } else {
                Some(Bytes::copy_from_slice(fields.value))
            },
            lease: if keeps_lease {
                None
            } else {
                Some(fields.lease)
            },
        }
    }

    /// Appends to `ops` the shortest deletes that remove `run`, a list of consecutive existing keys.
    fn delete(&mut self, run: &[&[u8]], ops: &mut Vec<WriteOp>) {
        for key in run {
            self.live.remove(*key);
        }
        let mut below = self.live.range::<[u8], _>((Unbounded, Excluded(run[0])));
        let low = below.next_back().map_or(&[][..], |key| key);
        let Some(high) = self.live_after(run[0]) else {
            let key = separator(low, run[0]);
            return ops.push(if self.pending.contains(run[0]) {
                WriteOp::DeleteRange {
                    key,
                    end: UNBOUNDED,
                }
            } else {
                shortest_delete(run, key, UNBOUNDED)
            });
        };
        let pending = |low: &[u8], high: &[u8]| {
            let between = self
                .pending
                .range::<[u8], _>((Excluded(low), Excluded(high)));
            between.copied()
        };
        for part in run.chunk_by(|a, b| pending(a, b).next().is_none()) {
            let first = part[0];
            let last = part[part.len() - 1];
            let key = separator(pending(low, first).next_back().unwrap_or(low), first);
            let end = separator(last, pending(last, high).next().unwrap_or(high));
            ops.push(shortest_delete(part, key, end));
        }
    }
}

fn shortest_delete(keys: &[&[u8]], key: Bytes, end: Bytes) -> WriteOp {
    match keys {
        // A range also needs a tag and a length for its end.
        [only] if only.len() <= key.len() + end.len() + 2 => WriteOp::Delete {
            key: Bytes::copy_from_slice(only),
        },
        _ => WriteOp::DeleteRange { key, end },
    }
}

/// Returns the shortest key that is above `low` and not above `high`.
fn separator(low: &[u8], high: &[u8]) -> Bytes {
    let common = low.iter().zip(high).take_while(|(a, b)| a == b).count();
    Bytes::copy_from_slice(&high[..=common])
}
