//! The JSON lines in which a node streams a verification to `meridian mirror verify`.
#![allow(missing_docs, reason = "documented only where the name is not enough")]

use meridian_standby::verify::{VerifyError, VerifyProgress, VerifyReport};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum Line {
    Ended {
        report: Box<VerifyReport>,
    },
    Failed {
        reason: String,
    },
    #[serde(untagged)]
    Progress(VerifyProgress),
}

impl Line {
    pub fn from_result(result: &Result<VerifyReport, VerifyError>) -> Self {
        match result {
            Ok(report) => Self::Ended {
                report: Box::new(report.clone()),
            },
            Err(error) => Self::Failed {
                reason: error.to_string(),
            },
        }
    }

    pub fn to_json(&self) -> String {
        let json = serde_json::to_string(self).expect("plain structs serialize");
        json + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_keep_their_wire_format() {
        for json in [
            r#"{"line":"started","home":9,"standby":8,"keys":7}"#,
            r#"{"line":"restarted","side":"standby","revision":8}"#,
        ] {
            let line: Line = serde_json::from_str(json).unwrap();
            assert_eq!(line.to_json(), format!("{json}\n"));
        }
    }
}
