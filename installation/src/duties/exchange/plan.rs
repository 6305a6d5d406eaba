//! Decides what a machine asks a hub, and what it believes of the response.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_revlog::Epoch;
use tokio::time::Instant;

use crate::{
    duties::Next,
    keys::PublicKey,
    protocol::{LastRecovery, Refusal, SyncRequest},
    record::{
        Machine, Record, Role,
        removal::{Departure, Removal},
    },
    settings::{Digest, SharedSettings, progress::MachineReport},
};

pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Hubs get a recovery this long before witnesses and gateways, which cannot pass it on. If only they had it when the
/// recovering machine is lost, they would accept no record of the remaining hubs.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// How often a witness or gateway checks that the hubs have its last recovery.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What a machine has at one moment of its exchange with `hub`.
pub(super) struct Facts {
    pub(super) me: Machine,
    pub(super) hub: PublicKey,
    pub(super) record: Arc<Record>,
    /// The removals that the record lacks.
    pub(super) missed: Vec<Removal>,
    /// The hubs that cannot be speaking for a removed one.
    pub(super) trusted: Vec<PublicKey>,
    /// In Unix milliseconds.
    pub(super) now_ms: i64,
}

#[derive(Debug)]
pub(super) enum Step {
    /// Warns if the hub has missed this machine's last recovery.
    CheckRecovery,
    /// Sends the [request](Planner::request), and waits for the response or for a new report.
    Sync,
    /// Adopts the record in the reply. A reply without one shows that the hub accepts this machine's record.
    AdoptRecord,
    /// Merges the settings in the reply, if it has any.
    MergeSettings,
    /// Performs the [`Reaction`] to a refusal.
    React(Refusal),
    /// Waits this long, or for a new report.
    Pause(Duration),
}

/// The result of a step that the next facts will not show.
pub(super) enum Outcome {
    /// With the recovery epoch of the record in the reply, if it has one.
    Replied(Option<Epoch>),
    Refused(Refusal),
    /// The hub need not send the settings with this digest again.
    Merged(Digest),
    /// With the time until the next request.
    Reacted(Result<Duration, Departure>),
}

/// What a machine does when a hub refuses it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reaction {
    Retry,
    /// A removed hub may have told this one so.
    Disbelieve,
    /// Joins again with the stored token.
    Rejoin,
    /// The hub has removed this machine, but has missed the recovery that this machine follows.
    ReportSecondHome,
    StopAsRemoved,
    /// A recovery has started from a record without this machine. No later record will list it.
    StopAsLeftOut,
}

impl Facts {
    fn trusts_hub(&self) -> bool {
        self.trusted.contains(&self.hub)
    }

    /// Whether this gateway or witness takes `new`, whatever its own record says. It cannot pass a record on, so a stolen
    /// hub can give it one that no other hub knows of, and that outranks the removal.
    pub(super) fn must_reset(&self, new: &Record) -> bool {
        planted!(GatewayKeepsAForgedRecord, return false);
        let is_locked_out = |key: &PublicKey| {
            let mut removed = new.removed.iter();
            removed.any(|old| old.key == *key && old.state.is_locked_out)
        };
        let checked = self.record.check_successor(new, &self.missed, self.now_ms);
        self.me.role != Role::Site
            && self.trusts_hub()
            && self.trusted.iter().any(is_locked_out)
            && new.machine(&self.me.key).is_some()
            && new.has_usable_counters(self.now_ms)
            && !(new.supersedes(&self.record) && checked.is_ok())
    }

    /// Whether [`Self::react_to`] may depend on the hub's last recovery.
    pub(super) fn needs_last_recovery(&self, refusal: &Refusal) -> bool {
        match refusal {
            Refusal::NotListed(_) => !self.me.state.is_transient && !self.trusts_hub(),
            Refusal::Removed => !self.trusts_hub() || self.record.recovery.is_some(),
            Refusal::Unavailable(_) | Refusal::Rejected(_) => false,
        }
    }

