//! The arbiter protocol, as a state machine without I/O or a clock. It lets a standby replace a failed home without an operator.
//!
//! A standby cannot distinguish a dead home from a network partition. So the home serves only while it holds a lease, and a standby
//! waits until that lease must have expired. The *arbiter*, an etcd cluster or an object in a bucket, stores one [`Record`] that
//! every site changes by compare-and-swap. Each site's elected hub runs one [`Machine`].
//!
//! # One home at a time
//!
//! The home's lease is valid for `home_lease` from the moment when the home *sent* either
//!
//! - a write of the record that succeeded, or
//! - a heartbeat to every other site, if each site responded with a *promise* not to take over during that time.
//!
//! The home renews the lease only while its own etcd commits *probes*, which are writes that create no revision.
//!
//! A standby takes over in three steps:
//!
//! 1. It writes a *claim* for a new epoch into the record. All later writes of the old home then fail.
//! 2. It waits until the last renewal that it has read, and its own last promise, are older than `home_lease` plus 10 %. An
//!    automatic failover waits for this before the claim too.
//! 3. It starts the claimed epoch in its own cluster.
//!
//! The standby counts from when it received a message, and the home from when it sent the message. The home's lease therefore ends
//! first, unless the two clock rates differ by more than 10 %. The monotonic clock of a suspended home stands still, so its lease
//! also ends when the wall clock says so. The wall clock never shortens a standby's wait.
//!
//! # No lost write
//!
//! Only the standby that the record names as *in sync* may take over automatically. In synchronous mode, the hub *releases* a
//! revision to clients only after the *required* standbys have stored it. A standby is required if the record names it, or if a
//! write in flight could make the record name it:
//!
//! - A new hub requires all standbys until its first write succeeds. That write makes every delayed earlier write fail.
//! - To add a standby, the home first requires it as a *candidate*. The home then reads its own revision, and records the standby
//!   once it has that revision.
//! - To remove a standby, the home first changes the record, and stops requiring the standby afterwards.
//!
//! # A bucket as the arbiter
//!
//! Other programs can delete an object in a bucket, or restore an older version. So with a bucket, a site that has no lease renews
//! or takes over only after it has watched the object stay unchanged for a whole lease period.
//!
//! # What must never happen
//!
//! - Two sites hold the lease at the same time.
//! - The record names a standby as in sync and `synchronous`, although that standby lacks a released revision.
//!
//! Decisions 0015, 0034 and 0055 discuss the alternatives and the limits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use meridian_home::authority::{Deadline, RequiredStandbys};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, topology::Topology};
use meridian_runtime::ClockJumps;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::store::Version;
use crate::{
    config::{ArbiterKind, FailoverConfig, Timeouts, with_drift},
    role::{
        authority::Policy,
        machine::{Machine as SiteMachine, Stage},
    },
};

/// The record that the arbiter stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(rename = "home")]
    pub(super) home: String,
    #[serde(rename = "epoch")]
    pub(super) epoch: Epoch,
    #[serde(rename = "lease_ms")]
    pub(super) lease_ms: u32,
    /// The only site that may take over without an operator.
    #[serde(rename = "in_sync")]
    pub(super) in_sync: Option<String>,
    /// A revision that the standby `in_sync` has stored. If that standby later has less, it was restored from a backup.
    #[serde(rename = "revision")]
    pub(super) revision: i64,
    /// Whether `home` is still taking over. The previous home's lease may then still be valid.
    #[serde(rename = "claimed")]
    pub(super) claimed: bool,
    /// Whether `in_sync`, or the site that is taking over, has every revision that a client has seen.
    #[serde(rename = "synchronous", default)]
    pub(super) synchronous: bool,
    /// Whether the home's etcd has authentication enabled.
    #[serde(rename = "auth")]
    pub(super) auth: bool,
    /// Identifies the process that wrote the record.
    #[serde(rename = "writer")]
    writer: u64,
}

/// A request to the arbiter. A site has at most one request in flight.
#[derive(Clone, Debug)]
pub(super) enum ArbiterRequest {
    Read,
    /// Replaces the record if it still has this version.
    Write(Record, Version),
    /// Closes the arbiter if the record still has this version.
    Close(Version),
}

#[derive(Clone, Debug)]
pub(super) enum Response {
    /// The current record, or `None` if no hub has ever written a record.
    Read(Option<Record>, Version),
    /// The bucket's object was deleted, or replaced with something else.
    Lost(Version),
    Written(Record, Version),
    /// The arbiter grants no more leases, because another arbiter replaces it.
    Closed,
    /// The request failed or conflicted. A write may still be applied later.
    Failed,
}

/// The home's request for a promise not to take over.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(super) epoch: Epoch,
    /// The home cannot serve, so a standby that is able to take over should do so.
    stalled: bool,
}

