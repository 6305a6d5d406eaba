//! The topology record, its bytes, and how a hub is told to stand by it.
//!
//! Invariant: a record that parses can be followed: its numbers are positive, its epochs rise, its
//! parts are within their limits. Bytes of a peer cost no more than they bring. Who may write a
//! record, and when, is the machine's.

use std::collections::BTreeMap;

use crate::Epoch;
use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};

use super::Signature;

/// The key it lies at, an ordinary one.
pub const KEY: &[u8] = b"meridian/v1/topology";

/// The version of the record that this release writes and reads.
const VERSION: u32 = 1;

/// The longest record that is read: 32 moves and as many sites with eight hubs each are half of it.
pub const RECORD_BYTES_MAX: usize = 64 << 10;

/// How many epochs a record goes back.
pub const SUCCESSION_MAX: usize = 32;

/// Numbers that a failover leaves for the switchovers after it.
const EPOCHS_PER_SLOT: u64 = 100;

/// Regions whose failovers have numbers of their own: three times as many as a record has room for.
const SLOTS_MAX: u64 = 100;

/// An epoch of the home, and where it began.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Succession {
    /// Its number.
    pub epoch: u64,
    /// Its first revision.
    pub base: i64,
    /// The region that was home.
    pub home: String,
    /// Whether revisions of the epoch before it were lost.
    pub lossy: bool,
}

/// How far a move is.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// There is none under way.
    Open,
    /// Writes wait; it can be undone.
    Fenced {
        /// The region that is to be home.
        to: String,
        /// Which move it is.
        id: String,
    },
    /// The home is the other region's to take; it cannot be undone.
    Handed {
        /// The region that is to be home.
        to: String,
        /// Which move it is.
        id: String,
    },
}

/// Where the home is, and since when.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Topology {
    /// The record's version.
    #[serde(default = "version")]
    pub v: u32,
    /// Rises with each move of the home, from 1; no two moves have the same.
    pub epoch: u64,
    /// The region that is home.
    pub home: String,
    /// The first revision of the epoch.
    pub base: i64,
    /// The id of the first home's cluster, which every answer carries.
    pub cluster_id: u64,
    /// How far a move is.
    pub phase: Phase,
    /// Counts the fences of this epoch and their undoing, so that each is newer than what was before.
    #[serde(default)]
    pub turn: u64,
    /// The newest epochs, this one last.
    pub succession: Vec<Succession>,
    /// The hubs (host:port) of every region that can be home.
    pub sites: BTreeMap<String, Vec<String>>,
    /// Those regions, and those that were such, each at the place that it was given when it became one;
    /// nothing while that is the order of `sites`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub places: Vec<String>,
    /// The signature of the home's hub. Records that are derived from this one do not inherit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Box<Signature>>,
}

/// How a hub is told to stand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Its region is home.
    Leading(Topology),
    /// Its region is home, and about to be no more: writes wait, and all calls once it is handed over;
    /// its log is served.
    Paused(Topology),
    /// Another region is home.
    Standby(Topology),
    /// Nobody knows yet: it serves nobody.
    Unknown,
}

