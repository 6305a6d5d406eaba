//! Combines the home's revisions into the transactions of a logical mirror, which copies prefixes without their revision numbers.
//!
//! A batch contains only the last write of each key, because etcd rejects a transaction that writes a key twice. A batch consists
//! of whole revisions, so readers of the standby see only states that the home has had. The exception is a revision that exceeds
//! one request, which is split.

use std::{
    collections::{HashMap, VecDeque},
    mem,
};

use bytes::Bytes;
use meridian_home::cluster::WriteOp;
use meridian_keyspace::Commit;
use meridian_revlog::{Epoch, topology::Trust};

use super::{
    checkpoint::{Checkpoint, Position, commit_digest},
    rules::Rules,
};
use crate::clusters::{replay_op, topology_in};

/// etcd's default `--max-request-bytes`.
const REQUEST_BYTES: usize = 1536 * 1024;

/// Space for the checkpoint with its escaped rules, and for the raft and gRPC envelopes.
const REQUEST_RESERVE: usize = 48 * 1024;

/// The most operations per transaction. etcd 3.4 and 3.6 had their best throughput at this size, with about 20 ms per transaction.
const BATCH_OPS: usize = 2048;

/// Limits on the size of one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operations.
    pub ops: usize,
    /// Maximum size of a batch of several revisions.
    pub bytes: usize,
    /// Maximum size of a single revision before it is split.
    pub request_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self::for_max_request_bytes(REQUEST_BYTES)
    }
}

impl Limits {
    /// Returns the limits for a standby with this `--max-request-bytes`. Assumes at least 256 KiB.
    pub fn for_max_request_bytes(request_bytes: usize) -> Self {
        let request_bytes = request_bytes.max(256 * 1024) - REQUEST_RESERVE;
        Self {
            ops: BATCH_OPS,
            bytes: request_bytes / 3 * 2,
            request_bytes,
        }
    }

    pub(super) fn doubled(self, max: Self) -> Self {
        Self {
            ops: self.ops,
            bytes: (self.bytes * 2).min(max.bytes),
            request_bytes: (self.request_bytes * 2).min(max.request_bytes),
        }
    }

    pub(super) fn halved(self) -> Self {
        Self {
            ops: self.ops,
            bytes: (self.bytes / 2).max(1),
            request_bytes: (self.request_bytes / 2).max(1),
        }
    }

    /// Returns how many of `ops` fit into one batch. The first always fits.
    pub(super) fn count_fitting<'a>(self, ops: impl Iterator<Item = &'a WriteOp>) -> usize {
        let mut bytes = 0;
        let fitting = ops.take(self.ops).take_while(|op| {
            bytes += op.bytes();
            bytes <= self.bytes
        });
        fitting.count().max(1)
    }
}

/// Collects the next batch.
pub(super) struct Batcher<'a> {
    rules: &'a Rules,
    trust: &'a Trust,
    pub(super) limits: Limits,
    /// Commits that did not fit yet, with their remaining operations. Each operation is paired with
    /// its effect on the key count: 1, 0 or -1.
    queue: VecDeque<(Commit, VecDeque<(WriteOp, i64)>)>,
    batch: Batch,
    /// The position after the batch.
    pub(super) position: Position,
}

#[derive(Default)]
struct Batch {
    ops: Vec<WriteOp>,
    index_by_key: HashMap<Bytes, usize>,
    bytes: usize,
    keys_added: i64,
    last_commit: Option<Commit>,
    epoch: Option<Epoch>,
}

impl Batch {
    fn extend(&mut self, ops: impl Iterator<Item = (WriteOp, i64)>) {
        for (op, keys_added) in ops {
            self.keys_added += keys_added;
            self.bytes += op.bytes();
            let index = self.index_by_key.entry(op.key().clone());
            let index = *index.or_insert(self.ops.len());
            match self.ops.get_mut(index) {
                Some(earlier) => self.bytes -= mem::replace(earlier, op).bytes(),
                None => self.ops.push(op),
            }
        }
    }
}

impl<'a> Batcher<'a> {
    pub(super) fn new(
        rules: &'a Rules,
        limits: Limits,
        position: Position,
        trust: &'a Trust,
    ) -> Self {
        Self {
            rules,
            trust,
            limits,
            queue: VecDeque::new(),
            batch: Batch::default(),
            position,
        }
    }