/// The reason for a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The home's lease has expired. The standby's cluster is at this revision.
    Automatic(Revision),
    /// An operator has requested a failover. The value is the highest epoch at that time. The claim is
    /// not written if a later epoch has appeared since.
    Operator(Epoch),
}

/// How far a standby has mirrored the home.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The last revision that the standby has stored, or zero if it is not a usable copy.
    pub(crate) position: Revision,
    /// How long the standby may stay at `position` without counting as lagging, because a large revision follows.
    pub(crate) allowance: Duration,
}

/// The home's view of one standby.
#[derive(Default)]
struct StandbyProgress {
    position: Revision,
    /// The revision that the standby must reach next: the home's revision when `lag` was last zero.
    target: Option<Revision>,
    /// How long the standby has been behind `target`.
    lag: Duration,
    /// The longest lag with which the standby has recently reached a target. It decays with each target that is reached.
    recent_lag: Duration,
    /// How much of [`Progress::allowance`] the standby has used at `position`.
    allowance_used: Duration,
    /// Whether the standby reached the previous target within half of `standby_timeout`.
    is_current: bool,
    /// When the standby's last promise expires.
    promise: Option<Instant>,
}

/// A standby that is about to be recorded as in sync. The hub already waits for it.
struct Candidate {
    region: String,
    /// The revision that the standby must reach, set by the next probe. The hub releases later revisions
    /// only after this standby has stored them.
    barrier: Option<Revision>,
}

/// The state of a site while it is the home of one epoch.
struct Leadership {
    epoch: Epoch,
    /// The last epoch that began with a failover.
    last_failover: Epoch,
    started: Instant,
    last_probe: Instant,
    /// When the last successful write of the record was sent.
    renewed: Option<Instant>,
    /// No other site can have a lease before this time, according to what this hub knew when it started to lead.
    sole_home_until: Option<Instant>,
    /// The epoch of a later home that the record has named. It is remembered because a bucket may lose that record again.
    successor: Option<Epoch>,
    /// Whether `standbys` has every site that the topology record allows to take over.
    knows_all_sites: bool,
    standbys: BTreeMap<String, StandbyProgress>,
    /// The standbys that the hub waits for: every standby that is recorded as in sync, or that a pending write could still record
    /// as in sync.
    required: BTreeSet<String>,
    candidate: Option<Candidate>,
    /// The highest revision that the release policy has allowed at a probe.
    released: Revision,
    /// The home's revision at the last probe.
    head: Option<Revision>,
}

/// One site's state in the arbiter protocol, as the home or as a standby.
pub(super) struct Machine {
    config: FailoverConfig,
    timeouts: Timeouts,
    region: String,
    others: BTreeSet<String>,
    writer: u64,
    /// The highest epoch that the site has seen in a topology record.
    epoch: Epoch,
    /// Whether the site is a standby. False until the hub has read its own cluster, because that cluster
    /// may be the home of a later epoch.
    is_standby: bool,
    leadership: Option<Leadership>,
    record: Option<Record>,
    version: Version,
    /// Whether the last request succeeded.
    is_connected: bool,
    /// When a request has last succeeded.
    last_response: Option<Instant>,
    /// Whether the last read has found the bucket's object [lost](Response::Lost).
    pub(super) is_object_lost: bool,
    /// Whether the arbiter is [closed](Response::Closed). That is final.
    pub(super) is_closed: bool,
    /// Until when the home tries to close the arbiter.
    pub(super) closes_until: Option<Instant>,
    /// The epoch and the end of the lease that this hub had before it restarted its driver.
    pub(super) kept_lease: Option<(Epoch, Instant)>,
    /// When the last heartbeat of the newest epoch arrived.
    last_heartbeat: Option<Instant>,
    /// The latest expiry of any lease that another process obtained by writing the record.
    renewals_expire: Instant,
    /// When this site's last promise to the home expires.
    promises_expire: Instant,
    /// When a hub of the home's site was last known to be running.
    home_seen: Option<Instant>,
    /// When a majority of the home's hubs last responded. Set only if the home has at least three hubs.
    majority_seen: Option<Instant>,
    /// The takeover in progress, and the topology record that its epoch is derived from.
    claim: Option<(Claim, Topology)>,
    /// Whether this site's etcd has authentication enabled, if known.
    pub(super) auth: Option<bool>,
    /// The standbys that have reported that they cannot take over, or that they are slow.
    pub(super) unable: BTreeSet<String>,
    /// The standbys that are about to stop, or have only just been added. The home stops waiting for them at once, and not only
    /// after `standby_timeout`.
    pub(super) stopping: BTreeSet<String>,
    /// The time that this machine's monotonic clock may not have counted.
    pub(super) jumps: ClockJumps,
}

