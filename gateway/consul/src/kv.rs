//! Consul's KV entries as etcd values.
//!
//! A value that was never locked and has no flags is stored as it is, so that etcd clients and
//! Consul clients read each other's plain keys. One that has is stored behind a line:
//! `consul/1 flags=F lock=L session=S\n`. Invariant: what is written is read back the same,
//! whatever the bytes (a plain value that begins like such a line gets one).

/// The beginning of the line before a value that has flags, a lock or a session.
const HEADER_PREFIX: &[u8] = b"consul/1 ";

/// Bytes of the longest line: the mark, two numbers of 20 digits, a UUID and the words between.
const HEADER_BYTES_MAX: usize = 160;

/// What is stored of a KV key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The client's flags.
    pub flags: u64,
    /// How often it was locked.
    pub lock_index: u64,
    /// The session that holds it; empty for none.
    pub session: &'a str,
    /// The client's value.
    pub value: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Reads a stored value; one without our line is a plain value.
    pub fn decode(stored: &'a [u8]) -> Self {
        Self::parse_header(stored).unwrap_or(Self {
            value: stored,
            ..Self::default()
        })
    }

    /// The session that holds it, if one does.
    pub fn session_of(stored: &'a [u8]) -> Option<&'a str> {
        let entry = Self::parse_header(stored)?;
        (!entry.session.is_empty()).then_some(entry.session)
    }

    /// As it is stored.
    pub fn encode(&self) -> Vec<u8> {
        let plain = self.flags == 0 && self.lock_index == 0 && self.session.is_empty();
        if plain && !self.value.starts_with(HEADER_PREFIX) {
            return self.value.to_vec();
        }
        let Self {
            flags,
            lock_index,
            session,
            value,
        } = self;
        let line = format!("consul/1 flags={flags} lock={lock_index} session={session}\n");
        [line.as_bytes(), value].concat()
    }

    fn parse_header(stored: &'a [u8]) -> Option<Self> {
        let rest = stored.strip_prefix(HEADER_PREFIX)?;
        let end = rest.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n')?;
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
mod tests;
