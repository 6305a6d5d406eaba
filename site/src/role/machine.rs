//! The state machine that decides whether a site is the home or a standby. It has no I/O and no clock.
//!
//! The *topology record* is a key in each site's etcd. It names the home and the *epoch*, a number that increases with each move of
//! the home. The site's elected hub runs this machine in `control::driver`, which sends it [`Event`]s and performs its
//! [`Command`]s. A site that serves as the home *leads*.
//!
//! # Starting
//!
//! 1. Read the record in the site's own cluster. If it names another home, start the mirror and follow that home.
//! 2. Otherwise ask the other sites for a newer epoch, because a failover may have happened meanwhile.
//! 3. Save the epoch in the state file, promote the cluster, and lead.
//!
//! After a crash, or after a write with an unknown outcome, the site reads its record and decides again. Both cases share this one
//! path.
//!
//! # Switchover
//!
//! 1. The home pauses writes, and writes a record called the *fence*.
//! 2. The home *drains*: it waits for the writes in flight, and for the target to mirror the last revision.
//! 3. The home writes a *hand-over*, a record that names the target. Until then, the home can roll the switchover back.
//! 4. The hand-over reaches the target's cluster through the mirror. The target stops the mirror, and writes the first record of
//!    the next epoch.
//!
//! A *failover* is the last step without a hand-over.
//!
//! # What must never happen
//!
//! - A site leads because of a record that a peer has sent. Such a record can only demote the site.
//! - A site leads an epoch after it has seen a higher epoch, or before the epoch is in its state file.
//! - The home accepts writes again after a hand-over that may have been applied.
//! - A demoted home starts its mirror while writes of clients are still in flight.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;
use meridian_revlog::{
    Epoch,
    topology::{Phase, Topology},
};

/// The role of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// Not determined yet.
    #[default]
    Unknown,
    /// The site is the home.
    Leading(Topology),
    /// The site is the home, and a switchover is in progress.
    Paused(Topology),
    /// Another site is the home.
    Standby(Topology),
}

impl Role {
    pub(crate) fn record(&self) -> Option<&Topology> {
        match self {
            Self::Leading(record) | Self::Paused(record) | Self::Standby(record) => Some(record),
            Self::Unknown => None,
        }
    }
}
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug)]
pub(crate) struct MachineConfig {
    pub(crate) region: String,
    /// The home while no record exists.
    pub(crate) configured_home: String,
    /// The local cluster's id, for the first record.
    pub(crate) cluster_id: u64,
    pub(crate) sites: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    Applied(Revision),
    /// The topology record, or the guard (the key that the mirror writes with every revision), has changed since it was read.
    Conflict,
    /// The cluster rejected the write, or the write was never sent. It was not applied and never will be.
    Rejected,
    /// The write may have been applied, or may still be applied.
    Unknown,
}

/// An input of the state machine.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The process started, with the epoch and the record from the state file.
    Started(Epoch, Option<Topology>),
    /// An operator's recovery has ended all epochs before this epoch. This event directly follows [`Event::Started`].
    Recovered(Epoch),
    /// The site has no authentic record, and a recovery continues from the given record of an earlier epoch.
    Salvaged(Topology),
    /// All other sites have responded, or `peer_wait` has passed.
    PeersQueried,
    /// A linearizable read returned the record with its mod revision, and the cluster's revision.
    Read(Option<(Topology, Revision)>, Revision),
    /// The read failed and will be retried.
    ReadFailed,
    /// The record that is being written, with its signature. Precedes [`Event::WriteFinished`].
    Signed(Topology),
    /// The hub has a new certificate, so the home must sign its record again.
    CertificateChanged,
    /// The arbiter can no longer record a removed site as in sync (eligible for an automatic failover).
    SitesLeft,
    /// The addresses of the hubs have changed. The set of sites is the same as before.
    HubsChanged(BTreeMap<String, Vec<String>>),
    WriteFinished(WriteOutcome),
    /// The state file has this epoch.
    Persisted(Epoch),
    PeerRecord(Topology),
    /// No write is in flight any more, and the cluster is at this revision.
    Drained(Revision),
    /// The target of the switchover has reached this revision.
    Mirrored(Revision),
    /// The pause has timed out, or the drain failed.
    SwitchoverAborted,
    MirrorStopped,
    /// The promotion that [`Command::Promote`] has started is complete.
    Promoted,
    Switchover {
        to: String,
        id: String,
    },
    Failover,
    /// Starts a failover with the epoch that the arbiter has granted. The flag says whether this site has every revision that a
    /// client has seen.
    Claimed(Epoch, bool),
    /// Starts an epoch on a restored cluster, which has the original history up to this revision. The epoch is given if an arbiter
    /// or a recovery has chosen it.
    Adopt(Revision, Option<Epoch>),
    /// The arbiter has recorded another home with this epoch, whose topology record has not arrived. A home also
    /// steps down this way before it adopts its restored cluster.
    Superseded(Epoch),
}