impl Machine {
    /// Creates the machine for a newly elected hub. `writer` is a random number that identifies this process in the record. The
    /// site's previous hub must have lost the election before `now`.
    pub(super) fn new(
        (config, timeouts): (FailoverConfig, Timeouts),
        region: String,
        others: BTreeSet<String>,
        writer: u64,
        now: Instant,
    ) -> Self {
        Self {
            config,
            timeouts,
            region,
            others,
            writer,
            epoch: Epoch::ZERO,
            is_standby: false,
            leadership: None,
            record: None,
            version: Version::Absent,
            is_connected: false,
            last_response: None,
            is_object_lost: false,
            is_closed: false,
            closes_until: None,
            kept_lease: None,
            last_heartbeat: None,
            renewals_expire: now,
            // The previous hub may just have given a promise.
            promises_expire: now + with_drift(timeouts.home_lease),
            home_seen: None,
            majority_seen: None,
            claim: None,
            auth: None,
            unable: BTreeSet::new(),
            stopping: BTreeSet::new(),
            jumps: ClockJumps::default(),
        }
    }

    pub(super) fn lease(&self) -> Duration {
        self.timeouts.home_lease
    }

    pub(super) fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// Returns the epoch in which this site's cluster is the home.
    pub(super) fn home_epoch(&self) -> Option<Epoch> {
        self.leadership.as_ref().map(|leadership| leadership.epoch)
    }

    /// Returns the epoch in the arbiter's record, if that record supersedes this site's epoch as the home.
    pub(super) fn superseded_by(&self) -> Option<Epoch> {
        let leadership = self.leadership.as_ref()?;
        let later = self.record().filter(|record| {
            let is_foreign = record.epoch == leadership.epoch && record.home != self.region;
            record.epoch > leadership.epoch || is_foreign
        });
        later.map(|record| record.epoch).max(leadership.successor)
    }

    /// Whether the record can disappear, or go back to an older version.
    fn may_go_back(&self) -> bool {
        planted!(TrustsAnOlderObject, return false);
        self.config.arbiter == ArbiterKind::Bucket
    }

    /// Whether the arbiter has responded often enough that this site has seen every version of the record that lasted for a lease
    /// period. Only a bucket needs this, because its object can return to an earlier version.
    fn is_watching(&self, now: Instant) -> bool {
        let gap_max = self.lease() * 3 / 4;
        let is_recent = |at: Instant| now - at + self.jumps.since(at) <= gap_max;
        !self.may_go_back() || self.last_response.is_some_and(is_recent)
    }

    /// Returns until when no other site can have a lease, for a site that is just starting to lead in `epoch`.
    fn sole_home_until(&self, epoch: Epoch) -> Option<Instant> {
        match self.kept_lease {
            Some((kept_epoch, end)) if kept_epoch == epoch => Some(end),
            // This site takes over by a claim, and has already waited for the previous lease to expire.
            _ if self.own_claim().is_some() => None,
            // This site is the target of a switchover. The home that sent the last heartbeat has handed over since, and so has
            // given up its lease.
            _ => self.last_heartbeat.map(|at| at + self.lease()),
        }
    }

    /// Copies the role from the site's role machine. The caller must publish the new policy before the hub serves in that role.
    pub(super) fn set_role(&mut self, now: Instant, site: &SiteMachine) {
        (self.epoch, self.is_standby) = (site.epoch(), site.stage() == Stage::Following);
        let home = site.own_epoch_record();
        let knows_all_sites = home.is_some_and(|home| {
            home.possible_homes()
                .all(|site| *site == self.region || self.others.contains(site))
        });
        if self.home_epoch() == home.map(|home| home.epoch) {
            if let Some(leadership) = &mut self.leadership {
                leadership.knows_all_sites = knows_all_sites;
            }
            return;
        }
        self.claim = None;
        let sole_home_until = home.and_then(|home| self.sole_home_until(home.epoch));
        self.leadership = home.map(|home| Leadership {
            epoch: home.epoch,
            last_failover: home
                .succession
                .iter()
                .rfind(|entry| entry.lossy)
                .map_or(Epoch::ZERO, |entry| entry.epoch),
            started: now,
            last_probe: now,
            renewed: None,
            sole_home_until,
            successor: None,
            knows_all_sites,
            standbys: self
                .others
                .iter()
                .map(|region| (region.clone(), StandbyProgress::default()))
                .collect(),
            // Until this hub has written the record, a predecessor's delayed write could name any standby.
            required: self.others.clone(),
            candidate: None,
            released: Revision::ZERO,
            head: None,
        });
    }

