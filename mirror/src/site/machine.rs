//! The machine of a site: what it does about the home, from what it reads, hears and is told.
//!
//! Invariant: a site acts on the record in its own cluster alone; what it hears from others can
//! only make it stand down. After a crash, and after a write whose outcome is unknown, it reads that
//! record and decides anew, so both go one way. It knows no cluster, link or clock: the driver
//! performs the commands, and tells how each has ended.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};

use meridian_revlog::topology::{Phase, Role, Topology};

/// What the machine is to know of its site.
#[derive(Clone, Debug)]
pub struct MachineConfig {
    /// Its region.
    pub region: String,
    /// The home while there is no record.
    pub configured_home: String,
    /// The id of its own cluster, for the first record; zero until it is known ([`Machine::set_cluster_id`]).
    pub cluster_id: u64,
    /// The hubs of all sites.
    pub sites: BTreeMap<String, Vec<String>>,
}

/// What became of a write of the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// It was taken, at this revision.
    Applied(Revision),
    /// What it compares was not so.
    Conflict,
    /// The cluster rejected it, or it was never sent. It was not applied and never will be.
    Rejected,
    /// Nobody knows; it may be taken yet.
    Unknown,
}

/// What happens to a site.
#[derive(Clone, Debug)]
pub enum Event {
    /// The process starts; the highest epoch that its state file has, and the record it was known by.
    Started(u64, Option<Topology>),
    /// The other sites have answered, or have been waited for long enough.
    PeersQueried,
    /// The record in its own cluster with its mod_revision, and the cluster's revision; linearizable.
    Read(Option<(Topology, Revision)>, Revision),
    /// The cluster could not be read, and is asked on.
    ReadFailed,
    /// The record that is being written, with its signature. Precedes [`Event::WriteOutcome`].
    Signed(Topology),
    /// The hub has a new certificate, so the home must sign its record again.
    CertificateChanged,
    /// How the last write ended.
    Wrote(WriteOutcome),
    /// The state file has this epoch.
    Persisted(u64),
    /// A record that someone else has seen.
    PeerRecord(Topology),
    /// No write of the hub is in flight any more; the revision of its cluster then.
    Drained(Revision),
    /// The target's mirror says to be at this revision.
    Mirrored(Revision),
    /// The pause has become too long, or the drain failed.
    PauseOver,
    /// No transaction of the mirror is begun any more.
    MirrorStopped,
    /// The leases have their own time again.
    Promoted,
    /// An operator moves the home to another site.
    Switchover {
        /// The region that is to be home.
        to: String,
        /// Which move it is.
        id: String,
    },
    /// An operator takes the home to this site, within the loss that was accepted.
    Failover,
}

/// What a site is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Read the record, linearizably.
    Read,
    /// Write the record if it is still at `expect` (zero: not there).
    Write {
        /// The record.
        record: Topology,
        /// The mod_revision it is compared with.
        expect: Revision,
        /// The site takes the home: compare the mirror's guard as last read too, and put it.
        takes_over: bool,
    },
    /// Keep the record's epoch in the state file, and the record.
    Persist(Topology),
    /// Tell the hub how to stand.
    SetRole(Role),
    /// Wait until no write is in flight, and for the target's mirror.
    Drain,
    /// Mirror into the own cluster.
    StartMirror,
    /// Stop the mirror.
    StopMirror,
    /// Give the leases their own time.
    Promote,
}

/// How far a site is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// It has not read its record since it started, or since a doubt.
    Reading,
    /// It would lead, and asks its peers first.
    Asking,
    /// A write of the record is under way.
    Writing,
    /// It is home.
    Leading,
    /// It is home, writes wait.
    Draining,
    /// It takes the home: the mirror is being stopped, then the record is read.
    Taking,
    /// It has taken the home: leases and the state file come first.
    Promoting,
    /// Another site is home since a moment ago: writes of this hub may be in flight yet.
    Leaving,
    /// Another site is home.
    Following,
}

