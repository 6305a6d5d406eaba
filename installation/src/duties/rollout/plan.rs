//! Decides when the machine reloads, restarts or goes back.

use std::time::Duration;

use tokio::time::Instant;

use super::turn::{IN_ORDER, OUTAGE_AFTER, RESTART_TIMEOUT, SETTLE_TIME};
use crate::{
    record::Role,
    settings::{
        Digest, Values,
        applied::{Applied, Restart},
        progress::RolloutProgress,
    },
};

/// How a node is doing. The texts say why.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It does everything that it should.
    Good,
    /// It serves, but cannot stand in for another machine.
    Degraded(String),
    /// Its clients cannot write.
    Down(String),
    /// The same, because of its settings.
    Broken(String),
}

impl Health {
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self, Self::Good | Self::Degraded(_))
    }
}

pub(crate) struct Facts {
    pub(crate) role: Role,
    pub(crate) applied: Applied,
    pub(crate) wanted: Values,
    /// Identifies the part of `wanted` that needs a restart.
    pub(crate) digest: Digest,
    /// Whether another machine is restarting, or has failed with the settings.
    pub(crate) is_tried_elsewhere: bool,
    /// Why `wanted` would not work on this machine.
    pub(crate) objection: Option<String>,
    pub(crate) health: Health,
}

#[derive(Debug)]
pub(crate) enum Step {
    /// Applies [`Applied::reloadable`].
    Reload,
    /// Restarts if the hubs allow it.
    AskForTurn,
    Restart,
    /// Restarts with the previous settings.
    Revert(String),
    ReturnHome,
    /// Ends the trial and the turn.
    Confirm,
}

pub(crate) struct Planner {
    started: Instant,
    /// Whether the node serves, and since when that is so.
    serving: (bool, Instant),
    /// The wanted settings, and when they have arrived.
    wanted: (Digest, Instant),
    /// Why the hubs have last refused a turn.
    pub(crate) refusal: String,
}

impl Planner {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            started: now,
            serving: (false, now),
            wanted: (0, now),
            refusal: IN_ORDER.to_owned(),
        }
    }

    /// Returns what to report, and what to do.
    pub(crate) fn next(&mut self, facts: &Facts, now: Instant) -> (RolloutProgress, Option<Step>) {
        let Facts {
            applied,
            wanted,
            health,
            ..
        } = facts;
        let is_serving = health.is_serving();
        if self.serving.0 != is_serving {
            self.serving = (is_serving, now);
        }
        if self.wanted.0 != facts.digest {
            self.wanted = (facts.digest, now);
        }
        let problem = facts
            .objection
            .as_deref()
            .or(applied.failure_of(facts.digest));
        let reloadable = applied.reloadable(wanted);
        let needs_restart = reloadable != *wanted && problem.is_none();
        let is_restarting = applied.trial.is_some() || applied.restart.is_some();
        // An operator may see an outage before the node does. But the change may also be its cause.
        let head_start = if facts.is_tried_elsewhere {
            Duration::ZERO
        } else {
            OUTAGE_AFTER
        };
        // A change that is made during an outage is meant to end it, and nothing is left to protect. A gateway that has
        // been running still has a replica to lose.
        let is_urgent = !is_serving
            && now - self.serving.1 >= OUTAGE_AFTER
            && (self.wanted.1 + head_start >= self.serving.1 || applied.trial.is_some())
            && (facts.role != Role::Gateway || self.serving.1 == self.started);
        // The home must not return to settings that have been taken back. The machine still has its turn.
        let awaits_home = applied.restart.is_some_and(|it| it.returns_home);
        if needs_restart && (is_urgent || awaits_home && is_serving) {
            return (RolloutProgress::Restarting, Some(Step::Restart));
        }
        if reloadable != applied.values && (problem.is_none() || reloadable != *wanted) {
            let progress = if is_restarting {
                RolloutProgress::Restarting
            } else {
                RolloutProgress::Checking
            };
            return (progress, Some(Step::Reload));
        }
        match (problem, health) {
            _ if is_restarting => (RolloutProgress::Restarting, self.finish_restart(facts, now)),
            _ if applied.values == *wanted => (RolloutProgress::Applied, None),
            (Some(reason), _) => (RolloutProgress::Failed(reason.to_owned()), None),
            (None, Health::Down(_) | Health::Broken(_)) => {
                (RolloutProgress::Waiting("it is not ready".to_owned()), None)
            }
            (None, Health::Good | Health::Degraded(_)) => (
                RolloutProgress::Waiting(self.refusal.clone()),
                Some(Step::AskForTurn),
            ),
        }
    }

    fn finish_restart(&self, facts: &Facts, now: Instant) -> Option<Step> {
        let Restart {
            was_serving,
            returns_home,
        } = facts.applied.restart.unwrap_or_default();
        let is_trial = facts.applied.trial.is_some();
        let unchanged_for = now - self.serving.1;
        let is_overdue = now - self.started >= RESTART_TIMEOUT;
        match &facts.health {
            Health::Broken(reason) if is_trial => Some(Step::Revert(reason.clone())),
            Health::Down(reason) if is_trial && is_overdue && was_serving => {
                Some(Step::Revert(reason.clone()))
            }
            Health::Down(_) | Health::Broken(_) => is_overdue.then_some(Step::Confirm),
            _ if unchanged_for < SETTLE_TIME => None,
            _ if returns_home && unchanged_for < OUTAGE_AFTER * 2 => Some(Step::ReturnHome),
            Health::Good | Health::Degraded(_) => Some(Step::Confirm),
        }
    }
}

#[cfg(test)]
mod tests;