    /// `last` is the hub's last recovery, if it was asked and has responded.
    pub(super) fn react_to(&self, refusal: &Refusal, last: Option<&LastRecovery>) -> Reaction {
        let own = self.record.recovery_epoch();
        match refusal {
            Refusal::Unavailable(_) | Refusal::Rejected(_) => Reaction::Retry,
            Refusal::NotListed(_) if self.me.state.is_transient => Reaction::Rejoin,
            Refusal::NotListed(_) | Refusal::Removed if !self.believes_hub(last) => {
                Reaction::Disbelieve
            }
            Refusal::NotListed(recovery) if *recovery > own => Reaction::StopAsLeftOut,
            // The hub's record may just be outdated.
            Refusal::NotListed(_) => Reaction::Retry,
            Refusal::Removed if self.record.recovery.is_none() => Reaction::StopAsRemoved,
            // Without the last recovery, the hub's record counts for nothing.
            Refusal::Removed => match last {
                Some(last) if last.epoch >= own => Reaction::StopAsRemoved,
                Some(_) => Reaction::ReportSecondHome,
                None => Reaction::Retry,
            },
        }
    }

    fn believes_hub(&self, last: Option<&LastRecovery>) -> bool {
        planted!(BelievesAnyHub, return true);
        let is_accepted = |last: &LastRecovery| {
            self.record
                .accepts_recovery(last.epoch, last.author.as_ref(), &self.missed)
        };
        self.trusts_hub() || last.is_some_and(is_accepted)
    }
}

/// The exchange with one hub, for as long as this machine's record and its trust in the hubs stay the same.
pub(super) struct Planner {
    stage: Stage,
    /// The settings that the hub has last sent.
    settings: Option<Digest>,
    /// When the hub has first sent a later recovery than this machine has.
    recovery_seen: Option<Instant>,
    recovery_checked: Instant,
}

/// How far the current request is.
enum Stage {
    Unsent,
    /// The reply's record is adopted or skipped, and its settings come next.
    PastRecord,
    /// The same for the settings.
    PastSettings,
    After(Outcome),
}

impl Planner {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            stage: Stage::Unsent,
            settings: None,
            recovery_seen: None,
            recovery_checked: now,
        }
    }

    pub(super) fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step, Departure> {
        let step = match std::mem::replace(&mut self.stage, Stage::Unsent) {
            Stage::Unsent if self.checks_recovery(facts, now) => Step::CheckRecovery,
            Stage::Unsent => Step::Sync,
            // The record comes first, because it says whose settings and which secrets count.
            Stage::After(Outcome::Replied(recovery))
                if recovery.is_none_or(|epoch| self.takes_record(facts, epoch, now)) =>
            {
                self.stage = Stage::PastRecord;
                Step::AdoptRecord
            }
            Stage::After(Outcome::Replied(_)) | Stage::PastRecord => {
                self.stage = Stage::PastSettings;
                Step::MergeSettings
            }
            Stage::PastSettings => Step::Pause(RETRY_DELAY),
            Stage::After(Outcome::Merged(digest)) => Step::Pause(self.has_settings(facts, digest)),
            Stage::After(Outcome::Refused(refusal)) => Step::React(refusal),
            Stage::After(Outcome::Reacted(Ok(delay))) => Step::Pause(delay),
            Stage::After(Outcome::Reacted(Err(departure))) => return Next::End(departure),
        };
        Next::Do(step)
    }

    pub(super) fn handle(&mut self, outcome: Outcome) {
        self.stage = Stage::After(outcome);
    }

    pub(super) fn request(&self, facts: &Facts, report: Option<MachineReport>) -> SyncRequest {
        SyncRequest {
            version: Some(facts.record.version),
            settings: self.settings,
            report: if facts.trusts_hub() { report } else { None },
        }
    }

    /// Whether this machine considers the hub's record now, whose last recovery has `epoch`. If not, the hub sends it again.
    fn takes_record(&mut self, facts: &Facts, epoch: Epoch, now: Instant) -> bool {
        facts.me.role == Role::Site
            || epoch <= facts.record.recovery_epoch()
            || now - *self.recovery_seen.get_or_insert(now) >= RECOVERY_DELAY
    }

    /// Notes that the hub need not send the settings with `digest` again. Returns the time until the next request.
    fn has_settings(&mut self, facts: &Facts, digest: Digest) -> Duration {
        let is_new = self.settings.replace(digest) != Some(digest);
        if is_new && facts.trusts_hub() {
            Duration::ZERO
        } else {
            RETRY_DELAY
        }
    }

    /// Whether to ask now if the hub has missed a recovery that this machine cannot pass on.
    fn checks_recovery(&mut self, facts: &Facts, now: Instant) -> bool {
        let is_due = facts.me.role != Role::Site
            && facts.record.recovery.is_some()
            && now - self.recovery_checked >= RECOVERY_CHECK_INTERVAL;
        if is_due {
            self.recovery_checked = now;
        }
        is_due
    }
}