/// A move that this process has begun.
#[derive(Clone, Debug)]
struct Switchover {
    to: String,
    id: String,
    drained: Option<Revision>,
    mirrored: Revision,
}

/// A site.
#[derive(Clone, Debug)]
pub struct Machine {
    config: MachineConfig,
    stage: Stage,
    /// The record in the own cluster, and where; as last read or written.
    local: Option<(Topology, Revision)>,
    /// The one that was there before it was deleted.
    deleted: Option<Topology>,
    writing: Option<Topology>,
    known: Option<Topology>,
    epoch: u64,
    persisted: u64,
    were_asked: bool,
    is_promoted: bool,
    is_stopped: bool,
    has_failed_over: bool,
    /// Clients' writes may be in flight: it has led, and nothing was drained since.
    has_served: bool,
    /// The cluster was read as of before the last write, and is read again.
    is_doubted: bool,
    /// Nothing was ever written to the own cluster.
    is_empty: bool,
    /// The own cluster has not answered the last read.
    is_silent: bool,
    switchover: Option<Switchover>,
}

/// The revision of a cluster that nothing was written to.
const EMPTY: Revision = Revision::new(1);

impl Machine {
    /// A site that has not started.
    pub fn new(config: MachineConfig) -> Self {
        Self {
            config,
            stage: Stage::Reading,
            local: None,
            deleted: None,
            writing: None,
            known: None,
            epoch: 0,
            persisted: 0,
            were_asked: false,
            is_promoted: false,
            is_stopped: false,
            has_failed_over: false,
            has_served: false,
            is_doubted: false,
            is_empty: true,
            is_silent: false,
            switchover: None,
        }
    }

    /// Its own cluster has this id. To be told before the cluster's first [`Event::Read`].
    pub const fn set_cluster_id(&mut self, cluster_id: u64) {
        self.config.cluster_id = cluster_id;
    }

    /// How far it is.
    pub const fn stage(&self) -> Stage {
        self.stage
    }

    /// The highest epoch it has seen.
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The record in its own cluster, as last read or written.
    pub fn record(&self) -> Option<&Topology> {
        self.local.as_ref().map(|(record, _)| record)
    }

    /// Takes an event; what is to be done about it, in this order.
    pub fn apply(&mut self, event: Event) -> Vec<Command> {
        match event {
            Event::Started(seen, known) => {
                (self.epoch, self.persisted) = (seen, seen);
                self.known = known;
                vec![Command::SetRole(Role::Unknown), Command::Read]
            }
            Event::PeersQueried => {
                self.were_asked = true;
                self.again(Stage::Asking, Self::decide)
            }
            Event::Read(local, at) => {
                self.is_silent = false;
                self.read(local, at)
            }
            Event::ReadFailed => match std::mem::replace(&mut self.is_silent, true) {
                true => Vec::new(),
                false => self.follow_known_home(),
            },
            Event::Signed(record) => {
                self.writing = Some(record);
                Vec::new()
            }
            Event::CertificateChanged => match self.local.clone() {
                Some((record, at)) if self.stage == Stage::Leading => {
                    self.write(record.with_phase(Phase::Open), at, false)
                }
                Some(_) | None => Vec::new(),
            },
            Event::Wrote(outcome) => self.wrote(outcome),
            Event::Persisted(epoch) => {
                self.persisted = self.persisted.max(epoch);
                self.again(Stage::Promoting, Self::lead)
            }
            Event::PeerRecord(record) => self.peer_record(record),
            Event::Drained(_) if self.stage == Stage::Leaving => {
                self.has_served = false;
                self.stage = Stage::Reading;
                vec![Command::Read]
            }
            Event::Drained(at) => {
                self.has_served &= self.stage != Stage::Draining;
                self.draining(|switchover| switchover.drained = Some(at))
            }
            Event::Mirrored(at) => {
                self.draining(|switchover| switchover.mirrored = switchover.mirrored.max(at))
            }
            Event::PauseOver => self.end_pause(),
            Event::MirrorStopped => {
                self.is_stopped = true;
                self.again(Stage::Taking, |_| vec![Command::Read])
            }
            Event::Promoted => {
                self.is_promoted = true;
                self.again(Stage::Promoting, Self::lead)
            }
            Event::Switchover { to, id } => self.start_switchover(to, id),
            Event::Failover => self.fail_over(),
        }
    }

