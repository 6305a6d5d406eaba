//! The commands by which another cluster takes over: a mirror's standby is promoted, a site is failed over to.
//!
//! Which of them it is stands in the record of where the home is, as a survivor has it; one with authentication
//! tells nothing without a quorum, and then both are told. Invariant: it writes nowhere.

use std::time::Duration;

use meridian_home::cluster::{Cluster, RangeRead};
use meridian_keyspace::KeyRange;
use meridian_revlog::topology::{KEY, Topology};
use tokio::time::timeout;

/// How long the survivor may take; it answers from memory.
const ANSWERED: Duration = Duration::from_secs(3);

/// What a survivor tells of where the home can go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Elsewhere {
    /// To one of these regions.
    Sites(Vec<String>),
    /// To the standby of a mirror, if there is one.
    Standby,
    /// It does not tell.
    Unknown,
}

impl Elsewhere {
    /// As this survivor has it, whether it has a leader or not.
    pub(super) async fn of(survivor: &Cluster) -> Self {
        let read = RangeRead {
            serializable: true,
            ..RangeRead::of(KeyRange::from_wire(KEY, &[]))
        };
        let Ok(Ok(page)) = timeout(ANSWERED, survivor.range(read)).await else {
            return Self::Unknown;
        };
        let Some(record) = page.records.first() else {
            return Self::Standby;
        };
        match Topology::parse(record.fields().value) {
            // The record is not verified, and its regions end up in suggested shell commands.
            Ok(record) if record.sites.keys().all(|region| is_plain(region)) => {
                Self::beside(&record)
            }
            Ok(_) | Err(_) => Self::Unknown,
        }
    }

    fn beside(record: &Topology) -> Self {
        let others = record.sites.keys().filter(|region| **region != record.home);
        Self::Sites(others.cloned().collect())
    }

    /// Command lines, or what to do by hand (those begin with `#`).
    pub(super) fn commands(&self) -> Vec<String> {
        let mut lines = vec!["# see that no survivor is served to clients any more".to_owned()];
        match self {
            Self::Sites(regions) => {
                lines.push("# LOSS is what may be lost: 30s, 1000revs, any; with --dry-run it is only told".to_owned());
                lines.extend(regions.iter().map(|region| fail_over(region)));
            }
            Self::Standby => lines.extend(promote()),
            Self::Unknown => {
                lines.push("# a standby of a mirror ([mirror]):".to_owned());
                lines.extend(promote());
                lines.push(
                    "# a site ([move]), LOSS being what may be lost: 30s, 1000revs, any:"
                        .to_owned(),
                );
                lines.push(fail_over("REGION"));
            }
        }
        lines
    }
}

fn is_plain(region: &str) -> bool {
    region
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn fail_over(region: &str) -> String {
    format!("meridian move failover --to {region} --accept-loss LOSS --admin HUB-OF-{region}:19379")
}

fn promote() -> [String; 3] {
    [
        "# stop the mirror",
        "meridian mirror promote --config STANDBY.toml",
        "# then point clients at the standby",
    ]
    .map(str::to_owned)
}

#[cfg(test)]
mod tests;
