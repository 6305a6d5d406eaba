//! The encoding of Consul KV entries as etcd values.
//!
//! An entry without flags that was never locked is stored unchanged, so that etcd clients and Consul clients
//! can read each other's keys. Other entries get the header `consul/1 flags=F lock=L session=S\n`, and so
//! does a plain value that happens to start like one.

const HEADER_PREFIX: &[u8] = b"consul/1 ";

/// Enough for two 20-digit numbers and a UUID.
const HEADER_BYTES_MAX: usize = 160;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) flags: u64,
    /// How many times the entry has been locked.
    pub(crate) lock_index: u64,
    /// The session that holds the lock, or empty.
    pub(crate) session: &'a str,
    pub(crate) value: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(crate) fn decode(stored: &'a [u8]) -> Self {
        Self::parse_header(stored).unwrap_or(Self {
            value: stored,
            ..Self::default()
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let plain = self.flags == 0 && self.lock_index == 0 && self.session.is_empty();
        if plain && !self.value.starts_with(HEADER_PREFIX) {
            return self.value.to_vec();
        }
        let (flags, lock, session) = (self.flags, self.lock_index, self.session);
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
