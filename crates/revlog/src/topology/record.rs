//! The topology record and its JSON encoding.

use std::collections::{BTreeMap, BTreeSet};

use meridian_format::{Format, FormatError};
use meridian_keyspace::{Record, Revision};
use serde::{Deserialize, Serialize};

use crate::{Epoch, EpochStart, Epochs, Position};

/// The etcd key of the record.
pub const KEY: &[u8] = b"meridian/v1/topology";

/// Every format ends with the field `signature` in its present form, so that a hub can verify a record that it cannot read.
const FORMAT: Format = Format::new("v", 1);
const VERSION: u32 = FORMAT.newest();

/// Maximum size of a record. A record with 32 epochs and 32 sites of eight hubs each needs half of it.
pub const RECORD_BYTES_MAX: usize = 64 << 10;

/// Maximum number of epochs listed in a record.
pub const SUCCESSION_MAX: usize = 32;

/// Epoch numbers are divided into blocks of 10,000, and each block has one slot per region. A failover takes
/// the first number of a slot, and the switchovers after it take the following numbers.
const EPOCHS_PER_SLOT: u64 = 100;

/// Number of regions whose failovers get distinct epochs.
const SLOTS_MAX: u64 = 100;

/// An entry in the history of epochs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EpochEntry {
    /// The epoch.
    #[serde(rename = "epoch")]
    pub epoch: Epoch,
    /// Its first revision.
    #[serde(rename = "base")]
    pub base: i64,
    /// The region that was home.
    #[serde(rename = "home")]
    pub home: String,
    /// Whether revisions of the previous epoch may have been lost.
    #[serde(rename = "lossy")]
    pub lossy: bool,
    /// Whether it is certain that no client has seen those revisions.
    #[serde(
        rename = "synchronous",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub synchronous: bool,
}

/// The progress of a switchover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// No switchover is in progress.
    #[serde(rename = "open")]
    Open,
    /// Writes are paused. Such a record is called the fence. The switchover can still be rolled back.
    #[serde(rename = "fenced")]
    Fenced {
        /// The target region.
        #[serde(rename = "to")]
        to: String,
        /// The switchover's id.
        #[serde(rename = "id")]
        id: String,
    },
    /// The old home has handed over to the target. The switchover cannot be rolled back.
    #[serde(rename = "handed_over")]
    HandedOver {
        /// The target region.
        #[serde(rename = "to")]
        to: String,
        /// The switchover's id.
        #[serde(rename = "id")]
        id: String,
    },
}

/// The topology record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Topology {
    /// The version of the record's format.
    #[serde(rename = "v")]
    pub v: u32,
    /// Starts at 1 and increases with each move. No two moves get the same number.
    #[serde(rename = "epoch")]
    pub epoch: Epoch,
    /// The region that is home.
    #[serde(rename = "home")]
    pub home: String,
    /// The first revision of the epoch.
    #[serde(rename = "base")]
    pub base: i64,
    /// The first home's cluster id, which all responses carry.
    #[serde(rename = "cluster_id")]
    pub cluster_id: u64,
    /// The progress of a switchover.
    #[serde(rename = "phase")]
    pub phase: Phase,
    /// Number of write pauses and rollbacks in this epoch. Used to order the epoch's records.
    #[serde(rename = "turn", default)]
    pub turn: u64,
    /// How often the home has moved, or was recovered or restored. It is for people, and decides nothing.
    #[serde(rename = "moves", default, skip_serializing_if = "is_zero")]
    pub moves: u64,
    /// The most recent epochs in ascending order, including this one.
    #[serde(rename = "succession")]
    pub succession: Vec<EpochEntry>,
    /// The hubs (host:port) of every region that can be home.
    #[serde(rename = "sites")]
    pub sites: BTreeMap<String, Vec<String>>,
    /// All current and former sites. A region's index is its slot for failover epochs. An empty list stands for
    /// the keys of `sites`.
    #[serde(rename = "site_slots", default, skip_serializing_if = "Vec::is_empty")]
    pub site_slots: Vec<String>,
    /// Sites that were removed, and that the arbiter may still record as in sync.
    #[serde(
        rename = "leaving_sites",
        default,
        skip_serializing_if = "BTreeSet::is_empty"
    )]
    pub leaving_sites: BTreeSet<String>,
    /// The signature of the home's hub. Records that are derived from this one do not inherit it.
    #[serde(rename = "signature", default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Box<Signature>>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Identifies one write of an etcd key. The default matches no write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The key's `create_revision`.
    #[serde(rename = "create_revision")]
    pub create_revision: i64,
    /// The key's `version`.
    #[serde(rename = "version")]
    pub version: i64,
}

