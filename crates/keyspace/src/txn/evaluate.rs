//! Evaluates a transaction. Writes are staged, and applied only if it succeeds.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use super::types::{
    Compare, CompareResult, CompareTarget, DeleteOp, InvalidTxn, Op, OpResult, PutOp, RangeOp, Txn,
    TxnError, TxnResult,
};
use crate::{
    Change, Commit, KeySpan, Keyspace, LeaseId, RangeQuery, RangeSummary, ReadError, Record,
    Revision, SpanEnd, record::Fields,
};

type LeaseLookup<'a> = &'a dyn Fn(LeaseId) -> bool;

impl Keyspace {
    /// Evaluates a read-only transaction. Any writes are discarded.
    pub fn evaluate(&self, txn: &Txn) -> Result<TxnResult, TxnError> {
        Overlay::new(self, &|_| false).run(txn)
    }

    /// Runs a transaction that has passed [`check`](super::check()). Returns the change, if any.
    pub fn transact(
        &mut self,
        txn: &Txn,
        lease_exists: LeaseLookup<'_>,
    ) -> Result<(TxnResult, Option<Arc<Change>>), TxnError> {
        let mut overlay = Overlay::new(self, lease_exists);
        let result = overlay.run(txn)?;
        let revision = overlay.revision();
        let records = overlay.records;
        let commit = (!records.is_empty()).then_some(Commit { revision, records });
        let change = commit.map(|commit| self.apply(commit).expect("it is the next revision"));
        Ok((result, change))
    }
}

/// The keyspace with a transaction's writes on top.
struct Overlay<'a> {
    base: &'a Keyspace,
    lease_exists: LeaseLookup<'a>,
    /// The last version of each key written.
    written: BTreeMap<Box<[u8]>, Record>,
    /// All versions written, in operation order.
    records: Vec<Record>,
}

impl<'a> Overlay<'a> {
    fn new(base: &'a Keyspace, lease_exists: LeaseLookup<'a>) -> Self {
        Self {
            base,
            lease_exists,
            written: BTreeMap::new(),
            records: Vec::new(),
        }
    }

    fn run(&mut self, txn: &Txn) -> Result<TxnResult, TxnError> {
        let succeeded = txn
            .compare
            .iter()
            .all(|compare| evaluate_compare(self.base, compare));
        let ops = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let results = ops.iter().map(|op| match op {
            Op::Range(op) => self.range(op),
            Op::Put(op) => self.put(op),
            Op::Delete(op) => Ok(self.delete(op)),
            Op::Txn(txn) => self.run(txn).map(OpResult::Txn),
            Op::Invalid(invalid) => Err((*invalid).into()),
        });
        let results = results.collect::<Result<_, _>>()?;
        Ok(TxnResult { succeeded, results })
    }

    fn range(&self, op: &RangeOp) -> Result<OpResult, TxnError> {
        let mut query = op.query();
        query.revision = resolve_revision(self.base, op.revision)?;
        let mut records = Vec::new();
        let (count, more);
        if query.revision.is_some() || self.written.is_empty() {
            let mut collect = |record: &Record| records.push(record.clone());
            RangeSummary { count, more, .. } = self.base.range(&query, &mut collect)?;
        } else {
            records = self.live_records(&query.span);
            count = records.len() as i64;
            records.retain(|record| query.filter.matches(record));
            records.truncate(query.read_limit());
            more = query.limit > 0 && records.len() > query.limit;
            records = query.sort(records);
        }
        let summary = RangeSummary {
            current: self.revision(),
            count,
            more,
        };
        Ok(OpResult::Range { records, summary })
    }

