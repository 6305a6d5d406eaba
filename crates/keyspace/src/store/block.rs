//! A sorted array with a cache-friendly search.
//!
//! The *head* of a key is the eight bytes after the prefix that all keys in the block share, read
//! as a big-endian number. The heads are stored together in a few cache lines. A search reads
//! those, and then usually only one item.

pub(super) trait Keyed {
    fn key(&self) -> &[u8];
}

/// Items with unique keys, in ascending order.
#[derive(Debug)]
pub(super) struct Block<T> {
    /// The length of a prefix that all keys share. It need not be the longest one.
    prefix_len: usize,
    heads: Vec<u64>,
    items: Vec<T>,
}

impl<T: Keyed> Block<T> {
    pub(super) fn new() -> Self {
        Self::from_sorted(Vec::new())
    }

    pub(super) fn from_sorted(items: Vec<T>) -> Self {
        let mut block = Self {
            prefix_len: 0,
            heads: Vec::with_capacity(items.capacity()),
            items,
        };
        block.rebuild();
        block
    }

    pub(super) fn items(&self) -> &[T] {
        &self.items
    }

    /// The caller must not change the item's key.
    pub(super) fn item_mut(&mut self, at: usize) -> &mut T {
        &mut self.items[at]
    }

    /// Calls `lower` on the first item, then updates the heads. `lower` may make the item's key smaller.
    pub(super) fn lower_first(&mut self, lower: impl FnOnce(&mut T)) {
        if let Some(first) = self.items.first_mut() {
            lower(first);
        }
        let (Some(first), Some(last)) = (self.items.first(), self.items.last()) else {
            return;
        };
        if common_len(first.key(), last.key()) < self.prefix_len {
            self.rebuild();
        } else {
            self.heads[0] = head(first.key(), self.prefix_len);
        }
    }

    /// Returns the index of `key`, or the index at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let at = self.lower_bound(key);
        match self.items.get(at) {
            Some(item) if item.key() == key => Ok(at),
            Some(_) | None => Err(at),
        }
    }

    /// Returns the item with `key`. Cheaper than [`Self::find`], because it skips the check of the shared prefix.
    pub(super) fn get(&self, key: &[u8]) -> Option<&T> {
        let item = self.items.get(self.search_heads(key))?;
        (item.key() == key).then_some(item)
    }

    /// Returns the index of the last item at or below `key`, or zero if there is none.
    pub(super) fn covering(&self, key: &[u8]) -> usize {
        let at = self.lower_bound(key);
        // A different head shows that the keys differ, without loading the item.
        let differs = self
            .heads
            .get(at)
            .is_none_or(|found| *found != head(key, self.prefix_len));
        if !differs && self.items[at].key() == key {
            at
        } else {
            at.saturating_sub(1)
        }
    }

    /// Returns the number of items below `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        let Some(first) = self.items.first() else {
            return 0;
        };
        let shared = &first.key()[..self.prefix_len];
        let common = common_len(shared, key);
        if common == self.prefix_len {
            return self.search_heads(key);
        }
        // A key without the shared prefix is below or above all items.
        match key.get(common) {
            Some(byte) if *byte > shared[common] => self.items.len(),
            Some(_) | None => 0,
        }
    }

    /// Like [`Self::lower_bound`], for a key with the shared prefix.
    fn search_heads(&self, key: &[u8]) -> usize {
        let target = head(key, self.prefix_len);
        let start = self.heads.partition_point(|head| *head < target);
        let equal = self.heads[start..]
            .iter()
            .take(2)
            .take_while(|head| **head == target)
            .count();
        let end = match equal {
            0 => return start,
            1 => start + 1,
            _ => start + self.heads[start..].partition_point(|head| *head == target),
        };
        start + self.items[start..end].partition_point(|item| item.key() < key)
    }

    pub(super) fn insert(&mut self, at: usize, item: T) {
        let fits = self
            .items
            .first()
            .is_some_and(|first| item.key().starts_with(&first.key()[..self.prefix_len]));
        if fits {
            self.heads.insert(at, head(item.key(), self.prefix_len));
            self.items.insert(at, item);
        } else {
            self.items.insert(at, item);
            self.rebuild();
        }
    }

    pub(super) fn remove(&mut self, at: usize) -> T {
        self.heads.remove(at);
        self.items.remove(at)
    }

    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let items = self.items.split_off(at);
        self.rebuild();
        Self::from_sorted(items)
    }

    pub(super) fn append(&mut self, mut next: Vec<T>) {
        self.items.append(&mut next);
        self.rebuild();
    }

    pub(super) fn into_items(self) -> Vec<T> {
        self.items
    }

    fn rebuild(&mut self) {
        self.heads.clear();
        let (Some(first), Some(last)) = (self.items.first(), self.items.last()) else {
            return;
        };
        self.prefix_len = common_len(first.key(), last.key());
        self.heads.extend(
            self.items
                .iter()
                .map(|item| head(item.key(), self.prefix_len)),
        );
    }
}

fn common_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Pads short keys with zeros, so equal heads do not imply equal keys.
fn head(key: &[u8], prefix_len: usize) -> u64 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    if let Some(bytes) = rest.first_chunk() {
        return u64::from_be_bytes(*bytes);
    }
    let mut bytes = [0; 8];
    bytes[..rest.len()].copy_from_slice(rest);
    u64::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Keyed for Vec<u8> {
        fn key(&self) -> &[u8] {
            self
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop::sample::select(vec![0, 1, b'a', 0xff]);
        prop::collection::vec(byte, 0..12)
    }

    fn check(block: &Block<Vec<u8>>, list: &[Vec<u8>], probe: &Vec<u8>) {
        assert_eq!(block.items(), list);
        assert_eq!(
            block.find(probe),
            list.binary_search(probe),
            "find {probe:?} in {list:?}"
        );
        assert_eq!(block.get(probe), list.iter().find(|key| *key == probe));
        let below_or_at = list.iter().filter(|key| *key <= probe).count();
        assert_eq!(block.covering(probe), below_or_at.saturating_sub(1));
    }

    proptest! {
        #[test]
        fn search_matches_a_sorted_list(keys in prop::collection::vec(key(), 0..40), probes in prop::collection::vec(key(), 20), prefix in prop_oneof![Just(""), Just("shared/prefix/")]) {
            let with = |key: &Vec<u8>| [prefix.as_bytes(), key].concat();
            let mut block = Block::new();
            let mut list = Vec::new();
            for (n, key) in keys.iter().map(with).enumerate() {
                match block.find(&key) {
                    Ok(at) if n % 3 == 0 => {
                        prop_assert_eq!(block.remove(at), list.remove(at));
                    }
                    Ok(_) => {}
                    Err(at) => {
                        block.insert(at, key.clone());
                        list.insert(at, key);
                    }
                }
            }
            for probe in probes.iter().flat_map(|probe| [probe.clone(), with(probe)]).chain(list.clone()) {
                check(&block, &list, &probe);
            }
            let half = list.len() / 2;
            let right = block.split_off(half);
            for probe in &list {
                check(&block, &list[..half], probe);
                check(&right, &list[half..], probe);
            }
            block.append(right.into_items());
            list.iter().for_each(|probe| check(&block, &list, probe));
            list.iter().for_each(|probe| check(&Block::from_sorted(list.clone()), &list, probe));
        }
    }
}
