//! The results of checks.

use meridian_site::Origin;
use serde::{Deserialize, Serialize};

/// The areas that are checked, in the order of `meridian doctor`'s report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names are enough")]
pub enum Check {
    Configuration,
    Certificates,
    Clocks,
    Ports,
    Mtu,
    Disk,
    Versions,
    Etcd,
    Arbiter,
    /// Also used for unknown checks that a newer node reports.
    #[serde(other)]
    Health,
}

/// A severity, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Nothing is wrong.
    Ok,
    /// Worth knowing, but no fault.
    Notice,
    /// It could not be checked.
    Unknown,
    /// It will cause harm if it is left as it is.
    Warning,
    /// Something does not work.
    Critical,
}

/// The result of one check. Its texts may quote commands in backticks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// What was checked.
    pub check: Check,
    /// The severity.
    pub level: Level,
    /// What was found.
    pub text: String,
    /// What to do about it.
    pub fix: Option<String>,
    /// A suggested command. It never contains text from another node, apart from valid names of regions and machines.
    pub command: Option<String>,
    /// Where to run the command, unless on `nodes`.
    pub run_on: Option<String>,
    /// A file in `docs/` and one of its headings, as `FILE#HEADING`.
    pub help: Option<String>,
    /// The nodes that it is about, as `region/name`.
    pub nodes: Vec<String>,
    /// Whether `text` names those nodes itself.
    pub names_nodes: bool,
    /// What follows from it, and needs no action of its own.
    pub consequences: Vec<String>,
    /// The part of the installation whose failure would explain it.
    #[serde(skip)]
    pub origin: Option<Origin>,
}

impl Check {
    /// Returns a finding without advice.
    pub fn found(self, level: Level, text: impl Into<String>) -> Finding {
        Finding {
            check: self,
            level,
            text: text.into(),
            fix: None,
            command: None,
            run_on: None,
            help: None,
            nodes: Vec::new(),
            names_nodes: false,
            consequences: Vec::new(),
            origin: None,
        }
    }

    /// Returns a finding that includes `fix` unless the check passed.
    pub fn finding(self, level: Level, text: impl Into<String>, fix: &str) -> Finding {
        Finding {
            fix: (level != Level::Ok).then(|| fix.to_owned()),
            ..self.found(level, text)
        }
    }

    /// Returns a check that passed.
    pub fn ok(self, text: impl Into<String>) -> Finding {
        self.found(Level::Ok, text)
    }

    /// Returns a warning.
    pub fn warning(self, text: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Warning, text, fix)
    }

    /// Returns a critical finding.
    pub fn error(self, text: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Critical, text, fix)
    }
}

impl Level {
    /// Returns this level if `condition` holds, and otherwise [`Level::Ok`].
    #[must_use]
    pub fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::Ok }
    }
}

impl Finding {
    /// Sets the node that the finding is about.
    #[must_use]
    pub fn about(mut self, node: &str) -> Self {
        self.nodes = vec![node.to_owned()];
        self
    }

    /// Sets the origin.
    #[must_use]
    pub fn due_to(mut self, origin: impl Into<Option<Origin>>) -> Self {
        self.origin = origin.into();
        self
    }

    /// Returns the text with the names of its nodes.
    pub fn headline(&self) -> String {
        if self.nodes.is_empty() || self.names_nodes {
            self.text.clone()
        } else {
            format!("{}: {}", self.nodes.join(", "), self.text)
        }
    }

    /// Suggests a command, and a section of the docs.
    pub(crate) fn advise(mut self, command: Option<&str>, help: &str) -> Self {
        self.command = command.map(str::to_owned);
        self.help = Some(help.to_owned());
        self
    }

    /// Merges the findings that differ only in their nodes. Keeps their order, and at most `limit` of them.
    pub fn merge(all: impl IntoIterator<Item = Self>, limit: usize) -> Vec<Self> {
        let mut merged: Vec<Self> = Vec::new();
        for finding in all {
            match merged.iter().position(|other| {
                (other.level, &other.text, &other.consequences)
                    == (finding.level, &finding.text, &finding.consequences)
            }) {
                Some(index) => merged[index].nodes.extend(finding.nodes),
                None if merged.len() < limit => merged.push(finding),
                None => {}
            }
        }
        merged
    }
}
