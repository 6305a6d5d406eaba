//! Compares the home's and the standby's record of each key, and builds the report of a verification.
//!
//! In parity mode, all fields of a record must be equal. In logical mode the standby has its own revisions, so only the value and
//! the presence of a lease are compared. Values can be secret, so a report shows at most one byte of a value.

use std::fmt;

use aws_lc_rs::digest::{self, SHA256};
use meridian_keyspace::{Record, Revision, record::Fields};
use serde::{Deserialize, Serialize};

use super::{auth::AuthComparison, progress::VerifyProgress};
use crate::{
    hex_id,
    merge::Pair,
    status::tracker::{Mode, VerifyVerdict},
};

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VerifyReport {
    /// The home's revision that was read.
    pub home_revision: i64,
    /// The standby's revision that was read.
    pub standby_revision: i64,
    /// The home's current revision at the start.
    pub home_newest: i64,
    /// Keys compared on the home.
    pub home_keys: u64,
    /// Keys compared on the standby.
    pub standby_keys: u64,
    /// The SHA-256 of the compared data on the home, in hexadecimal.
    pub home_digest: String,
    /// The SHA-256 of the compared data on the standby, in hexadecimal.
    pub standby_digest: String,
    /// The number of keys that differ.
    pub counts: Counts,
    /// The first `listed_max` keys that differ, in key order.
    pub differences: Vec<Difference>,
    /// Users, roles and permissions.
    pub auth: AuthComparison,
    /// Whether the users must be equal.
    #[serde(default)]
    pub mirrors_users: bool,
    /// How often a compaction forced the verification to start over.
    pub restarts: u32,
    /// The duration.
    pub seconds: f64,
}

/// The number of keys with each kind of [`Fault`]. `keys` counts every differing key once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are named after the faults")]
pub struct Counts {
    pub keys: u64,
    pub missing: u64,
    pub extra: u64,
    pub value: u64,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
    pub lease: u64,
}

/// One key that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The key's name on the home, ASCII-escaped.
    pub key: String,
    /// The key's name on the standby, if that is different.
    pub standby_key: Option<String>,
    /// What differs.
    pub faults: Vec<Fault>,
}

/// One way in which a key differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "fault")]
#[expect(missing_docs, reason = "the variants are named after etcd's fields")]
pub enum Fault {
    /// Only the home has the key.
    Missing {
        mod_revision: i64,
    },
    /// Only the standby has the key.
    Extra {
        mod_revision: i64,
    },
    /// The lengths of the values, and the offset and contents of the first byte that differs.
    Value {
        home_bytes: u64,
        standby_bytes: u64,
        first_at: u64,
        home_byte: Option<u8>,
        standby_byte: Option<u8>,
    },
    CreateRevision {
        home: i64,
        standby: i64,
    },
    ModRevision {
        home: i64,
        standby: i64,
    },
    Version {
        home: i64,
        standby: i64,
    },
    Lease {
        #[serde(with = "crate::hex_id")]
        home: i64,
        #[serde(with = "crate::hex_id")]
        standby: i64,
    },
}

impl VerifyReport {
    /// Returns whether the keys are equal, and the users if they are mirrored.
    pub fn is_proven(&self) -> bool {
        self.counts.keys == 0 && self.users_problem().is_none()
    }

    fn users_problem(&self) -> Option<&'static str> {
        match &self.auth {
            _ if !self.mirrors_users => None,
            AuthComparison::Compared { drift, .. } if drift.is_empty() => None,
            AuthComparison::Compared { .. } => Some("DIFFERENT: users, passwords or roles"),
            AuthComparison::NotCompared | AuthComparison::Unreadable { .. } => {
                Some("the users could not be compared")
            }
        }
    }

    /// Returns whether the keys differ, which requires a rebuild. Differing users do not count, because the mirror repairs them.
    pub fn is_different(&self) -> bool {
        self.counts.keys > 0
    }

    /// Returns the overall conclusion.
    pub fn verdict(&self) -> VerifyVerdict {
        match (self.is_proven(), self.is_different()) {
            (true, _) => VerifyVerdict::Equal,
            (false, true) => VerifyVerdict::Different,
            (false, false) => VerifyVerdict::Unproven,
        }
    }

    /// Returns a one-line summary.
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
        match self.users_problem() {
            Some(users) => format!("{users}; keys {keys}"),
            None => keys,
        }
    }

    /// Returns the home's revision that was read.
    pub fn revision(&self) -> Revision {
        Revision::new(self.home_revision)
    }
}

