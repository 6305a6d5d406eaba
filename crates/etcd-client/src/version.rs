//! etcd versions, and their known bugs that affect Meridian.

use std::{fmt, str::FromStr};

/// `major.minor.patch` of an etcd release; a pre-release counts as its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    major: u16,
    minor: u16,
    patch: u16,
}

/// A malformed version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not of the form major.minor.patch")]
pub struct VersionError;

impl Version {
    /// Creates a version.
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// Whether both have the same major and minor version.
    const fn is_same_minor(self, other: Self) -> bool {
        self.major == other.major && self.minor == other.minor
    }
}

impl FromStr for Version {
    type Err = VersionError;

    fn from_str(text: &str) -> Result<Self, VersionError> {
        let text = text.trim().trim_start_matches('v');
        let release = text.split(['-', '+']).next().unwrap_or_default();
        let mut numbers = release
            .split('.')
            .map(|n| n.parse::<u16>().map_err(|_| VersionError));
        let mut next = || numbers.next().unwrap_or(Err(VersionError));
        let version = Self::new(next()?, next()?, next()?);
        if numbers.next().is_none() {
            Ok(version)
        } else {
            Err(VersionError)
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

struct KnownBug {
    description: &'static str,
    affected_ranges: &'static [(Version, Version)],
}

/// From etcd's changelogs: the first affected and the first fixed release of each minor version.
const KNOWN_BUGS: [KnownBug; 7] = [
    KnownBug {
        description: "progress notifications may overtake events (etcd issue 15220)",
        affected_ranges: &[
            (Version::new(3, 4, 0), Version::new(3, 4, 25)),
            (Version::new(3, 5, 0), Version::new(3, 5, 8)),
        ],
    },
    KnownBug {
        description: "idle watches get no progress notifications (etcd issue 17507)",
        affected_ranges: &[
            (Version::new(3, 4, 0), Version::new(3, 4, 31)),
            (Version::new(3, 5, 0), Version::new(3, 5, 13)),
        ],
    },
    KnownBug {
        description: "a watch from a future revision delivers older events (etcd issue 20221)",
        affected_ranges: &[
            (Version::new(3, 4, 0), Version::new(3, 4, 38)),
            (Version::new(3, 5, 0), Version::new(3, 5, 22)),
            (Version::new(3, 6, 0), Version::new(3, 6, 2)),
        ],
    },
    KnownBug {
        description: "linearizable reads may be stale after a process was paused (etcd issue 20418)",
        affected_ranges: &[
            (Version::new(3, 4, 20), Version::new(3, 4, 42)),
            (Version::new(3, 5, 0), Version::new(3, 5, 28)),
            (Version::new(3, 6, 0), Version::new(3, 6, 9)),
        ],
    },
    KnownBug {
        description: "--listen-client-http-urls turns --client-crl-file off (GHSA-3wh4-j44w-pg92)",
        affected_ranges: &[(Version::new(3, 6, 0), SEPARATE_HTTP_FIXED)],
    },
    KnownBug {
        description: "a power failure can lose a snapshot that a member has received",
        affected_ranges: &[
            (Version::new(3, 5, 0), Version::new(3, 5, 35)),
            (Version::new(3, 6, 0), Version::new(3, 6, 15)),
            (Version::new(3, 7, 0), Version::new(3, 7, 2)),
        ],
    },
    KnownBug {
        description: "a power failure can lose the database that a defragmentation has written",
        affected_ranges: &[
            (Version::new(3, 5, 0), Version::new(3, 5, 37)),
            (Version::new(3, 6, 0), Version::new(3, 6, 18)),
            (Version::new(3, 7, 0), Version::new(3, 7, 5)),
        ],
    },
];

/// The first release from which etcd checks revocations on its gRPC port although HTTP has a port of its own.
pub const SEPARATE_HTTP_FIXED: Version = Version::new(3, 6, 13);

/// From etcd's upgrade guides: the release that all members must run before one of them gets the next minor version.
const UPGRADE_MINIMUMS: [Version; 2] = [Version::new(3, 5, 32), Version::new(3, 6, 11)];

/// Fails unless etcd supports that a member with `to` replaces, or runs beside, a member with `from`. The error names the fix.
pub fn check_upgrade(from: Version, to: Version) -> Result<(), String> {
    if to.major != from.major || !(from.minor..=from.minor + 1).contains(&to.minor) {
        return Err(format!(
            "etcd {from} cannot be replaced by {to}. Install the same or the next minor version"
        ));
    }
    let minimum = UPGRADE_MINIMUMS
        .iter()
        .find(|minimum| minimum.is_same_minor(from));
    match minimum {
        Some(minimum) if to.minor > from.minor && from < *minimum => Err(format!(
            "etcd {from} cannot be replaced by {to}. First install {minimum} or a later patch release on all machines of this cluster"
        )),
        Some(_) | None => Ok(()),
    }
}

const OLDEST: Version = Version::new(3, 4, 0);

/// Describes the known bugs of `version` and names the release that fixes all of them.
pub fn warning(version: Version) -> Option<String> {
    if version < OLDEST {
        return Some(format!(
            "etcd {version} is older than {OLDEST}, the oldest supported"
        ));
    }
    let mut bugs = Vec::new();
    let mut upgrade = version;
    for bug in &KNOWN_BUGS {
        for (first, fixed) in bug.affected_ranges {
            if version.is_same_minor(*first) && (*first..*fixed).contains(&version) {
                bugs.push(format!("{}, fixed in {fixed}", bug.description));
                upgrade = upgrade.max(*fixed);
            }
        }
    }
    if bugs.is_empty() {
        return None;
    }
    Some(format!(
        "etcd {version} has known bugs: {}; upgrade to {upgrade}",
        bugs.join("; ")
    ))
}

/// The first releases with fixes for both etcd issues 15220 and 17507.
const PROGRESS_FIXED: [Version; 2] = [Version::new(3, 4, 31), Version::new(3, 5, 13)];

/// Whether a progress notification from this version proves that all earlier events were delivered.
pub fn progress_is_trusted(version: Version) -> bool {
    let [v3_4, v3_5] = PROGRESS_FIXED;
    version >= v3_5 || (version.is_same_minor(v3_4) && version >= v3_4)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        text.parse().unwrap()
    }

    #[track_caller]
    fn bugs(text: &str) -> Vec<&'static str> {
        let warning = warning(version(text)).unwrap_or_default();
        ["15220", "17507", "20221", "20418"]
            .into_iter()
            .filter(|n| warning.contains(n))
            .collect()
    }

    #[test]
    fn versions_are_ordered_by_number_not_by_text() {
        assert!(version("3.4.9") < version("3.4.23"));
        assert!(version("3.5.28") < version("3.6.0"));
        assert!(version("3.10.0") > version("3.9.9"));
        assert_eq!(version("v3.6.0-rc.1"), version("3.6.0"));
        assert_eq!(version("3.4.23").to_string(), "3.4.23");
    }

    #[test]
    fn malformed_versions_are_rejected() {
        for text in ["", "3.4", "3.4.x", "3.4.5.6", "not_decided", "70000.0.0"] {
            assert_eq!(text.parse::<Version>(), Err(VersionError), "{text}");
        }
    }

    #[test]
    fn fixed_bugs_are_not_reported() {
        assert_eq!(bugs("3.4.23"), ["15220", "17507", "20221", "20418"]);
        assert_eq!(bugs("3.4.25"), ["17507", "20221", "20418"]);
        assert_eq!(bugs("3.4.31"), ["20221", "20418"]);
        assert_eq!(bugs("3.4.38"), ["20418"]);
        assert_eq!(bugs("3.4.41"), ["20418"]);
        assert!(bugs("3.4.42").is_empty());
        assert_eq!(bugs("3.5.7"), ["15220", "17507", "20221", "20418"]);
        assert_eq!(bugs("3.5.27"), ["20418"]);
        assert!(bugs("3.5.28").is_empty());
        assert_eq!(bugs("3.6.1"), ["20221", "20418"]);
        assert_eq!(bugs("3.6.2"), ["20418"]);
        assert!(bugs("3.6.9").is_empty());
        assert!(bugs("3.7.0").is_empty());
    }

    #[test]
    fn only_the_newest_patch_releases_have_no_known_bug() {
        for (older, fixed) in [
            ("3.5.36", "3.5.37"),
            ("3.6.12", "3.6.18"),
            ("3.7.4", "3.7.5"),
        ] {
            assert!(warning(version(older)).unwrap().ends_with(fixed));
            assert_eq!(warning(version(fixed)), None);
        }
    }

    #[test]
    fn next_minor_version_needs_a_recent_patch_release() {
        for (from, to, fix) in [
            ("3.5.16", "3.5.37", None),
            ("3.5.37", "3.5.16", None),
            ("3.5.32", "3.6.18", None),
            ("3.6.11", "3.7.5", None),
            ("3.5.31", "3.6.18", Some("First install 3.5.32")),
            ("3.6.10", "3.7.5", Some("First install 3.6.11")),
            ("3.5.37", "3.7.5", Some("the next minor")),
            ("3.6.18", "3.5.37", Some("the next minor")),
        ] {
            match (check_upgrade(version(from), version(to)), fix) {
                (Ok(()), None) => {}
                (Err(error), Some(fix)) if error.contains(fix) => {}
                (result, _) => panic!("{from} to {to}: {result:?}"),
            }
        }
    }

    #[test]
    fn later_regressions_are_not_reported() {
        assert_eq!(bugs("3.4.19"), ["15220", "17507", "20221"]);
    }

    #[test]
    fn warning_names_the_release_with_all_fixes() {
        let text = warning(version("3.4.23")).unwrap();
        assert!(text.ends_with("upgrade to 3.4.42"), "{text}");
        assert!(
            warning(version("3.3.27"))
                .unwrap()
                .contains("older than 3.4.0")
        );
    }

    #[test]
    fn progress_is_trusted_from_the_fixed_release() {
        let trusted = |text: &str| progress_is_trusted(version(text));
        assert!(!trusted("3.3.27") && !trusted("3.4.30") && !trusted("3.5.12"));
        assert!(trusted("3.4.31") && trusted("3.5.13") && trusted("3.6.0") && trusted("4.0.0"));
    }
}
