//! The etcd keys and values of Consul's KV entries.
//!
//! An entry without flags that was never locked is stored unchanged, so that etcd clients and Consul clients
//! can read each other's keys. Other entries get the header `consul/1 flags=F lock=L session=S\n`, and so
//! does a plain value that happens to start like one.

use std::sync::Arc;

use bytes::Bytes;
use meridian_home::cluster::ValueIs;

use crate::keys;

const HEADER_PREFIX: &[u8] = b"consul/1 ";

/// Less than every value with a header, and greater than every one.
const BEFORE_HEADERS: &[u8] = b"consul/1";
const AFTER_HEADERS: &[u8] = b"consul/1!";

/// Enough for two 20-digit numbers and a UUID.
const HEADER_BYTES_MAX: usize = 160;

/// Maps the names that one datacenter sees to etcd keys. It has its own entries, except under the global prefixes.
pub(crate) struct KvLayout {
    global_root: Arc<[u8]>,
    own_root: Vec<u8>,
    /// The prefixes of the names that all datacenters share.
    pub(crate) global_prefixes: Arc<[String]>,
}

impl KvLayout {
    /// Without `global_prefixes`, everything is global if `global_root` is shared with etcd clients.
    pub(crate) fn new(
        global_root: Arc<[u8]>,
        region: &str,
        global_prefixes: Option<Arc<[String]>>,
    ) -> Self {
        let infer = || {
            Arc::from_iter(
                (!global_root.starts_with(keys::OWN_PREFIX.as_bytes())).then(String::new),
            )
        };
        Self {
            own_root: keys::entries(region),
            global_prefixes: global_prefixes.unwrap_or_else(infer),
            global_root,
        }
    }

    /// Whether all datacenters share the entry with this name.
    pub(crate) fn is_global(&self, name: &[u8]) -> bool {
        self.global_prefixes
            .iter()
            .any(|prefix| name.starts_with(prefix.as_bytes()))
    }

    /// Returns the etcd key of an entry.
    pub(crate) fn key(&self, name: &str) -> Vec<u8> {
        let root = if self.is_global(name.as_bytes()) {
            &*self.global_root
        } else {
            &self.own_root
        };
        [root, name.as_bytes()].concat()
    }

    /// Returns the name for an etcd key, unless a change of the global prefixes has hidden that entry.
    pub(crate) fn name<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        match key.strip_prefix(&self.own_root[..]) {
            Some(name) => (!self.is_global(name)).then_some(name),
            None => key.strip_prefix(&*self.global_root),
        }
    }

    /// Returns the etcd prefixes that hold the names under `prefix`. They do not overlap.
    pub(crate) fn ranges(&self, prefix: &str) -> Vec<Vec<u8>> {
        let below = self
            .global_prefixes
            .iter()
            .filter(|global| global.starts_with(prefix));
        let mut ranges: Vec<_> = below
            .map(|global| self.key(global))
            .chain([self.key(prefix)])
            .collect();
        ranges.sort();
        ranges.dedup_by(|longer, shorter| longer.starts_with(shorter));
        ranges
    }

    /// Returns the key that exists while the entry at the etcd key `key` is in its lock delay.
    pub(crate) fn delay_key(&self, key: &[u8]) -> Vec<u8> {
        keys::delay(key.strip_prefix(&*self.global_root).unwrap_or(key))
    }
}

/// A KV entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    /// A number for the client's own use.
    pub(crate) flags: u64,
    /// How many times the entry has been locked.
    pub(crate) lock_index: u64,
    /// The session that holds the lock, or empty.
    pub(crate) session: &'a str,
    /// The client's value.
    pub(crate) value: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses an etcd value.
    pub(crate) fn decode(stored: &'a [u8]) -> Self {
        Self::parse_header(stored).unwrap_or(Self {
            value: stored,
            ..Self::default()
        })
    }

    /// Returns the etcd value.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let plain = self.flags == 0 && self.lock_index == 0 && self.session.is_empty();
        if plain && !self.value.starts_with(HEADER_PREFIX) {
            return self.value.to_vec();
        }
        let flags = self.flags;
        let lock = self.lock_index;
        let session = self.session;
        let header = format!("consul/1 flags={flags} lock={lock} session={session}\n");
        [header.as_bytes(), self.value].concat()
    }

    fn parse_header(stored: &'a [u8]) -> Option<Self> {
        let rest = stored.strip_prefix(HEADER_PREFIX)?;
        let end = rest
            .iter()
            .take(HEADER_BYTES_MAX)
            .position(|byte| *byte == b'\n')?;
        let line = std::str::from_utf8(&rest[..end]).ok()?;
        let mut words = line.split(' ');
        let mut word = |name: &str| words.next()?.strip_prefix(name);
        let entry = Self {
            flags: word("flags=")?.parse().ok()?,
            lock_index: word("lock=")?.parse().ok()?,
            session: word("session=")?,
            value: &rest[end + 1..],
        };
        words.next().is_none().then_some(entry)
    }
}