    fn again(&mut self, at: Stage, go_on: fn(&mut Self) -> Vec<Command>) -> Vec<Command> {
        if self.stage == at {
            go_on(self)
        } else {
            Vec::new()
        }
    }

    fn read(&mut self, local: Option<(Topology, Revision)>, at: Revision) -> Vec<Command> {
        match self.stage {
            Stage::Reading | Stage::Asking | Stage::Following => {
                self.store_read(local, at);
                self.decide()
            }
            Stage::Taking if self.is_stopped => {
                self.store_read(local, at);
                self.take_over(at)
            }
            Stage::Promoting | Stage::Leading => self.check_own_record(local, at),
            // What is written next is compared with what was read.
            Stage::Taking | Stage::Writing | Stage::Draining | Stage::Leaving => Vec::new(),
        }
    }

    /// A record that is gone is known on, as one that was heard of.
    fn store_read(&mut self, local: Option<(Topology, Revision)>, at: Revision) {
        self.is_empty = at <= EMPTY;
        let was = std::mem::replace(&mut self.local, local);
        if let Some((deleted, _)) = was.filter(|_| self.local.is_none()) {
            if self
                .known
                .as_ref()
                .is_none_or(|known| deleted.supersedes(known))
            {
                self.known = Some(deleted.clone());
            }
            self.deleted = Some(deleted);
        }
    }

    /// A home looks at its record: one that it has not written ends its lead, and it decides anew; one
    /// that a client has deleted it writes again, and leads on meanwhile.
    fn check_own_record(&mut self, local: Option<(Topology, Revision)>, at: Revision) -> Vec<Command> {
        if local == self.local {
            self.is_doubted = false;
            return Vec::new();
        }
        let written = self.local.as_ref().map_or(Revision::ZERO, |(_, at)| *at);
        // It was read before that was written, or else the cluster has gone back in time.
        if at < written && !self.is_doubted {
            self.is_doubted = true;
            return vec![Command::Read];
        }
        self.is_doubted = false;
        self.store_read(local, at);
        let foreign = self.record().filter(|_| self.stage == Stage::Leading);
        let stops = foreign.map(|foreign| Command::SetRole(Role::Paused(foreign.clone())));
        stops.into_iter().chain(self.decide()).collect()
    }

    /// What the record in the own cluster asks of this site.
    fn decide(&mut self) -> Vec<Command> {
        let Some((record, at)) = self.local.clone() else {
            return self.decide_without_record();
        };
        self.epoch = self.epoch.max(record.epoch);
        if record.epoch < self.epoch {
            return self.follow();
        }
        match &record.phase {
            Phase::Handed { to, .. } if *to != self.config.region => self.follow(),
            Phase::Open | Phase::Fenced { .. } if record.home != self.config.region => self.follow(),
            // What was handed over to this site too may have been taken by another since.
            Phase::Open | Phase::Fenced { .. } | Phase::Handed { .. } if !self.were_asked => {
                self.stage = Stage::Asking;
                Vec::new()
            }
            Phase::Handed { .. } => self.start_takeover(),
            Phase::Open => match self.newer_than(&record).cloned() {
                Some(newer) if newer.leads(&self.config.region) => {
                    self.write(self.reopened(&newer), at, false)
                }
                Some(_) => self.follow(),
                // Once, as it begins to lead: another process of this site may know others.
                None if !self.is_promoted && record.sites != self.config.sites => {
                    self.write(self.reopened(&record), at, false)
                }
                None => self.start_promotion(),
            },
            // Nobody here goes on with it: it is undone, and until that is sure writes wait.
            Phase::Fenced { .. } => {
                self.switchover = None;
                self.write(self.reopened(&record), at, false)
            }
        }
    }