    /// Returns the end of the home's lease, and the standbys that must store a revision before clients may see it.
    pub(super) fn policy(&self) -> Policy {
        let continues = self.config.continue_without_standby;
        if !self.config.has_arbiter() {
            let all_are_lost = self.others.iter().all(|region| self.is_lost(region));
            let standbys = if continues && all_are_lost {
                RequiredStandbys::All(BTreeSet::new())
            } else {
                RequiredStandbys::Any
            };
            return Policy {
                lease: Deadline::Never,
                standbys,
            };
        }
        let required = self
            .leadership
            .as_ref()
            .map_or(&self.others, |leadership| &leadership.required);
        Policy {
            lease: (self.lease_end())
                .map_or(Deadline::Expired, |end| Deadline::at(end, self.lease())),
            standbys: if required.is_empty() && !continues {
                RequiredStandbys::Any
            } else {
                RequiredStandbys::All(required.clone())
            },
        }
    }

    /// Returns the end of this site's lease as the home: the later of what its last write and the promises give.
    pub(super) fn lease_end(&self) -> Option<Instant> {
        let leadership = self.leadership.as_ref()?;
        if self.superseded_by().is_some() {
            return None;
        }
        let renewed = leadership.renewed.map(|sent| sent + self.lease());
        self.promised_until(leadership).max(renewed)
    }

    /// Returns the end of the lease that the promises alone give.
    fn promised_until(&self, leadership: &Leadership) -> Option<Instant> {
        if !leadership.may_count_promises() {
            return None;
        }
        // An operator can make any site take over. So the earliest promise counts, and there is no lease if any promise is missing.
        let promises = leadership.standbys.values().map(|standby| standby.promise);
        // If there is no other site, no promise is needed, and the lease counts from the last probe.
        promises
            .min()
            .unwrap_or(Some(leadership.last_probe + self.lease()))
    }

    /// Returns the sites that have not given this home a promise recently.
    pub(super) fn silent_sites(&self, now: Instant) -> Vec<String> {
        let standbys = self.leadership.iter().flat_map(|home| &home.standbys);
        standbys
            .filter(|(_, standby)| standby.promise <= Some(now + self.lease() / 2))
            .map(|(region, _)| region.clone())
            .collect()
    }

    /// Whether the next read can wait for `arbiter_read_interval`, because the home's lease is not about to expire.
    pub(super) fn can_delay_reads(&self, now: Instant) -> bool {
        if self.is_closed {
            return true;
        }
        if self.leadership.is_some() {
            return self.lease_end() > Some(now + self.lease() / 2);
        }
        // A standby starts its wait when it reads a renewal, so each delayed read can delay a failover. That price is worth paying
        // only with a bucket, where reads cost money.
        self.config.arbiter == ArbiterKind::Bucket
            && self.record.is_some()
            && !self.is_claiming()
            && !self.is_home_quiet(now)
    }

    /// Whether this hub has written the record in its epoch as the home.
    pub(super) fn has_written(&self) -> bool {
        self.leadership
            .as_ref()
            .is_some_and(|leadership| leadership.renewed.is_some())
    }

    fn is_lagging(&self, region: &str) -> bool {
        let standby = self
            .leadership
            .as_ref()
            .and_then(|leadership| leadership.standbys.get(region));
        standby.is_some_and(|standby| standby.lag >= self.timeouts.standby_timeout)
    }

    fn is_lost(&self, region: &str) -> bool {
        self.is_lagging(region) || self.stopping.contains(region)
    }

    /// Whether all writes stop while the standby is down. If so, the standby cannot fall out of sync.
    pub(super) fn waits_for_standby(&self) -> bool {
        self.config.is_synchronous() && !self.config.continue_without_standby
    }

    /// Handles a successful probe, which found the home's etcd at `revision`. Updates each standby's lag, and chooses the next
    /// standby to record as in sync.
    ///
    /// The caller must publish the new policy before it sends the next probe. That probe's revision becomes the candidate's
    /// barrier, so the hub must already be waiting for the candidate by then.
    pub(super) fn handle_probe(
        &mut self,
        now: Instant,
        revision: Revision,
        progress: impl Fn(&str) -> Progress,
    ) {
        let required = self.policy().standbys;
        let waits = self.waits_for_standby();
        let timeout = self.timeouts.standby_timeout;
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        // The elapsed time is capped, so that a stall of the home does not count as lag of the standbys.
        let elapsed = (now - std::mem::replace(&mut leadership.last_probe, now))
            .min(self.timeouts.arbiter_interval * 2);
        let stored = required.releasable_revision(
            self.others
                .iter()
                .map(|region| (region.as_str(), progress(region).position)),
        );
        leadership.head = Some(revision);
        leadership.released = leadership.released.max(stored.min(revision));
        for (region, standby) in &mut leadership.standbys {
            let Progress {
                position,
                allowance,
            } = progress(region);
            if position > std::mem::replace(&mut standby.position, position) {
                standby.allowance_used = Duration::ZERO;
            }
            let mut target = *standby.target.get_or_insert(revision);
            // A standby that is not required receives only released revisions.
            if !required.includes(region) && (waits || standby.lag < timeout) {
                target = target.min(leadership.released);
            }
            let has_reached = standby.position > Revision::ZERO && standby.position >= target;
            standby.is_current = has_reached && standby.lag <= timeout / 2;
            if has_reached {
                standby.target = Some(revision);
                standby.recent_lag =
                    std::mem::take(&mut standby.lag).max(standby.recent_lag * 7 / 8);
            } else if standby.allowance_used < allowance {
                standby.allowance_used += elapsed;
            } else {
                standby.lag += elapsed;
            }
        }
        leadership.candidate.take_if(|Candidate { region, .. }| {
            leadership.standbys[region].lag >= timeout || self.stopping.contains(region)
        });
        if let Some(candidate) = &mut leadership.candidate {
            // Revisions up to `revision` may have been released without the candidate, so the candidate must store them before it
            // is recorded as in sync.
            candidate.barrier.get_or_insert(revision);
        } else if self.is_connected {
            leadership.choose_candidate(
                self.record
                    .as_ref()
                    .and_then(|record| record.in_sync.as_ref()),
                timeout / 4,
                &self.unable,
                &self.stopping,
            );
        }
    }

