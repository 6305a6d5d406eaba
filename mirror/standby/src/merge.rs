//! Pairs up the keys of the home and the standby, holding only one page of each in memory.
//!
//! A verification uses the pairs to find differences, and the copy of a logical mirror uses them to repair differences.

use std::{cmp::Ordering, collections::VecDeque, mem};

use futures_util::{
    StreamExt, TryStreamExt,
    stream::{BoxStream, Fuse},
};
use meridian_keyspace::Record;

use crate::clusters::Side;

pub(crate) type Pages<'a, E> = BoxStream<'a, Result<Vec<Record>, E>>;

/// The records of one key on both clusters. At least one of the two exists.
pub(crate) struct Pair {
    /// The key's name on the home.
    pub(crate) key: Vec<u8>,
    pub(crate) home: Option<Record>,
    pub(crate) standby: Option<Record>,
}

/// A merge join of two sorted streams.
pub(crate) struct Merge<'a, E> {
    home: Cursor<'a, E>,
    standby: Cursor<'a, E>,
}

impl<'a, E: 'a> Merge<'a, E> {
    /// `home_key` returns a key's name on the home, or `None` to skip the key. Both streams must be
    /// sorted by that name.
    pub(crate) fn new(
        home: Pages<'a, E>,
        standby: Pages<'a, E>,
        home_key: impl Fn(Side, &[u8]) -> Option<Vec<u8>> + Copy + Send + 'a,
    ) -> Self {
        let cursor = |side, pages: Pages<'a, E>| {
            let with_key = move |record: Record| Some((home_key(side, record.key())?, record));
            let pages = pages.map_ok(move |page| page.into_iter().filter_map(with_key).collect());
            Cursor {
                pages: pages.boxed().fuse(),
                page: VecDeque::new(),
            }
        };
        Self {
            home: cursor(Side::Home, home),
            standby: cursor(Side::Standby, standby),
        }
    }

    /// Returns the next pairs in key order, or `None` at the end. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Pair>>, E> {
        let Self { home, standby } = self;
        tokio::try_join!(home.fill(), standby.fill())?;
        let mut pairs = Vec::new();
        while !home.needs_page() && !standby.needs_page() {
            let (order, key) = match (home.page.front_mut(), standby.page.front_mut()) {
                (None, None) => break,
                (Some((key, _)), None) => (Ordering::Less, key),
                (None, Some((key, _))) => (Ordering::Greater, key),
                (Some((a, _)), Some((b, _))) => (a.cmp(&b), a.min(b)),
            };
            pairs.push(Pair {
                key: mem::take(key),
                home: home.pop_if(order.is_le()),
                standby: standby.pop_if(order.is_ge()),
            });
        }
        Ok(if pairs.is_empty() { None } else { Some(pairs) })
    }
}
type KeyedPage = VecDeque<(Vec<u8>, Record)>;

struct Cursor<'a, E> {
    pages: Fuse<BoxStream<'a, Result<KeyedPage, E>>>,
    page: KeyedPage,
}

impl<E> Cursor<'_, E> {
    fn needs_page(&self) -> bool {
        self.page.is_empty() && !self.pages.is_done()
    }

    async fn fill(&mut self) -> Result<(), E> {
        while self.needs_page() {
            self.page = self.pages.try_next().await?.unwrap_or_default();
        }
        Ok(())
    }

    fn pop_if(&mut self, condition: bool) -> Option<Record> {
        Some(self.page.pop_front_if(|_| condition)?.1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    use futures_util::stream;

    use super::*;
    use crate::testing::put_record;

    use futures_util::FutureExt;

    fn pages(keys: &BTreeSet<u8>, size: usize) -> Pages<'static, ()> {
        let records: Vec<_> = keys.iter().map(|key| put_record([*key], b"", 2)).collect();
        let pages: Vec<_> = records.chunks(size).map(|page| Ok(page.to_vec())).collect();
        stream::iter(pages).boxed()
    }

    proptest! {
        #[test]
        fn every_selected_key_is_paired_once_for_any_page_sizes(
            home in prop::collection::btree_set(0..40u8, 0..30),
            standby in prop::collection::btree_set(0..40u8, 0..30),
            sizes in [1..5usize, 1..5usize],
        ) {
            let select = |_, key: &[u8]| if key[0] % 10 < 6 { Some(key.to_vec()) } else { None };
            let mut merge = Merge::new(pages(&home, sizes[0]), pages(&standby, sizes[1]), select);
            let pairs = std::iter::from_fn(|| merge.next().now_or_never().unwrap().unwrap());
            let actual = pairs.flatten().map(|p| (p.key[0], p.home.is_some(), p.standby.is_some()));
            let keys = home.union(&standby).filter(|key| *key % 10 < 6);
            prop_assert!(actual.eq(keys.map(|k| (*k, home.contains(k), standby.contains(k)))));
        }
    }
}