    fn put(&mut self, op: &PutOp) -> Result<OpResult, TxnError> {
        let must_exist = op.ignore_value || op.ignore_lease;
        if must_exist && self.base.get(&op.key).is_none() {
            return Err(InvalidTxn::KeyNotFound.into());
        }
        if !op.lease.is_none() && !(self.lease_exists)(op.lease) {
            return Err(TxnError::LeaseNotFound);
        }
        let revision = self.base.revision().next();
        let previous = self.get(&op.key).cloned();
        let old = match &previous {
            Some(record) => record.fields(),
            // This transaction has deleted the key.
            None if must_exist => return Err(InvalidTxn::KeyNotFound.into()),
            None => Fields {
                create_revision: revision,
                ..Fields::default()
            },
        };
        self.write(Record::new(Fields {
            key: &op.key,
            value: if op.ignore_value {
                old.value
            } else {
                &op.value
            },
            lease: if op.ignore_lease { old.lease } else { op.lease },
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version.saturating_add(1),
        }));
        let previous = if op.prev_kv { previous } else { None };
        Ok(OpResult::Put { revision, previous })
    }

    fn delete(&mut self, op: &DeleteOp) -> OpResult {
        let live = self.live_records(&op.range.span());
        for record in &live {
            self.write(Record::tombstone(record.key(), self.base.revision().next()));
        }
        OpResult::Delete {
            revision: self.revision(),
            deleted: live.len() as i64,
            previous: if op.prev_kv { live } else { Vec::new() },
        }
    }

    fn write(&mut self, record: Record) {
        self.written.insert(record.key().into(), record.clone());
        self.records.push(record);
    }

    /// Returns the old revision until the first write, and the new one after it.
    fn revision(&self) -> Revision {
        if self.records.is_empty() {
            self.base.revision()
        } else {
            self.base.revision().next()
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Record> {
        match self.written.get(key) {
            Some(record) => Some(record).filter(|record| !record.is_tombstone()),
            None => self.base.get(key),
        }
    }

    /// Returns the live records of `span` in key order.
    fn live_records(&self, span: &KeySpan<'_>) -> Vec<Record> {
        let mut live = Vec::new();
        if let SpanEnd::Single = span.end {
            live.extend(self.get(span.start).cloned());
            return live;
        }
        let from_start = (Bound::Included(span.start), Bound::Unbounded);
        let written = self.written.range::<[u8], _>(from_start);
        let mut written = written.take_while(|(key, _)| span.contains(key)).peekable();
        self.base
            .range(&RangeQuery::of(*span), &mut |record| {
                while let Some((_, new)) = written.next_if(|(key, _)| ***key < *record.key()) {
                    live.push(new.clone());
                }
                let replaced = written.next_if(|(key, _)| ***key == *record.key());
                live.push(replaced.map_or(record, |(_, new)| new).clone());
            })
            .expect("the current revision can always be read");
        live.extend(written.map(|(_, new)| new.clone()));
        live.retain(|record| !record.is_tombstone());
        live
    }
}

fn evaluate_compare(keyspace: &Keyspace, compare: &Compare) -> bool {
    let all = keyspace.all_match(&compare.range.span(), |r| satisfies(r.fields(), compare));
    // In etcd, a value comparison always fails if the key does not exist. Other fields compare as zero.
    let is_value = matches!(compare.target, CompareTarget::Value(_));
    all.unwrap_or_else(|| !is_value && satisfies(Fields::default(), compare))
}

fn satisfies(fields: Fields<'_>, compare: &Compare) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(version) => fields.version.cmp(version),
        CompareTarget::Create(revision) => fields.create_revision.get().cmp(revision),
        CompareTarget::Mod(revision) => fields.mod_revision.get().cmp(revision),
        CompareTarget::Value(value) => fields.value.cmp(value),
        CompareTarget::Lease(lease) => fields.lease.get().cmp(lease),
    };
    match compare.result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}

/// Returns the revision to read at, or `None` for the current one. As in etcd, a negative revision counts as
/// compacted, except that -1 means the current revision until the first compaction.
fn resolve_revision(
    keyspace: &Keyspace,
    revision: Option<Revision>,
) -> Result<Option<Revision>, ReadError> {
    let compacted = keyspace.compacted();
    match revision.map_or(0, Revision::get) {
        0 => Ok(None),
        -1 if compacted == Revision::ZERO => Ok(None),
        ..0 => Err(ReadError::Compacted { compacted }),
        1.. => Ok(revision),
    }
}
