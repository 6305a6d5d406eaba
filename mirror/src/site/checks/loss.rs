//! What is lost with a home, as far as it is known, and whether that much is accepted.
//!
//! Invariant: a number of revisions covers no time in which nobody heard the home: what it wrote then is
//! known to nobody here. Pure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Refused, refused};

/// For how long a home may be silent while the revisions heard of count as all that it has: it is asked
/// each second, and has five for its answer.
const COUNT_VALID_FOR: Duration = Duration::from_secs(10);

/// What an operator accepts to be lost with a home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Loss {
    /// So many revisions, of a home that has been heard until just now.
    Revisions(u64),
    /// What the home may have written in this time, before the standby last had all.
    Age(Duration),
    /// So many revisions of those that were heard of, and what the home may have written in this time.
    Both(u64, Duration),
    /// Whatever it is, known or not; also all of an epoch that the site has only heard of.
    Any,
}

/// What a site knows of what it lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct PossibleLoss {
    /// Revisions that were heard of; none if nothing was.
    pub(super) revisions: Option<u64>,
    /// Since when nobody has heard the home.
    pub(super) no_contact_for: Option<Duration>,
    /// Since when the site may lack any; none if it is not known ever to have had all.
    pub(super) since: Option<Duration>,
}

impl PossibleLoss {
    /// In words.
    pub(super) fn describe(&self) -> String {
        let missing = match self.revisions {
            Some(lag) => format!("{lag} revisions are known to be missing"),
            None => "the home has not responded since this site started".to_owned(),
        };
        match self.since {
            Some(since) => format!(
                "{missing}; what the home wrote in the last {:.1} s may be lost",
                since.as_secs_f64()
            ),
            None => format!("{missing}; it is unknown when this site was last up to date"),
        }
    }

    /// Whether no more than `accepted` can be lost.
    pub(super) fn check(&self, accepted: Option<Loss>) -> Result<(), Refused> {
        let Some(accepted) = accepted else {
            return Err(self.too_much(
                "state how much loss is accepted with --accept-loss, such as 30s or 1000revs",
            ));
        };
        let is_within = match (accepted, self.revisions, self.since) {
            (Loss::Any, _, _) => true,
            (_, _, None) => {
                return Err(self.too_much(
                    "fail over to a site where the loss is known, or pass --accept-loss any",
                ));
            }
            (Loss::Age(limit), _, Some(since)) => since <= limit,
            (Loss::Both(revisions, limit), Some(lag), Some(since)) => {
                lag <= revisions && since <= limit
            }
            (Loss::Revisions(limit), Some(lag), Some(since)) if lag <= limit => {
                return self.heard(limit, since);
            }
            (Loss::Revisions(_) | Loss::Both(..), _, Some(_)) => false,
        };
        match is_within {
            true => Ok(()),
            false => Err(self.too_much(
                "raise --accept-loss, fail over to a more up-to-date site, or bring back the home",
            )),
        }
    }

    fn too_much(&self, what_to_do: &str) -> Refused {
        let known = self.describe();
        refused(
            format!("the possible loss was not accepted: {known}"),
            what_to_do,
        )
    }

    /// Whether the home was heard until just now, so that revisions can be counted.
    fn heard(&self, limit: u64, since: Duration) -> Result<(), Refused> {
        let no_contact_for = self.no_contact_for.unwrap_or(since);
        if no_contact_for <= COUNT_VALID_FOR {
            return Ok(());
        }
        // Good for a minute at least, until it is asked again.
        let minutes = since.as_secs() / 60 + 2;
        Err(refused(
            format!(
                "the home has not responded for {} s, so more than {limit} revisions may be lost",
                no_contact_for.as_secs()
            ),
            format!("add a time limit: --accept-loss {limit}revs,{minutes}m"),
        ))
    }
}

#[cfg(test)]
mod tests;