impl Counts {
    fn add(&mut self, faults: &[Fault]) {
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
        let counts = [
            (self.missing, "missing on the standby"),
            (self.extra, "only on the standby"),
            (self.value, "with a different value"),
            (self.create_revision, "with a different create_revision"),
            (self.mod_revision, "with a different mod_revision"),
            (self.version, "with a different version"),
            (self.lease, "with a different lease"),
        ];
        let parts: Vec<String> = counts
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"))
            .collect();
        f.write_str(&parts.join(", "))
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
        let both = |f: &mut fmt::Formatter<'_>, what: &str, home: &i64, standby: &i64| {
            write!(f, "{what} {home} on the home, {standby} on the standby")
        };
        match self {
            Self::Missing { mod_revision } => {
                write!(f, "missing on the standby (written at {mod_revision})")
            }
            Self::Extra { mod_revision } => {
                write!(f, "only on the standby (written at {mod_revision})")
            }
            Self::Value {
                home_bytes,
                standby_bytes,
                first_at,
                home_byte,
                standby_byte,
            } => {
                let [home, standby] = [home_byte, standby_byte]
                    .map(|byte| byte.map_or("end".to_owned(), |byte| format!("{byte:#04x}")));
                write!(
                    f,
                    "value has {home_bytes} bytes on the home, {standby_bytes} on the standby; \
                 first difference at byte {first_at}: {home} vs. {standby}"
                )
            }
            Self::CreateRevision { home, standby } => both(f, "create_revision", home, standby),
            Self::ModRevision { home, standby } => both(f, "mod_revision", home, standby),
            Self::Version { home, standby } => both(f, "version", home, standby),
            Self::Lease { home, standby } => {
                write!(f, "lease {home:x} on the home, {standby:x} on the standby")
            }
        }
    }
}

pub(super) struct ReportBuilder {
    mode: Mode,
    listed_max: usize,
    report: VerifyReport,
    digests: [digest::Context; 2],
}

impl ReportBuilder {
    pub(super) fn new(mode: Mode, listed_max: usize) -> Self {
        Self {
            mode,
            listed_max,
            report: VerifyReport::default(),
            digests: [&SHA256; 2].map(digest::Context::new),
        }
    }

    pub(super) fn add(&mut self, pair: &Pair, standby_key: impl FnOnce() -> Option<Vec<u8>>) {
        let report = &mut self.report;
        report.home_keys += u64::from(pair.home.is_some());
        report.standby_keys += u64::from(pair.standby.is_some());
        let sides = [&pair.home, &pair.standby].map(|record| record.as_ref().map(Record::fields));
        for (digest, fields) in self.digests.iter_mut().zip(sides) {
            if let Some(fields) = fields {
                hash_record(digest, self.mode, &pair.key, fields);
            }
        }
        let faults = match sides {
            [Some(home), Some(standby)] => faults(self.mode, home, standby),
            [Some(home), None] => vec![Fault::Missing {
                mod_revision: home.mod_revision.get(),
            }],
            [None, standby] => vec![Fault::Extra {
                mod_revision: standby.unwrap_or_default().mod_revision.get(),
            }],
        };
        if faults.is_empty() {
            return;
        }
        report.counts.add(&faults);
        if report.differences.len() < self.listed_max {
            let renamed = standby_key().filter(|key| *key != pair.key);
            report.differences.push(Difference {
                key: pair.key.escape_ascii().to_string(),
                standby_key: renamed.map(|key| key.escape_ascii().to_string()),
                faults,
            });
        }
    }

    pub(super) fn progress(&self) -> VerifyProgress {
        let keys = self.report.home_keys;
        let differences = self.report.counts.keys;
        VerifyProgress::Compared { keys, differences }
    }

    pub(super) fn finish(mut self) -> VerifyReport {
        [self.report.home_digest, self.report.standby_digest] = self
            .digests
            .map(|digest| hex_id::encode(digest.finish().as_ref()));
        self.report
    }
}

fn metadata(fields: Fields<'_>) -> [i64; 4] {
    let created = fields.create_revision.get();
    let modified = fields.mod_revision.get();
    [created, modified, fields.version, fields.lease.get()]
}

