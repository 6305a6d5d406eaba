//! The ordered index: a B-tree with a root, branches and leaves.
//!
//! Each node counts its live keys, so a range can be counted without visiting every key.

use std::collections::{HashMap, hash_map};

use super::{
    block::{Block, Keyed},
    entry::{Entry, UndoResult},
};
use crate::{KeySpan, LeaseId, Record, Revision, SpanEnd};

/// Memory overhead of a version: its reference count and the allocator's rounding.
const VERSION_BYTES: usize = 32;

/// Memory overhead of a key: an entry (24 bytes) and a head (8) in nodes that are 80 % full.
const ENTRY_BYTES: usize = 40;

/// The number of items at which a node splits. With 64, a search touches about three cache lines, and an
/// insertion moves at most 2 KiB (decision 0001). Tests use small nodes to exercise splits and merges.
pub(super) const NODE_ITEMS_MAX: usize = if cfg!(test) { 8 } else { 64 };

/// A node with fewer items than this is merged with a neighbour, if the two together have at most
/// [`NODE_ITEMS_MERGED_MAX`] items.
const NODE_ITEMS_MIN: usize = NODE_ITEMS_MAX / 4;
const NODE_ITEMS_MERGED_MAX: usize = NODE_ITEMS_MAX * 3 / 4;

/// The fill level after bulk loading, and after a split caused by appending. Splitting in the
/// middle would leave all nodes half empty when keys are inserted in order.
pub(super) const NODE_ITEMS_LOADED: usize = NODE_ITEMS_MAX * 7 / 8;

#[derive(Debug)]
pub(super) struct Index {
    branches: Block<Branch>,
    live: usize,
    bytes: usize,
    leased: LeasedKeys,
}

/// The number of live keys of each lease that has any.
#[derive(Debug, Default)]
struct LeasedKeys(HashMap<LeaseId, usize>);

impl LeasedKeys {
    fn move_key(&mut self, from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }
        if let hash_map::Entry::Occupied(mut keys) = self.0.entry(from) {
            *keys.get_mut() -= 1;
            if *keys.get() == 0 {
                keys.remove();
            }
        }
        if !to.is_none() {
            *self.0.entry(to).or_default() += 1;
        }
    }
}

/// A position between two entries. Any change to the index invalidates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) branch: usize,
    pub(super) leaf: usize,
    pub(super) entry: usize,
}