    /// Counts the home's etcd as healthy although a probe is late, for example because etcd is executing a large call of a client.
    /// A failover would not help, because the same call would block the standby's etcd too.
    pub(super) fn handle_busy(&mut self, now: Instant) {
        if let Some(leadership) = &mut self.leadership {
            leadership.last_probe = now;
        }
    }

    /// Returns the heartbeat to send to the other sites, if this site is the home.
    pub(super) fn heartbeat(&self, now: Instant) -> Option<Heartbeat> {
        let leadership = self.leadership.as_ref()?;
        let without_lease = now - self.lease_end().unwrap_or(leadership.started);
        let stalled = !leadership.is_healthy(now, &self.timeouts)
            || without_lease > self.timeouts.election_wait / 2;
        Some(Heartbeat {
            epoch: leadership.epoch,
            stalled,
        })
    }

    /// Responds to a heartbeat with the time for which this site will not take over, or with `None` to give no promise.
    pub(super) fn promise(&mut self, now: Instant, heartbeat: Heartbeat) -> Option<Duration> {
        if !self.config.has_arbiter() {
            return None;
        }
        let lease = self.lease();
        let is_outdated = heartbeat.epoch < self.highest_epoch();
        if !is_outdated {
            self.last_heartbeat = Some(now);
            self.handle_home_running(now);
        }
        let can_replace = heartbeat.stalled && self.is_connected && self.is_in_sync();
        // A site that is, or is becoming, a later home must not extend the lease of an earlier home.
        if is_outdated || can_replace || !self.is_standby || self.is_claiming() {
            return None;
        }
        // The home counts from when it sent the heartbeat, so its lease ends before `promises_expire`.
        self.promises_expire = now + with_drift(lease);
        Some(lease)
    }

    /// Notes that a hub of the home's site, whatever its role, counts as running at `at`.
    pub(super) fn handle_home_running(&mut self, at: Instant) {
        self.home_seen = self.home_seen.max(Some(at));
    }

    /// Records that `running` of the home's hubs have responded, out of a total of `hubs`.
    pub(super) fn handle_hubs_running(&mut self, now: Instant, running: usize, hubs: usize) {
        self.handle_home_running(now);
        if hubs >= 3 && running > hubs / 2 {
            self.majority_seen = Some(now);
        }
    }

    /// Whether this site has given the home no promise for two intervals.
    fn is_home_quiet(&self, now: Instant) -> bool {
        now + with_drift(self.lease()) > self.promises_expire + self.timeouts.arbiter_interval * 2
    }

    /// Returns the home's region, if this site has stopped giving it promises and is the standby that would replace it.
    pub(super) fn quiet_home(&self, now: Instant) -> Option<&str> {
        if !(self.is_standby && self.is_in_sync() && self.is_home_quiet(now)) {
            return None;
        }
        Some(&self.record()?.home)
    }

    /// Whether a failover should wait, because the home's site is running and may only be holding an election. This only delays a
    /// claim, so safety does not depend on it.
    fn may_home_recover(&self, now: Instant) -> bool {
        planted!(ReplacesElectingHome, return false);
        self.home_seen
            .is_some_and(|seen| now - seen < self.timeouts.silent_after)
            && now < self.renewals_expire.max(self.promises_expire) + self.wait_for_home(now)
    }

    /// Returns how long a standby waits beyond the lease while the home's site is running.
    pub(super) fn wait_for_home(&self, now: Instant) -> Duration {
        planted!(ReplacesHomeWithMajority, return self.timeouts.election_wait);
        let has_majority = self
            .majority_seen
            .is_some_and(|seen| now - seen < self.timeouts.silent_after);
        if has_majority {
            self.timeouts.majority_wait
        } else {
            self.timeouts.election_wait
        }
    }

