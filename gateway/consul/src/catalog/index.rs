//! Decodes records from the log and keeps them indexed. Anyone with access to etcd can write a record, so
//! invalid ones are reported and treated as deleted.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use meridian_keyspace::Record;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{
    change::Topic,
    kv::KvIndex,
    region::{RegionIndex, insert_or_remove},
};
use crate::{
    keys::{self, Lowercase},
    metrics,
    model::{
        CheckRecord, GatewayRecord, Indexes, NodeRecord, ServiceRecord, Session, SessionRecord,
        Status, Stored,
    },
    query::{Definition, QuerySet},
};

/// A check result that could not be written to the home. It replaces the stored status on this gateway until
/// the log has a newer record.
#[derive(Clone, Debug)]
pub(crate) struct LocalResult {
    pub(crate) status: Status,
    pub(crate) output: String,
    /// The revision of the record that it replaces.
    pub(crate) revision: u64,
}

/// The region, node and id of a check.
type CheckPath = [Lowercase; 3];

/// All Consul records of the replica.
#[derive(Debug, Default)]
pub(crate) struct CatalogIndex {
    /// The last revision that changed a Consul record, or the snapshot's revision if none has changed since.
    pub(crate) revision: u64,
    /// The revision of the snapshot that the index was built from.
    pub(crate) snapshot_revision: u64,
    /// The highest revision that this gateway served and a failover then discarded.
    discarded_up_to: u64,
    /// The lower bound of every `X-Consul-Index`: the newest snapshot revision of any gateway.
    pub(crate) floor: u64,
    pub(crate) regions: BTreeMap<Lowercase, RegionIndex>,
    empty_region: RegionIndex,
    local_results: HashMap<CheckPath, LocalResult>,
    pub(crate) kv: KvIndex,
    pub(crate) queries: QuerySet,
    pub(crate) queries_index: u64,
    pub(crate) sessions: BTreeMap<Lowercase, Arc<Session>>,
    /// The lease of each session's `alive` key.
    session_leases: BTreeMap<Lowercase, i64>,
    /// By region and name.
    gateways: BTreeMap<(Lowercase, Lowercase), GatewayRecord>,
    /// Each region's RTT report, as JSON.
    pub(crate) rtt_reports: BTreeMap<Lowercase, Vec<u8>>,
    /// For each region, the name of the gateway that currently reports its RTTs.
    pub(crate) reporters: BTreeMap<Lowercase, Vec<u8>>,
    pub(crate) invalid_records: u64,
    changed_topics: Vec<Topic>,
}

impl CatalogIndex {
    /// Returns a region's records. An unknown region has none.
    pub(crate) fn region(&self, name: &str) -> &RegionIndex {
        self.regions
            .get(&Lowercase::new(name))
            .unwrap_or(&self.empty_region)
    }

    /// Returns the regions with a live gateway and then those with records. A name may repeat.
    pub(crate) fn region_names(&self) -> impl Iterator<Item = &str> {
        let with_gateway = self.gateways.keys().map(|(region, _)| region);
        let with_records = self
            .regions
            .iter()
            .filter(|(_, region)| region.has_records());
        with_gateway
            .chain(with_records.map(|(name, _)| name))
            .map(Lowercase::as_str)
    }

    /// Returns whether any client has used the Consul API, at any gateway.
    pub(crate) fn is_used(&self) -> bool {
        !self.gateways.is_empty() || !self.regions.is_empty() || self.queries.all().next().is_some()
    }

