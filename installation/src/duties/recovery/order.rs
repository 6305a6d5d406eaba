//! The messages between the commands `meridian recover` and `meridian restore` and the node that performs them.
//!
//! The command sends an [`Order`], and receives lines of [`OrderProgress`]. It normally asks for a dry run first, shows the
//! [`Proposal`] to the operator, and then sends that proposal back as a confirmation.

use std::{fmt, str::FromStr};

use meridian_site::MoveProgress;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// What an operator asks a node to do. As text, an order is the query of a URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Shows what [`Order::Recover`] would do.
    DryRun,
    /// Recovers from a failure that does not heal by itself, such as the loss of the home in an installation without an arbiter.
    Recover,
    /// Like [`Order::Recover`], but only if a dry run would still propose this.
    Confirmed(Proposal),
    /// Makes this site the home, with the database in [`Directory::restore_file`](crate::Directory::restore_file).
    Restore,
}

/// The action that a dry run proposes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proposal {
    /// This site becomes the home without these machines.
    TakeOver(Vec<String>),
    /// This site becomes the home with an old data directory, which the machine kept when its etcd member's data was replaced. That
    /// directory is used only if the member has no other data.
    TakeOverWithOldData,
    /// The home stays, and gets a new arbiter.
    ReplaceArbiter,
    /// This site becomes a standby again.
    Rebuild,
    /// An earlier command has started to make this site the home.
    AwaitTakeOver,
    /// An earlier command has started to make this site a standby.
    AwaitRebuild,
}

/// One line of an order's output.
#[derive(Serialize, Deserialize)]
pub struct OrderProgress {
    /// What the operator reads.
    #[serde(flatten)]
    pub progress: MoveProgress,
    /// The proposed action. It is set only in the last line of a dry run that has found something to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proposal: Option<Proposal>,
}

impl Proposal {
    /// Describes the proposal for the site in `region`.
    pub(super) fn summary(&self, region: &str) -> String {
        let change = match self {
            Self::TakeOver(left_out) if left_out.is_empty() => {
                format!("{region} can become the home")
            }
            Self::TakeOver(left_out) => format!(
                "{region} can become the home without {}",
                left_out.join(", ")
            ),
            Self::TakeOverWithOldData => format!("{region} can become the home with old data"),
            Self::ReplaceArbiter => "the arbiter can be replaced".to_owned(),
            Self::Rebuild => format!("{region} can become a standby again"),
            Self::AwaitTakeOver => format!("{region} is already becoming the home"),
            Self::AwaitRebuild => format!("{region} is already becoming a standby"),
        };
        format!("{change}; nothing was changed")
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        utf8_percent_encode(&json, NON_ALPHANUMERIC).fmt(f)
    }
}

impl FromStr for Order {
    type Err = serde_json::Error;

    fn from_str(query: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(&percent_decode_str(query).decode_utf8_lossy())
    }
}
