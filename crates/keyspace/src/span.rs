//! Key ranges and key prefixes.
//!
//! In etcd's requests, an empty `range_end` means a single key, and a single zero byte means no
//! upper limit. Anything else is the half-open range `[key, range_end)`.

use std::{fmt, sync::Arc};

/// A borrowed range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpan<'a> {
    /// The first key of the range.
    pub start: &'a [u8],
    /// Where the range ends.
    pub end: SpanEnd<'a>,
}

/// Where a [`KeySpan`] ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanEnd<'a> {
    /// The range contains only `start`.
    Single,
    /// The range ends before this key.
    Before(&'a [u8]),
    /// The range has no end.
    Unbounded,
}

impl<'a> KeySpan<'a> {
    /// Every key.
    pub const ALL: KeySpan<'static> = KeySpan {
        start: &[],
        end: SpanEnd::Unbounded,
    };

    /// Interprets a request's `key` and `range_end`.
    pub fn from_wire(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match range_end {
            [] => SpanEnd::Single,
            [0] => SpanEnd::Unbounded,
            end => SpanEnd::Before(end),
        };
        Self { start: key, end }
    }

    /// Returns the range that contains only `key`.
    pub const fn single(key: &'a [u8]) -> Self {
        Self {
            start: key,
            end: SpanEnd::Single,
        }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            SpanEnd::Single => key == self.start,
            SpanEnd::Before(end) => key >= self.start && key < end,
            SpanEnd::Unbounded => key >= self.start,
        }
    }

    /// Returns whether the range ends at or before its start.
    pub fn is_empty(&self) -> bool {
        matches!(self.end, SpanEnd::Before(end) if end <= self.start)
    }

    /// Returns whether two non-empty ranges have a key in common.
    pub fn overlaps(&self, other: &KeySpan<'_>) -> bool {
        self.starts_before_end_of(other) && other.starts_before_end_of(self)
    }

    fn starts_before_end_of(&self, other: &KeySpan<'_>) -> bool {
        match other.end {
            SpanEnd::Single => self.start <= other.start,
            SpanEnd::Before(end) => self.start < end,
            SpanEnd::Unbounded => true,
        }
    }

    /// Returns an owned copy.
    pub fn to_owned(&self) -> KeyRange {
        let end = match self.end {
            SpanEnd::Single => OwnedEnd::Single,
            SpanEnd::Before(end) => OwnedEnd::Before(end.into()),
            SpanEnd::Unbounded => OwnedEnd::Unbounded,
        };
        KeyRange {
            start: self.start.into(),
            end,
        }
    }
}

/// An owned range of keys; see [`KeySpan`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyRange {
    start: Box<[u8]>,
    end: OwnedEnd,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum OwnedEnd {
    Single,
    Before(Box<[u8]>),
    Unbounded,
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    pub fn single(key: &[u8]) -> Self {
        Self::from_wire(key, &[])
    }

    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        Self::from_wire(prefix, prefix_end(prefix).as_deref().unwrap_or(&[0]))
    }

    /// Returns the range of all keys, in a form that etcd accepts.
    pub fn all() -> Self {
        Self::from_wire(&[0], &[0])
    }

    /// Interprets a request's `key` and `range_end`.
    pub fn from_wire(key: &[u8], range_end: &[u8]) -> Self {
        KeySpan::from_wire(key, range_end).to_owned()
    }

    /// Borrows the range.
    pub fn span(&self) -> KeySpan<'_> {
        let end = match &self.end {
            OwnedEnd::Single => SpanEnd::Single,
            OwnedEnd::Before(end) => SpanEnd::Before(end),
            OwnedEnd::Unbounded => SpanEnd::Unbounded,
        };
        KeySpan {
            start: &self.start,
            end,
        }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.span().contains(key)
    }

    /// Returns the `key` and `range_end` for a request.
    pub fn to_wire(&self) -> (&[u8], &[u8]) {
        let end: &[u8] = match &self.end {
            OwnedEnd::Single => &[],
            OwnedEnd::Before(end) => end,
            OwnedEnd::Unbounded => &[0],
        };
        (&self.start, end)
    }
}

/// Returns the first key after all keys that start with `prefix`, if there is one.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// The key prefixes that a node's certificate gives access to. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyScope {
    /// One range per prefix, sorted and disjoint.
    ranges: Arc<[KeyRange]>,
}

