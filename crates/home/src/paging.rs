//! Chooses the range and limit for each page of a scan.
//!
//! etcd counts all keys in the requested range, whatever the limit, so requesting the whole remainder makes a
//! scan quadratic. The cursor instead ends each range after a key prefix that should hold about one page.
//! Consecutive ranges are adjacent, so every key is read exactly once.

use meridian_keyspace::{KeyRange, KeySpan, Record, SpanEnd, prefix_end};

/// The first page is small because the record size is unknown: it can be 1.5 MiB.
const FIRST_PAGE_KEYS: i64 = 100;

/// A range with more pages than this is narrowed. Counting four pages costs etcd less than sending one.
const PAGES_PER_RANGE_MAX: i64 = 4;

/// A prefix that is too short makes etcd count far more keys than a request costs. It therefore shrinks by single
/// bytes, and faster only after this many small ranges.
const SLOW_WIDENINGS: usize = 16;

/// A range starts after a key, which can be as long as a request. gRPC allows only 512 KiB more.
const END_BYTES_MAX: usize = 64 << 10;

/// The position of a scan, and the size of its next page.
pub struct PageCursor {
    /// The start of the next range, or `None` after the last page.
    key: Option<Vec<u8>>,
    /// The exclusive ends of the next range and of the scan. `None` is the end of the keyspace.
    end: Option<Vec<u8>>,
    scan_end: Option<Vec<u8>>,
    /// The length of the key prefix from which `end` was computed.
    depth: usize,
    /// How many bytes were removed from the prefix since the last full page.
    widening: usize,
    /// Whether the next range has all keys of its prefix. The size of a remainder says nothing about the prefix.
    is_whole: bool,
    limit: i64,
    limit_max: i64,
    page_bytes: usize,
}

impl PageCursor {
    /// `page_bytes` is only a target, because etcd limits the number of keys and not their size.
    pub fn new(span: KeySpan<'_>, page_bytes: usize, limit_max: i64) -> Self {
        let first = span.start.max(&[0]);
        let end = match span.end {
            SpanEnd::Single => Some([first, &[0]].concat()),
            SpanEnd::Before(end) => Some(end.to_vec()),
            SpanEnd::Unbounded => None,
        };
        let key = end
            .as_deref()
            .is_none_or(|end| first < end)
            .then(|| first.to_vec());
        let limit = FIRST_PAGE_KEYS.min(limit_max);
        Self {
            key,
            scan_end: end.clone(),
            end,
            depth: 0,
            widening: 0,
            is_whole: false,
            limit,
            limit_max,
            page_bytes,
        }
    }

    /// Returns the range and the limit to request.
    pub fn next_page(&self) -> Option<(KeyRange, i64)> {
        Some((
            KeyRange::from_wire(self.key.as_ref()?, self.end.as_deref().unwrap_or(&[0])),
            self.limit,
        ))
    }

    /// Moves past a page, given the fields of etcd's response.
    pub fn advance(&mut self, records: &[Record], count: i64, more: bool) {
        let keys = records.len() as i64;
        if let (Some(first), Some(last), true) = (records.first(), records.last(), more) {
            self.key = Some([last.key(), &[0]].concat());
            (self.widening, self.is_whole) = (0, false);
            if count - keys > self.limit * PAGES_PER_RANGE_MAX {
                self.end_after_prefix(last.key(), common_prefix(first.key(), last.key()) + 1);
            }
        } else {
            self.key = self
                .end
                .take()
                .filter(|end| self.scan_end.as_ref() != Some(end));
            let Some(key) = self.key.clone() else { return };
            if self.is_whole && (keys == 0 || keys < self.limit / 2) {
                let bytes = self.depth.min(1 + self.widening / SLOW_WIDENINGS);
                (self.depth, self.widening) = (self.depth - bytes, self.widening + bytes);
            }
            self.is_whole = key.len() <= self.depth;
            self.end_after_prefix(&key, self.depth);
        }
        let bytes: usize = records.iter().map(|record| record.encoded().len()).sum();
        if let Some(limit) = (self.page_bytes * records.len()).checked_div(bytes) {
            self.limit = (limit as i64).clamp(1, self.limit_max);
        }
    }