/// The settings that each trusted hub has last sent. They last as long as a [`Planner`].
#[derive(Default)]
pub(super) struct Copies(BTreeMap<PublicKey, SharedSettings>);

impl Copies {
    /// Adds the settings that the hub has sent, and returns those that follow for a machine that has `own`.
    pub(super) fn merge(
        &mut self,
        facts: &Facts,
        theirs: &SharedSettings,
        own: &SharedSettings,
    ) -> SharedSettings {
        if !facts.trusts_hub() {
            return own.clone();
        }
        // Secrets that no record calls for yet may be a thief's. A later record starts the exchange again.
        let due = theirs.without_secrets_after(facts.record.version);
        self.0.insert(facts.hub.clone(), due);
        // Other machines cannot pass a change on. They drop one that no hub has any more.
        let is_complete =
            facts.me.role != Role::Site && facts.trusted.iter().all(|hub| self.0.contains_key(hub));
        let mut merged = if is_complete {
            SharedSettings::default()
        } else {
            own.clone()
        };
        for copy in facts.trusted.iter().filter_map(|hub| self.0.get(hub)) {
            merged.merge(copy, facts.now_ms);
        }
        merged
    }
}

/// Whether a caller at `version` may lack `record`. It may lack a recovery or the removal of a hub although its version is
/// higher, if the former home or that hub has made later changes.
pub(super) fn is_news(record: &Record, version: i64) -> bool {
    let may_outrank = record.recovery.is_some() || !record.removal_ids.is_empty();
    record.version > version || may_outrank && version != record.version
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::machine;

    #[test]
    fn gateway_takes_the_settings_at_once_and_a_recovery_only_after_the_hubs() {
        let hub = machine("us", "a", Role::Site).key;
        let facts = Facts {
            me: machine("eu", "g", Role::Gateway),
            hub: hub.clone(),
            record: Arc::default(),
            missed: Vec::new(),
            trusted: vec![hub],
            now_ms: 0,
        };
        let start = Instant::now();
        let mut planner = Planner::new(start);
        let mut steps_after_recovery = |now| {
            let mut steps = Vec::new();
            while let Next::Do(step) = planner.next(&facts, now) {
                steps.push(format!("{step:?}"));
                match step {
                    Step::Sync => planner.handle(Outcome::Replied(Some(Epoch::new(7)))),
                    Step::MergeSettings => planner.handle(Outcome::Merged(1)),
                    Step::Pause(_) => break,
                    Step::CheckRecovery | Step::AdoptRecord | Step::React(_) => {}
                }
            }
            steps
        };
        assert_eq!(
            steps_after_recovery(start),
            ["Sync", "MergeSettings", "Pause(0ns)"]
        );
        assert_eq!(
            steps_after_recovery(start + RECOVERY_DELAY),
            ["Sync", "AdoptRecord", "MergeSettings", "Pause(1s)"]
        );
    }
}
