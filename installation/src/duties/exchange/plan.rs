//! Decides what a machine asks a hub, and what it believes of the response.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    keys::PublicKey,
    protocol::{LastRecovery, Refusal, SyncRequest},
    record::{Machine, Record, Role, removal::Removal},
    settings::{Digest, SharedSettings, progress::MachineReport},
};

pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Hubs get a recovery this long before witnesses and gateways, which cannot pass it on. If only they had it when the
/// recovering machine is lost, they would accept no record of the remaining hubs.
const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// How often a witness or gateway checks that the hubs have its last recovery.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What a machine has at one moment of its exchange with `hub`.
pub(super) struct Facts<'a> {
    pub(super) me: &'a Machine,
    pub(super) hub: &'a Machine,
    pub(super) record: Arc<Record>,
    /// The removals that the record lacks.
    pub(super) missed: Vec<Removal>,
    /// The hubs that cannot be speaking for a removed one.
    pub(super) trusted: Vec<PublicKey>,
    /// In Unix milliseconds.
    pub(super) now_ms: i64,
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

impl Facts<'_> {
    fn trusts_hub(&self) -> bool {
        self.trusted.contains(&self.hub.key)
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
    /// The settings that the hub has last sent.
    settings: Option<Digest>,
    /// When the hub has first sent a later recovery than this machine has.
    recovery_seen: Option<Instant>,
    recovery_checked: Instant,
}

impl Planner {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            settings: None,
            recovery_seen: None,
            recovery_checked: now,
        }
    }

    pub(super) fn request(&self, facts: &Facts<'_>, report: Option<MachineReport>) -> SyncRequest {
        SyncRequest {
            version: Some(facts.record.version),
            settings: self.settings,
            report: report.filter(|_| facts.trusts_hub()),
        }
    }

    /// Whether this machine considers the hub's record now. If not, the hub sends it again.
    pub(super) fn takes_record(&mut self, facts: &Facts<'_>, new: &Record, now: Instant) -> bool {
        facts.me.role == Role::Site
            || new.recovery_epoch() <= facts.record.recovery_epoch()
            || now - *self.recovery_seen.get_or_insert(now) >= RECOVERY_DELAY
    }

    /// Notes that the hub need not send the settings with `digest` again. Returns the time until the next request.
    pub(super) fn has_settings(&mut self, facts: &Facts<'_>, digest: Digest) -> Duration {
        let is_new = self.settings.replace(digest) != Some(digest);
        if is_new && facts.trusts_hub() {
            Duration::ZERO
        } else {
            RETRY_DELAY
        }
    }

    /// Whether to ask now if the hub has missed a recovery that this machine cannot pass on.
    pub(super) fn checks_recovery(&mut self, facts: &Facts<'_>, now: Instant) -> bool {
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
        facts: &Facts<'_>,
        theirs: &SharedSettings,
        own: &SharedSettings,
    ) -> SharedSettings {
        if !facts.trusts_hub() {
            return own.clone();
        }
        // Secrets that no record calls for yet may be a thief's. A later record starts the exchange again.
        let due = theirs.without_secrets_after(facts.record.version);
        self.0.insert(facts.hub.key.clone(), due);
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
