//! What a verification says while it runs, as lines of JSON: from the node that runs it to the
//! command that asked for it.

use meridian_keyspace::Revision;
use meridian_mirror::verify::{Side, Progress, Report, VerifyError};
use serde::{Deserialize, Serialize};

/// One line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub(crate) enum Line {
    /// It begins (again), at these revisions.
    Begun {
        home: i64,
        standby: i64,
        /// Keys of the whole home now; none where that is not what is compared.
        keys: Option<u64>,
    },
    /// So much is compared.
    Compared { keys: u64, differences: u64 },
    /// History was compacted under it.
    BeginsAgain { place: Side, revision: i64 },
    /// A step of the proof by etcd's hash.
    Hash { step: String },
    /// It has ended: equal or different.
    Ended { report: Box<Report> },
    /// It has ended, and nothing is proven.
    Failed { reason: String },
}

impl Line {
    /// How a verification ended.
    pub(crate) fn ended(result: &Result<Report, VerifyError>) -> Self {
        match result {
            Ok(report) => Self::Ended {
                report: Box::new(report.clone()),
            },
            Err(error) => Self::Failed {
                reason: reason(error),
            },
        }
    }

    /// How it goes on; none of a line that ends it.
    pub(crate) fn progress(&self) -> Option<Progress> {
        Some(match self {
            Self::Begun {
                home,
                standby,
                keys,
            } => Progress::Begun {
                home: Revision::new(*home),
                standby: Revision::new(*standby),
                keys: *keys,
            },
            Self::Compared { keys, differences } => Progress::Compared {
                keys: *keys,
                differences: *differences,
            },
            Self::BeginsAgain { place, revision } => Progress::BeginsAgain {
                place: *place,
                revision: Revision::new(*revision),
            },
            Self::Hash { step } => Progress::Hash(step.clone()),
            Self::Ended { .. } | Self::Failed { .. } => return None,
        })
    }

    /// The line, with its end.
    pub(crate) fn text(&self) -> String {
        let json = serde_json::to_string(self).expect("names and numbers have a JSON form");
        json + "\n"
    }
}

impl From<Progress> for Line {
    fn from(progress: Progress) -> Self {
        match progress {
            Progress::Begun {
                home,
                standby,
                keys,
            } => Self::Begun {
                home: home.get(),
                standby: standby.get(),
                keys,
            },
            Progress::Compared { keys, differences } => Self::Compared { keys, differences },
            Progress::BeginsAgain { place, revision } => Self::BeginsAgain {
                place,
                revision: revision.get(),
            },
            Progress::Hash(step) => Self::Hash { step },
        }
    }
}

/// Why nothing is proven, with what is behind it.
pub(crate) fn reason(error: &VerifyError) -> String {
    let source = std::error::Error::source(error).map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}

#[cfg(test)]
mod tests;
