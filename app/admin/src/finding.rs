//! The results of checks.

use serde::{Deserialize, Serialize};

/// The areas that are checked, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    Skipped,
    Warning,
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    pub check: Check,
    pub level: Level,
    /// The node that was checked, as `REGION/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl Check {
    pub fn ok(self, message: impl Into<String>) -> Finding {
        Finding {
            check: self,
            level: Level::Ok,
            node: None,
            message: message.into(),
            fix: None,
        }
    }

    pub fn warning(self, message: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Warning, message, fix)
    }

    pub fn error(self, message: impl Into<String>, fix: &str) -> Finding {
        self.finding(Level::Error, message, fix)
    }

    /// Returns a finding that includes `fix` unless the check passed.
    pub fn finding(self, level: Level, message: impl Into<String>, fix: &str) -> Finding {
        Finding {
            level,
            fix: (level != Level::Ok).then(|| fix.to_owned()),
            ..self.ok(message)
        }
    }
}

impl Level {
    pub fn error_if(condition: bool) -> Self {
        if condition { Self::Error } else { Self::Ok }
    }

    pub fn warning_if(condition: bool) -> Self {
        if condition { Self::Warning } else { Self::Ok }
    }
}

impl Finding {
    pub fn on_node(self, node: &str) -> Self {
        Self {
            node: Some(node.to_owned()),
            ..self
        }
    }
}
