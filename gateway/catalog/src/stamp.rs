//! Orders the writes to one catalog record, whichever gateway made them and whenever they reach the home.

use meridian_runtime::unix_time;
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = br#"{"Stamp":["#;

/// A time this far ahead is forged. Accepting it would leave no room for later writes.
const FUTURE_NANOS_MAX: u64 = 10 * 365 * 86_400 * 1_000_000_000;

/// The version of a node, service, check or coordinate. The highest one wins.
///
/// A registration or removal beats every check result of the registration before it, so a late result never brings
/// a check back. Both fields are nanoseconds since 1970, raised if necessary to exceed the previous version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// When the record was last registered or removed.
    pub registered: u64,
    /// When it got its last result since then, or zero.
    updated: u64,
}

/// Why a record is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// It is registered, changed or removed.
    #[default]
    Registration,
    /// A check has a new result or runner, or an instance has lost its client.
    Result,
}

impl Stamp {
    /// Returns the stamp of a write that follows this one.
    pub(crate) fn next(self, kind: WriteKind) -> Self {
        let after = |previous: u64| now().max(previous + 1);
        match kind {
            WriteKind::Registration => Self {
                registered: after(self.registered),
                updated: 0,
            },
            WriteKind::Result => Self {
                updated: after(self.updated),
                ..self
            },
        }
    }

    pub(crate) fn is_plausible(self) -> bool {
        self.registered.max(self.updated) < now() + FUTURE_NANOS_MAX
    }

    /// Reads the stamp of a stored value. Without one, the value is older than all others.
    pub(crate) fn of(value: &[u8]) -> Self {
        parse(value)
            .map(|(stamp, _)| stamp)
            .filter(|stamp| stamp.is_plausible())
            .unwrap_or_default()
    }

    /// Makes the stamp the first field of a JSON object that has other fields.
    pub(crate) fn attach(self, object: &[u8]) -> Vec<u8> {
        let numbers = format!("{},{}],", self.registered, self.updated);
        [
            PREFIX,
            numbers.as_bytes(),
            object.get(1..).unwrap_or_default(),
        ]
        .concat()
    }

    /// Returns a stored value without its stamp.
    pub(crate) fn strip(value: &[u8]) -> Vec<u8> {
        parse(value).map_or_else(|| value.to_vec(), |(_, fields)| [b"{", fields].concat())
    }

    /// Returns the length of a stored value without its stamp.
    pub(crate) fn stripped_len(value: &[u8]) -> usize {
        parse(value).map_or(value.len(), |(_, fields)| 1 + fields.len())
    }
}

fn now() -> u64 {
    unix_time().as_nanos() as u64
}

/// Returns the stamp and the fields after it.
fn parse(value: &[u8]) -> Option<(Stamp, &[u8])> {
    let rest = value.strip_prefix(PREFIX)?;
    let (numbers, rest) = rest.split_at(rest.iter().take(48).position(|byte| *byte == b']')?);
    let (registered, updated) = str::from_utf8(numbers).ok()?.split_once(',')?;
    let stamp = Stamp {
        registered: registered.parse().ok()?,
        updated: updated.parse().ok()?,
    };
    Some((stamp, rest.strip_prefix(b"],")?))
}