    pub(crate) fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions.get(&Lowercase::new(id))
    }

    /// Returns the lease id of a session whose TTL has not expired. The id is briefly zero while a standby is
    /// promoted, because the promotion detaches keys from their leases.
    pub(crate) fn session_lease(&self, id: &str) -> Option<i64> {
        self.session_leases.get(&Lowercase::new(id)).copied()
    }

    /// Returns the names and records of a region's live gateways.
    pub(crate) fn gateways(&self, region: &str) -> impl Iterator<Item = (&str, &GatewayRecord)> {
        let gateways = self
            .gateways
            .iter()
            .filter(move |(key, _)| key.0.as_str() == region);
        gateways.map(|((_, name), record)| (name.as_str(), record))
    }

    /// Whether `client_index` is ahead of the `current` index because a failover discarded that revision.
    pub(crate) fn is_discarded(&self, client_index: u64, current: u64) -> bool {
        current < client_index && client_index <= self.discarded_up_to
    }

    /// Overrides the stored status of a check, or restores it if `result` is `None`.
    pub(crate) fn set_local_result(
        &mut self,
        region: &str,
        node: &str,
        check: &str,
        result: Option<LocalResult>,
    ) {
        let path = [region, node, check].map(Lowercase::new);
        self.local_results.remove(&path);
        self.apply_local_result(path, result);
    }

    /// Applies one record. [`Self::flush`] must follow the last record of a revision.
    pub(super) fn apply(&mut self, record: &Record, kv_prefix: &[u8]) {
        let (key, revision) = (record.key(), Indexes::of(record).modify);
        self.revision = self.revision.max(revision);
        if let Some(key) = key.strip_prefix(kv_prefix) {
            self.kv.apply(key, record, revision);
            self.changed_topics.push(Topic::Key(key.to_vec()));
        } else if matches!(keys::kind(key), b"locks" | b"delay" | b"kv") {
            // Not indexed.
        } else if !record.is_tombstone()
            && key.len() + record.fields().value.len() > keys::record_bytes_max(key)
        {
            self.reject(record, "the record is too large");
            self.apply_by_kind(&Record::tombstone(key, record.mod_revision()), revision);
        } else {
            self.apply_by_kind(record, revision);
        }
    }

    /// Rebuilds the changed service instances. Returns the topics that changed since the previous call.
    pub(super) fn flush(&mut self) -> Vec<Topic> {
        for (name, region) in &mut self.regions {
            region.flush(name, self.revision, &mut self.changed_topics);
        }
        std::mem::take(&mut self.changed_topics)
    }

    /// Replaces the records with those of a snapshot at `revision`. Keeps the local check results.
    pub(super) fn replace_with(&mut self, loaded: CatalogIndex, revision: u64) {
        let previous = std::mem::replace(self, loaded);
        self.discarded_up_to = previous.discarded_up_to;
        if revision < previous.revision {
            self.discarded_up_to = self.discarded_up_to.max(previous.revision);
        }
        (self.snapshot_revision, self.revision) = (revision, revision);
        self.flush();
        self.raise_floor(revision);
        for (path, result) in previous.local_results {
            self.apply_local_result(path, Some(result));
        }
        self.flush();
    }

    fn apply_by_kind(&mut self, record: &Record, revision: u64) {
        let value = (!record.is_tombstone()).then(|| record.fields().value);
        let names = keys::names(record.key()).unwrap_or_default();
        let topic = match (keys::kind(record.key()), &names[..]) {
            (b"node", [region, name]) => {
                let node = self.decode_in_region(region, record, |region, r: &NodeRecord| {
                    keys::node(region, &r.node)
                });
                self.region_mut(region).set_node(name, node, revision);
                Topic::Nodes(region.clone())
            }
            (b"service", [region, node, id]) => {
                let service = self.decode_in_region(region, record, |region, r: &ServiceRecord| {
                    keys::service(region, &r.node, &r.id)
                });
                self.region_mut(region)
                    .set_service(node, id, service, revision);
                Topic::Services(region.clone())
            }
            (b"check", [region, node, id]) => {
                let check = self.decode_in_region(region, record, |region, r: &CheckRecord| {
                    keys::check(region, &r.node, &r.check_id)
                });
                self.region_mut(region).set_check(node, id, check, revision);
                if let Some((path, result)) = self.local_results.remove_entry(&names[..]) {
                    self.apply_local_result(path, Some(result));
                }
                Topic::Checks(region.clone())
            }
            (b"session", [region, id]) => {
                let session = self.decode_in_region(region, record, |region, r: &SessionRecord| {
                    keys::session(region, &r.id)
                });
                insert_or_remove(&mut self.sessions, id, session);
                self.region_mut(region)
                    .sessions_index
                    .record_change(revision);
                Topic::Sessions(region.clone())
            }
            (b"alive", [region, id]) => {
                insert_or_remove(
                    &mut self.session_leases,
                    id,
                    value.map(|_| record.fields().lease.get()),
                );
                Topic::Sessions(region.clone())
            }
            (b"query", [id]) => {
                let id = id.as_str().to_owned();
                match self.decode(record, |query: &Definition| query.render("").is_ok()) {
                    Some(query) => self
                        .queries
                        .insert(Definition { id, ..query }, Indexes::of(record)),
                    None => self.queries.remove(&id),
                }
                self.queries_index = self.queries_index.max(revision);
                Topic::Queries
            }
            (b"coordinate", [region, node]) => {
                let coordinate = self.decode(record, |_| true);
                let index = self.region_mut(region);
                insert_or_remove(&mut index.coordinates, node, coordinate);
                index.coordinates_index.record_change(revision);
                Topic::Coordinates(region.clone())
            }
            (b"gateway", [region, name]) => {
                let gateway = self.decode(record, |_: &GatewayRecord| true);
                self.raise_floor(
                    gateway
                        .as_ref()
                        .map_or(0, |gateway| gateway.index_floor.min(revision)),
                );
                insert_or_remove(&mut self.gateways, &(region.clone(), name.clone()), gateway);
                Topic::Regions
            }
            (b"region", [region]) => {
                let report = self.decode(record, |_: &IgnoredAny| true).and(value);
                insert_or_remove(&mut self.rtt_reports, region, report.map(Vec::from));
                Topic::Regions
            }
            // The value is the name of the gateway that reports the region's RTTs.
            (b"heard", [region]) => {
                insert_or_remove(&mut self.reporters, region, value.map(Vec::from));
                Topic::Regions
            }
            (b"event", [region, _]) => Topic::Events(region.clone()),
            (b"query-name", [_]) => return,
            _ if value.is_none() => return,
            _ => return self.reject(record, "the key is not part of the Consul layout"),
        };
        self.changed_topics.push(topic);
    }

    /// Returns `None` for a tombstone and for an invalid record.
    fn decode<T: DeserializeOwned>(
        &mut self,
        record: &Record,
        is_valid: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        if record.is_tombstone() {
            return None;
        }
        match serde_json::from_slice(record.fields().value) {
            Ok(value) if is_valid(&value) => return Some(value),
            Ok(_) => self.reject(record, "the value is invalid or belongs to another key"),
            Err(_) => self.reject(record, "the value is not the expected JSON"),
        }
        None
    }

    /// Decodes a region's record. The names in its value must match those in its key.
    fn decode_in_region<T: DeserializeOwned>(
        &mut self,
        region: &Lowercase,
        record: &Record,
        key: fn(&str, &T) -> Vec<u8>,
    ) -> Option<Arc<Stored<T>>> {
        Some(Arc::new(Stored {
            record: self.decode(record, |value| key(region.as_str(), value) == record.key())?,
            region: region.as_str().to_owned(),
            indexes: Indexes::of(record),
        }))
    }

    /// Counts an invalid record, and logs the first few.
    fn reject(&mut self, record: &Record, problem: &str) {
        self.invalid_records += 1;
        metrics::count(metrics::INVALID_RECORDS);
        if self.invalid_records <= 16 || self.invalid_records.is_power_of_two() {
            let key = record.key();
            let key = key[..key.len().min(256)].escape_ascii();
            tracing::warn!(%key, problem, total = self.invalid_records, "ignored an invalid Consul record; delete the key in etcd");
        }
    }

    fn region_mut(&mut self, name: &Lowercase) -> &mut RegionIndex {
        self.regions.entry(name.clone()).or_insert_with(|| {
            let mut region = RegionIndex::default();
            region.raise_floor(self.floor);
            region
        })
    }

    /// Raises all indexes to at least this revision. No data changes, so no query is woken.
    fn raise_floor(&mut self, floor: u64) {
        if floor > self.floor {
            self.floor = floor;
            self.queries_index = self.queries_index.max(floor);
            self.kv.raise_floor(floor);
            for region in self.regions.values_mut().chain([&mut self.empty_region]) {
                region.raise_floor(floor);
            }
        }
    }

    /// Applies and keeps a local result, unless its check has changed or was deleted.
    fn apply_local_result(&mut self, path: CheckPath, result: Option<LocalResult>) {
        let [name, node, id] = &path;
        let Some(stored) = self
            .region(name.as_str())
            .node(node.as_str())
            .stored_check(id.as_str())
            .cloned()
        else {
            return;
        };
        let result = result.filter(|result| stored.indexes.modify <= result.revision);
        let local = result.as_ref().map(|result| {
            let mut check = Stored::clone(&stored);
            (check.record.status, check.record.output) = (result.status, result.output.clone());
            Arc::new(check)
        });
        let revision = self.revision;
        if self
            .region_mut(name)
            .override_check(node, id, stored, local, revision)
        {
            self.changed_topics.push(Topic::Checks(name.clone()));
        }
        self.local_results
            .extend(result.map(|result| (path, result)));
    }
}
