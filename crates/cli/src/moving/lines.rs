//! What a move, and a lost tail, say as lines of JSON: from the hub to the command that asked.

use std::fmt::Write;

use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_mirror::site::{LostKey, LostRevision, MoveStep, Progress, SiteHandle};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::Exit;

/// One line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "kebab-case")]
pub(crate) enum Line {
    /// A move does, or has found, something.
    Step {
        step: MoveStep,
        text: String,
        elapsed_ms: u64,
    },
    /// A move is made, or could be.
    Done {
        text: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        epoch: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        base: Option<i64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pause_ms: Option<u64>,
        elapsed_ms: u64,
    },
    /// It is not made, or a lost tail cannot be told.
    Failed { why: String, what_to_do: String },
    /// A revision that is lost.
    Lost(LostRevision),
    /// The lost tail has ended.
    End { revisions: u64, keys: u64 },
}

impl From<Progress> for Line {
    fn from(progress: Progress) -> Self {
        match progress {
            Progress::Step {
                step,
                text,
                elapsed_ms,
            } => Self::Step {
                step,
                text,
                elapsed_ms,
            },
            Progress::Done {
                text,
                epoch,
                base,
                pause_ms,
                elapsed_ms,
            } => Self::Done {
                text,
                epoch,
                base,
                pause_ms,
                elapsed_ms,
            },
            Progress::Failed {
                why, what_to_do, ..
            } => Self::Failed { why, what_to_do },
        }
    }
}

impl Line {
    /// The line, with its end.
    pub(crate) fn text(&self) -> String {
        let json = serde_json::to_string(self).expect("names and numbers have a JSON form");
        json + "\n"
    }

    /// How it ended, if this line ends it.
    pub(crate) fn outcome(&self) -> Option<Exit> {
        match self {
            Self::Done { .. } | Self::End { .. } => Some(Exit::Success),
            Self::Failed { .. } => Some(Exit::Failure),
            Self::Step { .. } | Self::Lost(_) => None,
        }
    }

    /// As people read it; what is to be complained of is an error.
    pub(crate) fn text_for_people(&self) -> Result<String, String> {
        match self {
            Self::Step {
                text, elapsed_ms, ..
            } => Ok(format!("{elapsed_ms:>7} ms  {text}")),
            Self::Done {
                text,
                pause_ms,
                elapsed_ms,
                ..
            } => {
                let pause = pause_ms.map(|ms| format!("; writes waited {ms} ms"));
                let pause = pause.unwrap_or_default();
                Ok(format!("{elapsed_ms:>7} ms  {text}{pause}"))
            }
            Self::Failed { why, what_to_do } => Err(format!("{why}; {what_to_do}")),
            Self::Lost(lost) => Ok(shown(lost)),
            Self::End { revisions, keys } => {
                Ok(format!("{revisions} revisions are lost, with {keys} keys"))
            }
        }
    }
}

/// A lost revision, as people read it.
fn shown(lost: &LostRevision) -> String {
    let mut text = format!("revision {}", lost.revision);
    for LostKey {
        key,
        old_value,
        new_value,
        overwritten,
    } in &lost.keys
    {
        let side = |value: &Option<Vec<u8>>, none: &str| {
            value.as_deref().map_or_else(|| none.to_owned(), bytes)
        };
        let since = match overwritten {
            Some(true) => ", written again by the new home since",
            Some(false) => "",
            None => ", the new home did not say whether it has it",
        };
        let (old, new) = (side(old_value, "(not there)"), side(new_value, "(deleted)"));
        write!(text, "\n    {}: {old} -> {new}{since}", bytes(key))
            .expect("a String takes all text");
    }
    text
}

/// Text in quotes; what is none in base64.
fn bytes(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("base64:{}", BASE64_STANDARD.encode(bytes)),
    }
}

/// Tells a site's lost tail, line by line.
pub(crate) async fn tail_lines(site: &SiteHandle, output: &mpsc::Sender<String>) {
    let mut end = (0_u64, 0_u64);
    let told: Result<(), _> = async {
        let mut tail = site.lost_tail().await?;
        while let Some(page) = tail.next().await? {
            for revision in page {
                end = (end.0 + 1, end.1 + revision.keys.len() as u64);
                if output.send(Line::Lost(revision).text()).await.is_err() {
                    break;
                }
            }
        }
        Ok(())
    }
    .await;
    let last = match told {
        Ok(()) | Err(meridian_mirror::site::LostTailError::NotDiverged) => Line::End {
            revisions: end.0,
            keys: end.1,
        },
        Err(error) => Line::Failed {
            why: format!("the list is incomplete: {error}"),
            what_to_do: error.fix().to_owned(),
        },
    };
    // If nobody reads it, nobody can be told.
    let _ = output.send(last.text()).await;
}

#[cfg(test)]
mod tests;
