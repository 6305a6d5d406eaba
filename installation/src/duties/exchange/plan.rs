//! Decides what a machine asks a hub, and which parts of the response it accepts. It does no I/O.
//!
//! Each machine polls each hub for the *record* (the installation's list of machines) and the shared settings. The
//! [`Planner`] repeats: send the request, adopt the record, merge the settings, pause.
//!
//! The difficulty is that a hub can be wrong. It may have missed a recovery (a run of `meridian recover`), or it may have
//! missed the removal of a stolen hub and now repeat what that hub's thief has sent. So:
//!
//! - Settings count only if they come from a trusted hub.
//! - A machine stops as removed only if it trusts the hub, or the hub proves a later recovery.
//! - A secret counts only once the machine has the record that has called for it.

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

/// How long witnesses and gateways wait before they adopt a record with a new recovery, so that the hubs get it first.
///
/// Witnesses and gateways cannot pass a record on. If only they had the recovery when the recovering machine is lost, they
/// would accept no record from the remaining hubs.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// How often a witness or gateway checks that the hubs have the last recovery that it has.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// This machine's state at one moment of its exchange with `hub`.
pub(super) struct Facts {
    pub(super) me: Machine,
    pub(super) hub: PublicKey,
    pub(super) record: Arc<Record>,
    /// The removals that the record lacks.
    pub(super) missed: Vec<Removal>,
    /// The hubs that this machine trusts, because they cannot be passing on what a removed hub has sent.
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
    /// Adopts the record in the reply. A reply without a record shows that the hub has no newer record.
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
    /// The hub has replied. The value is the recovery epoch of the record in the reply, if the reply has a record.
    Replied(Option<Epoch>),
    Refused(Refusal),
    /// The hub need not send the settings with this digest again.
    Merged(Digest),
    /// The machine has reacted to a refusal. The value is the time until the next request, or why the machine has to stop.
    Reacted(Result<Duration, Departure>),
}

/// What a machine does when a hub refuses it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reaction {
    Retry,
    /// Ignores the refusal, because the hub may have got its record from a removed hub.
    Disbelieve,
    /// Joins again with the stored token.
    Rejoin,
    /// The hub has removed this machine, but has missed the recovery that this machine follows.
    ReportSecondHome,
    StopAsRemoved,
    /// Stops the node, because a recovery has started from a record without this machine. No later record will list the machine.
    StopAsLeftOut,
}

impl Facts {
    fn trusts_hub(&self) -> bool {
        self.trusted.contains(&self.hub)
    }

    /// Whether this gateway or witness has to adopt `new`, although its own record would normally outrank `new`.
    ///
    /// A gateway or witness cannot pass a record on. So a stolen hub can give it a record that no other hub has, and that
    /// outranks the thief's removal. The machine therefore goes back to a trusted hub's record that locks out a hub which
    /// it still trusts.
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

    /// Decides how to react to a refusal. `last` is the hub's last recovery, if the hub was asked for it and has responded.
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
            // This machine follows a recovery. The refusal counts only if the hub has that recovery too, or a later one.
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
    /// When the hub has first sent a later recovery than the one that this machine has.
    recovery_seen: Option<Instant>,
    recovery_checked: Instant,
}

/// How far the current request is.
enum Stage {
    Unsent,
    /// The reply's record is adopted or skipped, and its settings come next.
    PastRecord,
    /// The reply's settings are merged or skipped too.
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
            // Adopt the record before the settings, because the record determines which hubs are trusted and which secrets count.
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

    /// Whether this machine adopts the hub's record now. `epoch` is that of the record's last recovery. If the result is
    /// `false`, the hub sends the record again.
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

    /// Whether it is time to ask if the hub has missed this machine's last recovery. Only witnesses and gateways ask,
    /// because they cannot pass the recovery on.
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
    /// Stores the settings that the hub has sent, and returns the settings that result for a machine that currently has `own`.
    pub(super) fn merge(
        &mut self,
        facts: &Facts,
        theirs: &SharedSettings,
        own: &SharedSettings,
    ) -> SharedSettings {
        if !facts.trusts_hub() {
            return own.clone();
        }
        // Leave out the secrets that this machine's record does not call for yet, because they may be a thief's. A later
        // record starts the exchange again, which fetches them then.
        let due = theirs.without_secrets_after(facts.record.version);
        self.0.insert(facts.hub.clone(), due);
        // A gateway or witness that has the settings of all hubs starts from nothing. It cannot pass a change on, so it
        // has to drop a change that no hub has any more.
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

/// Whether a caller whose record has `version` may lack `record`.
///
/// A caller with a higher version may still lack a recovery or the removal of a hub. That happens if the former home or the
/// removed hub has made later changes.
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