/// Adds the compared fields of a record to `digest`. Length prefixes make the encoding unambiguous.
fn hash_record(digest: &mut digest::Context, mode: Mode, key: &[u8], fields: Fields<'_>) {
    digest.update(&(key.len() as u64).to_le_bytes());
    digest.update(key);
    match mode {
        Mode::Parity => digest.update(metadata(fields).map(i64::to_le_bytes).as_flattened()),
        Mode::Logical => digest.update(&i64::from(!fields.lease.is_none()).to_le_bytes()),
    }
    digest.update(&(fields.value.len() as u64).to_le_bytes());
    digest.update(fields.value);
}

fn faults(mode: Mode, home: Fields<'_>, standby: Fields<'_>) -> Vec<Fault> {
    let kinds: [fn(i64, i64) -> Fault; 4] = [
        |home, standby| Fault::CreateRevision { home, standby },
        |home, standby| Fault::ModRevision { home, standby },
        |home, standby| Fault::Version { home, standby },
        |home, standby| Fault::Lease { home, standby },
    ];
    let mut faults = Vec::from_iter(value_fault(home.value, standby.value));
    for ((kind, home), standby) in kinds.iter().zip(metadata(home)).zip(metadata(standby)) {
        let fault = kind(home, standby);
        let differs = match mode {
            Mode::Parity => home != standby,
            Mode::Logical => matches!(fault, Fault::Lease { .. }) && (home == 0) != (standby == 0),
        };
        if differs {
            faults.push(fault);
        }
    }
    faults
}

fn value_fault(home: &[u8], standby: &[u8]) -> Option<Fault> {
    if home == standby {
        return None;
    }
    let first_at = home.iter().zip(standby).take_while(|(a, b)| a == b).count();
    Some(Fault::Value {
        home_bytes: home.len() as u64,
        standby_bytes: standby.len() as u64,
        first_at: first_at as u64,
        home_byte: home.get(first_at).copied(),
        standby_byte: standby.get(first_at).copied(),
    })
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::LeaseId;

    use super::*;
    use crate::testing::rev;

    fn fields(key: &[u8]) -> Fields<'_> {
        Fields {
            key,
            value: b"value",
            create_revision: Revision::new(3),
            mod_revision: Revision::new(7),
            version: 4,
            lease: LeaseId::new(0x1f),
        }
    }

    /// Changes the standby's copy of a key and returns the reported difference.
    fn compare(mode: Mode, change: fn(&mut Fields<'_>)) -> Option<String> {
        let mut changed = fields(b"a");
        change(&mut changed);
        let pair = Pair {
            key: b"a".to_vec(),
            home: Some(Record::new(fields(b"a"))),
            standby: Some(Record::new(changed)),
        };
        let mut builder = ReportBuilder::new(mode, 1);
        builder.add(&pair, || None);
        let report = builder.finish();
        assert_eq!(
            report.home_digest == report.standby_digest,
            report.is_proven()
        );
        report.differences.first().map(ToString::to_string)
    }

    #[test]
    fn every_field_is_compared_in_parity_mode() {
        let check =
            |change, expected: &str| assert_eq!(compare(Mode::Parity, change).unwrap(), expected);
        check(
            |f| f.value = b"vilue",
            "a: value has 5 bytes on the home, 5 on the standby; first difference at \
                 byte 1: 0x61 vs. 0x69",
        );
        check(
            |f| f.value = b"valu",
            "a: value has 5 bytes on the home, 4 on the standby; first difference at \
                 byte 4: 0x65 vs. end",
        );
        check(
            |f| f.create_revision = Revision::new(2),
            "a: create_revision 3 on the home, 2 on the standby",
        );
        check(
            |f| f.mod_revision = Revision::new(8),
            "a: mod_revision 7 on the home, 8 on the standby",
        );
        check(
            |f| f.version = 5,
            "a: version 4 on the home, 5 on the standby",
        );
        check(
            |f| f.lease = LeaseId::NONE,
            "a: lease 1f on the home, 0 on the standby",
        );
    }

    #[test]
    fn logical_mode_compares_only_the_value_and_the_presence_of_a_lease() {
        assert_eq!(compare(Mode::Logical, |f| f.mod_revision = rev(95)), None);
        assert_eq!(compare(Mode::Logical, |f| f.lease = LeaseId::new(9)), None);
        assert!(compare(Mode::Logical, |f| f.lease = LeaseId::NONE).is_some());
        assert!(compare(Mode::Logical, |f| f.value = b"").is_some());
    }
}