impl KeyScope {
    /// The keys that start with one of `prefixes`.
    pub fn of_prefixes(prefixes: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut prefixes: Vec<_> = prefixes.into_iter().collect();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        let ranges = prefixes
            .iter()
            .map(|prefix| KeyRange::prefix(prefix))
            .collect();
        Self { ranges }
    }

    /// Whether some keys are outside the scope.
    pub fn is_restricted(&self) -> bool {
        !self.contains(b"")
    }

    /// Whether `key` is in the scope. If so, every key that starts with `key` is too.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.spans().any(|span| key.starts_with(span.start))
    }

    /// Whether `span` lies entirely under one prefix.
    pub fn covers(&self, span: KeySpan<'_>) -> bool {
        let mut candidates = self.spans().filter(|own| own.contains(span.start));
        candidates.any(|own| match (span.end, own.end) {
            (SpanEnd::Single, _) | (_, SpanEnd::Unbounded) => true,
            (SpanEnd::Before(end), SpanEnd::Before(limit)) => end <= limit,
            (SpanEnd::Unbounded, _) | (_, SpanEnd::Single) => false,
        })
    }

    /// Whether every key of `other` is in this scope.
    pub fn includes(&self, other: &Self) -> bool {
        other.spans().all(|span| self.contains(span.start))
    }

    /// The key range of each prefix, in order.
    pub fn spans(&self) -> impl Iterator<Item = KeySpan<'_>> {
        self.ranges.iter().map(KeyRange::span)
    }
}

impl Default for KeyScope {
    /// The whole keyspace.
    fn default() -> Self {
        Self::of_prefixes([Vec::new()])
    }
}

impl fmt::Display for KeyScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, span) in self.spans().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{}*", span.start.escape_ascii())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn prefix_range_handles_trailing_ff_bytes() {
        assert_eq!(KeyRange::prefix(b"a/").to_wire().1, b"a0");
        assert_eq!(KeyRange::prefix(b"a\xff\xff").to_wire().1, b"b");
        assert_eq!(KeyRange::prefix(b"\xff").span().end, SpanEnd::Unbounded);
        assert_eq!(KeyRange::prefix(b"").span(), KeySpan::ALL);
    }

    #[test]
    fn range_end_has_etcds_meaning() {
        let check = |key: &[u8], end: &[u8], inside: &[&[u8]], outside: &[&[u8]]| {
            let span = KeySpan::from_wire(key, end);
            for key in inside {
                assert!(span.contains(key), "{key:?} in {span:?}");
            }
            for key in outside {
                assert!(!span.contains(key), "{key:?} not in {span:?}");
            }
            assert_eq!(KeyRange::from_wire(key, end).span(), span);
            assert_eq!(KeyRange::from_wire(key, end).to_wire(), (key, end));
        };
        check(b"a", b"", &[b"a"], &[b"", b"a\0", b"b"]);
        check(b"a", b"b", &[b"a", b"a\0", b"a\xff\xff"], &[b"b", b"Z"]);
        check(b"a", b"\0", &[b"a", b"\xff"], &[b"Z", b"\0"]);
        check(b"\0", b"\0", &[b"\0", b"a", b"\xff\xff"], &[b""]);
        check(b"b", b"a", &[], &[b"a", b"b", b"ab"]);
        check(b"a", b"\0\0", &[], &[b"a", b"\0"]);
    }

    #[test]
    fn inverted_range_is_empty() {
        assert!(KeySpan::from_wire(b"b", b"a").is_empty());
        assert!(KeySpan::from_wire(b"b", b"b").is_empty());
        assert!(!KeySpan::from_wire(b"b", b"\0").is_empty());
        assert!(!KeySpan::from_wire(b"b", b"").is_empty());
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, b'a', b'b']), 0..3)
    }

    proptest! {
        #[test]
        fn ranges_overlap_if_they_share_a_key(a in bytes(), b in bytes(), c in bytes(), d in bytes()) {
            let one = KeySpan::from_wire(&a, &b);
            let two = KeySpan::from_wire(&c, &d);
            let starts = [&a, &c];
            let both = starts.iter().any(|key| one.contains(key) && two.contains(key));
            // If two ranges overlap, one contains the start of the other.
            prop_assert_eq!(one.overlaps(&two) && !one.is_empty() && !two.is_empty(), both);
        }
    }
}