    /// Adds the next commits of the log.
    pub(super) fn push(&mut self, commits: Vec<Commit>) {
        for commit in commits {
            let ops = commit.records.iter().filter_map(|record| {
                let op = replay_op(self.rules.target(record.key())?, record);
                let is_new = record.fields().version == 1;
                Some((op, i64::from(is_new) - i64::from(record.is_tombstone())))
            });
            let is_resumed = commit.revision == self.position.revision.next();
            let applied = if is_resumed { self.position.part } else { 0 };
            let ops = ops.skip(applied as usize).collect();
            self.queue.push_back((commit, ops));
        }
        self.fill();
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batch.ops.is_empty()
    }

    /// Returns the batch's operations, and advances `checkpoint` past them.
    pub(super) fn take(&mut self, checkpoint: &mut Checkpoint) -> Vec<WriteOp> {
        let batch = mem::take(&mut self.batch);
        checkpoint.home_revision = self.position.revision.get();
        checkpoint.part = self.position.part;
        checkpoint.keys += batch.keys_added;
        checkpoint.epoch = batch.epoch.or(checkpoint.epoch);
        if let Some(commit) = &batch.last_commit {
            checkpoint.commit = Some(commit_digest(commit));
        }
        self.fill();
        batch.ops
    }

    fn fill(&mut self) {
        let batch = &mut self.batch;
        let limits = self.limits;
        while let Some((commit, ops)) = self.queue.front_mut() {
            // Count at most `limits.ops` operations. More do not fit anyway, and adding them all up for each part would take
            // quadratic time.
            let counted = ops.iter().take(limits.ops);
            let bytes = batch.bytes + counted.map(|(op, _)| op.bytes()).sum::<usize>();
            let is_first = batch.ops.is_empty();
            let fits = batch.ops.len() + ops.len() <= limits.ops
                && (bytes <= limits.bytes || (is_first && bytes <= limits.request_bytes));
            let count = match (fits, is_first) {
                (true, _) => ops.len(),
                (false, true) => limits.count_fitting(ops.iter().map(|(op, _)| op)),
                (false, false) => 0,
            };
            batch.extend(ops.drain(..count));
            if !ops.is_empty() {
                self.position.part += count as u64;
                return;
            }
            (self.position.revision, self.position.part) = (commit.revision, 0);
            let topology = topology_in(&commit.records, self.trust);
            batch.epoch = topology.map(|topology| topology.epoch).or(batch.epoch);
            batch.last_commit = self.queue.pop_front().map(|(commit, _)| commit);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use std::{
        collections::{BTreeMap, BTreeSet},
        sync::Arc,
    };

    use meridian_keyspace::{LeaseId, Record, Revision, record::Fields};

    use super::*;
    use crate::{
        logical::rules::Rule,
        testing::{commit, put_record},
    };

    type Store = BTreeMap<Vec<u8>, (Vec<u8>, LeaseId)>;

    fn rules() -> Arc<Rules> {
        let rule = Rule {
            prefix: b"a/".to_vec(),
            to: Some(b"copy/".to_vec()),
        };
        Arc::new(Rules::new(vec![rule], vec![b"a/x".to_vec()]).unwrap())
    }

    fn limits(ops: usize, bytes: usize) -> Limits {
        Limits {
            ops,
            bytes,
            request_bytes: bytes + bytes / 2,
        }
    }

    /// A key's number, and the length of its value or `None` for a delete.
    type Write = (u8, Option<u8>);

    /// Returns the log from revision 2 on, and the store at each revision.
    fn log(history: &[Vec<Write>]) -> (Vec<Commit>, Vec<Store>) {
        let mut versions: BTreeMap<Vec<u8>, (i64, Revision)> = BTreeMap::new();
        let mut commits = vec![];
        let mut stores = vec![Store::new()];
        let mut store = Store::new();
        for writes in history {
            let revision = Revision::new(commits.len() as i64 + 2);
            let mut records: Vec<Record> = vec![];
            for (number, value) in writes {
                let group = if number % 3 == 0 { "b/" } else { "a/" };
                let key = format!("{group}{}", (b'u' + number % 5) as char).into_bytes();
                if records.iter().any(|r| r.key() == key) {
                    continue;
                }
                let Some(value) = value else {
                    if versions.remove(&key).is_some() {
                        records.push(Record::tombstone(&key, revision));
                        store.remove(&key);
                    }
                    continue;
                };
                let value = vec![*value; *value as usize];
                let lease = LeaseId::new(i64::from(number % 2));
                let (version, created) = versions
                    .get(&key)
                    .map_or((1, revision), |(v, c)| (v + 1, *c));
                versions.insert(key.clone(), (version, created));
                records.push(Record::new(Fields {
                    key: &key,
                    value: &value,
                    create_revision: created,
                    mod_revision: revision,
                    version,
                    lease,
                }));
                store.insert(key, (value, lease));
            }
            if records.is_empty() {
                continue;
            }
            commits.push(Commit { revision, records });
            stores.push(store.clone());
        }
        (commits, stores)
    }

    fn mirrored(store: &Store) -> Store {
        let rules = rules();
        let map = |(key, value): (&Vec<u8>, &(Vec<u8>, LeaseId))| {
            Some((rules.target(key)?, value.clone()))
        };
        store.iter().filter_map(map).collect()
    }

    fn apply(store: &mut Store, ops: &[WriteOp]) {
        let keys: BTreeSet<_> = ops.iter().map(WriteOp::key).collect();
        assert_eq!(keys.len(), ops.len(), "a key occurs twice");
        for op in ops {
            match op {
                WriteOp::Put { key, value, lease } => {
                    store.insert(key.to_vec(), (value.to_vec(), *lease));
                }
                WriteOp::Update { .. } | WriteOp::DeleteRange { .. } => panic!("{op:?}"),
                WriteOp::Delete { key } => {
                    store.remove(&key[..]);
                }
            }
        }
    }

    fn write() -> impl Strategy<Value = Write> {
        (0u8..16, proptest::option::weighted(0.7, 0u8..40))
    }

    fn history() -> impl Strategy<Value = Vec<Vec<Write>>> {
        let revision = proptest::collection::vec(write(), 1..8);
        proptest::collection::vec(revision, 1..40)
    }

    proptest! {
        #[test]
        fn batches_reproduce_the_homes_states_across_restarts(
            history in history(),
            ops in 1usize..9,
            bytes in 40usize..600,
            restart_each in 1usize..6,
            batch in 1usize..7,
        ) {
            let (commits, stores) = log(&history);
            let rules = rules();
            let trust = Trust::without_ca();
            let mut store = Store::new();
            let mut saved = Checkpoint { home_revision: 1, ..Checkpoint::default() };
            while saved.home_revision <= commits.len() as i64 {
                let mut batcher = Batcher::new(&rules, limits(ops, bytes), saved.position(), &trust);
                let mut log = commits[saved.home_revision as usize - 1..].chunks(batch);
                for _ in 0..restart_each {
                    while batcher.has_capacity() && let Some(commits) = log.next() {
                        batcher.push(commits.to_vec());
                    }
                    let batch = batcher.take(&mut saved);
                    prop_assert!(batch.len() <= ops);
                    apply(&mut store, &batch);
                    if saved.part == 0 {
                        let home = &stores[saved.home_revision as usize - 1];
                        prop_assert_eq!(&store, &mirrored(home));
                        prop_assert_eq!(saved.keys, store.len() as i64);
                    }
                }
            }
            prop_assert_eq!(saved.part, 0);
        }
    }

    #[test]
    fn revision_is_split_only_if_it_exceeds_a_request() {
        let puts = |revision, keys, bytes| {
            let put = |n| put_record(format!("a/{n}"), &vec![7; bytes], revision);
            commit(revision, (0..keys).map(put).collect())
        };
        let rules = rules();
        let trust = Trust::without_ca();
        let mut saved = Checkpoint::default();
        let mut batcher = Batcher::new(&rules, limits(100, 1000), saved.position(), &trust);
        batcher.push(vec![puts(1, 1, 0), puts(2, 13, 50), puts(3, 2, 5000)]);
        for expected in [(1, 1, 0), (13, 2, 0), (1, 2, 1), (1, 3, 0)] {
            let ops = batcher.take(&mut saved);
            assert_eq!((ops.len(), saved.home_revision, saved.part), expected);
        }
    }
}