impl Index {
    /// Builds an index. Records in ascending order are appended without a search.
    pub(super) fn load(records: impl IntoIterator<Item = Record>) -> Self {
        let records = records.into_iter().fuse();
        let mut unsorted = Vec::new();
        let mut last = None::<Record>;
        let mut bytes = 0;
        let mut leased = LeasedKeys::default();
        let entries = records.filter_map(|record| {
            if last.as_ref().is_some_and(|last| last.key() >= record.key()) {
                unsorted.push(record);
                return None;
            }
            last = Some(record.clone());
            bytes += record.encoded().len() + VERSION_BYTES + ENTRY_BYTES;
            leased.move_key(LeaseId::NONE, record.fields().lease);
            Some(Entry::new(record))
        });
        let branches: Vec<Branch> = into_nodes(into_nodes(entries)).collect();
        let mut index = Self {
            live: branches.iter().map(|branch| branch.live).sum(),
            branches: Block::from_sorted(branches),
            bytes,
            leased,
        };
        for record in unsorted {
            let revision = record.mod_revision();
            index.put(record, revision);
        }
        index
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    pub(super) fn leased(&self, lease: LeaseId) -> usize {
        self.leased.0.get(&lease).copied().unwrap_or(0)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn branches(&self) -> &[Branch] {
        self.branches.items()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Entry> {
        let branch = self.branches.items().get(self.branches.covering(key))?;
        let leaf = branch.items().get(branch.items.covering(key))?;
        leaf.items.get(key)
    }

    /// Returns the position before the first entry at or above `key`.
    pub(super) fn seek(&self, key: &[u8]) -> Position {
        let branch = self.branches.covering(key);
        let Some(node) = self.branches().get(branch) else {
            return self.end();
        };
        let leaf = node.items.covering(key);
        let entry = node.items()[leaf].items.lower_bound(key);
        Position {
            branch,
            leaf,
            entry,
        }
    }

    /// Returns the position before the first entry above `key`.
    pub(super) fn seek_after(&self, key: &[u8]) -> Position {
        let mut at = self.seek(key);
        let leaf = self
            .branches()
            .get(at.branch)
            .map(|branch| &branch.items()[at.leaf]);
        let entry = leaf.and_then(|leaf| leaf.items().get(at.entry));
        at.entry += usize::from(entry.is_some_and(|entry| entry.key() == key));
        at
    }

    pub(super) fn seek_end(&self, span: &KeySpan<'_>) -> Position {
        match span.end {
            SpanEnd::Single => self.seek_after(span.start),
            SpanEnd::Before(end) => self.seek(end),
            SpanEnd::Unbounded => self.end(),
        }
    }

    /// Returns the entries in `span`, including those of deleted keys.
    pub(super) fn entries(&self, span: KeySpan<'_>) -> impl Iterator<Item = &Entry> {
        let Position {
            branch,
            mut leaf,
            mut entry,
        } = self.seek(span.start);
        let branches = self.branches()[branch..].iter();
        let leaves = branches.flat_map(move |branch| &branch.items()[std::mem::take(&mut leaf)..]);
        let entries = leaves.flat_map(move |leaf| &leaf.items()[std::mem::take(&mut entry)..]);
        entries.take_while(move |entry| span.contains(entry.key()))
    }

    fn end(&self) -> Position {
        Position {
            branch: self.branches().len(),
            leaf: 0,
            entry: 0,
        }
    }

    /// Adds a version. See [`Entry::put`] for the return value.
    pub(super) fn put(&mut self, record: Record, revision: Revision) -> Option<Record> {
        self.bytes += record.encoded().len() + VERSION_BYTES;
        match self.branches().first() {
            Some(first) if *first.low <= *record.key() => {}
            Some(_) => self
                .branches
                .lower_first(|first| first.set_lower_bound(record.key())),
            None => self.branches.insert(0, Branch::empty(record.key())),
        }
        let at = self.branches.covering(record.key());
        let branch = self.branches.item_mut(at);
        let before = branch.live;
        let lease = record.fields().lease;
        let put = branch.put(record, revision);
        self.leased.move_key(put.former_lease, lease);
        self.live = self.live + branch.live - before;
        if let Some(right) = branch.split_if_full(put.leaf) {
            self.branches.insert(at + 1, right);
        }
        self.bytes += if put.created { ENTRY_BYTES } else { 0 };
        self.bytes -= put.overwritten;
        put.previous
    }

    /// Removes the latest version of `key` if `revision` wrote it.
    pub(super) fn undo(&mut self, key: &[u8], revision: Revision) {
        let Some(at) = self.find(key) else { return };
        let branch = self.branches.item_mut(at.branch);
        let leaf = branch.items.item_mut(at.leaf);
        let entry = leaf.items.item_mut(at.entry);
        let was_live = usize::from(entry.live().is_some());
        let (removed, is_last) = match entry.undo(revision) {
            UndoResult::Unchanged => return,
            UndoResult::Removed(removed) => (removed, false),
            UndoResult::LastVersion => (entry.latest().clone(), true),
        };
        let is_live = usize::from(!is_last && entry.live().is_some());
        let restored = match is_live {
            0 => LeaseId::NONE,
            _ => entry.latest().fields().lease,
        };
        self.leased.move_key(removed.fields().lease, restored);
        leaf.live = leaf.live + is_live - was_live;
        branch.live = branch.live + is_live - was_live;
        self.live = self.live + is_live - was_live;
        self.bytes -= removed.encoded().len() + VERSION_BYTES;
        if is_last {
            self.bytes -= ENTRY_BYTES;
            self.remove(at);
        }
    }

    /// Frees the versions of `key` that are not visible at `floor` or later.
    pub(super) fn reclaim(&mut self, key: &[u8], floor: Revision) {
        let Some(at) = self.find(key) else { return };
        let leaf = self.branches.item_mut(at.branch).items.item_mut(at.leaf);
        let reclaimed = leaf.items.item_mut(at.entry).reclaim(floor);
        self.bytes -= reclaimed.bytes + reclaimed.versions * VERSION_BYTES;
        if reclaimed.empty {
            let removed = self.remove(at);
            self.bytes -= removed.latest().encoded().len() + VERSION_BYTES + ENTRY_BYTES;
        }
    }

    fn find(&self, key: &[u8]) -> Option<Position> {
        let branch = self.branches.covering(key);
        let node = self.branches().get(branch)?;
        let leaf = node.items.covering(key);
        let entry = node.items()[leaf].items.find(key).ok()?;
        Some(Position {
            branch,
            leaf,
            entry,
        })
    }

    fn remove(&mut self, at: Position) -> Entry {
        let branch = self.branches.item_mut(at.branch);
        let removed = branch.items.item_mut(at.leaf).items.remove(at.entry);
        merge_small(&mut branch.items, at.leaf);
        merge_small(&mut self.branches, at.branch);
        removed
    }
}

pub(super) type Branch = Node<Leaf>;
pub(super) type Leaf = Node<Entry>;

#[derive(Debug)]
pub(super) struct Node<T> {
    /// The lower bound: at or below this node's first key, and above all keys of the previous node.
    low: Box<[u8]>,
    /// The number of keys that are not deleted.
    pub(super) live: usize,
    /// No version in the node is newer than this.
    pub(super) newest: Revision,
    pub(super) items: Block<T>,
}

impl<T> Keyed for Node<T> {
    fn key(&self) -> &[u8] {
        &self.low
    }
}

/// The statistics that a node aggregates from its items.
pub(super) trait Summarize: Keyed {
    fn live(&self) -> usize;
    fn newest(&self) -> Revision;
    /// Moves a node's lower bound down to `low`. Does nothing for an entry.
    fn set_lower_bound(&mut self, low: &[u8]);
}

impl Summarize for Entry {
    fn live(&self) -> usize {
        usize::from(Entry::live(self).is_some())
    }

    fn newest(&self) -> Revision {
        self.latest().mod_revision()
    }

    fn set_lower_bound(&mut self, _low: &[u8]) {}
}

impl<T: Summarize> Summarize for Node<T> {
    fn live(&self) -> usize {
        self.live
    }

    fn newest(&self) -> Revision {
        self.newest
    }

    fn set_lower_bound(&mut self, low: &[u8]) {
        self.low = low.into();
        self.items.lower_first(|first| first.set_lower_bound(low));
    }
}

impl<T: Keyed> Node<T> {
    pub(super) fn items(&self) -> &[T] {
        self.items.items()
    }
}

impl<T: Summarize> Node<T> {
    pub(super) fn from_block(items: Block<T>) -> Self {
        let all = items.items();
        Self {
            low: all
                .first()
                .map(|item| item.key().into())
                .unwrap_or_default(),
            live: all.iter().map(Summarize::live).sum(),
            newest: all.iter().map(Summarize::newest).max().unwrap_or_default(),
            items,
        }
    }

    /// Splits a full node and returns the right part. `at` is the index of the last insertion.
    pub(super) fn split_if_full(&mut self, at: usize) -> Option<Self> {
        let len = self.items().len();
        if len < NODE_ITEMS_MAX {
            return None;
        }
        let keep = if at + 1 == len {
            NODE_ITEMS_LOADED
        } else {
            len / 2
        };
        let right = Self::from_block(self.items.split_off(keep));
        self.live -= right.live;
        Some(right)
    }
}

/// Merges the node at `at` with a neighbour if it has become small.
pub(super) fn merge_small<T: Summarize>(nodes: &mut Block<Node<T>>, at: usize) {
    let all = nodes.items();
    let len = all[at].items().len();
    let merged = |left: &usize| {
        all.get(*left..*left + 2)
            .map(|pair| pair[0].items().len() + pair[1].items().len())
    };
    let left = [Some(at), at.checked_sub(1)]
        .into_iter()
        .flatten()
        .find(|left| match merged(left) {
            Some(merged) => len == 0 || (len < NODE_ITEMS_MIN && merged <= NODE_ITEMS_MERGED_MAX),
            None => false,
        });
    if let Some(left) = left {
        let right = nodes.remove(left + 1);
        let node = nodes.item_mut(left);
        node.live += right.live;
        node.newest = node.newest.max(right.newest);
        node.items.append(right.items.into_items());
        let low = node.low.clone();
        node.items.lower_first(|first| first.set_lower_bound(&low));
    } else if len == 0 {
        nodes.remove(at);
    }
}

/// Groups sorted items into nodes.
fn into_nodes<T: Summarize>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = Node<T>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(NODE_ITEMS_MAX);
        chunk.extend(items.by_ref().take(NODE_ITEMS_LOADED));
        (!chunk.is_empty()).then(|| Node::from_block(Block::from_sorted(chunk)))
    })
}