    /// Handles the answer to a heartbeat of `epoch` that was sent at `sent`.
    pub(super) fn handle_promise(
        &mut self,
        region: &str,
        epoch: Epoch,
        sent: Instant,
        length: Duration,
    ) {
        let is_lagging = self.is_lagging(region);
        let end = sent + length.min(self.lease());
        if let Some(leadership) = self.leadership.as_mut().filter(|leadership| leadership.epoch == epoch)
            // A lagging standby that may still take over must not extend the lease. This limits the
            // asynchronous writes that a failover to it would lose.
            && !(is_lagging && leadership.required.contains(region))
            && let Some(standby) = leadership.standbys.get_mut(region)
        {
            standby.promise = standby.promise.max(Some(end));
        }
    }

    /// The highest epoch that the site has seen in a topology record.
    pub(super) fn site_epoch(&self) -> Epoch {
        self.epoch
    }

    pub(super) fn highest_epoch(&self) -> Epoch {
        self.epoch
            .max(self.record().map_or(Epoch::ZERO, |record| record.epoch))
    }

    fn is_in_sync(&self) -> bool {
        planted!(AnyStandbyTakesOver, return self.is_standby);
        self.record()
            .is_some_and(|record| record.in_sync.as_ref() == Some(&self.region))
    }

    /// Whether every lease that another site got from the arbiter, or from this site's promises, has certainly expired.
    fn have_leases_expired(&self, now: Instant) -> bool {
        planted!(IgnoresPromises, return now >= self.renewals_expire);
        self.is_watching(now) && now >= self.renewals_expire.max(self.promises_expire)
    }

    /// Whether another site has recently written the record.
    pub(super) fn home_renews(&self, now: Instant) -> bool {
        self.leadership.is_none() && self.is_connected && now < self.renewals_expire
    }

    /// Returns the epoch that this site has claimed in the record, unless the site has seen a later epoch.
    fn own_claim(&self) -> Option<Epoch> {
        let record = self.record()?;
        let is_own_claim =
            record.claimed && record.home == self.region && record.epoch >= self.epoch;
        is_own_claim.then_some(record.epoch)
    }

    /// Whether this site should take over now, or finish a takeover that was interrupted.
    pub(super) fn should_take_over(&self, now: Instant) -> bool {
        self.is_standby
            && self.is_connected
            && (self.own_claim().is_some() || self.is_in_sync() && !self.may_home_recover(now))
            && self.have_leases_expired(now)
    }

    pub(super) fn is_claiming(&self) -> bool {
        self.claim.is_some()
    }

    /// Starts or abandons a takeover.
    pub(super) fn set_claim(&mut self, claim: Option<(Claim, Topology)>) {
        self.claim = claim;
    }

    /// Returns the epoch with which this site may now take over.
    pub(super) fn granted_epoch(&self, now: Instant) -> Option<Epoch> {
        // The claim stops further renewals, but the old home serves until its last renewal has expired.
        let epoch = self.own_claim()?;
        self.have_leases_expired(now).then_some(epoch)
    }

    /// Returns the next request to the arbiter. Before it sends the request, the caller must check that this hub is still elected.
    pub(super) fn request(&self, now: Instant) -> ArbiterRequest {
        let record = match &self.leadership {
            _ if !self.is_connected => None,
            Some(leadership) if self.may_close(now, leadership) => {
                return ArbiterRequest::Close(self.version.clone());
            }
            Some(leadership) => self.renewal(now, leadership),
            None => self.claim_record(now),
        };
        record.map_or(ArbiterRequest::Read, |record| {
            // The write is conditional, so if a renewal and a claim race, only one of them succeeds.
            ArbiterRequest::Write(record, self.version.clone())
        })
    }

    /// Whether the home should close the arbiter now. It may do so only while all other sites give promises, because promises are
    /// its only source of a lease until the next arbiter works.
    fn may_close(&self, now: Instant, leadership: &Leadership) -> bool {
        let is_own = |record: &Record| record.writer == self.writer && !record.claimed;
        self.closes_until > Some(now)
            && self.superseded_by().is_none()
            && self.record().is_some_and(is_own)
            && self.promised_until(leadership) > Some(now + self.lease() / 2)
    }

    fn new_record(&self, epoch: Epoch) -> Record {
        Record {
            home: self.region.clone(),
            epoch,
            lease_ms: u32::try_from(self.lease().as_millis()).unwrap_or(u32::MAX),
            in_sync: None,
            revision: 0,
            claimed: false,
            synchronous: false,
            auth: self
                .auth
                .unwrap_or(self.record().is_some_and(|record| record.auth)),
            writer: self.writer,
        }
    }