/// An action that the driver must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Read,
    Write {
        record: Topology,
        /// The current record's mod revision, or zero if there is none.
        expect: Revision,
        /// Whether the record starts an epoch. The write then also requires the mirror's guard key to be unchanged, so that no late
        /// transaction of the mirror can shift the epoch's first revision.
        takes_over: bool,
    },
    /// Save the record in the state file.
    Persist(Topology),
    SetRole(Role),
    /// Wait for the writes in flight. In a switchover, also wait for the target to catch up.
    Drain,
    StartMirror,
    StopMirror,
    /// Remove the etcd lease that marks the cluster as a standby, and give write access back to clients that use etcd directly.
    Promote,
}

/// A site's state, as shown in `/move.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Reading the record in the local cluster.
    #[default]
    Reading,
    /// Querying the other sites for a newer epoch before leading.
    QueryingPeers,
    /// Writing the record.
    Writing,
    /// Serving as the home.
    Leading,
    /// Writes are paused for a switchover.
    Draining,
    /// Stopping the mirror in order to take over.
    TakingOver,
    /// Saving the epoch before leading.
    Promoting,
    /// Demoted, and waiting for writes that are still in flight.
    SteppingDown,
    /// Serving as a standby.
    Following,
}

/// [`Stage`], with the data of each stage.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Reading,
    /// Reading, after a read has failed.
    Unreachable,
    QueryingPeers,
    Writing(Box<Topology>, Purpose),
    Leading,
    Draining {
        drained: Option<Revision>,
        mirrored: Revision,
    },
    StoppingMirror(Takeover),
    ReadingForTakeover(Takeover),
    Promoting,
    SteppingDown,
    Following,
}

/// Why a record is being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The fence or the hand-over of a switchover that clients are waiting for.
    Switchover,
    /// The first record of an epoch.
    Takeover,
    Other,
}

/// Why the site takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Takeover {
    /// The record makes this site the home.
    ByRecord,
    /// An operator has accepted the loss.
    Failover,
    /// A failover with the epoch that the arbiter has granted. See [`Event::Claimed`] for the fields.
    Claimed(Epoch, bool),
    /// A new epoch on a restored cluster. See [`Event::Adopt`] for the fields.
    Adopt(Revision, Option<Epoch>),
}

#[derive(Clone, Debug)]
pub(crate) struct Machine {
    config: MachineConfig,
    state: State,
    /// The record in the local cluster and its mod revision, as last read or written.
    local: Option<(Topology, Revision)>,
    /// The local cluster's revision when `local` was read.
    revision: Revision,
    /// The local record as it was before a client deleted it.
    deleted: Option<Topology>,
    /// The newest record from a peer, the state file or `deleted`.
    newest_known: Option<Topology>,
    /// The highest epoch seen.
    epoch: Epoch,
    /// The highest epoch in the state file.
    persisted_epoch: Epoch,
    /// The revision of this site's last write of the record, if the previous read did not include that write.
    missed_write: Option<Revision>,
    // These three flags are not part of `State`: they are independent, and keep their values across states.
    peers_queried: bool,
    is_promoted: bool,
    writes_in_flight: bool,
}

/// The revision of a new cluster.
const EMPTY_REVISION: Revision = Revision::new(1);

/// Without an arbiter, a restored cluster skips this many epochs when it becomes the home. That is enough for about nine failovers
/// that its site may have missed.
const UNSEEN_EPOCHS: u64 = 90_000;

impl Machine {
    pub(crate) fn new(config: MachineConfig) -> Self {
        Self {
            config,
            state: State::Reading,
            local: None,
            revision: EMPTY_REVISION,
            deleted: None,
            newest_known: None,
            epoch: Epoch::ZERO,
            persisted_epoch: Epoch::ZERO,
            missed_write: None,
            peers_queried: false,
            is_promoted: false,
            writes_in_flight: false,
        }
    }