/// The result of adding a version to a branch.
#[derive(Default)]
struct PutResult {
    previous: Option<Record>,
    former_lease: LeaseId,
    leaf: usize,
    created: bool,
    /// The size of a replaced version of the same revision.
    overwritten: usize,
}

impl Branch {
    fn empty(low: &[u8]) -> Self {
        let leaf = Leaf {
            low: low.into(),
            live: 0,
            newest: Revision::ZERO,
            items: Block::new(),
        };
        Self::from_block(Block::from_sorted(vec![leaf]))
    }

    fn put(&mut self, record: Record, revision: Revision) -> PutResult {
        let at = self.items.covering(record.key());
        let leaf = self.items.item_mut(at);
        let before = leaf.live;
        let (mut put, entry) = leaf.put(record, revision);
        put.leaf = at;
        self.live = self.live + leaf.live - before;
        self.newest = self.newest.max(revision);
        if let Some(right) = leaf.split_if_full(entry) {
            put.leaf = at + 1;
            self.items.insert(at + 1, right);
        }
        put
    }
}

impl Leaf {
    /// Also returns the index of the entry.
    fn put(&mut self, record: Record, revision: Revision) -> (PutResult, usize) {
        let is_live = usize::from(!record.is_tombstone());
        let mut put = PutResult::default();
        self.newest = self.newest.max(revision);
        match self.items.find(record.key()) {
            Ok(at) => {
                let entry = self.items.item_mut(at);
                self.live -= usize::from(entry.live().is_some());
                if entry.latest().mod_revision() >= revision {
                    put.overwritten = entry.latest().encoded().len() + VERSION_BYTES;
                }
                put.former_lease = entry.latest().fields().lease;
                put.previous = entry.put(record, revision);
                self.live += is_live;
                (put, at)
            }
            Err(at) => {
                self.items.insert(at, Entry::new(record));
                self.live += is_live;
                put.created = true;
                (put, at)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Fields;
    use proptest::prelude::*;

    fn put(key: &[u8], revision: Revision) -> Record {
        Record::new(Fields {
            key,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..Fields::default()
        })
    }

    /// Checks the order, the node sizes and all counters.
    fn check(index: &Index) {
        let mut last = Vec::new();
        let mut live = 0;
        let mut bytes = 0;
        for (b, branch) in index.branches().iter().enumerate() {
            assert!(!branch.items().is_empty() && branch.items().len() < NODE_ITEMS_MAX);
            assert!(b == 0 || *branch.low > *last);
            assert_eq!(branch.low, branch.items()[0].low);
            let mut branch_live = 0;
            for (l, leaf) in branch.items().iter().enumerate() {
                assert!((b, l) == (0, 0) || *leaf.low > *last);
                assert!(!leaf.items().is_empty() && leaf.items().len() < NODE_ITEMS_MAX);
                let mut leaf_live = 0;
                for entry in leaf.items() {
                    assert!(entry.key() > &last[..] || last.is_empty());
                    assert!(entry.key() >= &*leaf.low);
                    assert!(
                        entry.latest().mod_revision() <= leaf.newest
                            && leaf.newest <= branch.newest
                    );
                    assert!(
                        index
                            .get(entry.key())
                            .is_some_and(|found| found.key() == entry.key())
                    );
                    leaf_live += usize::from(entry.live().is_some());
                    bytes += entry.latest().encoded().len() + VERSION_BYTES + ENTRY_BYTES;
                    last = entry.key().to_vec();
                }
                assert_eq!(leaf.live, leaf_live);
                branch_live += leaf_live;
            }
            assert_eq!(branch.live, branch_live);
            live += branch_live;
        }
        assert_eq!((index.live(), index.bytes()), (live, bytes));
    }

    fn keys(index: &Index) -> Vec<Vec<u8>> {
        let leaves = index.branches().iter().flat_map(|branch| branch.items());
        leaves
            .flat_map(|leaf| leaf.items())
            .map(|entry| entry.key().to_vec())
            .collect()
    }

    fn check_lifecycle(mut order: Vec<Vec<u8>>, deleted: usize) {
        let mut index = Index::load([]);
        let mut revision = Revision::new(1);
        for key in &order {
            revision = revision.next();
            assert_eq!(index.put(put(key, revision), revision), None);
        }
        check(&index);
        let kept = order.split_off(deleted.min(order.len()));
        for key in &order {
            revision = revision.next();
            assert!(
                index
                    .put(Record::tombstone(key, revision), revision)
                    .is_some()
            );
            index.reclaim(key, revision);
            assert!(index.get(key).is_none());
        }
        check(&index);
        let mut sorted = kept.clone();
        sorted.sort();
        assert_eq!(keys(&index), sorted);
        for key in &order {
            revision = revision.next();
            index.put(put(key, revision), revision);
        }
        check(&index);
    }

    #[test]
    fn sequential_inserts_and_deletes_keep_the_invariants() {
        let rising: Vec<_> = (0..700u32)
            .map(|n| format!("key/{n:06}").into_bytes())
            .collect();
        let falling: Vec<_> = rising.iter().rev().cloned().collect();
        for order in [rising, falling] {
            for deleted in [0, 1, 350, 650, 700] {
                check_lifecycle(order.clone(), deleted);
            }
        }
    }

    #[test]
    fn load_accepts_sorted_and_unsorted_records() {
        let revision = Revision::new(9);
        let record = |n: u32| put(format!("key/{n:04}").as_bytes(), revision);
        for len in [0, 1, 6, 7, 8, 49, 50, 500] {
            let index = Index::load((0..len).map(record));
            check(&index);
            assert_eq!(index.live(), len as usize);
        }
        let index = Index::load([3, 1, 5, 5, 2, 4].map(record));
        check(&index);
        assert_eq!(keys(&index), keys(&Index::load((1..6).map(record))));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn keys_in_any_order_keep_the_invariants(
            order in prop::collection::hash_set("[ab]{0,6}[c-z]", 0..300), deleted in 0..300usize,
        ) {
            check_lifecycle(order.into_iter().map(String::into_bytes).collect(), deleted);
        }
    }
}
