//! Decodes records from the log and keeps them indexed. Anyone with access to etcd can write a record, so
//! invalid ones are reported and treated as deleted.

use std::{
    any::Any,
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Weak},
};

use meridian_engine::Engine;
use meridian_keyspace::{KeySpan, RangeQuery, Record, Revision, SharedKeyspace, record::Fields};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::{
    change::{Cause, Topic},
    pending::{Pending, RecordChange},
    region::{RegionIndex, insert_or_remove},
};
use crate::{
    format::StoredFormat,
    keys::{self, Lowercase},
    metrics,
    model::{CheckRecord, GatewayRecord, Indexes, NodeRecord, ServiceRecord, Stored},
    permissions::Token,
    query::{Definition, Queries},
    stamp::Stamp,
};

/// A neighbour's index may be at most this far ahead of the log.
const PENDING_INDEX_LEAD_MAX: u64 = 1 << 40;

/// A frontend's index of records that it keeps beside the catalog's. Readers see both at the same revision.
pub trait Extension: Any + Debug + Send + Sync {
    /// Returns one with the same settings and no records.
    fn empty(&self) -> Box<dyn Extension>;

    /// The prefixes of its keys besides those under [`keys::PREFIX`]. They may overlap.
    fn prefixes(&self) -> [&[u8]; 2];

    /// The size limit of a key and its value together.
    fn record_bytes_max(&self, key: &[u8]) -> usize;

    /// Applies a record that is not the catalog's. `index` decodes it and collects the topics.
    fn apply(&mut self, record: &Record, index: &mut CatalogIndex);

    /// Follows [`CatalogIndex::floor`].
    fn raise_floor(&mut self, floor: u64);

    /// The last revision that gave one of its locks a new holder.
    fn last_grant(&self) -> u64;

    /// Makes the quotas cover its records of a region. It is called repeatedly.
    fn extend_quotas(&self, engine: &Engine, region: &str);

    /// Looks up the secret of a token, or for `None` the rights of a client without one.
    fn token(&self, secret: Option<&str>) -> Token;

    /// Whether a token that is not a login may write a service by its name.
    fn names_service(&self, _service: &str) -> bool {
        false
    }
}

/// All records of the replica, and the pending changes that are shown in their place.
#[derive(Debug, Default)]
pub struct CatalogIndex {
    /// The last revision that changed a record, or the snapshot's revision if none has changed since.
    pub revision: u64,
    /// The revision of the snapshot that the index was built from.
    pub(crate) snapshot_revision: u64,
    /// The highest index that this gateway may have served for a pending change, or for a revision that a failover
    /// then discarded.
    discarded_up_to: u64,
    /// The lower bound of every `X-Consul-Index`: the newest snapshot revision of any gateway.
    pub floor: u64,
    /// The nodes, services and checks of each region.
    pub regions: BTreeMap<Lowercase, RegionIndex>,
    empty_region: RegionIndex,
    pub(crate) pending: Pending,
    pub(crate) format: StoredFormat,
    keyspace: Weak<SharedKeyspace>,
    /// The revision that is being applied, which the replica may have passed.
    pub(super) applying: Option<Revision>,
    untranslated_region: Option<String>,
    extension: Option<Box<dyn Extension>>,
    members: BTreeMap<Lowercase, Vec<String>>,
    /// The prepared queries.
    pub queries: Queries,
    /// The index of the last change to any of them.
    pub queries_index: u64,
    /// By region and name.
    gateways: BTreeMap<(Lowercase, Lowercase), GatewayRecord>,
    /// Each region's RTT report, as JSON.
    pub(crate) rtt_reports: BTreeMap<Lowercase, Vec<u8>>,
    /// For each region, the name of the gateway that currently reports its RTTs.
    pub(crate) reporters: BTreeMap<Lowercase, Vec<u8>>,
    /// How many records were ignored.
    pub invalid_records: u64,
    changed_topics: Vec<Topic>,
}

impl CatalogIndex {
    pub(super) fn new(
        keyspace: Weak<SharedKeyspace>,
        untranslated_region: Option<String>,
        extension: Option<&dyn Extension>,
    ) -> Self {
        Self {
            keyspace,
            untranslated_region,
            extension: extension.map(Extension::empty),
            ..Self::default()
        }
    }

    /// Returns the extension, if it has this type.
    pub fn extension<T: Extension>(&self) -> Option<&T> {
        (self.extension.as_deref()? as &dyn Any).downcast_ref()
    }

    /// See [`Extension::token`].
    pub fn token(&self, secret: Option<&str>) -> Token {
        let extension = self.extension.as_ref();
        extension.map_or(Token::NotNeeded, |extension| extension.token(secret))
    }

