//! Decides when a machine reloads new settings, restarts for them, or goes back to its previous settings. It does no I/O.
//!
//! 1. The machine reloads whatever part of the new settings needs no restart.
//! 2. For the rest, it asks every hub for a *turn*, so that only one machine restarts at a time. During an outage it skips
//!    the turn, because the change is probably meant to end the outage.
//! 3. If its site is the home and cannot serve without this machine, it first moves the home to another site, a *stand-in*.
//! 4. The node restarts. The new settings are now on *trial*.
//! 5. Once the node has served for a few seconds, the home returns, and the trial ends. If the settings break the node, the
//!    node restarts with the previous settings.
//!
//! A machine never restarts for settings that have failed its own check, or that have already failed in a trial there.

use std::{collections::BTreeSet, time::Duration};

use meridian_advice::Advice;
use tokio::time::Instant;

use super::turn::{OUTAGE_AFTER, RESTART_TIMEOUT, SETTLE_TIME};
use crate::{
    duties::Next,
    record::{Machine, Record, Role},
    settings::{
        ARCHIVE_KEY, Digest, FRONTEND_PASSWORD, HUB_PASSWORD, SharedSettings, Values,
        applied::{Applied, Restart},
        progress::{RolloutProgress, TurnRefusal},
    },
};

const PASSWORD: &str = "home.password_file";

/// The health of a node. Each text gives the reason.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The node does everything that it should.
    Good,
    /// The node serves, but cannot stand in for another machine.
    Degraded(String),
    /// The node's clients cannot write.
    Down(String),
    /// The node's clients cannot write, and its settings are the cause.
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
    /// The sites that can stand in as the home while this machine restarts. See [`stand_ins`].
    pub(crate) stand_ins: Vec<String>,
    /// Whether an operator has paused failover. This is checked only if [`Planner::may_ask_for_turn`].
    pub(crate) is_paused: bool,
    /// Whether writes need this machine, because the arbiter is a bucket that does not work.
    pub(crate) stands_in_for_bucket: bool,
    /// On the home's hub, a problem with the settings of the whole installation.
    pub(crate) shared_problem: Option<String>,
}

/// A step of the rollout. Steps are logged, so they must contain no values of settings.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Applies [`Applied::reloadable`].
    Reload,
    AskForTurn,
    /// Reports the restart to the hubs, and stores on disk that it has begun.
    BeginRestart(Restart),
    /// Moves the home to this region for the time of the restart.
    MoveHome(String),
    /// Gives the restart up, and reports this error.
    CancelRestart(String),
    /// Restarts the node. Contains the error if the home could not be moved first.
    Restart(Option<String>),
    /// Restarts with the previous settings.
    Revert(String),
    ReturnHome,
    /// Ends the trial and the turn.
    Confirm,
}

pub(crate) enum Outcome<'a> {
    /// The node has changed from the first values to the second.
    Reloaded(&'a Values, &'a Values),
    /// The answers of the hubs that have responded.
    Turn(Vec<Result<(), TurnRefusal>>),
    Moved(Result<(), String>),
    PasswordConfirmed,
    LoginConfirmed,
}

pub(crate) struct Planner {
    started: Instant,
    /// Whether the node serves, and when that has last changed.
    serving: (bool, Instant),
    /// The digest of the wanted settings, and when those settings have arrived.
    wanted: (Digest, Instant),
    /// The hubs' answer to the request for a turn. It is used by the next step only.
    turn: Option<Result<(), TurnRefusal>>,
    /// Why the machine has last had to wait.
    refusal: TurnRefusal,
    handover: Option<Handover>,
    is_password_unconfirmed: bool,
    is_login_unconfirmed: bool,
}

/// A restart that has begun.
struct Handover {
    /// The sites that may take over the home, with the next site to try first. Empty once a site has taken over.
    stand_ins: Vec<String>,
    first_attempt: Option<Instant>,
    failure: Option<String>,
}

impl Facts {
    /// Why the wanted settings do not work here.
    fn problem(&self) -> Option<&str> {
        let failure = self.applied.failure_of(self.digest);
        self.objection.as_deref().or(failure)
    }

    fn needs_restart(&self) -> bool {
        self.applied.reloadable(&self.wanted) != self.wanted && self.problem().is_none()
    }

    fn is_restarting(&self) -> bool {
        self.applied.trial.is_some() || self.applied.restart.is_some()
    }
}