/// Why bytes are no record.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    /// There are too many.
    #[error("a record of {0} bytes, where {RECORD_BYTES_MAX} are allowed")]
    TooLong(usize),
    /// They are not its JSON.
    #[error("not the record's JSON")]
    Json(#[from] serde_json::Error),
    /// It is of another release.
    #[error("a record of version {0}, which this release does not know; run releases that meet")]
    Version(u32),
    /// Its parts do not fit together.
    #[error("a record that cannot be: {0}")]
    Invalid(&'static str),
}

const fn version() -> u32 {
    VERSION
}

impl Topology {
    /// The record of a home that has never moved: epoch 1, open.
    pub fn first(
        home: &str,
        base: Revision,
        cluster_id: u64,
        sites: BTreeMap<String, Vec<String>>,
    ) -> Self {
        let mut first = Self {
            v: VERSION,
            epoch: 1,
            home: home.to_owned(),
            base: base.get(),
            cluster_id,
            phase: Phase::Open,
            turn: 0,
            succession: Vec::new(),
            sites,
            places: Vec::new(),
            signature: None,
        };
        first.succession.push(first.entry(false));
        first
    }

    /// The record of the epoch that a home begins that was handed this one; or, `lossy`, of one that
    /// takes it without being told, and may lose revisions of it.
    pub fn successor(&self, home: &str, base: Revision, lossy: bool) -> Self {
        self.successor_above(self.epoch, home, base, lossy)
    }

    /// The same, above an epoch of which nothing is here.
    pub fn successor_above(&self, epoch: u64, home: &str, base: Revision, lossy: bool) -> Self {
        let mut next = Self {
            epoch: self.epoch_above(epoch, home, lossy),
            home: home.to_owned(),
            base: base.get(),
            phase: Phase::Open,
            turn: 0,
            ..self.unsigned()
        };
        next.succession.push(next.entry(lossy));
        let excess = next.succession.len().saturating_sub(SUCCESSION_MAX);
        next.succession.drain(..excess);
        next
    }

    /// The number of an epoch that `home` begins. One that was handed over has the next. One that is taken
    /// is of the next ten thousand, in the hundred of its region: above each switchover that was missed,
    /// and never that of another region, which takes the home at the same time.
    fn epoch_above(&self, epoch: u64, home: &str, lossy: bool) -> u64 {
        const EPOCHS_PER_FAILOVER: u64 = EPOCHS_PER_SLOT * SLOTS_MAX;
        let next = epoch.saturating_add(1);
        if !lossy && !next.is_multiple_of(EPOCHS_PER_SLOT) {
            return next;
        }
        let block = (epoch / EPOCHS_PER_FAILOVER).saturating_add(1).saturating_mul(EPOCHS_PER_FAILOVER);
        block.saturating_add(self.slot(home) * EPOCHS_PER_SLOT)
    }

    fn slot(&self, region: &str) -> u64 {
        let places = self.slots();
        let slot = places.iter().position(|known| known == region);
        slot.unwrap_or(places.len()) as u64 % SLOTS_MAX
    }

    fn slots(&self) -> Vec<String> {
        match self.places.is_empty() {
            true => self.sites.keys().cloned().collect(),
            false => self.places.clone(),
        }
    }

    /// The record with other sites. Who has a place keeps it, though it is no site any more: a record
    /// from before may be about.
    pub fn with_sites(&self, sites: &BTreeMap<String, Vec<String>>) -> Self {
        let mut places = self.slots();
        let new = sites.keys().filter(|region| !places.contains(region));
        places.extend(new.cloned().collect::<Vec<_>>());
        if places.iter().eq(sites.keys()) {
            places.clear();
        }
        Self {
            sites: sites.clone(),
            places,
            ..self.unsigned()
        }
    }

    /// This epoch's record in its next phase: a fence and its undoing are a turn each, what was fenced
    /// is handed over in the same one.
    pub fn with_phase(&self, phase: Phase) -> Self {
        let turn = match phase {
            Phase::Open | Phase::Fenced { .. } => self.turn.saturating_add(1),
            Phase::Handed { .. } => self.turn,
        };
        Self {
            phase,
            turn,
            ..self.unsigned()
        }
    }

    /// The same record without its signature.
    pub fn unsigned(&self) -> Self {
        Self {
            signature: None,
            ..self.clone()
        }
    }

    fn entry(&self, lossy: bool) -> Succession {
        Succession {
            epoch: self.epoch,
            base: self.base,
            home: self.home.clone(),
            lossy,
        }
    }

    /// Parses a record without verifying it. Use [`Trust`](super::Trust) before acting on one.
    ///
    /// # Errors
    /// [`TopologyError`].
    pub fn parse(bytes: &[u8]) -> Result<Self, TopologyError> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(TopologyError::TooLong(bytes.len()));
        }
        let record: Self = serde_json::from_slice(bytes)?;
        if record.v != VERSION {
            return Err(TopologyError::Version(record.v));
        }
        match record.inconsistency() {
            Some(reason) => Err(TopologyError::Invalid(reason)),
            None => Ok(record),
        }
    }

    fn inconsistency(&self) -> Option<&'static str> {
        let increases = |pair: &[Succession]| pair[0].epoch < pair[1].epoch;
        let last = self.succession.last().map_or(0, |last| last.epoch);
        let is_positive = |entry: &Succession| entry.epoch > 0 && entry.base > 0;
        match &self.phase {
            _ if self.epoch == 0 || self.base <= 0 => Some("an epoch or a base below 1"),
            _ if self.home.is_empty() => Some("a home without a name"),
            _ if self.succession.len() > SUCCESSION_MAX => Some("more epochs than it may go back"),
            _ if !self.succession.iter().all(is_positive) => Some("an epoch or a base below 1"),
            _ if !self.succession.windows(2).all(increases) => Some("epochs that do not rise"),
            _ if last > self.epoch => Some("a succession beyond its epoch"),
            Phase::Fenced { to, .. } | Phase::Handed { to, .. } if *to == self.home => {
                Some("a move to where the home is")
            }
            Phase::Open | Phase::Fenced { .. } | Phase::Handed { .. } => None,
        }
    }

    /// The record as it is written.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a record has text keys and plain values alone")
    }

    /// Whether `region` is home by it and may serve: a home that is handed over may not.
    pub fn leads(&self, region: &str) -> bool {
        self.home == region && !matches!(self.phase, Phase::Handed { .. })
    }

    /// Whether it says what the other cannot know yet.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.order() > other.order()
    }

    /// The order of records, rising: of two the later one is the one to go by.
    pub const fn order(&self) -> (u64, u64, u8) {
        (self.epoch, self.turn, self.phase.rank())
    }

    /// The first revision at which a cluster whose newest record is `own` need not have what the home
    /// of this one has; none if this epoch is one that the cluster has followed.
    pub fn divergence(&self, own: &Self) -> Option<Revision> {
        let is_one = |a: &Succession, b: &Succession| {
            (a.epoch, a.base, &a.home) == (b.epoch, b.base, &b.home)
        };
        let shared = |of: &&Succession| self.succession.iter().any(|here| is_one(here, of));
        let last_shared = own.succession.iter().rev().find(shared);
        let after = last_shared.map_or(0, |shared| shared.epoch);
        let first = |of: &Self| {
            let mut later = of.succession.iter().filter(|of| of.epoch > after);
            later.next().map(|of| of.base)
        };
        let here = first(self)?;
        let base = first(own).map_or(here, |there| there.min(here));
        Some(Revision::new(base))
    }

    /// The epoch.
    pub const fn epoch(&self) -> Epoch {
        Epoch::new(self.epoch)
    }

    /// Where this epoch and those before it began, as far as the record goes back; rising.
    pub fn bases(&self) -> impl Iterator<Item = (Epoch, Revision)> {
        let now = (self.epoch(), Revision::new(self.base));
        let former = self.succession.iter().filter(|of| of.epoch < self.epoch);
        former
            .map(|former| (Epoch::new(former.epoch), Revision::new(former.base)))
            .chain([now])
    }

    /// Whether revisions of the epoch before this one may be lost.
    pub fn is_lossy(&self) -> bool {
        let last = self.succession.last();
        last.is_some_and(|last| last.epoch == self.epoch && last.lossy)
    }
}

impl Phase {
    pub const fn rank(&self) -> u8 {
        match self {
            Self::Open => 0,
            Self::Fenced { .. } => 1,
            Self::Handed { .. } => 2,
        }
    }
}

#[cfg(test)]
mod tests;