    /// The record of a home that goes on with it, in the same epoch.
    fn reopened(&self, record: &Topology) -> Topology {
        record.with_sites(&self.config.sites).with_phase(Phase::Open)
    }

    /// What others have heard from this home later than its record: a fence that was not taken, or what
    /// was there before it was deleted. They go by it until it is passed; a hand-over stands.
    fn newer_than(&self, local: &Topology) -> Option<&Topology> {
        let of_it = |newer: &&Topology| (newer.epoch, &newer.home) == (local.epoch, &local.home);
        let newer = self.known.as_ref().filter(of_it);
        newer.filter(|newer| newer.supersedes(local))
    }

    /// Nothing has moved yet; or the record was deleted, or the cluster restored from before it. What is
    /// known to be this site's is written again then, in the same epoch; but an empty cluster is not the
    /// one that was home.
    fn decide_without_record(&mut self) -> Vec<Command> {
        let region = &self.config.region;
        let known = self.known.as_ref().filter(|known| known.epoch >= self.epoch);
        let record = match known {
            Some(known) if known.leads(region) && !self.is_empty => Some(self.reopened(known)),
            Some(_) => return self.follow(),
            None if self.epoch > 0 => None,
            None if self.config.configured_home != *region => return self.follow(),
            // Its base is corrected by nobody: the first epoch has no predecessor to part from.
            None => {
                let sites = self.config.sites.clone();
                let (base, cluster) = (Revision::new(1), self.config.cluster_id);
                Some(Topology::first(region, base, cluster, sites))
            }
        };
        match record {
            // Nothing is mirrored into it any more when it is written.
            Some(_) if self.stage == Stage::Following => self.start_takeover(),
            _ if !self.were_asked => {
                self.stage = Stage::Asking;
                Vec::new()
            }
            Some(record) => self.write(record, Revision::ZERO, false),
            None => self.follow(),
        }
    }

    fn write(&mut self, record: Topology, expect: Revision, takes_over: bool) -> Vec<Command> {
        self.stage = Stage::Writing;
        self.writing = Some(record.clone());
        vec![Command::Write {
            record,
            expect,
            takes_over,
        }]
    }

    fn wrote(&mut self, outcome: WriteOutcome) -> Vec<Command> {
        if self.stage != Stage::Writing {
            return Vec::new();
        }
        let written = self.writing.take();
        let (WriteOutcome::Applied(at), Some(record)) = (outcome, written.clone()) else {
            // A hand-over that may have been applied is the point of no return.
            let harmless =
                written.filter(|record| outcome == WriteOutcome::Rejected || !self.has_handed(record));
            let resume = harmless.and_then(|record| self.resume_writes(&record));
            self.switchover = None;
            self.stage = Stage::Reading;
            return resume.into_iter().chain([Command::Read]).collect();
        };
        let is_fence = matches!(record.phase, Phase::Fenced { .. }) && record.epoch >= self.epoch;
        self.local = Some((record, at));
        if is_fence && self.switchover.is_some() {
            self.stage = Stage::Draining;
            return vec![Command::Drain];
        }
        self.decide()
    }

    fn start_promotion(&mut self) -> Vec<Command> {
        self.stage = Stage::Promoting;
        let mut commands = Vec::new();
        if self.persisted < self.epoch {
            let local = self.record().cloned();
            commands.extend(local.map(Command::Persist));
        }
        if !self.is_promoted {
            commands.push(Command::Promote);
        }
        commands.extend(self.lead());
        commands
    }

    fn lead(&mut self) -> Vec<Command> {
        let Some((record, _)) = &self.local else {
            return Vec::new();
        };
        if self.persisted < self.epoch || !self.is_promoted || record.epoch < self.epoch {
            return Vec::new();
        }
        let role = Role::Leading(record.clone());
        self.stage = Stage::Leading;
        self.has_served = true;
        vec![Command::SetRole(role)]
    }

