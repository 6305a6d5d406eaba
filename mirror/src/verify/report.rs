//! What a verification found, for people and programs.
//!
//! Invariant: no value of a key is in it, only lengths, the place where two values part and the
//! byte there. Keys are text with `\x..` for what is no printable ASCII.

use std::fmt;

use meridian_keyspace::{Record, Revision};
use serde::{Deserialize, Serialize};

use super::{drift::AuthComparison, hashkv::HashComparison};
use crate::status::VerifyVerdict;

/// One verification.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The home's revision that was read.
    pub home_revision: i64,
    /// The standby's; the same in parity mode.
    pub standby_revision: i64,
    /// The home's newest revision when it began.
    pub home_newest: i64,
    /// Keys compared on the home.
    pub home_keys: u64,
    /// Keys compared on the standby.
    pub standby_keys: u64,
    /// SHA-256 over all that was compared on the home, in hexadecimal.
    pub home_digest: String,
    /// The same of the standby.
    pub standby_digest: String,
    /// Keys that differ.
    pub counts: Counts,
    /// The first of them, in key order.
    pub differences: Vec<Difference>,
    /// Users, roles and permissions.
    pub auth: AuthComparison,
    /// The proof by etcd's own hash, if it was asked for.
    pub hashkv: HashComparison,
    /// How often it began again because history was compacted meanwhile.
    pub began_again: u32,
    /// How long it took.
    pub seconds: f64,
}

/// How many keys differ, and in what. A key with two faults is counted in both, and once in `keys`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Keys that differ in anything.
    pub keys: u64,
    /// On the home alone.
    pub missing: u64,
    /// On the standby alone.
    pub extra: u64,
    /// Another value.
    pub value: u64,
    /// Another create_revision.
    pub create_revision: u64,
    /// Another mod_revision.
    pub mod_revision: u64,
    /// Another version.
    pub version: u64,
    /// Another lease.
    pub lease: u64,
}

/// One key that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The key on the home.
    pub key: String,
    /// The key on the standby, where it is another.
    pub standby_key: Option<String>,
    /// In what.
    pub faults: Vec<Fault>,
}

/// What is wrong with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "fault")]
pub enum Fault {
    /// The home has it, the standby has not.
    Missing {
        /// Since when the home has it.
        mod_revision: i64,
    },
    /// The standby has it, the home has not.
    Extra {
        /// Since when the standby has it.
        mod_revision: i64,
    },
    /// The values differ.
    Value {
        /// Bytes of the home's.
        home_bytes: u64,
        /// Bytes of the standby's.
        standby_bytes: u64,
        /// The first byte that differs, counted from zero.
        first_at: u64,
        /// The home's byte there; none behind its end.
        home_byte: Option<u8>,
        /// The standby's.
        standby_byte: Option<u8>,
    },
    /// The key was created at different revisions.
    CreateRevision {
        /// On the home.
        home: i64,
        /// On the standby.
        standby: i64,
    },
    /// The key was last written at different revisions.
    ModRevision {
        /// On the home.
        home: i64,
        /// On the standby.
        standby: i64,
    },
    /// The key was written a different number of times.
    Version {
        /// On the home.
        home: i64,
        /// On the standby.
        standby: i64,
    },
    /// The leases differ; zero is none.
    Lease {
        /// On the home.
        #[serde(with = "crate::hex_id")]
        home: i64,
        /// On the standby.
        #[serde(with = "crate::hex_id")]
        standby: i64,
    },
}

impl Report {
    /// Whether all that was asked for is proven: every key compared is equal, and etcd's hashes too
    /// where they were asked for. Drift of users and roles is reported and does not count: they
    /// are not mirrored.
    pub fn is_proven(&self) -> bool {
        self.counts.keys == 0 && self.hashkv.is_fine()
    }

    /// Whether the clusters are shown to differ. Where neither holds, keys are equal and the
    /// hashes could not be compared.
    pub fn is_different(&self) -> bool {
        self.counts.keys > 0 || self.hashkv.is_different()
    }

