//! Deletes of many keys as deletes of ranges, where the standby itself shows that it is the same.
//!
//! A prefix delete of a million keys is a small request at the home and a huge one as single
//! deletes. Between volleys the standby has what the home had before the revision; if as many keys
//! lie between the first and the last of a run of deletes as the run has, they are those. etcd
//! deletes a range in key order, as the run is. Invariant: a range never covers the guard, nor a
//! key that the revision does not delete, nor one that it puts.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{Cluster, WriteOp},
};
use meridian_keyspace::KeyRange;

use crate::reserved::GUARD;

/// Deletes that are not worth a question.
const RUN_MIN: usize = 16;

/// Questions for one revision.
const COUNTS_MAX: usize = 512;

/// The same operations with deletes gathered where that can be shown; the standby must be at the
/// revision before them, with nothing under way to it.
pub(super) async fn coalesce(standby: &Cluster, ops: &[WriteOp]) -> Result<Vec<WriteOp>, CallError> {
    let puts = puts(ops);
    let mut gathered = Vec::new();
    let mut counts = COUNTS_MAX;
    let mut rest = ops;
    while !rest.is_empty() {
        let run = run(rest);
        if run == 0 {
            gathered.push(rest[0].clone());
            rest = &rest[1..];
            continue;
        }
        gather(standby, (&rest[..run], &puts), &mut counts, &mut gathered).await?;
        rest = &rest[run..];
    }
    Ok(gathered)
}

/// The keys that are put: etcd refuses a transaction that also deletes a range over one.
fn puts(ops: &[WriteOp]) -> BTreeSet<&Bytes> {
    let put = ops.iter().filter(|op| matches!(op, WriteOp::Put { .. }));
    put.map(WriteOp::key).collect()
}

fn covers(puts: &BTreeSet<&Bytes>, (key, end): &(Bytes, Bytes)) -> bool {
    puts.range::<&Bytes, _>(key..end).next().is_some()
}

/// How many deletes of ascending keys stand at the front, up to where the guard would lie between.
fn run(ops: &[WriteOp]) -> usize {
    let keys = ops.iter().map_while(|op| match op {
        WriteOp::Delete { key } => Some(key),
        WriteOp::Put { .. } | WriteOp::DeleteRange { .. } => None,
    });
    let mut before: Option<&Bytes> = None;
    let mut count = 0;
    for key in keys {
        if let Some(before) = before {
            let passes_guard = before.as_ref() <= GUARD && GUARD <= key.as_ref();
            if before >= key || passes_guard {
                break;
            }
        }
        before = Some(key);
        count += 1;
    }
    count
}

/// Gathers one run, in halves where the whole cannot be shown.
async fn gather(
    standby: &Cluster,
    (run, puts): (&[WriteOp], &BTreeSet<&Bytes>),
    counts: &mut usize,
    gathered: &mut Vec<WriteOp>,
) -> Result<(), CallError> {
    let mut parts = vec![run];
    while let Some(part) = parts.pop() {
        if part.len() < RUN_MIN || *counts == 0 {
            gathered.extend_from_slice(part);
            continue;
        }
        let (key, end) = bounds(part);
        if covers(puts, &(key.clone(), end.clone())) {
            let (left, right) = part.split_at(part.len() / 2);
            parts.extend([right, left]);
            continue;
        }
        *counts -= 1;
        let range = KeyRange::from_wire(&key, &end);
        if standby.count(&range, None).await? == part.len() as i64 {
            gathered.push(WriteOp::DeleteRange { key, end });
        } else {
            let (left, right) = part.split_at(part.len() / 2);
            parts.extend([right, left]);
        }
    }
    Ok(())
}

/// From the first key to just behind the last.
fn bounds(run: &[WriteOp]) -> (Bytes, Bytes) {
    let first = run.first().expect("a run has operations").key().clone();
    let last = run.last().expect("a run has operations").key();
    let mut end = Vec::with_capacity(last.len() + 1);
    end.extend_from_slice(last);
    end.push(0);
    (first, end.into())
}

#[cfg(test)]
mod tests;
