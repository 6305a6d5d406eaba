//! The version of the keys of the catalog and of the frontends that use it (decision 0057).
//!
//! | format | the catalog's records are under |
//! |---|---|
//! | 1 | `meridian/v1/consul/`, beside Consul's own |
//! | 2 | [`keys::PREFIX`] |
//!
//! The key `meridian/v1/catalog/format` holds the version once a migration has begun. Without that key, the keys themselves show the format.
//! A gateway serves only format 2. It would otherwise answer without the stored ACLs, and end every session because
//! its node seems to be gone.

pub(crate) mod migration;
#[cfg(test)]
mod tests;

use meridian_format::Format;
use meridian_keyspace::{Record, Revision};
use serde::{Deserialize, Serialize};

use crate::keys;

/// The key of the version.
const KEY: &str = "meridian/v1/catalog/format";

const CURRENT: u32 = 2;

const FORMAT_1_PREFIX: &str = "meridian/v1/consul/";

/// The prefixes of the ACL keys, in all formats.
pub(crate) const ACL_PREFIXES: [&str; 2] = [keys::ACL_PREFIX, "meridian/v1/consul/acl/"];

/// The kinds of keys under [`FORMAT_1_PREFIX`] that are the catalog's. The other kinds are still Consul's.
const FORMAT_1_KINDS: [&str; 12] = [
    "acl",
    "check",
    "coordinate",
    "gateway",
    "heard",
    "members",
    "node",
    "query",
    "query-name",
    "region",
    "removed",
    "service",
];

/// Why a gateway cannot use the stored catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The keys of an older format have not all been moved yet.
    #[error("the catalog is being migrated from an older release; retry")]
    Migrating,
    /// The version is too new, or damaged.
    #[error("{}", .0.explain(format_args!("the key {KEY}"), REPAIR))]
    Unreadable(#[from] meridian_format::FormatError),
}

const REPAIR: &str =
    "Put its previous value back in etcd, or delete it if no gateway runs a newer release";

/// The value of [`KEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Version {
    /// It is 1 from the first step of the migration to the last.
    #[serde(rename = "format")]
    format: u32,
    /// Whether both formats had ACL tokens when the migration began.
    #[serde(rename = "two_sets_of_tokens", default)]
    has_two_sets_of_tokens: bool,
}

impl Version {
    fn decode(value: &[u8]) -> Result<Self, FormatError> {
        Ok(Format::new("format", CURRENT).decode(value)?)
    }
}

/// What the records of a replica show about their format.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoredFormat {
    version: Option<Result<Version, FormatError>>,
    /// The revision that created the oldest key of format 1.
    first_old: Option<Revision>,
    /// Likewise for the current format.
    first_current: Option<Revision>,
}

impl StoredFormat {
    /// Takes note of a record. Returns whether the record concerns only this module.
    pub(crate) fn apply(&mut self, record: &Record) -> bool {
        let key = record.key();
        let exists = !record.is_tombstone();
        if key == KEY.as_bytes() {
            self.version = exists.then(|| Version::decode(record.fields().value));
            return true;
        }
        let is_old = format_1_path(key).is_some();
        let first = if is_old {
            &mut self.first_old
        } else {
            &mut self.first_current
        };
        if exists && (is_old || key.starts_with(keys::PREFIX.as_bytes())) {
            let created = record.fields().create_revision;
            *first = Some(first.map_or(created, |first| first.min(created)));
        }
        is_old
    }

    /// Fails unless a gateway may serve the catalog.
    pub(crate) fn check(&self) -> Result<(), FormatError> {
        let is_migrating = match self.version.transpose()? {
            Some(version) => version.format < CURRENT,
            None => self.began_in_format_1(),
        };
        if is_migrating {
            Err(FormatError::Migrating)
        } else {
            Ok(())
        }
    }

    /// Keys of format 1 that are younger than the current catalog come from an old gateway that was started later.
    /// They must not stop the gateways that serve, nor suspend their tokens.
    fn began_in_format_1(&self) -> bool {
        self.first_old
            .is_some_and(|old| self.first_current.is_none_or(|current| old < current))
    }
}

/// Returns what follows the prefix in a key of format 1, such as `node/us/web-1`.
fn format_1_path(key: &[u8]) -> Option<&[u8]> {
    let path = key.strip_prefix(FORMAT_1_PREFIX.as_bytes())?;
    let kind = &path[..path.iter().position(|byte| *byte == b'/')?];
    let is_moved = FORMAT_1_KINDS.iter().any(|moved| moved.as_bytes() == kind);
    is_moved.then_some(path)
}