    fn follow(&mut self) -> Vec<Command> {
        self.is_promoted = false;
        self.is_stopped = false;
        let known = [self.record(), self.known.as_ref()].into_iter().flatten();
        let newest = known.max_by_key(|record| record.order());
        // Of its own epoch nobody knows more.
        let is_last = |local: &&Topology| local.epoch >= self.epoch && self.has_handed(local);
        let newest = self.record().filter(is_last).or(newest).cloned();
        // The record here may be deleted as any other key.
        let unsaved = newest
            .clone()
            .filter(|newest| newest.epoch > self.persisted);
        let role = newest.map_or(Role::Unknown, |newest| self.standby_role(newest));
        let mut commands = vec![Command::SetRole(role)];
        commands.extend(unsaved.map(Command::Persist));
        commands.push(self.leave());
        commands
    }

    /// Nothing is mirrored here before the last write is answered: it would part from the new home
    /// unseen.
    fn leave(&mut self) -> Command {
        self.switchover = None;
        if self.has_served {
            self.stage = Stage::Leaving;
            return Command::Drain;
        }
        self.stage = Stage::Following;
        Command::StartMirror
    }

    /// What was handed over here is served until the next epoch is heard of: the other site has yet to
    /// read that it was.
    fn standby_role(&self, newest: Topology) -> Role {
        if self.has_handed(&newest) && newest.epoch >= self.epoch {
            Role::Paused(newest)
        } else {
            Role::Standby(newest)
        }
    }

    fn has_handed(&self, record: &Topology) -> bool {
        record.home == self.config.region && matches!(record.phase, Phase::Handed { .. })
    }

    /// A site whose own cluster has not been read since it started, and is silent, stands by another home
    /// that it knows of: its clients are served there.
    fn follow_known_home(&self) -> Vec<Command> {
        if self.stage != Stage::Reading || !self.is_silent || self.local.is_some() {
            return Vec::new();
        }
        let is_other =
            |known: &&Topology| known.epoch >= self.epoch && known.home != self.config.region;
        let known = self.known.as_ref().filter(is_other);
        let stands = known.map(|known| Command::SetRole(Role::Standby(known.clone())));
        stands.into_iter().collect()
    }

    /// A higher epoch makes any site stand down, whatever it is about.
    fn peer_record(&mut self, record: Topology) -> Vec<Command> {
        let is_new = self
            .known
            .as_ref()
            .is_none_or(|known| record.supersedes(known));
        if is_new {
            self.known = Some(record.clone());
        }
        if record.epoch <= self.epoch {
            // After a restart the epoch is known and its home is not, until someone tells.
            let is_outdated = self
                .record()
                .is_some_and(|local| self.newer_than(local).is_some());
            let follows = is_new && self.stage == Stage::Following;
            return match self.local {
                None if follows => self.decide_without_record(),
                None if is_new => self.follow_known_home(),
                Some(_) if follows => self.follow(),
                Some(_) if is_outdated && self.stage == Stage::Leading => self.decide(),
                None | Some(_) => Vec::new(),
            };
        }
        self.epoch = record.epoch;
        let mut commands = vec![Command::SetRole(Role::Standby(record.clone()))];
        commands.push(Command::Persist(record));
        match self.stage {
            Stage::Reading | Stage::Writing | Stage::Taking => {}
            Stage::Leading | Stage::Draining => {
                self.has_served = true;
                commands.push(self.leave());
            }
            Stage::Leaving => {}
            Stage::Asking | Stage::Promoting => {
                self.stage = Stage::Reading;
                commands.push(Command::Read);
            }
            // What the cluster has of a lost epoch is its own: the mirror is begun by the new record.
            Stage::Following => commands.push(Command::StartMirror),
        }
        commands
    }