impl KeyVersion {
    /// The write that stored `record`.
    pub fn of(record: &Record) -> Self {
        let fields = record.fields();
        Self {
            create_revision: fields.create_revision.get(),
            version: fields.version,
        }
    }

    /// The write that creates a key at `revision`.
    pub const fn created_at(revision: Revision) -> Self {
        Self {
            create_revision: revision.get(),
            version: 1,
        }
    }

    /// The next write of the same key.
    pub const fn next(self) -> Self {
        Self {
            version: self.version + 1,
            ..self
        }
    }
}

/// A hub's signature of a topology record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Signature {
    /// The create revision and version that the etcd key must have when it holds this record. A copy that is
    /// written back later does not match them and is rejected.
    #[serde(rename = "key")]
    pub key: KeyVersion,
    /// The signing time in seconds since 1970. Only used for `Validity::WhenSigned`.
    #[serde(rename = "time")]
    pub time: u64,
    /// The signer's certificate and its issuers: DER in base64.
    #[serde(rename = "certificates")]
    pub certificates: Vec<String>,
    /// The TLS signature scheme.
    #[serde(rename = "scheme")]
    pub scheme: u16,
    /// The signature in base64.
    #[serde(rename = "value")]
    pub value: String,
}

/// Splits a stored record of any format into the JSON that was signed, and its signature.
pub(super) fn split_signature(bytes: &[u8]) -> Option<(Vec<u8>, Signature)> {
    let (fields, signature) = str::from_utf8(bytes)
        .ok()?
        .strip_suffix('}')?
        .rsplit_once(r#","signature":"#)?;
    Some((
        format!("{fields}}}").into(),
        serde_json::from_str(signature).ok()?,
    ))
}

/// An error from parsing a record.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    /// It exceeds [`RECORD_BYTES_MAX`].
    #[error("{0} bytes exceed the limit of {RECORD_BYTES_MAX}")]
    TooLong(usize),
    /// It does not match the schema, or a later release has written it.
    #[error("it {0}")]
    Format(#[from] FormatError),
    /// Its fields are inconsistent.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Topology {
    /// Creates the record of epoch 1.
    pub fn first(
        home: &str,
        base: Revision,
        cluster_id: u64,
        sites: BTreeMap<String, Vec<String>>,
    ) -> Self {
        let mut first = Self {
            v: VERSION,
            epoch: Epoch::FIRST,
            home: home.to_owned(),
            base: base.get(),
            cluster_id,
            phase: Phase::Open,
            turn: 0,
            moves: 0,
            succession: Vec::new(),
            sites,
            site_slots: Vec::new(),
            leaving_sites: BTreeSet::new(),
            signature: None,
        };
        first.succession.push(first.entry(false));
        first
    }

    /// Returns the first record of the next epoch. `lossy` is true for a failover.
    pub fn successor(&self, home: &str, base: Revision, lossy: bool) -> Self {
        self.successor_above(self.epoch, home, base, lossy)
    }

    /// Like [`Topology::successor`], but the new epoch is higher than `epoch`.
    pub fn successor_above(&self, epoch: Epoch, home: &str, base: Revision, lossy: bool) -> Self {
        self.successor_at(self.epoch_above(epoch, home, lossy), home, base, lossy)
    }

    /// Returns the epoch that `home` claims at the arbiter, given the highest `epoch` it has seen. The result
    /// must exceed the epoch of any concurrent switchover.
    ///
    /// A claim normally uses the next block of epoch numbers (see `EPOCHS_PER_SLOT`). But a switchover also
    /// jumps to that block when its slot has no numbers left. So if `epoch` is in the second half of its slot,
    /// the claim uses the block after the next one.
    pub fn claimable_epoch(&self, epoch: Epoch, home: &str) -> Epoch {
        let next = self.epoch_above(epoch, home, true);
        if epoch.get() % EPOCHS_PER_SLOT < EPOCHS_PER_SLOT / 2 {
            next
        } else {
            self.epoch_above(next, home, true)
        }
    }

    /// Like [`Topology::successor`], but the new epoch is exactly `epoch`.
    pub fn successor_at(&self, epoch: Epoch, home: &str, base: Revision, lossy: bool) -> Self {
        let mut next = Self {
            epoch,
            home: home.to_owned(),
            base: base.get(),
            phase: Phase::Open,
            turn: 0,
            moves: self.moves.saturating_add(1),
            ..self.unsigned()
        };
        next.succession.push(next.entry(lossy));
        let excess = next.succession.len().saturating_sub(SUCCESSION_MAX);
        next.succession.drain(..excess);
        next
    }

    /// Returns the first record of a cluster that was restored from a backup with this record. Its history is the
    /// original one up to revision `shared`, which can be far below `base`.
    ///
    /// The preceding epoch number is listed as beginning after `shared`, although no home ever serves it. Every other
    /// cluster and replica therefore diverges there.
    pub fn restored_at(&self, epoch: Epoch, home: &str, shared: Revision, base: Revision) -> Self {
        let marker = self.successor_at(epoch.previous(), home, shared.next().min(base), false);
        Self {
            moves: marker.moves,
            ..marker.successor_at(epoch, home, base, true)
        }
    }

    /// Sets [`EpochEntry::synchronous`] for this epoch.
    #[must_use]
    pub fn with_synchronous(mut self, synchronous: bool) -> Self {
        if let Some(entry) = self.succession.last_mut() {
            entry.synchronous = synchronous;
        }
        self
    }

    /// Returns the epoch for a move that follows `epoch`. A switchover uses `epoch + 1` until the slot is full.
    /// A failover uses the first number of its region's slot in the next block of 10,000. That number exceeds the
    /// epochs of switchovers that the region has missed. Failovers to different regions get different epochs.
    fn epoch_above(&self, epoch: Epoch, home: &str, lossy: bool) -> Epoch {
        const EPOCHS_PER_FAILOVER: u64 = EPOCHS_PER_SLOT * SLOTS_MAX;
        let next = epoch.next();
        if !lossy && !next.get().is_multiple_of(EPOCHS_PER_SLOT) {
            return next;
        }
        let block = (epoch.get() / EPOCHS_PER_FAILOVER)
            .saturating_add(1)
            .saturating_mul(EPOCHS_PER_FAILOVER);
        Epoch::new(block.saturating_add(self.slot(home) * EPOCHS_PER_SLOT))
    }

    fn slot(&self, region: &str) -> u64 {
        let site_slots = self.slots();
        let slot = site_slots.iter().position(|known| known == region);
        slot.unwrap_or(site_slots.len()) as u64 % SLOTS_MAX
    }

    fn slots(&self) -> Vec<String> {
        if self.site_slots.is_empty() {
            self.sites.keys().cloned().collect()
        } else {
            self.site_slots.clone()
        }
    }

    /// Replaces the sites. Removed sites keep their slots, because a node may still have an older record.
    pub fn with_sites(&self, sites: &BTreeMap<String, Vec<String>>) -> Self {
        let mut site_slots = self.slots();
        let new = sites.keys().filter(|region| !site_slots.contains(region));
        site_slots.extend(new.cloned().collect::<Vec<_>>());
        if site_slots.iter().eq(sites.keys()) {
            site_slots.clear();
        }
        let leaving = self
            .possible_homes()
            .filter(|region| !sites.contains_key(*region));
        Self {
            sites: sites.clone(),
            site_slots,
            ..self.with_leaving_sites(leaving.cloned().collect())
        }
    }

    /// Replaces the sites that are leaving.
    pub fn with_leaving_sites(&self, leaving_sites: BTreeSet<String>) -> Self {
        Self {
            v: VERSION,
            leaving_sites,
            ..self.unsigned()
        }
    }

    /// The regions that may take over: the sites, and those that are leaving.
    pub fn possible_homes(&self) -> impl Iterator<Item = &String> {
        self.sites.keys().chain(&self.leaving_sites)
    }

    /// Returns this epoch's next record. A fence or a rollback increments `turn`.
    pub fn with_phase(&self, phase: Phase) -> Self {
        let turn = match phase {
            Phase::Open | Phase::Fenced { .. } => self.turn.saturating_add(1),
            Phase::HandedOver { .. } => self.turn,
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

    fn entry(&self, lossy: bool) -> EpochEntry {
        EpochEntry {
            epoch: self.epoch,
            base: self.base,
            home: self.home.clone(),
            lossy,
            synchronous: false,
        }
    }

    /// Parses a record without verifying it. Use [`Trust`](super::Trust) before acting on one.
    pub fn parse(bytes: &[u8]) -> Result<Self, TopologyError> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(TopologyError::TooLong(bytes.len()));
        }
        let record: Self = FORMAT.decode(bytes)?;
        match record.inconsistency() {
            Some(reason) => Err(TopologyError::Invalid(reason)),
            None => Ok(record),
        }
    }

    fn inconsistency(&self) -> Option<&'static str> {
        let increases = |pair: &[EpochEntry]| pair[0].epoch < pair[1].epoch;
        let last = self
            .succession
            .last()
            .map_or(Epoch::ZERO, |last| last.epoch);
        let is_positive = |entry: &EpochEntry| entry.epoch > Epoch::ZERO && entry.base > 0;
        match &self.phase {
            _ if self.epoch == Epoch::ZERO
                || self.base <= 0
                || !self.succession.iter().all(is_positive) =>
            {
                Some("an epoch or base is below 1")
            }
            _ if self.v != VERSION => Some("no release has written its format"),
            _ if self.home.is_empty() => Some("the home is empty"),
            _ if self.succession.len() > SUCCESSION_MAX => Some("the succession is too long"),
            _ if !self.succession.windows(2).all(increases) => {
                Some("the succession is out of order")
            }
            _ if last > self.epoch => Some("the succession contains a future epoch"),
            Phase::Fenced { to, .. } | Phase::HandedOver { to, .. } if *to == self.home => {
                Some("the target is already the home")
            }
            Phase::Open | Phase::Fenced { .. } | Phase::HandedOver { .. } => None,
        }
    }

    /// Encodes the record.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys are strings")
    }

    /// Whether `region` is the home and has not handed it over.
    pub fn leads(&self, region: &str) -> bool {
        self.home == region && !matches!(self.phase, Phase::HandedOver { .. })
    }

    /// The region that the home has been handed over to, or else the current home.
    pub fn next_home(&self) -> &str {
        match &self.phase {
            Phase::HandedOver { to, .. } => to,
            Phase::Open | Phase::Fenced { .. } => &self.home,
        }
    }

    /// Whether this record is newer than `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.order() > other.order()
    }

    /// A sort key that orders records from oldest to newest.
    pub const fn order(&self) -> (Epoch, u64, u8) {
        (self.epoch, self.turn, self.phase.rank())
    }

    /// Returns the first revision at which another cluster's log may differ from the log of this record's home.
    /// `other` is that cluster's newest record. Returns `None` if `other` already lists this record's epoch.
    pub fn divergence(&self, other: &Self) -> Option<Revision> {
        // Clusters that were set up separately use the same numbers for different epochs.
        let pairs = self
            .succession
            .iter()
            .flat_map(|a| other.succession.iter().map(move |b| (a, b)));
        let conflicts =
            pairs.filter(|(a, b)| a.epoch == b.epoch && (a.base, &a.home) != (b.base, &b.home));
        let conflict = conflicts
            .map(|(a, b)| Revision::new(a.base.min(b.base)))
            .min();
        if conflict.is_none() && other.bases().any(|(epoch, _)| epoch == self.epoch()) {
            return None;
        }
        let mut epochs = Epochs::new();
        EpochStart::succession(other.bases())
            .chain(EpochStart::succession(self.bases()))
            .for_each(|start| epochs.insert(start));
        let older = Position {
            epoch: other.epoch().min(self.epoch()),
            revision: Revision::new(i64::MAX),
        };
        match epochs.divergence(older, other.epoch().max(self.epoch())) {
            Some(Revision::ZERO) => self
                .bases()
                .chain(other.bases())
                .map(|(_, base)| base)
                .min(),
            base => base.into_iter().chain(conflict).min(),
        }
    }

    /// The epoch.
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The listed epochs with their first revisions, in ascending order.
    pub fn bases(&self) -> impl Iterator<Item = (Epoch, Revision)> {
        let now = (self.epoch(), Revision::new(self.base));
        let former = self
            .succession
            .iter()
            .filter(|entry| entry.epoch < self.epoch);
        former
            .map(|former| (former.epoch, Revision::new(former.base)))
            .chain([now])
    }

    /// Whether revisions of the epoch before this one may be lost.
    pub fn is_lossy(&self) -> bool {
        let last = self.succession.last();
        last.is_some_and(|last| last.epoch == self.epoch && last.lossy)
    }
}

