//! The index itself: records in, look-ups out.
//!
//! Invariant: an [`Instance`] exists exactly when both its node and its service record do; each
//! name is folded. Ticks: a table's rises with every change in it, a service's with every change
//! that its health answer shows. It knows no lock and wakes nobody: it says what was touched.

mod apply;
mod region;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use meridian_keyspace::Record;

use super::{Overlay, ChangeIndex, Topic};
use crate::{
    keys::{self, Lowercase, Place},
    model::{GatewayRecord, Session, SessionRecord},
    query::QuerySet,
};
use std::sync::Arc;

pub use region::{NodeEntry, RegionIndex, ServiceEntry};

/// Deleted KV keys that are remembered, so that an index over a prefix knows of them: about 100 B
/// each, 6.4 MB.
const GRAVES_MAX: usize = 65_536;

/// All Consul records of the replica, indexed.
#[derive(Debug, Default)]
pub struct Index {
    kv_prefix: Vec<u8>,
    /// The revision being applied.
    at: u64,
    /// The newest revision that changed anything here.
    revision: u64,
    built_at: u64,
    /// The highest revision that this gateway served and a failover then discarded.
    lost_up_to: u64,
    /// No index is lower: the newest snapshot revision of any gateway.
    floor: u64,
    regions: BTreeMap<Lowercase, RegionIndex>,
    /// Of this gateway's region.
    pub(super) overlay: HashMap<Lowercase, Overlay>,
    queries: QuerySet,
    queries_tick: ChangeIndex,
    sessions: HashMap<Lowercase, Arc<Session>>,
    /// The lease of each session's `alive` key.
    alive: HashMap<Lowercase, i64>,
    delays: BTreeMap<String, u64>,
    /// KV keys (without the prefix) by the session that holds them.
    held: HashMap<Lowercase, BTreeSet<Vec<u8>>>,
    holder: HashMap<Vec<u8>, Lowercase>,
    kv_tick: ChangeIndex,
    graves: VecDeque<(u64, Vec<u8>)>,
    graves_floor: u64,
    gateways: BTreeMap<(Lowercase, Lowercase), GatewayRecord>,
    /// What each region has measured of the others.
    region_records: BTreeMap<Lowercase, Bytes>,
    /// Who measures for a region that is heard of.
    reporters: BTreeMap<Lowercase, Vec<u8>>,
    invalid_records: u64,
    touched: Vec<Topic>,
}

impl Index {
    /// An empty one.
    pub fn new(kv_prefix: &[u8]) -> Self {
        Self {
            kv_prefix: kv_prefix.to_vec(),
            ..Self::default()
        }
    }

    /// The newest revision that changed anything here, or that it was built at.
    pub fn revision(&self) -> u64 {
        self.revision.max(self.floor).max(1)
    }

    /// The newest revision of the log that is in here.
    pub fn applied(&self) -> u64 {
        self.revision
    }

    /// The lowest index that may be told.
    pub fn floor(&self) -> u64 {
        self.floor.max(1)
    }

    /// A region's records.
    pub fn region(&self, region: &str) -> Option<&RegionIndex> {
        self.regions.get(region.to_lowercase().as_str())
    }

