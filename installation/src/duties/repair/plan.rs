//! Decides the next step in the repair of a standby site. It does no I/O.
//!
//! A site needs new data in three cases ([`Need`]):
//!
//! | need | steps |
//! |---|---|
//! | it has revisions that the home lacks | save them, rewind the site's own data or else download the home's, replace |
//! | the home has compacted the revisions that the site needs next | download, replace |
//! | its files are missing or damaged | download, replace, and keep the old directory |
//!
//! A repair must never discard what may be the last copy of a write. So it runs only while another site is the home and
//! repairs are not paused. For any difference that these cases do not explain, and after a possible restore from a backup,
//! the plan waits for an operator.

use std::time::Duration;

use meridian_advice::Advice;
use meridian_keyspace::Revision;
use meridian_site::{Comparison, LostWrites};
use tokio::time::Instant;

use crate::duties::Next;
use crate::hub::HomeState;

/// The pause after a replacement, in which the mirror checks the new data. Until then, the hub may still report on the old data.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(crate) struct Facts {
    /// Whether the member has no usable data, and may create a cluster.
    pub(crate) needs_snapshot: bool,
    pub(crate) comparison: Comparison,
    pub(crate) is_managed: bool,
    /// Whether a recovery is making this site the home.
    pub(crate) is_recovering: bool,
    /// Whether an earlier repair has left files.
    pub(crate) has_leftovers: bool,
    /// Whether an operator has paused repairs. This field and `home` are filled in only if there is a [`Facts::need`].
    pub(crate) is_paused: bool,
    pub(crate) home: Option<HomeState>,
}

/// Why the site needs new data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Unusable,
    /// The site's data ends at this revision, and the home has compacted the next revision.
    Outdated(Revision),
    Diverged(LostWrites),
}

impl Need {
    /// The last revision of the data that is replaced.
    pub(crate) fn last_revision(self) -> Option<Revision> {
        match self {
            Self::Unusable => None,
            Self::Outdated(last) => Some(last),
            Self::Diverged(lost) => Some(Revision::new(lost.divergence.last)),
        }
    }
}

impl Facts {
    pub(crate) fn need(&self) -> Option<Need> {
        match self.comparison {
            _ if self.is_recovering => None,
            _ if self.needs_snapshot => Some(Need::Unusable),
            Comparison::Diverged(lost) => Some(Need::Diverged(lost)),
            Comparison::Outdated(last) => Some(Need::Outdated(last)),
            Comparison::Unknown | Comparison::Following | Comparison::Different => None,
        }
    }
}

/// Where the new data comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    Rewind,
    Download,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Save(LostWrites),
    Rewind(LostWrites),
    Download,
    Replace {
        need: Need,
        source: Source,
        keep: bool,
    },
    /// Deletes the files of an earlier repair. An unfinished download must not be resumed once this site has confirmed
    /// later writes.
    RemoveLeftovers,
}

/// The result of a step.
pub(crate) enum Outcome {
    Saved,
    /// The lost revisions cannot be listed, so only the old data directory has them.
    NotSaved,
    Prepared(Source),
    CannotRewind,
    Replaced(Instant),
    Failed(String),
}

struct Attempt {
    need: Need,
    keep: bool,
    step: Step,
}

#[derive(Default)]
pub(crate) struct Planner {
    attempt: Option<Attempt>,
    replaced: Option<Instant>,
    /// Why the last attempt has failed.
    failure: Option<String>,
    needs_operator: bool,
    /// How many downloads have ended since the site last followed the home.
    downloads: u32,
}

impl Planner {
    /// Whether the site differs from the home in a way that no repair removes by itself.
    pub(crate) fn needs_operator(&self) -> bool {
        self.needs_operator
    }

    /// How many downloads have been installed without making the site follow the home, because each was already outdated.
    pub(crate) fn outdated_downloads(&self) -> u32 {
        self.downloads
    }