    /// Whether a service is one of the extension's protocol: its tokens name the service, or an agent of any region has
    /// registered an instance. A token also keeps the name while no instance runs.
    pub fn belongs_to_agents(&self, service: &str) -> bool {
        let has_agent = |region: &RegionIndex| {
            let (instances, _) = region.instances(service);
            (instances.iter()).any(|instance| instance.service.record.announcement.is_none())
        };
        (self.extension.iter()).any(|extension| extension.names_service(service))
            || self.regions.values().any(has_agent)
    }

    /// See [`Extension::last_grant`].
    pub(crate) fn last_grant(&self) -> u64 {
        self.extension
            .as_ref()
            .map_or(0, |extension| extension.last_grant())
    }

    /// Wakes the waiters for `topic` when the revision is complete.
    pub fn notify(&mut self, topic: Topic) {
        self.changed_topics.push(topic);
    }

    /// Whether it has been built from a replica whose keys have the current format. Until then it may lack the ACLs.
    pub fn is_loaded(&self) -> bool {
        self.snapshot_revision > 0 && self.format.check().is_ok()
    }

    /// Returns how many changes of this gateway's region the log does not have yet.
    pub fn pending_changes(&self) -> usize {
        self.pending.count()
    }

    /// Returns the gateways that may end a region's sessions. If there are none, any gateway may.
    pub fn members(&self, region: &str) -> &[String] {
        self.members.get(region).map_or(&[], Vec::as_slice)
    }
    /// Returns a region's records. An unknown region has none.
    pub fn region(&self, name: &str) -> &RegionIndex {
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

    /// Returns whether any client has used the catalog, at any gateway.
    pub(crate) fn is_used(&self) -> bool {
        !self.gateways.is_empty() || !self.regions.is_empty() || !self.queries.is_empty()
    }

    /// Returns the names and records of a region's live gateways.
    pub fn gateways(&self, region: &str) -> impl Iterator<Item = (&str, &GatewayRecord)> {
        let gateways = self
            .gateways
            .iter()
            .filter(move |(key, _)| key.0.as_str() == region);
        gateways.map(|((_, name), record)| (name.as_str(), record))
    }

    /// Whether `client_index` is ahead of the `current` index because it is that of a pending change or a lost revision.
    pub fn is_discarded(&self, client_index: u64, current: u64) -> bool {
        current < client_index && client_index <= self.discarded_up_to
    }

    /// Adds those of `changes` that are newer than the log and than the pending ones. `source` is the channel that they
    /// came from. With `show`, all pending changes are shown at once.
    pub(crate) fn add_pending(
        &mut self,
        changes: Vec<RecordChange>,
        source: Option<u64>,
        mut show: bool,
    ) {
        for mut change in changes {
            let key = change.key.as_bytes();
            let (stored, removed) = self.log_stamps(key);
            if change.supersedes(self.revision, stored, removed)
                && self
                    .pending
                    .get(key)
                    .is_none_or(|known| change.stamp > known.stamp)
            {
                show |= self.pending.is_shown(key);
                if stored.is_some_and(|stored| stored.registered == change.stamp.registered) {
                    change.stored_at = Some(self.revision);
                }
                change.index = change.index.min(self.revision + PENDING_INDEX_LEAD_MAX);
                self.pending.insert(change, source);
                self.changed_topics.push(Topic::Pending);
            }
        }
        if show {
            self.show_pending();
        }
    }

    /// Replaces the log's records with all pending changes.
    pub(crate) fn show_pending(&mut self) {
        let changes = self.pending.show();
        let Some(index) = changes.iter().map(|change| change.index).max() else {
            return;
        };
        for change in &changes {
            let key = change.key.as_bytes();
            let revision = Revision::new(change.index as i64);
            let record = change.value.as_ref().map_or_else(
                || Record::tombstone(key, revision),
                |value| {
                    Record::new(Fields {
                        key,
                        value: &change.stamp.attach(value.as_bytes()),
                        create_revision: self
                            .stored(key)
                            .map_or(revision, |stored| stored.fields().create_revision),
                        mod_revision: revision,
                        version: 1,
                        ..Fields::default()
                    })
                },
            );
            self.apply_by_kind(&record, Cause::Pending(index), false);
            self.notify(Topic::Settled(key.to_vec()));
        }
        self.flush_regions(Cause::Pending(index));
        // Each change raises an index at most twice.
        self.discarded_up_to =
            self.discarded_up_to.max(self.pending.clock) + 2 * changes.len() as u64;
        self.notify(Topic::Pending);
    }

    fn stored(&self, key: &[u8]) -> Option<Record> {
        self.keyspace.upgrade()?.read(|keyspace| {
            let query = RangeQuery {
                revision: self.applying,
                ..RangeQuery::of(KeySpan::single(key))
            };
            let mut stored = None;
            let is_past = self
                .applying
                .is_some_and(|revision| revision < keyspace.revision());
            // A compaction can have overtaken the backlog.
            if is_past
                && (keyspace.range(&query, &mut |record| stored = Some(record.clone()))).is_ok()
            {
                return stored;
            }
            keyspace.get(key).cloned()
        })
    }

    /// Returns the stamps of a record in the log, and of the marker of its removal.
    fn log_stamps(&self, key: &[u8]) -> (Option<Stamp>, Option<Stamp>) {
        let stamp = |key: &[u8]| Some(Stamp::of(self.stored(key)?.fields().value));
        (stamp(key), stamp(&keys::removed(key)))
    }

    /// Ends the pending change of a key if the log has it or something newer. Returns whether it is still shown.
    fn reconcile(&mut self, key: &[u8]) -> bool {
        let Some(change) = self.pending.get(key) else {
            return false;
        };
        let (stored, removed) = self.log_stamps(key);
        if !change.supersedes(self.revision, stored, removed) {
            self.pending.remove(key);
            self.notify(Topic::Settled(key.to_vec()));
        } else if let Some(stored) = stored {
            self.pending.note_stored(key, stored, self.revision);
        }
        self.pending.is_shown(key)
    }

    /// Applies one record. [`Self::flush`] must follow the last record of a revision.
    pub(super) fn apply(&mut self, record: &Record) {
        let key = record.key();
        let revision = Indexes::of(record).modify;
        self.revision = self.revision.max(revision);
        if self.format.apply(record) {
            self.notify(Topic::Format);
        } else if !keys::is_own(key) {
            if let Some(mut extension) = self.extension.take() {
                let record = self.within_limit(record, extension.record_bytes_max(key));
                extension.apply(&record, self);
                self.extension = Some(extension);
            }
        } else if let Some(key) = keys::removed_record(key) {
            if self.pending.is_shown(&key) {
                let stored = self
                    .stored(&key)
                    .unwrap_or_else(|| Record::tombstone(&key, record.mod_revision()));
                self.apply_record(&stored, revision);
            } else {
                self.reconcile(&key);
            }
        } else {
            self.apply_record(record, revision);
        }
    }

    fn apply_record(&mut self, record: &Record, revision: u64) {
        let key = record.key();
        let cause = Cause::Log(revision);
        let was_pending = self.pending.is_shown(key);
        // A newer change may hide it.
        if !self.reconcile(key) {
            let record = self.within_limit(record, keys::record_bytes_max(key));
            self.apply_by_kind(&record, cause, was_pending);
        }
    }

    /// Returns `record`, or a tombstone if it has more than `limit` bytes.
    fn within_limit(&mut self, record: &Record, limit: usize) -> Record {
        let key = record.key();
        if record.is_tombstone() || key.len() + Stamp::stripped_len(record.fields().value) <= limit
        {
            return record.clone();
        }
        self.reject(record, "the record is too large");
        Record::tombstone(key, record.mod_revision())
    }

    /// Returns about how many service instances [`Self::flush`] would rebuild.
    pub(super) fn dirty_instances(&self) -> usize {
        self.regions
            .values()
            .map(RegionIndex::dirty_instances)
            .sum()
    }

    /// Rebuilds the changed service instances. Returns the topics that changed since the previous call.
    pub(super) fn flush(&mut self) -> Vec<Topic> {
        self.flush_regions(Cause::Log(self.revision));
        self.changed_topics.dedup();
        std::mem::take(&mut self.changed_topics)
    }

    fn flush_regions(&mut self, cause: Cause) {
        for (name, region) in &mut self.regions {
            region.flush(name, cause, &mut self.changed_topics);
        }
    }

    /// Replaces the records with those of a snapshot at `revision`. Keeps the pending changes that it lacks.
    pub(super) fn replace_with(&mut self, loaded: CatalogIndex, revision: u64) {
        let previous = std::mem::replace(self, loaded);
        self.discarded_up_to = previous.discarded_up_to;
        if revision < previous.revision {
            self.discarded_up_to = self.discarded_up_to.max(previous.revision);
        }
        (self.snapshot_revision, self.revision) = (revision, revision);
        self.flush();
        self.raise_floor(revision);
        self.pending.continue_from(&previous.pending);
        for (_, entry) in previous.pending.after(0) {
            let mut change = RecordChange::clone(&entry.change);
            // A failover may have discarded that revision.
            change.stored_at = change.stored_at.map(|at| {
                if revision < previous.revision {
                    at.min(revision)
                } else {
                    at
                }
            });
            self.add_pending(vec![change], entry.source, false);
        }
        self.show_pending();
        self.flush();
    }

    /// `was_pending` means that `record` replaces a pending change that was shown.
    fn apply_by_kind(&mut self, record: &Record, cause: Cause, was_pending: bool) {
        let (Cause::Log(revision) | Cause::Pending(revision)) = cause;
        let value = (!record.is_tombstone()).then(|| record.fields().value);
        let names = keys::names(record.key()).unwrap_or_default();
        let topic = match (keys::kind(record.key()), &names[..]) {
            (b"node", [region, name]) => {
                let node = self.decode_in_region(region, record, |region, r: &NodeRecord| {
                    keys::node(region, &r.node)
                });
                let node = self.translated(region, node, NodeRecord::translate);
                self.region_mut(region).set_node(name, node, cause);
                Topic::Nodes(region.clone())
            }
            (b"service", [region, node, id]) => {
                let service = self.decode_in_region(region, record, |region, r: &ServiceRecord| {
                    keys::service(region, &r.node, &r.id)
                });
                let service = self.translated(region, service, ServiceRecord::translate);
                self.region_mut(region)
                    .set_service(node, id, service, cause);
                Topic::Services(region.clone())
            }
            (b"check", [region, node, id]) => {
                let check = self.decode_in_region(region, record, |region, r: &CheckRecord| {
                    keys::check(region, &r.node, &r.check_id)
                });
                self.region_mut(region)
                    .set_check(node, id, check, cause, was_pending);
                Topic::Checks(region.clone())
            }
            (b"query", [scope @ .., id]) if scope.len() <= 1 => {
                let id = id.as_str().to_owned();
                let query = self.decode(record, |query: &Definition| query.render("").is_ok());
                let queries = self.queries.of_mut(scope.first());
                match query {
                    Some(query) => queries.insert(Definition { id, ..query }, Indexes::of(record)),
                    None => queries.remove(&id),
                }
                self.queries_index = self.queries_index.max(revision);
                Topic::Queries
            }
            (b"coordinate", [region, node]) => {
                let mut coordinate = self.decode(record, |_: &Value| true);
                // Clients get the value as it is, and the stamp is not part of Consul's API.
                if let Some(Value::Object(fields)) = &mut coordinate {
                    fields.remove("Stamp");
                }
                let index = self.region_mut(region);
                insert_or_remove(&mut index.coordinates, node, coordinate);
                index.coordinates_index.record_change(cause);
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
            (b"members", [region]) => {
                let members = self.decode(record, |_| true);
                insert_or_remove(&mut self.members, region, members);
                Topic::Regions
            }
            (b"claim", [_]) => Topic::Claims,
            (b"query-name", [_] | [_, _]) | (b"writes", []) => return,
            _ if value.is_none() => return,
            _ => return self.reject(record, "the key is not part of the catalog's layout"),
        };
        self.changed_topics.push(topic);
    }

    /// Returns `None` for a tombstone and for an invalid record.
    pub fn decode<T: DeserializeOwned>(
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
    pub fn decode_in_region<T: DeserializeOwned>(
        &mut self,
        region: &Lowercase,
        record: &Record,
        key: fn(&str, &T) -> Vec<u8>,
    ) -> Option<Arc<Stored<T>>> {
        Some(Arc::new(Stored {
            record: self.decode(record, |value| key(region.as_str(), value) == record.key())?,
            region: region.as_str().to_owned(),
            indexes: Indexes::of(record),
            stamp: Stamp::of(record.fields().value),
        }))
    }

    fn translated<T: Clone>(
        &self,
        region: &Lowercase,
        mut stored: Option<Arc<Stored<T>>>,
        translate: fn(&mut T),
    ) -> Option<Arc<Stored<T>>> {
        if self
            .untranslated_region
            .as_ref()
            .is_some_and(|own| own != region.as_str())
        {
            translate(&mut Arc::make_mut(stored.as_mut()?).record);
        }
        stored
    }

    /// Counts an invalid record, and logs the first few.
    pub fn reject(&mut self, record: &Record, problem: &str) {
        self.invalid_records += 1;
        metrics::count(metrics::INVALID_RECORDS);
        if self.invalid_records <= 16 || self.invalid_records.is_power_of_two() {
            tracing::warn!(
                revision = record.mod_revision().get(),
                problem,
                total = self.invalid_records,
                "ignored an invalid record; delete the key under meridian/ that this revision has written"
            );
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
            if let Some(extension) = &mut self.extension {
                extension.raise_floor(floor);
            }
            for region in self.regions.values_mut().chain([&mut self.empty_region]) {
                region.raise_floor(floor);
            }
        }
    }
}
