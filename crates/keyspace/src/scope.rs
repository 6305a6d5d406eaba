//! The part of the keyspace that a node's certificate gives access to.

use std::{fmt, sync::Arc};

use crate::{KeyRange, KeySpan, SpanEnd};

/// A set of key prefixes. Cloning is cheap.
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
        let ranges = prefixes.iter().map(|prefix| prefix_range(prefix)).collect();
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

fn prefix_range(prefix: &[u8]) -> KeyRange {
    let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    KeyRange::from_wire(prefix, &end)
}