    fn end_after_prefix(&mut self, key: &[u8], depth: usize) {
        let prefix = &key[..depth.min(key.len()).min(END_BYTES_MAX)];
        self.depth = prefix.len();
        self.end = prefix_end(prefix)
            .into_iter()
            .chain(self.scan_end.clone())
            .min();
    }
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        ops::Bound::{Included, Unbounded},
    };

    use meridian_keyspace::Revision;

    use super::*;

    #[derive(Debug)]
    struct Cost {
        pages: usize,
        counted: usize,
    }

    fn read(keys: &BTreeSet<Vec<u8>>, limit: usize) -> Cost {
        scan(keys, limit, KeySpan::ALL)
    }

    /// Simulates etcd, and checks that the scan returns each key of `span` once and in order.
    fn scan(keys: &BTreeSet<Vec<u8>>, limit: usize, span: KeySpan<'_>) -> Cost {
        let mut cursor = PageCursor {
            limit: limit as i64,
            ..PageCursor::new(span, 1 << 20, limit as i64)
        };
        let mut cost = Cost {
            pages: 0,
            counted: 0,
        };
        let mut returned = Vec::new();
        while let Some((range, limit)) = cursor.next_page() {
            assert!(!range.span().is_empty());
            let rest = keys.range::<[u8], _>((Included(range.span().start), Unbounded));
            let matching: Vec<_> = rest.take_while(|key| range.contains(key)).collect();
            cost.pages += 1;
            cost.counted += matching.len();
            let page: Vec<_> = matching
                .iter()
                .take(limit as usize)
                .map(|key| Record::tombstone(key, Revision::ZERO))
                .collect();
            cursor.advance(&page, matching.len() as i64, page.len() < matching.len());
            returned.extend(page);
            assert!(cost.pages < 10 * keys.len() + 100, "the scan does not end");
        }
        assert!(
            returned
                .iter()
                .map(Record::key)
                .eq(keys.iter().filter(|key| span.contains(key)))
        );
        cost
    }

    fn named(names: impl IntoIterator<Item = String>) -> BTreeSet<Vec<u8>> {
        names.into_iter().map(String::into_bytes).collect()
    }

    #[track_caller]
    fn check(keys: &BTreeSet<Vec<u8>>, limit: usize, pages_max: usize, counted_per_key_max: usize) {
        let cost = read(keys, limit);
        assert!(
            cost.pages <= pages_max && cost.counted <= counted_per_key_max * keys.len(),
            "{cost:?} for {} keys",
            keys.len()
        );
    }

    #[test]
    fn scan_of_numbered_keys_has_linear_cost() {
        let keys = named((0..100_000).map(|i| format!("/registry/pods/{i:08}")));
        check(&keys, 400, 700, 4);
    }

    #[test]
    fn scan_of_random_names_has_linear_cost() {
        let mut random = fastrand::Rng::with_seed(7);
        for namespaces in [1, 50] {
            let name = |i: usize| format!("/ns-{}/app-{:016x}", i % namespaces, random.u64(..));
            check(&named((0..50_000).map(name)), 100, 2500, 6);
        }
    }

    #[test]
    fn scan_of_namespaced_keys_has_linear_cost() {
        let name = |i: usize| format!("/registry/pods/ns-{:04}/pod-{:08}", i % 977, i);
        check(&named((0..100_000).map(name)), 400, 1500, 5);
    }

    #[test]
    fn scan_of_skewed_prefixes_has_linear_cost() {
        let light = (0..2_000).map(|i| format!("{:x}/{i}", i * 7919));
        let heavy = (0..50_000).map(|i| format!("7/heavy/{i}"));
        check(&named(light.chain(heavy)), 200, 900, 6);
    }

    #[test]
    fn scan_returns_each_random_key_once() {
        let mut random = fastrand::Rng::with_seed(7);
        for round in 0..60 {
            let alphabet: &[u8] = if round % 2 == 0 {
                &[0, 1, 0xfe, 0xff]
            } else {
                b"ab\xff"
            };
            let mut key = || {
                let len = random.usize(1..9);
                (0..len)
                    .map(|_| alphabet[random.usize(..alphabet.len())])
                    .collect()
            };
            let keys: BTreeSet<Vec<u8>> = (0..600).map(|_| key()).collect();
            for limit in [1, 3, 50] {
                read(&keys, limit);
            }
        }
    }

    #[test]
    fn scan_stops_at_the_range_end() {
        let keys = named((0..20_000).map(|i| format!("/{}/{i:06}", ["a", "b", "c"][i % 3])));
        for (first, scan_end) in [
            ("/b/", "/b0"),
            ("/", "/b/010000"),
            ("/b/5", "/d"),
            ("/x", "/y"),
        ] {
            let cost = scan(
                &keys,
                100,
                KeySpan::from_wire(first.as_bytes(), scan_end.as_bytes()),
            );
            assert!(cost.pages <= 300, "{cost:?}");
        }
    }

    #[test]
    fn an_empty_keyspace_is_one_page() {
        check(&BTreeSet::new(), 100, 1, 0);
    }
}