/// Returns the sites that can stand in as the home while `me` restarts.
///
/// The list is empty unless the site of `me` is the `home`, and cannot serve without `me`.
pub(crate) fn stand_ins(record: &Record, me: &Machine, home: Option<&str>) -> Vec<String> {
    let needed = if me.is_external { 2 } else { 3 };
    let is_home = me.role == Role::Site && home == Some(&me.region);
    // An adopted cluster stays the home until the operator has turned on automatic failover, because clients may still use
    // that cluster directly.
    let must_stay = me.is_external && !record.has_arbiter();
    if !is_home || must_stay || record.site(&me.region).count() >= needed {
        return Vec::new();
    }
    let sites: BTreeSet<_> = record.hubs().into_iter().map(|hub| &hub.region).collect();
    let others = sites.into_iter().filter(|region| **region != me.region);
    others.cloned().collect()
}

/// Whether `me`, which runs with `applied`, uses all secrets that `record` calls for.
pub(crate) fn uses_secrets(
    me: &Machine,
    record: &Record,
    settings: &SharedSettings,
    applied: &Values,
) -> bool {
    let wanted = settings.values_for(me);
    let mut secrets = [HUB_PASSWORD, FRONTEND_PASSWORD, ARCHIVE_KEY].into_iter();
    me.role != Role::Site
        || !settings.lacks_secrets(record.rotations)
            && secrets.all(|key| wanted.get(key) == applied.get(key))
}