    /// Which of the two, if either.
    pub fn verdict(&self) -> VerifyVerdict {
        match (self.is_proven(), self.is_different()) {
            (true, _) => VerifyVerdict::Equal,
            (false, true) => VerifyVerdict::Different,
            (false, false) => VerifyVerdict::Unproven,
        }
    }

    /// The result in one line.
    pub fn result(&self) -> String {
        let keys = if self.counts.keys == 0 {
            format!(
                "equal: {} keys at revision {}",
                self.home_keys, self.home_revision
            )
        } else {
            format!(
                "DIFFERENT: {} keys of {} at revision {}: {}",
                self.counts.keys, self.home_keys, self.home_revision, self.counts
            )
        };
        match self.hashkv.result() {
            Some(hashes) => format!("{keys}; {hashes}"),
            None => keys,
        }
    }

    /// The revision compared, as the home counts.
    pub fn revision(&self) -> Revision {
        Revision::new(self.home_revision)
    }
}

impl Counts {
    pub(super) fn add(&mut self, faults: &[Fault]) {
        self.keys += 1;
        for fault in faults {
            *match fault {
                Fault::Missing { .. } => &mut self.missing,
                Fault::Extra { .. } => &mut self.extra,
                Fault::Value { .. } => &mut self.value,
                Fault::CreateRevision { .. } => &mut self.create_revision,
                Fault::ModRevision { .. } => &mut self.mod_revision,
                Fault::Version { .. } => &mut self.version,
                Fault::Lease { .. } => &mut self.lease,
            } += 1;
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = [
            (self.missing, "missing on the standby"),
            (self.extra, "on the standby alone"),
            (self.value, "with another value"),
            (self.create_revision, "with another create_revision"),
            (self.mod_revision, "with another mod_revision"),
            (self.version, "with another version"),
            (self.lease, "with another lease"),
        ];
        let told: Vec<String> = named
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"))
            .collect();
        f.write_str(&told.join(", "))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)?;
        if let Some(key) = &self.standby_key {
            write!(f, " (on the standby {key})")?;
        }
        let faults: Vec<String> = self.faults.iter().map(Fault::to_string).collect();
        write!(f, ": {}", faults.join("; "))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let two = |f: &mut fmt::Formatter<'_>, what: &str, home: &i64, standby: &i64| {
            write!(f, "{what} {home} on the home, {standby} on the standby")
        };
        match self {
            Self::Missing { mod_revision } => {
                write!(f, "missing on the standby (written at {mod_revision})")
            }
            Self::Extra { mod_revision } => {
                write!(f, "on the standby alone (written there at {mod_revision})")
            }
            Self::Value {
                home_bytes,
                standby_bytes,
                first_at,
                home_byte,
                standby_byte,
            } => {
                write!(f, "value of {home_bytes} bytes on the home, ")?;
                write!(f, "{standby_bytes} on the standby, ")?;
                write!(f, "different from byte {first_at} on: ")?;
                write!(f, "{} and {}", Byte(*home_byte), Byte(*standby_byte))
            }
            Self::CreateRevision { home, standby } => two(f, "create_revision", home, standby),
            Self::ModRevision { home, standby } => two(f, "mod_revision", home, standby),
            Self::Version { home, standby } => two(f, "version", home, standby),
            Self::Lease { home, standby } => {
                write!(f, "lease {home:x} on the home, {standby:x} on the standby")
            }
        }
    }
}

struct Byte(Option<u8>);

impl fmt::Display for Byte {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(byte) => write!(f, "0x{byte:02x}"),
            None => f.write_str("its end"),
        }
    }
}

/// A key as text.
pub(super) fn printable(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

impl Fault {
    pub(super) fn missing(home: &Record) -> Self {
        Self::Missing {
            mod_revision: home.mod_revision().get(),
        }
    }

    pub(super) fn extra(standby: &Record) -> Self {
        Self::Extra {
            mod_revision: standby.mod_revision().get(),
        }
    }
}
