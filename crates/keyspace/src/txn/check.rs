//! Validates a transaction as etcd does, in about linear time.

use std::collections::{BTreeMap, HashSet};

use super::types::{DeleteOp, InvalidTxn, Op, PutOp, Txn};
use crate::{KeyRange, KeySpan, SpanEnd};

/// etcd's default for `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;

/// Validates a transaction and returns the error that etcd would report first.
///
/// At each nesting level, the longest of `compare`, `success` and `failure` counts against `max_ops`.
pub fn check(txn: &Txn, max_ops: usize) -> Result<(), InvalidTxn> {
    check_ops(txn, max_ops)?;
    // These checks run second, so that `max_ops` limits their cost.
    check_writes(&txn.success)?;
    check_writes(&txn.failure)?;
    Ok(())
}

fn check_ops(txn: &Txn, max_ops: usize) -> Result<(), InvalidTxn> {
    let ops = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    let left = max_ops.checked_sub(ops).ok_or(InvalidTxn::TooManyOps)?;
    txn.compare
        .iter()
        .try_for_each(|compare| check_range(&compare.range))?;
    txn.success
        .iter()
        .chain(&txn.failure)
        .try_for_each(|op| match op {
            Op::Range(op) => check_range(&op.range),
            Op::Put(op) => check_put(op),
            Op::Delete(op) => check_range(&op.range),
            Op::Txn(txn) => check_ops(txn, left),
            Op::Invalid(invalid) => Err(*invalid),
        })
}

fn check_range(range: &KeyRange) -> Result<(), InvalidTxn> {
    if range.span().start.is_empty() {
        Err(InvalidTxn::EmptyKey)
    } else {
        Ok(())
    }
}

fn check_put(op: &PutOp) -> Result<(), InvalidTxn> {
    if op.key.is_empty() {
        Err(InvalidTxn::EmptyKey)
    } else if op.ignore_value && !op.value.is_empty() {
        Err(InvalidTxn::ValueProvided)
    } else if op.ignore_lease && !op.lease.is_none() {
        Err(InvalidTxn::LeaseProvided)
    } else {
        Ok(())
    }
}

/// The keys that a list of operations may write.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Deletes<'a>,
}

impl<'a> Writes<'a> {
    fn check(&self, key: &[u8]) -> Result<(), InvalidTxn> {
        if self.puts.contains(key) || self.deletes.contains(key) {
            Err(InvalidTxn::DuplicateKey)
        } else {
            Ok(())
        }
    }

    /// Adds a nested transaction. Its two branches may put the same key. Its deletes are not
    /// checked against earlier puts, because etcd allows that combination.
    fn add_nested(&mut self, success: Self, failure: Self) -> Result<(), InvalidTxn> {
        success
            .puts
            .iter()
            .chain(&failure.puts)
            .try_for_each(|key| self.check(key))?;
        for writes in [success, failure] {
            self.puts.extend(writes.puts);
            self.deletes.extend(writes.deletes);
        }
        Ok(())
    }
}

/// Rejects duplicate writes in etcd's order: deletes, then nested transactions, then puts.
fn check_writes(ops: &[Op]) -> Result<Writes<'_>, InvalidTxn> {
    let mut writes = Writes::default();
    for op in ops {
        if let Op::Delete(DeleteOp { range, prev_kv: _ }) = op {
            writes.deletes.add(range.span());
        }
    }
    for op in ops {
        if let Op::Txn(txn) = op {
            writes.add_nested(check_writes(&txn.success)?, check_writes(&txn.failure)?)?;
        }
    }
    for op in ops {
        if let Op::Put(put) = op {
            writes.check(&put.key)?;
            writes.puts.insert(&put.key);
        }
    }
    Ok(writes)
}

#[derive(Default)]
struct Deletes<'a> {
    keys: HashSet<&'a [u8]>,
    /// Maps the start of each range to its end. The ranges are disjoint.
    ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Deletes<'a> {
    fn add(&mut self, span: KeySpan<'a>) {
        match span.end {
            SpanEnd::Single => {
                self.keys.insert(span.start);
            }
            SpanEnd::Before(end) => self.add_range(span.start, end),
            // In this check, etcd treats `range_end = "\0"` as a literal key, so the range is empty. A
            // transaction may therefore delete all keys from some key on, and put one of them.
            SpanEnd::Unbounded => {}
        }
    }

    fn add_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if start >= end {
            return;
        }
        // Merge all overlapping and adjacent ranges.
        while let Some((other, until)) =
            self.ranges.range(..=end).next_back().map(|(k, v)| (*k, *v))
        {
            if until < start {
                break;
            }
            self.ranges.remove(other);
            (start, end) = (start.min(other), end.max(until));
        }
        self.ranges.insert(start, end);
    }

    fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        for (start, end) in other.ranges {
            self.add_range(start, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let before = self.ranges.range(..=key).next_back();
        self.keys.contains(key) || before.is_some_and(|(_, end)| key < *end)
    }
}
