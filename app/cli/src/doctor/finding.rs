//! The results of checks.

use serde::{Deserialize, Serialize};

/// The areas that are checked, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Check {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    Skipped,
    Warning,
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) check: Check,
    pub(super) level: Level,
    /// The node that was checked, as `REGION/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) node: Option<String>,
    pub(super) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fix: Option<String>,
}

impl Check {
    pub(super) fn ok(self, message: impl Into<String>) -> Finding {
        Finding {
            check: self,
            level: Level::Ok,
            node: None,
            message: message.into(),
            fix: None,
        }
    }

    pub(super) fn warning(self, message: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Warning, message, fix)
    }

    pub(super) fn error(self, message: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Error, message, fix)
    }

    /// Returns a finding that includes `fix` unless the check passed.
    pub(super) fn finding(self, level: Level, message: impl Into<String>, fix: &str) -> Finding {
        Finding {
            level,
            fix: (level != Level::Ok).then(|| fix.to_owned()),
            ..self.ok(message)
        }
    }
}

impl Level {
    pub(super) fn error_if(condition: bool) -> Self {
        if condition { Self::Error } else { Self::Ok }
    }

    pub(super) fn warning_if(condition: bool) -> Self {
        if condition { Self::Warning } else { Self::Ok }
    }
}

impl Finding {
    pub(super) fn on_node(self, node: &str) -> Self {
        Self {
            node: Some(node.to_owned()),
            ..self
        }
    }
}