impl Planner {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            started: now,
            serving: (false, now),
            wanted: (0, now),
            turn: None,
            refusal: TurnRefusal::InOrder,
            handover: None,
            is_password_unconfirmed: false,
            is_login_unconfirmed: false,
        }
    }

    /// Whether the hub may still depend on a previous password, which is only in its memory and would be lost in a restart.
    pub(crate) fn is_password_unconfirmed(&self) -> bool {
        self.is_password_unconfirmed
    }

    /// Whether the built-in password has changed, and etcd has not accepted a login since.
    pub(crate) fn is_login_unconfirmed(&self) -> bool {
        self.is_login_unconfirmed
    }

    /// Why this machine has last had to wait for its turn.
    pub(crate) fn refusal(&self) -> &TurnRefusal {
        &self.refusal
    }

    pub(crate) fn may_ask_for_turn(&self, facts: &Facts) -> bool {
        self.turn.is_none()
            && facts.health.is_serving()
            && facts.needs_restart()
            && !facts.is_restarting()
    }

    pub(crate) fn handle(&mut self, outcome: Outcome<'_>) {
        match outcome {
            Outcome::Reloaded(old, new) => {
                self.is_password_unconfirmed |= old.get(PASSWORD) != new.get(PASSWORD);
                self.is_login_unconfirmed |= old.get(HUB_PASSWORD) != new.get(HUB_PASSWORD);
            }
            Outcome::Turn(answers) if answers.is_empty() => {
                self.turn = Some(Err(TurnRefusal::NoHub))
            }
            Outcome::Turn(answers) => self.turn = Some(answers.into_iter().collect()),
            Outcome::Moved(result) => match (&mut self.handover, result) {
                (Some(handover), Ok(())) => handover.stand_ins.clear(),
                (Some(handover), Err(reason)) => handover.failure = Some(reason),
                (None, _) => {}
            },
            Outcome::PasswordConfirmed => self.is_password_unconfirmed = false,
            Outcome::LoginConfirmed => self.is_login_unconfirmed = false,
        }
    }

    /// Returns what to report, and what to do.
    pub(crate) fn next(&mut self, facts: &Facts, now: Instant) -> (RolloutProgress, Next<Step>) {
        let Facts {
            applied,
            wanted,
            health,
            ..
        } = facts;
        if self.serving.0 != health.is_serving() {
            self.serving = (health.is_serving(), now);
        }
        if self.wanted.0 != facts.digest {
            self.wanted = (facts.digest, now);
        }
        let turn = self.turn.take();
        // A restart that was cancelled, or could not be stored, does not continue.
        self.handover.take_if(|_| applied.restart.is_none());
        if let Some(handover) = &mut self.handover {
            return (RolloutProgress::Restarting, handover.next(facts, now));
        }
        // The machine still has its turn while it waits for the home to return. If the settings have changed again
        // meanwhile, it restarts at once, because the home must not return to settings that have been taken back.
        let awaits_home =
            applied.restart.is_some_and(|restart| restart.returns_home) && health.is_serving();
        if facts.needs_restart()
            && (turn == Some(Ok(())) || awaits_home || self.is_urgent(facts, now))
        {
            return (RolloutProgress::Restarting, self.begin_restart(facts));
        }
        let reloadable = applied.reloadable(wanted);
        if reloadable != applied.values && (facts.problem().is_none() || reloadable != *wanted) {
            let progress = if facts.is_restarting() {
                RolloutProgress::Restarting
            } else {
                RolloutProgress::Checking
            };
            return (progress, Next::Do(Step::Reload));
        }
        match facts.problem() {
            _ if facts.is_restarting() => {
                let next = self.finish_restart(facts, now).map(Next::Do);
                (
                    RolloutProgress::Restarting,
                    next.unwrap_or_else(|| self.rest(facts)),
                )
            }
            _ if applied.values == *wanted => (RolloutProgress::Applied, self.rest(facts)),
            Some(reason) => (
                RolloutProgress::Failed(reason.to_owned()),
                Next::Wait(format!(
                    "the last change does not work on this machine: {}. See `{config_show}`",
                    reason.trim_end_matches('.'),
                    config_show = Advice::ConfigShow
                )),
            ),
            None if health.is_serving() => {
                let next = self.wait_for_turn(facts, turn.and_then(Result::err));
                (RolloutProgress::Waiting(self.refusal.to_string()), next)
            }
            None => (
                RolloutProgress::Waiting("it is not ready".to_owned()),
                self.rest(facts),
            ),
        }
    }

    /// Whether the machine restarts without a turn.
    ///
    /// A change that is made during an outage is meant to end the outage, and there is no service left to protect. The
    /// exception is a gateway that has been serving since its start, because it still has a replica to lose.
    fn is_urgent(&self, facts: &Facts, now: Instant) -> bool {
        let (is_serving, since) = self.serving;
        // A change that arrived shortly before the outage also counts, because an operator may see an outage before the
        // node does. But if another machine is trying the change, the change may be the outage's cause.
        let head_start = if facts.is_tried_elsewhere {
            Duration::ZERO
        } else {
            OUTAGE_AFTER
        };
        !is_serving
            && now - since >= OUTAGE_AFTER
            && (self.wanted.1 + head_start >= since || facts.applied.trial.is_some())
            && (facts.role != Role::Gateway || since == self.started)
    }

    /// Returns what to report while there is no step to take: a problem, or nothing.
    fn rest(&self, facts: &Facts) -> Next<Step> {
        if self.is_password_unconfirmed {
            return Next::Wait(TurnRefusal::UnconfirmedPassword.to_string());
        }
        facts.shared_problem.clone().map_or(Next::Idle, Next::Wait)
    }

    /// Asks for a turn, or reports why the machine waits. `refused` is the hubs' refusal, if they have just given one.
    fn wait_for_turn(&mut self, facts: &Facts, refused: Option<TurnRefusal>) -> Next<Step> {
        let stays = |key: &str| facts.wanted.get(key) == facts.applied.values.get(key);
        self.refusal = match refused {
            Some(refusal) => refusal,
            None if self.is_password_unconfirmed && stays(PASSWORD) && stays("home.user") => {
                TurnRefusal::UnconfirmedPassword
            }
            None if facts.is_paused => TurnRefusal::Paused,
            None if facts.stands_in_for_bucket => TurnRefusal::NoBucket,
            None => return Next::Do(Step::AskForTurn),
        };
        match &self.refusal {
            TurnRefusal::InOrder => Next::Idle,
            reason => Next::Wait(format!(
                "this node needs a restart, and waits because {reason}"
            )),
        }
    }

    fn begin_restart(&mut self, facts: &Facts) -> Next<Step> {
        let was_serving = facts.health.is_serving();
        let stand_ins = if was_serving {
            facts.stand_ins.clone()
        } else {
            Vec::new()
        };
        let restart = Restart {
            was_serving,
            returns_home: !stand_ins.is_empty(),
        };
        self.handover = Some(Handover {
            stand_ins,
            first_attempt: None,
            failure: None,
        });
        Next::Do(Step::BeginRestart(facts.applied.restart.unwrap_or(restart)))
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
            Health::Down(_) | Health::Broken(_) if is_overdue => Some(Step::Confirm),
            Health::Down(_) | Health::Broken(_) => None,
            _ if unchanged_for < SETTLE_TIME => None,
            _ if returns_home && unchanged_for < OUTAGE_AFTER * 2 => Some(Step::ReturnHome),
            Health::Good | Health::Degraded(_) => Some(Step::Confirm),
        }
    }
}

impl Handover {
    fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let Some(region) = self.stand_ins.first() else {
            return Next::Do(Step::Restart(None));
        };
        let first_attempt = *self.first_attempt.get_or_insert(now);
        match self.failure.take() {
            None => Next::Do(Step::MoveHome(region.clone())),
            // Try the next site, but only for a limited time. A refusal that lasts may be due to this very change, such as
            // a standby with lower limits.
            Some(_) if now - first_attempt < OUTAGE_AFTER => {
                self.stand_ins.rotate_left(1);
                Next::Idle
            }
            // The move has failed, but this site is no longer the home. So the other site has the home and cannot serve
            // it, perhaps because of these settings.
            Some(error) if facts.stand_ins.is_empty() => Next::Do(Step::CancelRestart(format!(
                "the rollout waits. If the last change is the cause, take it back: see `{}`: {error}",
                Advice::ConfigShow
            ))),
            Some(error) => Next::Do(Step::Restart(Some(error))),
        }
    }
}

#[cfg(test)]
mod tests;
