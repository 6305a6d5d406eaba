//! The results of checks.
//!
//! A [`Finding`] is data, on which the verdict and the search for causes work. It becomes a [`ReportItem`], which has only
//! text, when it is shown.

use meridian_problems::{Consequence, Origin, Problem, Remedy};
use serde::{Deserialize, Serialize};

/// Bounds a text, because a hostile node chooses how many names and reasons its problems have.
const TEXT_CHARS_MAX: usize = 1200;

const CONSEQUENCES_MAX: usize = 12;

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

/// The result of one check.
///
/// Nodes send each other only the check, its level and its outcome. The observer adds the rest, so a hostile node can neither
/// speak in another's name nor choose a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What was checked.
    pub check: Check,
    /// The severity.
    pub level: Level,
    /// What was found.
    #[serde(flatten)]
    outcome: Outcome,
    /// The nodes that it is about, as `region/name`.
    #[serde(skip)]
    pub(crate) nodes: Vec<String>,
    /// Whether the problem names those nodes itself.
    #[serde(skip)]
    pub(crate) names_nodes: bool,
    /// What follows from it.
    #[serde(skip)]
    pub(crate) consequences: Vec<Consequence>,
    /// What to do, in place of the problem's usual fix.
    #[serde(skip)]
    pub(crate) remedy: Option<Remedy>,
    /// Where to run the remedy's command, unless on `nodes`.
    #[serde(skip)]
    pub(crate) run_on: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    /// What the check has seen, for `meridian doctor --verbose`.
    Passed(String),
    Problem(Problem),
}

/// A finding in words. Its texts may quote commands in backticks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReportItem {
    /// What was checked.
    pub check: Check,
    /// The severity.
    pub level: Level,
    /// What was found.
    pub text: String,
    /// The problem's stable name, which is also its section in `docs/runbook.md`. `None` if the check has passed.
    pub code: Option<String>,
    /// What to do about it.
    pub fix: Option<String>,
    /// A suggested command. It never contains text from another node, apart from valid names of regions and machines.
    pub command: Option<String>,
    /// Where to run the command, unless on `nodes`.
    pub run_on: Option<String>,
    /// The nodes that it is about, as `region/name`.
    pub nodes: Vec<String>,
    /// Whether `text` names those nodes itself.
    pub names_nodes: bool,
    /// What follows from it, and needs no action of its own.
    pub consequences: Vec<String>,
}

impl Check {
    /// Returns a check that passed.
    pub fn ok(self, text: impl Into<String>) -> Finding {
        self.with(Level::Ok, Outcome::Passed(text.into()))
    }

    /// Returns a warning.
    pub fn warning(self, problem: Problem) -> Finding {
        self.found(Level::Warning, problem)
    }

    /// Returns a critical finding.
    pub fn error(self, problem: Problem) -> Finding {
        self.found(Level::Critical, problem)
    }

    /// Returns a finding of any level. With [`Level::Ok`] the check has passed, and the problem's text only states what
    /// was measured.
    pub fn found(self, level: Level, problem: Problem) -> Finding {
        if level == Level::Ok {
            self.ok(problem.describe().text)
        } else {
            self.with(level, Outcome::Problem(problem))
        }
    }

    fn with(self, level: Level, outcome: Outcome) -> Finding {
        Finding {
            check: self,
            level,
            outcome,
            nodes: Vec::new(),
            names_nodes: false,
            consequences: Vec::new(),
            remedy: None,
            run_on: None,
        }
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
    /// Returns `None` if the check has passed.
    pub fn problem(&self) -> Option<&Problem> {
        match &self.outcome {
            Outcome::Passed(_) => None,
            Outcome::Problem(problem) => Some(problem),
        }
    }

    /// Sets the node that the finding is about.
    #[must_use]
    pub fn about(mut self, node: &str) -> Self {
        self.nodes = vec![node.to_owned()];
        self
    }

    /// Puts the finding into words.
    pub fn report(&self) -> ReportItem {
        let (code, text, usual_fix) = match &self.outcome {
            Outcome::Passed(text) => (None, text.clone(), None),
            Outcome::Problem(problem) => {
                let description = problem.describe();
                (Some(description.code), description.text, description.fix)
            }
        };
        let fix = self
            .remedy
            .as_ref()
            .and_then(Remedy::describe)
            .or(usual_fix);
        let mut consequences = Vec::new();
        for consequence in &self.consequences {
            let text = shorten(&consequence.to_string());
            if consequences.len() < CONSEQUENCES_MAX && !consequences.contains(&text) {
                consequences.push(text);
            }
        }
        ReportItem {
            check: self.check,
            level: self.level,
            text: shorten(&text),
            code,
            fix: fix.as_deref().map(shorten),
            command: self.remedy.as_ref().and_then(Remedy::command),
            run_on: self.run_on.clone(),
            nodes: self.nodes.clone(),
            names_nodes: self.names_nodes,
            consequences,
        }
    }

    /// The part of the installation whose failure would explain it.
    pub(crate) fn origin(&self) -> Option<Origin> {
        self.problem()?.origin()
    }

    /// Sets the remedy, and the node on which to run its command.
    pub(crate) fn advise(mut self, remedy: Remedy, run_on: Option<&str>) -> Self {
        self.remedy = Some(remedy);
        self.run_on = run_on.map(str::to_owned);
        self
    }
}

impl ReportItem {
    /// Returns the text with the names of its nodes.
    pub fn headline(&self) -> String {
        if self.nodes.is_empty() || self.names_nodes {
            self.text.clone()
        } else {
            format!("{}: {}", self.nodes.join(", "), self.text)
        }
    }

    /// Merges the items that would read the same, apart from their nodes. Keeps their order, and at most `limit` of them.
    pub fn merge(all: impl IntoIterator<Item = Self>, limit: usize) -> Vec<Self> {
        let mut merged: Vec<Self> = Vec::new();
        for item in all {
            match merged.iter().position(|other| {
                (other.level, &other.text, &other.fix, &other.consequences)
                    == (item.level, &item.text, &item.fix, &item.consequences)
            }) {
                Some(index) => merged[index].nodes.extend(item.nodes),
                None if merged.len() < limit => merged.push(item),
                None => {}
            }
        }
        merged
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