    /// Sets the local cluster's id. Must be called before the first [`Event::Read`].
    pub(crate) fn set_cluster_id(&mut self, cluster_id: u64) {
        self.config.cluster_id = cluster_id;
    }

    pub(crate) fn stage(&self) -> Stage {
        match self.state {
            State::Reading | State::Unreachable => Stage::Reading,
            State::QueryingPeers => Stage::QueryingPeers,
            State::Writing(..) => Stage::Writing,
            State::Leading => Stage::Leading,
            State::Draining { .. } => Stage::Draining,
            State::StoppingMirror(_) | State::ReadingForTakeover(_) => Stage::TakingOver,
            State::Promoting => Stage::Promoting,
            State::SteppingDown => Stage::SteppingDown,
            State::Following => Stage::Following,
        }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the record in the local cluster.
    pub(crate) fn record(&self) -> Option<&Topology> {
        self.local.as_ref().map(|(record, _)| record)
    }

    /// Returns the record that makes this site the home, even if it does not serve yet.
    pub(crate) fn own_epoch_record(&self) -> Option<&Topology> {
        let record = self.record().or(self.deleted.as_ref())?;
        let is_standby = matches!(
            self.stage(),
            Stage::Following | Stage::SteppingDown | Stage::TakingOver
        );
        let is_home =
            !is_standby && record.epoch >= self.epoch && record.leads(&self.config.region);
        is_home.then_some(record)
    }

    /// Returns the cluster id that all of the installation's records have.
    pub(crate) fn installation_id(&self) -> Option<u64> {
        Some(self.record().or(self.newest_known.as_ref())?.cluster_id)
    }

    /// Returns whether [`Event::HubsChanged`] with these `sites` would change anything.
    pub(crate) fn lacks_hubs(&self, sites: &BTreeMap<String, Vec<String>>) -> bool {
        self.config.sites != *sites || self.has_outdated_hubs()
    }

    fn has_outdated_hubs(&self) -> bool {
        let sites = &self.config.sites;
        self.state == State::Leading
            && self.record().is_some_and(|record| {
                record.sites != *sites && record.sites.keys().eq(sites.keys())
            })
    }

    /// Returns whether clients are waiting for a fence to be written.
    pub(crate) fn is_fencing(&self) -> bool {
        matches!(&self.state, State::Writing(record, Purpose::Switchover) if !self.is_own_hand_over(record))
    }

    /// Applies an event and returns the commands to perform, in order.
    pub(crate) fn apply(&mut self, event: Event) -> Vec<Command> {
        match &event {
            Event::PeersQueried => self.peers_queried = true,
            Event::Persisted(epoch) => self.persisted_epoch = self.persisted_epoch.max(*epoch),
            Event::Promoted => self.is_promoted = true,
            Event::Recovered(epoch) => self.epoch = self.epoch.max(*epoch),
            Event::HubsChanged(sites) => self.config.sites.clone_from(sites),
            _ => {}
        }
        match (self.state.clone(), event) {
            (_, Event::Started(epoch, known)) => {
                (self.epoch, self.persisted_epoch, self.newest_known) = (epoch, epoch, known);
                vec![Command::SetRole(Role::Unknown), Command::Read]
            }
            (_, Event::PeerRecord(record)) => self.handle_peer_record(record),
            (_, Event::Read(local, at)) => self.handle_read(local, at),
            (State::Reading, Event::ReadFailed) => {
                self.state = State::Unreachable;
                self.follow_known_home()
            }
            (State::QueryingPeers, Event::PeersQueried) => self.decide(),
            (State::Writing(_, purpose), Event::Signed(record)) => {
                self.enter(State::Writing(Box::new(record), purpose), [])
            }
            (State::Writing(record, purpose), Event::WriteFinished(outcome)) => {
                self.handle_write_outcome(*record, purpose, outcome)
            }
            (State::Writing(fence, _), Event::SwitchoverAborted) if self.is_fencing() => {
                let resume = self.resume_writes(&fence);
                self.enter(State::Writing(fence, Purpose::Other), resume)
            }
            (State::Promoting, Event::Persisted(_) | Event::Promoted) => self.lead(),
            (State::Leading, Event::CertificateChanged) => {
                self.write_phase(Phase::Open, Purpose::Other)
            }
            (State::Leading, Event::SitesLeft) => {
                let record = self.home_record().with_leaving_sites(Default::default());
                self.write(record.with_phase(Phase::Open), Purpose::Other)
            }
            (State::Leading, Event::HubsChanged(_)) if self.has_outdated_hubs() => {
                self.reopen(&self.home_record())
            }
            (State::Leading, Event::Switchover { to, id }) if to != self.config.region => {
                let phase = Phase::Fenced { to, id };
                let pause = Role::Paused(self.home_record().with_phase(phase.clone()));
                [
                    vec![Command::SetRole(pause)],
                    self.write_phase(phase, Purpose::Switchover),
                ]
                .concat()
            }
            (State::Draining { mirrored, .. }, Event::Drained(at)) => {
                self.writes_in_flight = false;
                self.hand_over_if_ready(Some(at), mirrored)
            }
            (State::Draining { drained, mirrored }, Event::Mirrored(at)) => {
                self.hand_over_if_ready(drained, mirrored.max(at))
            }
            (State::Draining { .. }, Event::SwitchoverAborted) => {
                let resume = self.resume_writes(&self.home_record());
                [resume, self.write_phase(Phase::Open, Purpose::Other)].concat()
            }
            (State::SteppingDown, Event::Drained(_)) => {
                self.writes_in_flight = false;
                self.enter(State::Reading, [Command::Read])
            }
            (State::Following, Event::Salvaged(record)) if self.local.is_none() => {
                self.epoch = self.epoch.max(record.epoch.next());
                self.deleted = Some(record);
                Vec::new()
            }
            (State::Following, Event::Failover) => self.start_takeover(Takeover::Failover),
            (State::Following, Event::Claimed(epoch, synchronous)) => {
                self.start_takeover(Takeover::Claimed(epoch, synchronous))
            }
            (State::Following, Event::Adopt(shared, claimed)) => {
                self.start_takeover(Takeover::Adopt(shared, claimed))
            }
            (State::Leading, Event::Superseded(epoch)) if epoch > self.epoch => {
                self.epoch = epoch;
                self.follow()
            }
            (
                State::StoppingMirror(cause) | State::ReadingForTakeover(cause),
                Event::MirrorStopped,
            ) => self.enter(State::ReadingForTakeover(cause), [Command::Read]),
            // The event is meant for a state that has ended.
            _ => Vec::new(),
        }
    }

    fn enter(&mut self, state: State, commands: impl Into<Vec<Command>>) -> Vec<Command> {
        self.state = state;
        commands.into()
    }

    fn home_record(&self) -> Topology {
        let record = self.record().cloned();
        record.expect("promoting, leading and draining all require a local record")
    }

    fn written_at(&self) -> Revision {
        self.local.as_ref().map_or(Revision::ZERO, |(_, at)| *at)
    }

    /// Stores `record` in `newest_known` and returns true if it is newer.
    fn store_if_newer(&mut self, record: &Topology) -> bool {
        let is_new = self
            .newest_known
            .as_ref()
            .is_none_or(|old| record.supersedes(old));
        if is_new {
            self.newest_known = Some(record.clone());
        }
        is_new
    }

    fn handle_read(&mut self, local: Option<(Topology, Revision)>, at: Revision) -> Vec<Command> {
        match self.state {
            State::Reading | State::Unreachable | State::QueryingPeers | State::Following => {
                self.store_read(local, at);
                self.decide()
            }
            State::ReadingForTakeover(cause) => {
                self.store_read(local, at);
                self.take_over(cause)
            }
            State::Promoting | State::Leading => self.check_own_record(local, at),
            // A compare-and-swap or another read follows, and detects any change.
            State::StoppingMirror(_)
            | State::Writing(..)
            | State::Draining { .. }
            | State::SteppingDown => Vec::new(),
        }
    }

    fn store_read(&mut self, local: Option<(Topology, Revision)>, at: Revision) {
        self.revision = at;
        let previous = std::mem::replace(&mut self.local, local);
        if self.local.is_none()
            && let Some((deleted, _)) = previous
        {
            self.store_if_newer(&deleted);
            self.deleted = Some(deleted);
        }
    }

    /// Handles a read at the home. The home pauses writes if someone else has replaced its record. If the record was deleted, the
    /// home rewrites it without pausing.
    fn check_own_record(
        &mut self,
        local: Option<(Topology, Revision)>,
        at: Revision,
    ) -> Vec<Command> {
        let missed = self.missed_write.take();
        let written = self.written_at();
        if local == self.local {
            return Vec::new();
        }
        // The read does not include this site's last write. Either the read started before the write, or etcd was restored. A
        // second read shows which.
        if at < written && missed != Some(written) {
            self.missed_write = Some(written);
            return vec![Command::Read];
        }
        self.store_read(local, at);
        let foreign = if self.state == State::Leading {
            self.record()
        } else {
            None
        };
        let pause = foreign.map(|foreign| Command::SetRole(Role::Paused(foreign.clone())));
        pause.into_iter().chain(self.decide()).collect()
    }

    /// Chooses the next state from the record in the local cluster.
    fn decide(&mut self) -> Vec<Command> {
        let Some(record) = self.record().cloned() else {
            return self.decide_without_record();
        };
        self.epoch = self.epoch.max(record.epoch);
        if record.epoch < self.epoch {
            return self.follow();
        }
        match &record.phase {
            Phase::HandedOver { to, .. } if *to != self.config.region => self.follow(),
            Phase::Open | Phase::Fenced { .. } if record.home != self.config.region => {
                self.follow()
            }
            // A failover elsewhere may have superseded the record, even a hand-over to this site.
            _ if !self.peers_queried => self.enter(State::QueryingPeers, []),
            Phase::HandedOver { .. } => self.start_takeover(Takeover::ByRecord),
            Phase::Open => match self.newer_than(&record).cloned() {
                Some(newer) if newer.leads(&self.config.region) => self.reopen(&newer),
                Some(_) => self.follow(),
                // Update the site list only before the promotion, so that two hubs with different lists do
                // not overwrite each other forever.
                None if !self.is_promoted && record.sites != self.config.sites => {
                    self.reopen(&record)
                }
                None => self.start_promotion(),
            },
            // The record is a fence, but no switchover is running any more. Roll it back.
            Phase::Fenced { .. } => self.reopen(&record),
        }
    }

    /// Returns the newest known record if it is in `local`'s epoch and supersedes `local`.
    ///
    /// This happens if peers received a fence that etcd did not store, or if a record was deleted. Peers act on the returned
    /// record. So the home must write an even newer record, or step down if the returned record is a hand-over.
    fn newer_than(&self, local: &Topology) -> Option<&Topology> {
        let known = self.newest_known.as_ref()?;
        let is_newer =
            (known.epoch, &known.home) == (local.epoch, &local.home) && known.supersedes(local);
        is_newer.then_some(known)
    }

    /// Chooses the next state if the cluster has no record: the installation is new, the record was deleted,
    /// or etcd was restored from an older backup.
    ///
    /// The home rewrites its record, unless its cluster is empty: an empty cluster has lost the home's data.
    fn decide_without_record(&mut self) -> Vec<Command> {
        let MachineConfig { region, sites, .. } = &self.config;
        let record = match self
            .newest_known
            .as_ref()
            .filter(|known| known.epoch >= self.epoch)
        {
            Some(known) if known.leads(region) && self.revision > EMPTY_REVISION => {
                Some(known.with_sites(sites).with_phase(Phase::Open))
            }
            Some(_) => return self.follow(),
            None if self.epoch > Epoch::ZERO => None,
            None if self.config.configured_home != *region => return self.follow(),
            // This is a new installation. The base revision does not matter, because the first epoch has no predecessor to diverge
            // from.
            None => Some(Topology::first(
                region,
                EMPTY_REVISION,
                self.config.cluster_id,
                sites.clone(),
            )),
        };
        match record {
            // The mirror must stop first.
            Some(_) if self.state == State::Following => self.start_takeover(Takeover::ByRecord),
            _ if !self.peers_queried => self.enter(State::QueryingPeers, []),
            Some(record) => self.write(record, Purpose::Other),
            None => self.follow(),
        }
    }

    /// Writes a successor of `record` in which no switchover is in progress, with the configured sites.
    fn reopen(&mut self, record: &Topology) -> Vec<Command> {
        let record = record.with_sites(&self.config.sites);
        self.write(record.with_phase(Phase::Open), Purpose::Other)
    }

    fn write_phase(&mut self, phase: Phase, purpose: Purpose) -> Vec<Command> {
        self.write(self.home_record().with_phase(phase), purpose)
    }

    fn write(&mut self, record: Topology, purpose: Purpose) -> Vec<Command> {
        self.state = State::Writing(Box::new(record.clone()), purpose);
        vec![Command::Write {
            record,
            expect: self.written_at(),
            takes_over: purpose == Purpose::Takeover,
        }]
    }

    fn handle_write_outcome(
        &mut self,
        record: Topology,
        purpose: Purpose,
        outcome: WriteOutcome,
    ) -> Vec<Command> {
        let WriteOutcome::Applied(at) = outcome else {
            // After a hand-over that may have been applied, the target may already lead, so writes must not resume.
            let can_roll_back =
                outcome == WriteOutcome::Rejected || !self.is_own_hand_over(&record);
            let mut commands = Vec::new();
            if purpose == Purpose::Switchover && can_roll_back {
                commands = self.resume_writes(&record);
            }
            commands.push(Command::Read);
            return self.enter(State::Reading, commands);
        };
        let is_fenced = self.is_fencing() && record.epoch >= self.epoch;
        self.local = Some((record, at));
        if is_fenced {
            let drained = None;
            let mirrored = Revision::ZERO;
            return self.enter(State::Draining { drained, mirrored }, [Command::Drain]);
        }
        self.decide()
    }

    fn start_promotion(&mut self) -> Vec<Command> {
        self.state = State::Promoting;
        let mut commands = Vec::new();
        if self.persisted_epoch < self.epoch {
            commands.push(Command::Persist(self.home_record()));
        }
        if !self.is_promoted {
            commands.push(Command::Promote);
        }
        commands.extend(self.lead());
        commands
    }

    /// Starts to lead, if the epoch is saved and the cluster is promoted. Otherwise a later event calls this function again.
    fn lead(&mut self) -> Vec<Command> {
        let record = self.home_record();
        if self.persisted_epoch < self.epoch || !self.is_promoted || record.epoch < self.epoch {
            return Vec::new();
        }
        self.writes_in_flight = true;
        self.enter(State::Leading, [Command::SetRole(Role::Leading(record))])
    }

    /// Makes the site a standby of the newest known home.
    fn follow(&mut self) -> Vec<Command> {
        self.is_promoted = false;
        let records = [self.record(), self.newest_known.as_ref()]
            .into_iter()
            .flatten();
        let newest = records.max_by_key(|record| record.order());
        // This site's hand-over is the last record of its epoch.
        let is_hand_over =
            |record: &&Topology| record.epoch >= self.epoch && self.is_own_hand_over(record);
        let newest = self.record().filter(is_hand_over).or(newest);
        let mut commands = vec![Command::SetRole(match newest {
            // Keep serving the log: the successor may not have received the hand-over yet.
            Some(record) if is_hand_over(&record) => Role::Paused(record.clone()),
            Some(record) => Role::Standby(record.clone()),
            None => Role::Unknown,
        })];
        // A standby also saves the record in its state file, because a client can delete it from etcd.
        let unsaved = newest.filter(|newest| newest.epoch > self.persisted_epoch);
        commands.extend(unsaved.cloned().map(Command::Persist));
        // Drain first. A write that completed after the mirror had started would cause an undetected
        // divergence.
        commands.extend(if self.writes_in_flight {
            self.enter(State::SteppingDown, [Command::Drain])
        } else {
            self.enter(State::Following, [Command::StartMirror])
        });
        commands
    }

    fn is_own_hand_over(&self, record: &Topology) -> bool {
        record.home == self.config.region && matches!(record.phase, Phase::HandedOver { .. })
    }

    /// Sends clients to the last known home, if this site's etcd has been down since the start.
    fn follow_known_home(&self) -> Vec<Command> {
        match (&self.state, &self.local, &self.newest_known) {
            (State::Unreachable, None, Some(known))
                if known.epoch >= self.epoch && known.home != self.config.region =>
            {
                vec![Command::SetRole(Role::Standby(known.clone()))]
            }
            _ => Vec::new(),
        }
    }

    fn handle_peer_record(&mut self, record: Topology) -> Vec<Command> {
        let is_new = self.store_if_newer(&record);
        if record.epoch <= self.epoch {
            // After a restart the site may have the epoch, but not its record.
            return match (self.record(), &self.state) {
                (None, State::Following) if is_new => self.decide_without_record(),
                (None, _) if is_new => self.follow_known_home(),
                (Some(_), State::Following) if is_new => self.follow(),
                (Some(local), State::Leading) if self.newer_than(local).is_some() => self.decide(),
                _ => Vec::new(),
            };
        }
        // A higher epoch demotes the site in every state.
        self.epoch = record.epoch;
        let demote = Command::SetRole(Role::Standby(record.clone()));
        let next = match self.stage() {
            Stage::Reading | Stage::Writing | Stage::TakingOver => Vec::new(),
            // The new role cancels a running drain, so start another drain.
            Stage::Leading | Stage::Draining | Stage::SteppingDown => {
                self.writes_in_flight = true;
                self.enter(State::SteppingDown, [Command::Drain])
            }
            Stage::QueryingPeers | Stage::Promoting => self.enter(State::Reading, [Command::Read]),
            // The cluster must be checked for divergence from the new home.
            Stage::Following => vec![Command::StartMirror],
        };
        [vec![demote, Command::Persist(record)], next].concat()
    }

    /// Abandons the switchover and accepts writes at once, because a full or slow cluster may not store the rollback for a long
    /// time. That is safe, because no site takes over because of a fence alone.
    fn resume_writes(&mut self, fenced: &Topology) -> Vec<Command> {
        if fenced.epoch < self.epoch {
            return Vec::new();
        }
        self.writes_in_flight = true;
        let open = fenced.with_phase(Phase::Open);
        vec![Command::SetRole(Role::Leading(open))]
    }

    /// Writes the hand-over once the home has drained and the target has mirrored the last revision.
    fn hand_over_if_ready(
        &mut self,
        drained: Option<Revision>,
        mirrored: Revision,
    ) -> Vec<Command> {
        match self.home_record().phase {
            Phase::Fenced { to, id } if drained.is_some_and(|last| mirrored >= last) => {
                self.write_phase(Phase::HandedOver { to, id }, Purpose::Switchover)
            }
            _ => self.enter(State::Draining { drained, mirrored }, []),
        }
    }

    fn start_takeover(&mut self, cause: Takeover) -> Vec<Command> {
        self.enter(State::StoppingMirror(cause), [Command::StopMirror])
    }

    /// Starts the next epoch at the cluster's next revision. The mirror has stopped.
    fn take_over(&mut self, cause: Takeover) -> Vec<Command> {
        // The cluster has no record if a client deleted it and the home failed before rewriting it. In that
        // case, prefer the deleted record: a peer's record may belong to a different history.
        let fallback = self.deleted.as_ref().or(self.newest_known.as_ref());
        // An empty cluster has none of the home's data, so it must not take over.
        let fallback = if self.revision > EMPTY_REVISION {
            fallback
        } else {
            None
        };
        let Some(record) = self.record().or(fallback) else {
            return self.follow();
        };
        let region = &self.config.region;
        let is_current = record.epoch >= self.epoch;
        // An earlier attempt with an unknown outcome was applied after all.
        if is_current && record.leads(region) && !matches!(cause, Takeover::Adopt(..)) {
            return self.decide();
        }
        let is_lossless = is_current
            && matches!(&record.phase, Phase::HandedOver { to, .. } if to == region)
            && self.written_at() == self.revision;
        if !is_lossless && cause == Takeover::ByRecord {
            return self.follow();
        }
        // The new epoch must exceed every epoch seen, even an epoch that this cluster has not mirrored.
        let above = self.epoch.max(record.epoch);
        let record = record.with_sites(&self.config.sites);
        let base = self.revision.next();
        let next = match cause {
            // Another site has since claimed a later epoch, or the claimed epoch is already in use.
            Takeover::Claimed(epoch, _) | Takeover::Adopt(_, Some(epoch))
                if epoch < above || epoch == record.epoch =>
            {
                return self.follow();
            }
            Takeover::Claimed(epoch, synchronous) => record
                .successor_at(epoch, region, base, true)
                .with_synchronous(synchronous),
            Takeover::Adopt(shared, claimed) => {
                let unseen = Epoch::new(above.get() + UNSEEN_EPOCHS);
                let epoch = claimed.unwrap_or(record.claimable_epoch(unseen, region));
                record.restored_at(epoch, region, shared, base)
            }
            Takeover::ByRecord | Takeover::Failover => {
                record.successor_above(above, region, base, !is_lossless)
            }
        };
        // A failover does not wait for the other sites.
        self.peers_queried = true;
        self.write(next, Purpose::Takeover)
    }
}

#[cfg(test)]
mod tests;