/// Returns conditions that only values with the lock and the lock index of `encoded` meet, which is all that a plain put keeps.
/// With `is_contended`, nearly all values without a header meet them, and otherwise those on the same side of the headers.
pub(crate) fn with_same_lock(encoded: &[u8], is_contended: bool) -> Vec<ValueIs> {
    match Entry::parse_header(encoded) {
        Some(entry) => {
            let header = &encoded[..encoded.len() - entry.value.len()];
            let end = [&header[..header.len() - 1], &[b'\n' + 1]].concat();
            vec![
                ValueIs::Above(Bytes::copy_from_slice(header)),
                ValueIs::Below(end.into()),
            ]
        }
        None if is_contended => vec![ValueIs::Outside(
            BEFORE_HEADERS.into(),
            AFTER_HEADERS.into(),
        )],
        None if encoded < HEADER_PREFIX => vec![ValueIs::Below(HEADER_PREFIX.into())],
        None => vec![ValueIs::Above(AFTER_HEADERS.into())],
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_plain_value_is_stored_as_it_is() {
        assert_eq!(
            Entry {
                value: b"hello",
                ..Entry::default()
            }
            .encode(),
            b"hello"
        );
        assert_eq!(Entry::decode(b"hello").value, b"hello");
    }

    #[test]
    fn flags_and_locks_are_stored_in_a_header() {
        let entry = Entry {
            flags: 42,
            lock_index: 1,
            session: "s-1",
            value: b"v\nw",
        };
        let stored = entry.encode();
        assert_eq!(stored, b"consul/1 flags=42 lock=1 session=s-1\nv\nw");
        assert_eq!(Entry::decode(&stored), entry);
    }

    #[test]
    fn malformed_header_is_part_of_the_value() {
        for odd in [
            &b"consul/1 "[..],
            b"consul/1 flags=x lock=1 session=\n",
            b"consul/1 flags=1\n",
        ] {
            assert_eq!(Entry::decode(odd).value, odd);
        }
    }

    #[test]
    fn plain_put_replaces_only_values_with_the_same_lock() {
        let mut entries = Vec::new();
        for (flags, lock_index, session) in [
            (0, 0, ""),
            (1, 0, ""),
            (0, 1, ""),
            (0, 1, "s"),
            (0, 1, "s2"),
            (0, 10, "s"),
        ] {
            for value in [
                &b""[..],
                b"1",
                b"consul/1",
                b"consul/1 ",
                b"consul/1!",
                b"{}",
                b"\xff",
            ] {
                entries.push(Entry {
                    flags,
                    lock_index,
                    session,
                    value,
                });
            }
        }
        for (new, is_contended) in entries.iter().flat_map(|new| [(new, false), (new, true)]) {
            let replaces = |new: &Entry<'_>, old: &Entry<'_>| {
                (with_same_lock(&new.encode(), is_contended).iter())
                    .all(|is| is.holds_for(&old.encode()))
            };
            for old in entries.iter().filter(|old| replaces(new, old)) {
                assert_eq!((old.lock_index, old.session), (new.lock_index, new.session));
            }
            assert!(
                replaces(new, new) || matches!(new.value, b"" | b"consul/1!"),
                "{new:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn entries_round_trip(
            flags: u64, lock_index: u64, session in "([0-9a-f-]{36})?",
            marked: bool, tail in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let value = if marked { [HEADER_PREFIX, &tail].concat() } else { tail };
            let entry = Entry { flags, lock_index, session: &session, value: &value };
            let stored = entry.encode();
            prop_assert_eq!(Entry::decode(&stored), entry);
            let plain = Entry { value: &value, ..Entry::default() };
            let stored = plain.encode();
            prop_assert_eq!(Entry::decode(&stored), plain);
        }
    }
}