    /// Whether the current attempt has to keep the old data directory.
    pub(crate) fn keeps_data(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.keep)
    }

    pub(crate) fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let attempt = self.attempt.take();
        self.needs_operator = false;
        if self.replaced.is_some_and(|at| now - at < SETTLE_TIME) {
            return Next::Idle;
        }
        let (Some(need), Some(home)) = (facts.need(), &facts.home) else {
            if facts.comparison == Comparison::Following {
                self.downloads = 0;
            }
            return match facts.comparison {
                Comparison::Following if facts.has_leftovers => Next::Do(Step::RemoveLeftovers),
                Comparison::Different if !facts.is_recovering => self.doubt(
                    "its etcd differs from the home for an unknown reason, and may have the last copy of a write",
                    facts,
                ),
                // Keep reporting the last failure. A failed repair command can leave etcd stopped, and its message is then
                // the most useful one.
                Comparison::Unknown if !facts.is_managed => self.failure.clone().map_or(Next::Idle, Next::Wait),
                _ => {
                self.failure = None;
                Next::Idle
                }
            };
        };
        match home {
            _ if facts.is_paused => Next::wait("repairs are paused"),
            HomeState::Here => Next::wait(
                format!("it is still the home. Unless another site takes over, run `{}` on a machine that has the data, or restore a backup", Advice::Recover),
            ),
            HomeState::Unavailable(problem) => Next::wait(problem),
            HomeState::Restored => self.doubt(
                &format!("the home may have been restored from a backup, and this site may have the last copy of later writes. \
                 If so, run `{}` at the home", Advice::Recover),
                facts,
            ),
            HomeState::RestoredHere if !facts.is_managed => self.doubt(
                &format!("its etcd seems to have been restored from a backup. To make it the home, run `{}` and `{}` here", Advice::Pause, Advice::Recover),
                facts,
            ),
            HomeState::RestoredHere => self.doubt("its etcd seems to have been restored from a backup", facts),
            HomeState::Elsewhere => {
                let attempt = attempt.filter(|attempt| attempt.need == need);
                Next::Do(self.attempt.insert(attempt.unwrap_or(Attempt::new(need))).step)
            }
        }
    }

    pub(crate) fn handle(&mut self, outcome: Outcome) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        attempt.keep |= matches!(outcome, Outcome::NotSaved);
        match (outcome, attempt.need) {
            (Outcome::Saved | Outcome::NotSaved, Need::Diverged(lost)) => {
                attempt.step = Step::Rewind(lost)
            }
            (Outcome::Saved | Outcome::NotSaved | Outcome::CannotRewind, _) => {
                attempt.step = Step::Download
            }
            (Outcome::Prepared(source), need) => {
                let keep = attempt.keep;
                attempt.step = Step::Replace { need, source, keep };
            }
            (Outcome::Replaced(at), _) => {
                if let Step::Replace {
                    source: Source::Download,
                    ..
                } = attempt.step
                {
                    self.downloads += 1;
                }
                self.attempt = None;
                self.failure = None;
                self.replaced = Some(at);
            }
            (Outcome::Failed(reason), _) => {
                self.attempt = None;
                self.failure = Some(reason);
            }
        }
    }

    /// Waits for an operator, because a repair might discard the last copy of a write.
    fn doubt(&mut self, reason: &str, facts: &Facts) -> Next<Step> {
        self.needs_operator = true;
        let fix = if facts.is_managed {
            format!("run `{}` here", Advice::Recover)
        } else {
            format!(
                "save a snapshot of it and run `{}`",
                Advice::MirrorBootstrap
            )
        };
        Next::Wait(format!(
            "{reason}. To replace this site's data with the home's, {fix}"
        ))
    }
}

impl Attempt {
    fn new(need: Need) -> Self {
        Self {
            need,
            // Keep unusable data. Damaged files could not be read, so they may contain writes that no other machine has.
            keep: need == Need::Unusable,
            step: first_step(need),
        }
    }
}

fn first_step(need: Need) -> Step {
    planted!(RepairsWithoutSaving, return Step::Download);
    match need {
        Need::Diverged(lost) => Step::Save(lost),
        Need::Unusable | Need::Outdated(_) => Step::Download,
    }
}