impl Phase {
    /// The order of the phases within one turn.
    pub const fn rank(&self) -> u8 {
        match self {
            Self::Open => 0,
            Self::Fenced { .. } => 1,
            Self::HandedOver { .. } => 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../../golden/record-v1.json");

    fn record() -> Topology {
        let sites = BTreeMap::from([("us".to_owned(), vec!["us:7470".to_owned()])]);
        let first = Topology::first("us", Revision::new(10), 7, sites);
        let mut second = first.successor("ap", Revision::new(50), true);
        (second.epoch, second.succession[1].epoch) = (Epoch::new(3), Epoch::new(3));
        second.with_phase(Phase::Fenced {
            to: "us".to_owned(),
            id: "m1".to_owned(),
        })
    }

    #[test]
    fn encoding_matches_the_golden_file() {
        assert_eq!(record().to_bytes(), GOLDEN);
        assert_eq!(Topology::parse(GOLDEN).unwrap(), record());
        let without_turn = String::from_utf8_lossy(GOLDEN).replace(",\"turn\":1", "");
        assert_eq!(Topology::parse(without_turn.as_bytes()).unwrap().turn, 0);
        let later = String::from_utf8_lossy(GOLDEN).replace("\"v\":1", "\"v\":2");
        let refused = Topology::parse(later.as_bytes());
        std::assert_matches!(
            refused,
            Err(TopologyError::Format(FormatError::Newer { found: 2, .. }))
        );
    }

    #[test]
    fn a_later_epoch_and_a_later_phase_supersede() {
        let fenced = record();
        assert!(!fenced.supersedes(&fenced));
        let undone = fenced.with_phase(Phase::Open);
        assert!(undone.supersedes(&fenced) && !fenced.supersedes(&undone));
        let again = undone.with_phase(fenced.phase.clone());
        assert!(again.supersedes(&undone));
        let to = "us".to_owned();
        let id = "m1".to_owned();
        let handed = again.with_phase(Phase::HandedOver { to, id });
        assert!(handed.supersedes(&again) && handed.turn == again.turn);
        let next = handed.successor("us", Revision::new(60), false);
        assert!(next.supersedes(&handed) && !handed.supersedes(&next));
    }

    fn sites<const N: usize>(regions: [&str; N]) -> BTreeMap<String, Vec<String>> {
        let hubs = |region: &str| (region.to_owned(), vec![format!("{region}:7470")]);
        regions.map(hubs).into_iter().collect()
    }

    #[test]
    fn failover_epochs_are_unique_per_region_and_exceed_switchovers() {
        let first = Topology::first("us", Revision::new(1), 7, sites(["ap", "eu", "us"]));
        let base = Revision::new(60);
        let epochs = |homes: &[(&str, bool)]| {
            let last = homes.iter().fold(first.clone(), |now, (home, lossy)| {
                now.successor(home, base, *lossy)
            });
            last.epoch
        };
        assert_eq!(epochs(&[("eu", false), ("ap", false)]), Epoch::new(3));
        assert_eq!(epochs(&[("ap", true)]), Epoch::new(10_000));
        assert_eq!(epochs(&[("eu", true)]), Epoch::new(10_100));
        assert_eq!(epochs(&[("eu", true), ("us", false)]), Epoch::new(10_101));
        assert_eq!(
            epochs(&[("eu", true), ("us", false), ("ap", true)]),
            Epoch::new(20_000)
        );
        // Switchovers never reach the next region's slot.
        let many: Vec<_> = [("ap", true)]
            .into_iter()
            .chain([("eu", false); 100])
            .collect();
        assert_eq!(epochs(&many[..100]), Epoch::new(10_099));
        assert_eq!(epochs(&many), Epoch::new(20_100));
    }

    #[test]
    fn region_keeps_its_slot_when_sites_change() {
        let first = Topology::first("us", Revision::new(1), 7, sites(["eu", "us"]));
        let failover_epoch =
            |record: &Topology, home| record.successor(home, Revision::new(9), true).epoch;
        let regions = ["eu", "us"].map(|region| failover_epoch(&first, region));
        let with = first.with_sites(&sites(["ap", "eu", "us"]));
        assert_eq!(
            ["eu", "us"].map(|region| failover_epoch(&with, region)),
            regions
        );
        assert!(!regions.contains(&failover_epoch(&with, "ap")));
        let without = with.with_sites(&sites(["ap", "us"]));
        assert_eq!(failover_epoch(&without, "ap"), failover_epoch(&with, "ap"));
        assert_eq!(Topology::parse(&without.to_bytes()).unwrap(), without);
        // The slots are omitted while they match the sites.
        assert!(
            first
                .with_sites(&sites(["eu", "us", "zz"]))
                .site_slots
                .is_empty()
        );
    }

    #[test]
    fn logs_diverge_at_the_first_unshared_epoch() {
        let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
        let second = first.successor("eu", Revision::new(100), false);
        let third = second.successor("us", Revision::new(200), true);
        let at = |newer: &Topology, own: &Topology| newer.divergence(own).map(Revision::get);
        assert_eq!(at(&second, &first), Some(100));
        assert_eq!(at(&third, &first), Some(100));
        assert_eq!(at(&third, &second), Some(200));
        assert_eq!(at(&third, &third.with_phase(Phase::Open)), None);
        // Sibling epochs diverge at the lower base.
        let other = first.successor("ap", Revision::new(90), true);
        assert_eq!(at(&other, &second), Some(90));
        let late = first.successor("ap", Revision::new(120), true);
        assert_eq!(at(&late, &second), Some(100));
        assert_eq!(at(&second, &late), Some(100));
        assert_eq!(at(&second, &third), None);
        let unrelated = Topology::first("ap", Revision::new(5), 7, BTreeMap::new());
        assert_eq!(at(&second, &unrelated), Some(1));
        let distant = (300..340).fold(third, |record, base| {
            record.successor("us", Revision::new(base), false)
        });
        assert_eq!(at(&distant, &second), Some(1));
    }

    #[test]
    fn a_home_that_is_handed_over_does_not_lead() {
        let to = || "us".to_owned();
        let fenced = record();
        assert!(fenced.leads("ap") && !fenced.leads("us"));
        let handed = fenced.with_phase(Phase::HandedOver { to: to(), id: to() });
        assert!(!handed.leads("ap") && !handed.leads("us"));
    }

    #[test]
    fn each_move_and_each_restore_counts_once() {
        let base = Revision::new(90);
        let moved = record().successor("us", base, true);
        let restored = moved.restored_at(Epoch::new(30_100), "us", base, base.next());
        assert_eq!([moved.moves, restored.moves], [2, 3]);
    }

    #[test]
    fn succession_is_limited() {
        let mut record = record();
        for revision in 51..151 {
            record = record.successor("us", Revision::new(revision), false);
        }
        assert_eq!(record.succession.len(), SUCCESSION_MAX);
        assert_eq!(Topology::parse(&record.to_bytes()).unwrap(), record);
        assert_eq!(record.bases().count(), SUCCESSION_MAX);
        assert!(!record.is_lossy());
    }

    #[test]
    fn inconsistent_records_are_rejected() {
        let corruptions: [fn(&mut Topology); 6] = [
            |r| r.epoch = Epoch::ZERO,
            |r| r.base = -1,
            |r| r.home.clear(),
            |r| r.succession[1].epoch = Epoch::FIRST,
            |r| r.epoch = Epoch::FIRST,
            |r| r.home = "us".to_owned(),
        ];
        for corrupt in corruptions {
            let mut record = record();
            corrupt(&mut record);
            let refused = Topology::parse(&record.to_bytes());
            assert!(
                matches!(refused, Err(TopologyError::Invalid(_))),
                "{record:?}"
            );
        }
    }

    #[test]
    fn hostile_bytes_are_errors() {
        for at in 0..GOLDEN.len() {
            assert!(Topology::parse(&GOLDEN[..at]).is_err());
            for byte in *b"09-\"{[,x\xff" {
                for rest in [at, at + 1] {
                    if let Ok(record) =
                        Topology::parse(&[&GOLDEN[..at], &[byte], &GOLDEN[rest..]].concat())
                    {
                        assert_eq!(Topology::parse(&record.to_bytes()).unwrap(), record);
                    }
                }
            }
        }
        let long = Topology::parse(&vec![b' '; RECORD_BYTES_MAX + 1]);
        std::assert_matches!(long, Err(TopologyError::TooLong(_)));
    }
}
