//! A problem that a node reports, with the part of the installation that may have caused it.

use serde::{Deserialize, Serialize};

/// Something that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The first sentence says what is wrong. Any others say what to do.
    pub text: String,
    /// `None` if no failure elsewhere could explain it.
    pub origin: Option<Origin>,
}

/// The part of an installation whose failure would explain a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The home does not serve.
    Home,
    /// The arbiter lacks members.
    Arbiter,
    /// A standby site does not work.
    Standbys,
    /// The site in this region does not work.
    Site(String),
    /// A hub of this region does not respond.
    HubOf(String),
    /// The machine with this `region/name` does not respond.
    Machine(String),
    /// The member of a site's cluster at this URL does not work.
    Member(String),
    /// The data is close to the quota of the sites' databases, or has reached it.
    Space,
    /// The reporting machine's disk is full or slow.
    Disk,
    /// New settings do not work on the machine with this `region/name`.
    SettingsOf(String),
    /// The reporting machine is repairing or restoring its site, which needs no operator.
    Repair,
}

impl Origin {
    /// Returns a problem with this origin.
    pub fn problem(self, text: impl Into<String>) -> Problem {
        Problem {
            text: text.into(),
            origin: Some(self),
        }
    }
}

impl Problem {
    /// Returns a problem without an origin.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            origin: None,
        }
    }

    /// Returns the texts of `all` in one line.
    pub fn join(all: &[Self]) -> String {
        let texts: Vec<_> = all.iter().map(|problem| &*problem.text).collect();
        texts.join("; ")
    }
}