    /// The regions that have records, in order.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.regions.keys().map(Lowercase::as_str)
    }

    /// Whether anybody uses Consul here: there are records, or gateways that have been asked.
    pub fn is_used(&self) -> bool {
        let has_queries = self.queries.all().next().is_some();
        let has_gateways = self.gateway_regions().next().is_some();
        !self.regions.is_empty() || !self.sessions.is_empty() || has_queries || has_gateways
    }

    /// The prepared queries.
    pub fn queries(&self) -> &QuerySet {
        &self.queries
    }

    /// The index of the prepared queries.
    pub fn queries_index(&self) -> u64 {
        self.queries_tick.get().max(self.floor())
    }

    /// A session, by id, of whatever region.
    pub fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions.get(id.to_lowercase().as_str())
    }

    /// All sessions.
    pub fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.sessions.values()
    }

    /// Whether a session's TTL is still running. Its key has no lease for a moment during a promotion.
    pub fn is_alive(&self, id: &str) -> bool {
        self.alive.contains_key(id.to_lowercase().as_str())
    }

    /// Whether the lease that a session names is alive and is its own. A forged session must not make
    /// the gateway revoke someone else's lease.
    pub fn holds_lease(&self, session: &SessionRecord) -> bool {
        session.lease != 0
            && self.alive.get(session.id.to_lowercase().as_str()) == Some(&session.lease)
    }

    /// The KV keys that a session holds.
    pub fn locked_keys(&self, session: &str) -> impl Iterator<Item = &[u8]> {
        let held = self.held.get(session.to_lowercase().as_str());
        held.into_iter().flatten().map(Vec::as_slice)
    }

    /// Whether a KV key is inside a lock-delay.
    pub fn is_delayed(&self, key: &[u8]) -> bool {
        self.delays.contains_key(&keys::delay_segment(key))
    }

    /// The index of all of KV.
    pub fn kv_index(&self) -> u64 {
        self.kv_tick.get().max(self.floor())
    }

    /// The newest delete of a KV key that begins so; where deletes were forgotten, their newest.
    pub fn last_deletion(&self, prefix: &[u8]) -> u64 {
        let found = self
            .graves
            .iter()
            .rev()
            .find(|(_, key)| key.starts_with(prefix));
        found
            .map_or(0, |(revision, _)| *revision)
            .max(self.graves_floor)
            .max(self.floor())
    }

    /// Where the gateways of a region are: name and record.
    pub fn gateways(&self, region: &str) -> impl Iterator<Item = (&str, &GatewayRecord)> {
        let region = Lowercase::new(region);
        let all = self
            .gateways
            .iter()
            .filter(move |((of, _), _)| *of == region);
        all.map(|((_, name), record)| (name.as_str(), record))
    }

    /// What each region has measured of the others, as it is stored.
    pub fn region_records(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        let all = self.region_records.iter();
        all.map(|(region, record)| (region.as_str(), record))
    }

    /// The regions that are heard of, and the gateway that measures for each.
    pub fn reporters(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let all = self.reporters.iter();
        all.map(|(region, gateway)| (region.as_str(), gateway.as_slice()))
    }

    /// The regions that have a gateway.
    pub fn gateway_regions(&self) -> impl Iterator<Item = &str> {
        self.gateways.keys().map(|(region, _)| region.as_str())
    }

    /// Records that could not be read.
    pub fn invalid_records(&self) -> u64 {
        self.invalid_records
    }

    /// Begins a revision.
    pub(super) fn begin(&mut self, revision: u64) {
        self.at = revision;
        self.revision = self.revision.max(revision);
    }

    /// Takes in one record of the revision begun.
    pub(super) fn apply(&mut self, record: &Record) {
        let key = record.key();
        if let Some(kv) = key.strip_prefix(self.kv_prefix.as_slice()) {
            let kv = kv.to_vec();
            return self.apply_kv(kv, record);
        }
        let Some(place) = Place::parse(key) else {
            if !record.is_tombstone() && !matches!(keys::kind(key), b"locks" | b"kv") {
                self.reject(record, "the key is not part of the Consul layout");
            }
            return;
        };
        let fields = record.fields();
        if !record.is_tombstone() && key.len() + fields.value.len() > keys::record_bytes_max(key) {
            self.reject(record, "the record is too large");
            return self.apply_place(place, &Record::tombstone(key, fields.mod_revision));
        }
        self.apply_place(place, record);
    }

    /// Reports an invalid record. After the first few, only the counters show each one.
    fn reject(&mut self, record: &Record, problem: &str) {
        self.invalid_records += 1;
        crate::metrics::invalid_record();
        if self.invalid_records <= 16 || self.invalid_records.is_power_of_two() {
            let key = record.key();
            let key = key[..key.len().min(256)].escape_ascii();
            tracing::warn!(%key, problem, total = self.invalid_records, "ignored an invalid Consul record; delete the key in etcd");
        }
    }

    /// Raises all indexes to at least this revision. No data changes, so no query is woken.
    fn raise_floor(&mut self, floor: u64) {
        if floor > self.floor {
            self.floor = floor;
            self.regions
                .values_mut()
                .for_each(|region| region.raise(floor));
        }
    }

    /// The revision of the snapshot that this index was built from.
    pub fn built_at(&self) -> u64 {
        self.built_at
    }

    /// Whether a client's index is above the `current` one because a failover discarded its revision.
    pub fn is_lost(&self, known: u64, current: u64) -> bool {
        current < known && known <= self.lost_up_to
    }

    /// Ends a revision.
    pub(super) fn settle(&mut self) {
        let (at, touched) = (self.at, &mut self.touched);
        for (name, region) in &mut self.regions {
            region.flush(name, at, touched);
        }
    }

    /// What was changed since it was last asked.
    pub(super) fn take_touched(&mut self) -> Vec<Topic> {
        std::mem::take(&mut self.touched)
    }

    /// Ends a rebuild at `revision`; what was seen here stays.
    pub(super) fn rebuilt(&mut self, revision: u64, before: &mut Index) {
        self.lost_up_to = before.lost_up_to;
        if revision < before.revision {
            self.lost_up_to = self.lost_up_to.max(before.revision);
        }
        (self.built_at, self.floor) = (revision, revision);
        self.revision = revision;
        self.overlay = std::mem::take(&mut before.overlay);
        self.settle();
        for region in self.regions.values_mut() {
            region.raise(self.floor);
        }
        self.graves.clear();
        self.touched.clear();
        let seen: Vec<_> = self
            .overlay
            .iter()
            .flat_map(|(region, overlay)| {
                overlay.seen.keys().map(|key| (region.clone(), key.clone()))
            })
            .collect();
        self.at = revision;
        for (region, (node, check)) in seen {
            self.refresh_check(&region, &node, &check);
        }
        self.settle();
    }
}