    /// Returns the claim to write, if a takeover is in progress, is still allowed, and has not been written yet.
    fn claim_record(&self, now: Instant) -> Option<Record> {
        let (claim, topology) = self.claim.as_ref()?;
        if self.own_claim().is_some() {
            return None;
        }
        let is_allowed = match claim {
            Claim::Automatic(at) => {
                let record = self.record()?;
                // A recovery starts an epoch without the arbiter. A record from before that epoch says nothing about which standby
                // is in sync now.
                let last_failover = topology.succession.iter().rfind(|entry| entry.lossy);
                self.should_take_over(now)
                    // A standby that has fewer revisions than the record states has lost acknowledged writes.
                    && at.get() >= record.revision
                    && last_failover.is_none_or(|entry| entry.epoch <= record.epoch)
            }
            Claim::Operator(epoch) => self.highest_epoch() <= *epoch,
        };
        let epoch = topology.claimable_epoch(self.highest_epoch(), &self.region);
        if !is_allowed {
            return None;
        }
        Some(Record {
            claimed: true,
            synchronous: matches!(claim, Claim::Automatic(_))
                && self.config.is_synchronous()
                && self.record().is_some_and(|old| old.synchronous),
            ..self.new_record(epoch)
        })
    }

    /// Returns the record that the home should write now, or `None` if no write is due or allowed.
    fn renewal(&self, now: Instant, leadership: &Leadership) -> Option<Record> {
        let old = self.record();
        // A claimed record must not be renewed before the previous home's lease has expired. The hub that
        // wrote the claim waits for that too, but this hub may have been elected in its place since.
        let is_early = old.is_some_and(|old| old.claimed) && !self.have_leases_expired(now);
        if is_early || !leadership.is_healthy(now, &self.timeouts) || self.superseded_by().is_some()
        {
            return None;
        }
        let mut record = self.new_record(leadership.epoch);
        let is_sole_home = (self.lease_end().max(leadership.sole_home_until))
            .is_some_and(|end| end - now > self.jumps.since(end - self.lease()));
        if self.may_go_back() && !is_sole_home {
            // The lost object may have named a later home, so a home without a lease must not replace it.
            if self.is_object_lost {
                return None;
            }
            // The object may be a restored older version, which the current home is about to overwrite.
            if !self.have_leases_expired(now) {
                // If the object names an earlier home, write a claim meanwhile. A claim gives this site no lease, but it stops that
                // earlier home from renewing.
                let names_earlier_home =
                    old.is_some_and(|old| old.epoch < leadership.epoch && old.home != self.region);
                record.claimed = true;
                return names_earlier_home.then_some(record);
            }
        }
        if let Some(region) = leadership
            .ready_candidate()
            .or(self.still_in_sync(leadership))
        {
            record.in_sync = Some(region.clone());
            // After a change of `move.durability`, the standby may still lack asynchronous writes.
            record.synchronous = self.config.is_synchronous()
                && (leadership.standbys[region].is_current
                    || old.is_some_and(|old| old.synchronous));
            // Cap the recorded revision at the home's own, because no standby can have stored more. A forged revision would
            // otherwise prevent all failovers.
            let recorded = old.map_or(0, |old| old.revision);
            let recorded = leadership
                .head
                .map_or(recorded, |head| recorded.min(head.get()));
            record.revision = leadership.standbys[region].position.get().max(recorded);
        }
        let is_due = leadership
            .renewed
            .is_none_or(|sent| now - sent >= self.timeouts.arbiter_refresh)
            || self
                .lease_end()
                .is_none_or(|end| end - now < self.lease() * 3 / 4)
            || old.is_none_or(|old| (old.writer, &old.in_sync) != (self.writer, &record.in_sync))
            || old.is_some_and(|old| old.synchronous != record.synchronous)
            || leadership.required != leadership.required_after(&record);
        is_due.then_some(record)
    }

    /// Returns the standby that remains in sync from the current record to the next, if any.
    fn still_in_sync(&self, leadership: &Leadership) -> Option<&String> {
        let old = self
            .record()
            .filter(|old| old.epoch >= leadership.last_failover)?;
        // If the record names this site as in sync, it predates a switchover to this site. The former
        // home is then the standby that is in sync.
        let region = if self.is_in_sync() {
            &old.home
        } else {
            old.in_sync.as_ref()?
        };
        let stays =
            !self.is_lost(region) || self.waits_for_standby() || leadership.candidate.is_some();
        if stays && leadership.required.contains(region) {
            Some(region)
        } else {
            None
        }
    }

