//! [`Applied`]: the settings with which a machine runs, and the state that lets it go back to its previous settings.
//!
//! A node that starts with new settings is in a *trial* until it has been seen to work. If the trial fails, the node goes
//! back, and stores which settings have failed so that it does not try them again. This state is on disk, so it survives
//! the restarts and crashes of a trial.

use meridian_conf::{Kind, Setting, is_within};
use serde::{Deserialize, Serialize};

use super::{Digest, RELOADED, Values, is_within_any};

/// A node that ends this often during a trial goes back to its previous settings.
const TRIAL_STARTS_MAX: u32 = 3;

/// What a machine stores about its settings.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    #[serde(rename = "values")]
    pub(crate) values: Values,
    /// Set until the node has been seen to work with `values`.
    #[serde(rename = "trial")]
    pub(crate) trial: Option<Trial>,
    /// Set from the beginning of a restart in a rollout until the node serves again.
    #[serde(rename = "restart")]
    pub(crate) restart: Option<Restart>,
    /// The digest of the settings that have last failed on this machine, and why they have failed.
    #[serde(rename = "failure")]
    failure: Option<(Digest, String)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Trial {
    #[serde(rename = "previous")]
    pub(crate) previous: Values,
    #[serde(rename = "digest")]
    digest: Digest,
    #[serde(rename = "starts")]
    starts: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restart {
    /// Whether the node served before the restart. If it did not, a failure to serve afterwards says nothing about the new
    /// settings.
    #[serde(rename = "was_serving")]
    pub(crate) was_serving: bool,
    /// Whether the home was moved away from this site for the restart.
    #[serde(rename = "returns_home")]
    pub(crate) returns_home: bool,
}

impl Applied {
    pub(crate) fn new(values: Values) -> Self {
        Self {
            values,
            ..Self::default()
        }
    }

    /// Returns why the settings with this digest have failed here.
    pub(crate) fn failure_of(&self, digest: Digest) -> Option<&str> {
        let (_, reason) = self.failure.as_ref().filter(|(of, _)| *of == digest)?;
        Some(reason)
    }

    /// Whether the node is trying another value of `key` than it had before.
    pub(crate) fn is_trying(&self, key: &str) -> bool {
        let mut trial = self.trial.iter();
        trial.any(|trial| trial.previous.get(key) != self.values.get(key))
    }

    /// Chooses the settings for a start of the node.
    pub(crate) fn start(&mut self, wanted: Values, digest: Digest) {
        if self
            .trial
            .as_ref()
            .is_some_and(|trial| trial.starts >= TRIAL_STARTS_MAX)
        {
            self.revert(format!(
                "the node ended {TRIAL_STARTS_MAX} times. See its log"
            ));
        }
        if wanted != self.values && self.failure_of(digest).is_none() {
            let last = std::mem::replace(&mut self.values, wanted);
            let previous = self.trial.take().map_or(last, |trial| trial.previous);
            // A return to the previous settings needs no trial.
            let needs_trial = previous != self.values;
            self.trial = needs_trial.then_some(Trial {
                previous,
                digest,
                starts: 0,
            });
        }
        if let Some(trial) = &mut self.trial {
            trial.starts += 1;
        }
    }

    /// Ends a trial with a failure, and goes back to the previous settings. Returns whether there was a trial.
    pub(crate) fn revert(&mut self, reason: String) -> bool {
        let Some(Trial {
            previous, digest, ..
        }) = self.trial.take()
        else {
            return false;
        };
        self.values = previous;
        self.failure = Some((digest, reason));
        true
    }

    /// Returns as much of `wanted` as the node can use without a restart.
    pub(crate) fn reloadable(&self, wanted: &Values) -> Values {
        let mut values = self.values.clone();
        values.retain(|key, _| !is_within_any(key, &RELOADED));
        values.extend(
            wanted
                .clone()
                .into_iter()
                .filter(|(key, _)| is_within_any(key, &RELOADED)),
        );
        let needs_restart = |key: &&String| match values.get(*key).zip(wanted.get(*key)) {
            Some((old, new)) => old != new && !is_watched_file(key),
            None => true,
        };
        // Hold back a file's new contents while another key of the same table waits for a restart. The two may belong
        // together, such as a password and its user.
        let waiting: Vec<_> = self
            .values
            .keys()
            .chain(wanted.keys())
            .filter(needs_restart)
            .map(|key| table_of(key))
            .collect();
        for (key, value) in wanted {
            if !waiting.contains(&table_of(key)) {
                values.insert(key.clone(), value.clone());
            }
        }
        values
    }
}

fn table_of(key: &str) -> &str {
    key.rsplit_once('.').map_or("", |(table, _)| table)
}

/// Whether a node reads this file again when it changes.
fn is_watched_file(key: &str) -> bool {
    !is_within(key, "archive") && Setting::find(key).is_ok_and(|setting| setting.kind == Kind::File)
}
