//! Finds the watchers of a key in O(log ranges + matches).

mod tree;

use std::{collections::HashMap, hash::Hash};

use self::tree::{Ids, IntervalTree};
use crate::{KeyRange, SpanEnd};

/// Watchers of single keys in a hash map, and watchers of ranges in an interval tree.
#[derive(Clone, Debug)]
pub struct WatchIndex<Id> {
    keys: HashMap<Box<[u8]>, Ids<Id>>,
    ranges: IntervalTree<Id>,
    len: usize,
}

impl<Id> Default for WatchIndex<Id> {
    fn default() -> Self {
        Self {
            keys: HashMap::new(),
            ranges: IntervalTree::default(),
            len: 0,
        }
    }
}

impl<Id: Copy + Ord + Hash> WatchIndex<Id> {
    /// Creates an empty index.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `id` as a watcher of `range`, and returns whether it is new. An id can watch many
    /// ranges.
    pub fn insert(&mut self, range: &KeyRange, id: Id) -> bool {
        let added = match single_key(range) {
            Some(key) => match self.keys.get_mut(key) {
                Some(ids) => ids.insert(id),
                None => {
                    self.keys.insert(key.into(), Ids::One(id));
                    true
                }
            },
            None => self.ranges.insert(range, id),
        };
        self.len += usize::from(added);
        added
    }

    /// Removes `id` from `range`, and returns whether it was present.
    pub fn remove(&mut self, range: &KeyRange, id: Id) -> bool {
        let removed = match single_key(range) {
            Some(key) => self.remove_key(key, id),
            None => self.ranges.remove(range, id),
        };
        self.len -= usize::from(removed);
        removed
    }

    /// Calls `found` for each watcher of `key`, once per matching range. Watchers of the single key
    /// come first, then ranges in order. Within one range, ids are in ascending order.
    pub fn matches(&self, key: &[u8], found: &mut dyn FnMut(Id)) {
        if let Some(ids) = self.keys.get(key) {
            ids.for_each(found);
        }
        self.ranges.find_containing(key, found);
    }

    /// Returns the number of (range, id) pairs.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no watchers.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn remove_key(&mut self, key: &[u8], id: Id) -> bool {
        let Some(ids) = self.keys.get_mut(key) else {
            return false;
        };
        let removed = ids.remove(id);
        if ids.is_empty() {
            self.keys.remove(key);
        }
        removed
    }
}

fn single_key(range: &KeyRange) -> Option<&[u8]> {
    let span = range.span();
    match span.end {
        SpanEnd::Single => Some(span.start),
        SpanEnd::Before(_) | SpanEnd::Unbounded => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    use super::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(
            prop::sample::select(vec![0u8, b'a', b'b', b'c', 0xff]),
            0..4,
        )
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            1 => bytes().prop_map(|key| KeyRange::from_wire(&key, &[])),
            4 => (bytes(), bytes()).prop_map(|(key, end)| KeyRange::from_wire(&key, &end)),
            1 => bytes().prop_map(|key| KeyRange::from_wire(&key, &[0])),
        ]
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert(KeyRange, u32),
        Remove(KeyRange, u32),
        RemoveNth(prop::sample::Index),
        Match(Vec<u8>),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (range(), 0u32..8).prop_map(|(range, id)| Step::Insert(range, id)),
            1 => (range(), 0u32..8).prop_map(|(range, id)| Step::Remove(range, id)),
            2 => any::<prop::sample::Index>().prop_map(Step::RemoveNth),
            4 => bytes().prop_map(Step::Match),
        ]
    }

    fn check_match(index: &WatchIndex<u32>, model: &[(KeyRange, u32)], key: &[u8]) {
        let mut found = Vec::new();
        index.matches(key, &mut |id| found.push(id));
        found.sort_unstable();
        let mut expected: Vec<u32> = model
            .iter()
            .filter(|(range, _)| range.contains(key))
            .map(|(_, id)| *id)
            .collect();
        expected.sort_unstable();
        assert_eq!(found, expected, "watchers of {key:?}");
    }

    proptest! {
        #[test]
        fn index_matches_a_linear_scan(
            steps in prop::collection::vec(step(), 1..200)
        ) {
            let mut index = WatchIndex::new();
            let mut model: Vec<(KeyRange, u32)> = Vec::new();
            for step in steps {
                match step {
                    Step::Insert(range, id) => {
                        let new = !model.contains(&(range.clone(), id));
                        prop_assert_eq!(index.insert(&range, id), new);
                        if new {
                            model.push((range, id));
                        }
                    }
                    Step::Remove(range, id) => {
                        let at = model.iter().position(|entry| *entry == (range.clone(), id));
                        prop_assert_eq!(index.remove(&range, id), at.is_some());
                        at.map(|at| model.swap_remove(at));
                    }
                    Step::RemoveNth(nth) if !model.is_empty() => {
                        let (range, id) = model.swap_remove(nth.index(model.len()));
                        prop_assert!(index.remove(&range, id));
                    }
                    Step::RemoveNth(_) => {}
                    Step::Match(key) => check_match(&index, &model, &key),
                }
                prop_assert_eq!(index.len(), model.len());
                let ranges: BTreeSet<_> = model
                    .iter()
                    .filter(|(range, _)| super::single_key(range).is_none())
                    .map(|(range, _)| format!("{range:?}"))
                    .collect();
                prop_assert_eq!(index.ranges.check(), ranges.len());
            }
        }
    }

    #[test]
    fn many_sorted_ranges_stay_balanced() {
        let mut index = WatchIndex::new();
        let name = |n: u32| format!("/registry/{n:06}/").into_bytes();
        let prefix = |n: u32| KeyRange::prefix(&name(n));
        for n in 0..20_000 {
            assert!(index.insert(&prefix(n), n));
        }
        assert_eq!(index.ranges.check(), 20_000);
        let mut found = Vec::new();
        index.matches(b"/registry/012345/pod", &mut |id| found.push(id));
        assert_eq!(found, [12_345]);
        for n in (0..20_000).filter(|n| n % 7 != 0) {
            assert!(index.remove(&prefix(n), n));
        }
        assert_eq!(index.ranges.check(), index.len());
    }

    #[test]
    fn thousands_of_watchers_of_one_range_share_a_node() {
        let mut index = WatchIndex::new();
        let all = KeyRange::from_wire(&[0], &[0]);
        for id in 0..10_000u64 {
            assert!(index.insert(&all, id));
        }
        assert_eq!(index.ranges.check(), 1);
        let mut hits = 0;
        index.matches(b"k", &mut |_| hits += 1);
        assert_eq!(hits, 10_000);
        for id in 0..10_000u64 {
            assert!(index.remove(&all, id));
        }
        assert!(index.is_empty());
        assert_eq!(index.ranges.check(), 0);
    }
}