    /// Handles the response to the request that was sent at `sent`.
    pub(super) fn handle_response(&mut self, now: Instant, sent: Instant, response: Response) {
        self.is_closed |= matches!(response, Response::Closed);
        self.is_connected = !self.is_closed && !matches!(response, Response::Failed);
        if !self.is_connected {
            return;
        }
        self.is_object_lost = matches!(response, Response::Lost(_));
        match response {
            Response::Failed | Response::Closed => {}
            Response::Read(record, version) => self.handle_read(now, record, version),
            Response::Lost(version) => self.handle_read(now, None, version),
            Response::Written(record, version) => {
                if let Some(leadership) = self
                    .leadership
                    .as_mut()
                    .filter(|leadership| leadership.epoch == record.epoch && !record.claimed)
                {
                    // The lease counts from `sent` and not from `now`. A standby may have read the record, and begun its wait,
                    // before the response arrived.
                    leadership.renewed = Some(sent);
                    // The version has changed, so no delayed write can record another standby.
                    leadership.required = leadership.required_after(&record);
                    leadership
                        .candidate
                        .take_if(|candidate| record.in_sync.as_ref() == Some(&candidate.region));
                }
                (self.record, self.version) = (Some(record), version);
            }
        }
        self.last_response = Some(now);
    }

    /// Stores the result of a read. If another process has written the record, this site's wait for that lease starts again.
    fn handle_read(&mut self, now: Instant, record: Option<Record>, version: Version) {
        let has_changed = (&record, &version) != (&self.record, &self.version);
        let is_own = record
            .as_ref()
            .is_some_and(|record| record.writer == self.writer);
        if has_changed && !is_own || !self.is_watching(now) {
            let lease = record
                .as_ref()
                .map(|record| Duration::from_millis(record.lease_ms.into()));
            // The write was sent at some time before `now`, and its writer may have a longer lease than this site.
            self.renewals_expire = self
                .renewals_expire
                .max(now + with_drift(lease.unwrap_or(self.lease())));
        }
        (self.record, self.version) = (record, version);
        if self.may_go_back() {
            let successor = self.superseded_by();
            if let Some(leadership) = &mut self.leadership {
                leadership.successor = successor;
            }
        }
    }
}

impl Leadership {
    /// Whether promises can give this home a lease. That requires `standbys` to contain every site that the record can name as in
    /// sync. Otherwise a site that was never asked for a promise could take over (decision 0034).
    fn may_count_promises(&self) -> bool {
        planted!(NewHubNeedsArbiter, return self.renewed.is_some());
        planted!(IgnoresRemovedSite, return true);
        self.knows_all_sites || self.renewed.is_some()
    }

    fn is_healthy(&self, now: Instant, timeouts: &Timeouts) -> bool {
        now - self.last_probe <= timeouts.probe_validity
    }

    /// Chooses the next standby to record as in sync, if a change is needed. The candidate is the most advanced standby that keeps
    /// up with the home.
    ///
    /// A change is needed if:
    ///
    /// - no standby is in sync,
    /// - the standby `in_sync` is `stopping`, or lags by at least `lag_max`, or
    /// - the standby `in_sync` is `unable` to take over, and the candidate is able to.
    ///
    /// Distant standbys always lag. The limit grows with the candidate's own lag, so that two distant standbys do not keep
    /// replacing each other.
    fn choose_candidate(
        &mut self,
        in_sync: Option<&String>,
        lag_max: Duration,
        unable: &BTreeSet<String>,
        stopping: &BTreeSet<String>,
    ) {
        let in_sync = in_sync.filter(|region| !stopping.contains(*region));
        let keeps_up_with = |candidate: &StandbyProgress| {
            let lag_max = lag_max + candidate.recent_lag.min(lag_max) * 2;
            in_sync.filter(|region| {
                self.standbys
                    .get(*region)
                    .is_some_and(|standby| standby.lag < lag_max)
            })
        };
        let current = self
            .standbys
            .iter()
            .filter(|(region, standby)| standby.is_current && !stopping.contains(*region));
        if let Some((region, standby)) =
            current.max_by_key(|(region, standby)| (!unable.contains(*region), standby.position))
            && keeps_up_with(standby)
                .is_none_or(|old| unable.contains(old) && !unable.contains(region))
        {
            self.required.insert(region.clone());
            self.candidate = Some(Candidate {
                region: region.clone(),
                barrier: None,
            });
        }
    }

    /// Returns the candidate's region, once the candidate has stored the revision of its barrier.
    fn ready_candidate(&self) -> Option<&String> {
        let Candidate { region, barrier } = self.candidate.as_ref()?;
        let has_reached_barrier = self.standbys[region].position >= (*barrier)?;
        has_reached_barrier.then_some(region)
    }

    /// Returns the standbys that the hub must wait for once `written` is stored.
    fn required_after(&self, written: &Record) -> BTreeSet<String> {
        let candidate = self.candidate.iter().map(|candidate| &candidate.region);
        candidate.chain(&written.in_sync).cloned().collect()
    }
}

#[cfg(test)]
mod simulation;