    fn start_switchover(&mut self, to: String, id: String) -> Vec<Command> {
        let Some((record, at)) = self.local.clone() else {
            return Vec::new();
        };
        if self.stage != Stage::Leading || to == self.config.region {
            return Vec::new();
        }
        let phase = Phase::Fenced {
            to: to.clone(),
            id: id.clone(),
        };
        self.switchover = Some(Switchover {
            to,
            id,
            drained: None,
            mirrored: Revision::ZERO,
        });
        let fenced = record.with_phase(phase);
        let mut commands = vec![Command::SetRole(Role::Paused(fenced.clone()))];
        commands.extend(self.write(fenced, at, false));
        commands
    }

    /// Rolls the switchover back, unless the hand-over has been sent.
    fn end_pause(&mut self) -> Vec<Command> {
        match (self.stage, self.local.clone(), self.writing.clone()) {
            (Stage::Draining, Some((fenced, at)), _) => {
                let resume = self.resume_writes(&fenced);
                resume
                    .into_iter()
                    .chain(self.write(fenced.with_phase(Phase::Open), at, false))
                    .collect()
            }
            (Stage::Writing, _, Some(record)) if !self.has_handed(&record) => {
                self.resume_writes(&record).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Abandons this process's switchover and accepts writes at once, because a full or slow cluster may
    /// not store the rollback for a long time. That is safe: no site takes over from a fence alone.
    fn resume_writes(&mut self, fenced: &Topology) -> Option<Command> {
        self.switchover.take().filter(|_| fenced.epoch >= self.epoch)?;
        self.has_served = true;
        Some(Command::SetRole(Role::Leading(fenced.with_phase(Phase::Open))))
    }

    fn draining(&mut self, note: impl FnOnce(&mut Switchover)) -> Vec<Command> {
        let (Stage::Draining, Some(switchover), Some((record, at))) =
            (&self.stage, self.switchover.as_mut(), self.local.clone())
        else {
            return Vec::new();
        };
        note(switchover);
        let has_all = |drained| switchover.mirrored >= drained;
        if !switchover.drained.is_some_and(has_all) {
            return Vec::new();
        }
        let (to, id) = (switchover.to.clone(), switchover.id.clone());
        self.write(record.with_phase(Phase::Handed { to, id }), at, false)
    }

    fn fail_over(&mut self) -> Vec<Command> {
        if self.stage != Stage::Following {
            return Vec::new();
        }
        self.has_failed_over = true;
        self.start_takeover()
    }

    fn start_takeover(&mut self) -> Vec<Command> {
        self.stage = Stage::Taking;
        self.is_stopped = false;
        vec![Command::StopMirror]
    }

    /// With the mirror stopped and the cluster read: its next revision begins the next epoch.
    fn take_over(&mut self, at: Revision) -> Vec<Command> {
        let by_operator = std::mem::take(&mut self.has_failed_over);
        // A home that is lost may not have written again what a client had deleted. What is heard may be of
        // another log than this cluster's.
        let known = self.deleted.as_ref().or(self.known.as_ref());
        let known = known.filter(|_| !self.is_empty);
        let known = known.map(|known| (known.clone(), Revision::ZERO));
        let Some((record, written)) = self.local.clone().or(known) else {
            return self.follow();
        };
        let is_handed =
            matches!(&record.phase, Phase::Handed { to, .. } if *to == self.config.region);
        // An earlier write of this very epoch, thought lost, was taken after all. What was handed to
        // another site that is lost may be taken back.
        if record.epoch >= self.epoch && record.leads(&self.config.region) {
            return self.decide();
        }
        // What was handed over at the last revision is all there; an epoch that went on is not ours.
        let is_complete = is_handed && written == at;
        let is_due = is_complete && record.epoch >= self.epoch;
        if !(is_due || by_operator) {
            return self.follow();
        }
        // Others were asked, or an operator does not wait for them.
        self.were_asked = true;
        // An operator may take it from an epoch that this site has heard of and has nothing of.
        let above = self.epoch.max(record.epoch);
        let record = record.with_sites(&self.config.sites);
        let next = record.successor_above(above, &self.config.region, at.next(), !is_due);
        self.write(next, written, true)
    }
}

#[cfg(test)]
mod tests;
