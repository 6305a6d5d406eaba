//! Records into the index, one kind after the other.

use std::sync::Arc;

use bytes::Bytes;
use meridian_keyspace::Record;
use serde::de::DeserializeOwned;

use super::{GRAVES_MAX, Index, RegionIndex};
use crate::{
    catalog::{LocalResult, Topic},
    keys::{self, Lowercase, Place},
    model::{
        Check, CheckRecord, GatewayRecord, Indexes, Node, NodeRecord, Service, ServiceRecord,
        Session, SessionRecord,
    },
};

/// Deleting a longer KV key raises the index of all prefixes; the key is not remembered.
const GRAVE_BYTES_MAX: usize = 1024;

fn indexes(record: &Record) -> Indexes {
    let fields = record.fields();
    Indexes {
        create: fields.create_revision.get() as u64,
        modify: fields.mod_revision.get() as u64,
    }
}

impl Index {
    pub(super) fn apply_place(&mut self, place: Place, record: &Record) {
        match place {
            Place::Node { region, node } => self.apply_node(&region, Lowercase::new(&node), record),
            Place::Service { region, node, id } => {
                self.apply_service(&region, Lowercase::new(&node), Lowercase::new(&id), record);
            }
            Place::Check { region, node, id } => {
                self.apply_check(&region, Lowercase::new(&node), Lowercase::new(&id), record);
            }
            Place::Session { region, id } => self.apply_session(&region, Lowercase::new(&id), record),
            Place::Alive { region, id } => self.apply_alive(&region, &id, record),
            Place::Delay { key } => self.apply_delay(key, record),
            Place::Query { id } => self.apply_query(&id, record),
            // Read where a query is written.
            Place::QueryName { name: _ } => {}
            Place::Region { region } => self.apply_region(&region, record),
            Place::Heard { region } => {
                let region = Lowercase::new(&region);
                if record.is_tombstone() {
                    self.reporters.remove(&region);
                } else {
                    self.reporters.insert(region, record.fields().value.to_vec());
                }
                self.touched.push(Topic::Regions);
            }
            // Read from the keyspace, where they are few.
            Place::Event { region, id: _ } => {
                self.touched.push(Topic::Events(Lowercase::new(&region)));
            }
            Place::Coordinate { region, node } => self.apply_coordinate(&region, &node, record),
            Place::Gateway { region, name } => {
                let place = (Lowercase::new(&region), Lowercase::new(&name));
                match self.decoded(record, |_: &GatewayRecord| true) {
                    Some(gateway) => {
                        self.raise_floor(gateway.index_floor.min(self.at));
                        self.gateways.insert(place, gateway)
                    }
                    None => self.gateways.remove(&place),
                };
                self.touched.push(Topic::Regions);
            }
        }
    }

    /// The record's value; none for a tombstone and for an invalid record.
    fn decoded<T: DeserializeOwned>(
        &mut self,
        record: &Record,
        matches_key: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        if record.is_tombstone() {
            return None;
        }
        match serde_json::from_slice(record.fields().value) {
            Ok(value) if matches_key(&value) => return Some(value),
            Ok(_) => self.reject(record, "the names in the value differ from the key"),
            Err(_) => self.reject(record, "the value is not the expected JSON"),
        }
        None
    }

    fn region_mut(&mut self, region: &str) -> &mut RegionIndex {
        let floor = self.floor;
        self.regions.entry(Lowercase::new(region)).or_insert_with(|| {
            let mut region = RegionIndex::default();
            region.raise(floor);
            region
        })
    }

    fn apply_node(&mut self, region: &str, name: Lowercase, record: &Record) {
        let matches_key = |r: &NodeRecord| keys::node(region, &r.node) == record.key();
        let decoded = self.decoded(record, matches_key).map(|stored| {
            Arc::new(Node {
                region: region.to_owned(),
                record: stored,
                indexes: indexes(record),
            })
        });
        let (at, topic) = (self.at, Topic::Nodes(Lowercase::new(region)));
        let of = self.region_mut(region);
        let entry = of.nodes.entry(name.clone()).or_default();
        let before = std::mem::replace(&mut entry.node, decoded.clone());
        let address = |node: &Arc<Node>| node.record.address.clone();
        let (from, to) = (before.as_ref().map(address), decoded.as_ref().map(address));
        of.update_address(&name, None, from.as_deref(), to.as_deref());
        of.touch_node(&name);
        of.nodes_tick.changed_at(at);
        self.touched.push(topic);
    }

    fn apply_service(&mut self, region: &str, node: Lowercase, id: Lowercase, record: &Record) {
        let matches_key = |r: &ServiceRecord| keys::service(region, &r.node, &r.id) == record.key();
        let decoded = self.decoded(record, matches_key).map(|stored| {
            Arc::new(Service {
                region: region.to_owned(),
                record: stored,
                indexes: indexes(record),
            })
        });
        let (at, topic) = (self.at, Topic::Services(Lowercase::new(region)));
        let of = self.region_mut(region);
        of.services_tick.changed_at(at);
        let entry = of.nodes.entry(node.clone()).or_default();
        let name = decoded
            .as_ref()
            .map(|service| service.record.service.to_lowercase());
        let address = |service: &Arc<Service>| service.record.address.clone();
        let to = decoded.as_ref().map(address);
        let before = match decoded {
            Some(service) => entry.services.insert(id.clone(), service),
            None => entry.services.remove(&id),
        };
        let from = before.as_ref().map(address);
        of.update_address(&node, Some(&id), from.as_deref(), to.as_deref());
        let moved = before.filter(|service| {
            name.as_deref() != Some(service.record.service.to_lowercase().as_str())
        });
        if let Some(before) = moved {
            of.instance_removed(&node, &before.record.service, &id);
        }
        of.touch_service(&node, &id);
        self.touched.push(topic);
    }

    fn apply_check(&mut self, region: &str, node: Lowercase, id: Lowercase, record: &Record) {
        let matches_key =
            |r: &CheckRecord| keys::check(region, &r.node, &r.check_id) == record.key();
        let decoded = self.decoded(record, matches_key).map(|stored| {
            Arc::new(Check {
                region: region.to_owned(),
                record: stored,
                indexes: indexes(record),
            })
        });
        let at = self.at;
        let folded = Lowercase::new(region);
        let of = self.region_mut(region);
        let entry = of.nodes.entry(node.clone()).or_default();
        let overlaid = entry.stored.remove(&id).is_some();
        let before = match decoded {
            Some(check) => entry.checks.insert(id.clone(), check),
            None => entry.checks.remove(&id),
        };
        let after = entry.checks.get(&id).cloned();
        // Clients do not see which gateway runs a check, so that alone moves no index.
        let handed_over = before
            .as_ref()
            .zip(after.as_ref())
            .is_some_and(|(before, after)| {
                let runner = after.record.runner.clone();
                after.record
                    == CheckRecord {
                        runner,
                        ..before.record.clone()
                    }
            });
        if overlaid || !handed_over {
            of.checks_tick.changed_at(at);
            for check in before.into_iter().chain(after) {
                touch(of, &node, &check);
            }
        }
        self.touched.push(Topic::Checks(folded.clone()));
        self.refresh_check(&folded, &node, &id);
    }

    /// Makes a check's status what was seen here, where that counts; forgets it where not.
    pub(in crate::catalog) fn refresh_check(
        &mut self,
        region: &Lowercase,
        node: &Lowercase,
        id: &Lowercase,
    ) {
        let key = (node.clone(), id.clone());
        let known = self.revision();
        let Some(of) = self.regions.get_mut(region) else {
            return;
        };
        let Some(entry) = of.nodes.get_mut(node) else {
            return;
        };
        let overlay = self.overlay.entry(region.clone()).or_default();
        let logged = entry
            .stored
            .get(id)
            .or_else(|| entry.checks.get(id))
            .cloned();
        let Some(logged) = logged else {
            overlay.seen.remove(&key);
            return;
        };
        let mut shown = Check::clone(&logged);
        if let Some(seen) = overlay.of(&key, logged.indexes.modify) {
            shown.record.status = seen.status;
            shown.record.output.clone_from(&seen.output);
            entry.stored.insert(id.clone(), logged);
        } else {
            overlay.seen.remove(&key);
            entry.stored.remove(id);
        }
        let same = entry
            .checks
            .get(id)
            .is_some_and(|before| before.record == shown.record);
        if same {
            return;
        }
        let shown = Arc::new(shown);
        entry.checks.insert(id.clone(), Arc::clone(&shown));
        touch(of, node, &shown);
        of.mark_local(node);
        of.checks_tick.changed_locally(known);
        self.touched.push(Topic::Checks(region.clone()));
    }

    /// Shows a result that is not in the log, or with `None` the stored status again.
    pub fn seen(&mut self, region: &str, node: &str, check: &str, seen: Option<LocalResult>) {
        let (region, key) = (Lowercase::new(region), (Lowercase::new(node), Lowercase::new(check)));
        let overlay = self.overlay.entry(region.clone()).or_default();
        match seen {
            Some(seen) => overlay.seen.insert(key.clone(), seen),
            None => overlay.seen.remove(&key),
        };
        self.at = self.revision();
        self.refresh_check(&region, &key.0, &key.1);
        self.settle();
    }

    fn apply_session(&mut self, region: &str, id: Lowercase, record: &Record) {
        let matches_key = |r: &SessionRecord| keys::session(region, &r.id) == record.key();
        let decoded = self.decoded(record, matches_key).map(|stored| {
            Arc::new(Session {
                region: region.to_owned(),
                record: stored,
                indexes: indexes(record),
            })
        });
        match decoded {
            Some(session) => self.sessions.insert(id, session),
            None => self.sessions.remove(&id),
        };
        let at = self.at;
        self.region_mut(region).sessions_tick.changed_at(at);
        self.touched.push(Topic::Sessions(Lowercase::new(region)));
    }

    fn apply_alive(&mut self, region: &str, id: &str, record: &Record) {
        // Whoever reaps looks; the sessions' index is not moved by it.
        self.touched.push(Topic::Sessions(Lowercase::new(region)));
        if record.is_tombstone() {
            self.alive.remove(id);
        } else {
            self.alive
                .insert(Lowercase::new(id), record.fields().lease.get());
        }
    }

    fn apply_delay(&mut self, key: String, record: &Record) {
        if record.is_tombstone() {
            self.delays.remove(&key);
        } else {
            self.delays.insert(key, self.at);
        }
    }

    fn apply_query(&mut self, id: &str, record: &Record) {
        if record.is_tombstone() {
            self.queries.remove(id);
        } else if !self.queries.put(id, record.fields().value, indexes(record)) {
            self.reject(record, "the value is not a valid prepared query");
        }
        self.queries_tick.changed_at(self.at);
        self.touched.push(Topic::Queries);
    }

    fn apply_region(&mut self, region: &str, record: &Record) {
        let region = Lowercase::new(region);
        if self
            .decoded(record, |_: &serde::de::IgnoredAny| true)
            .is_none()
        {
            self.region_records.remove(&region);
        } else {
            let value = Bytes::copy_from_slice(record.fields().value);
            self.region_records.insert(region, value);
        }
        self.touched.push(Topic::Regions);
    }

    fn apply_coordinate(&mut self, region: &str, node: &str, record: &Record) {
        let decoded = self.decoded(record, |_| true);
        let at = self.at;
        let of = self.region_mut(region);
        of.coordinates_tick.changed_at(at);
        match decoded {
            Some(value) => of.coordinates.insert(Lowercase::new(node), Arc::new(value)),
            None => of.coordinates.remove(node),
        };
        self.touched.push(Topic::Coordinates(Lowercase::new(region)));
    }

    pub(super) fn apply_kv(&mut self, key: Vec<u8>, record: &Record) {
        self.kv_tick.changed_at(self.at);
        if let Some(session) = self.holder.remove(&key)
            && let Some(held) = self.held.get_mut(&session)
        {
            held.remove(&key);
            if held.is_empty() {
                self.held.remove(&session);
            }
        }
        if record.is_tombstone() {
            self.bury(key.clone());
        } else if let Some(session) = crate::kv::Entry::session_of(record.fields().value) {
            let session = Lowercase::new(session);
            self.held
                .entry(session.clone())
                .or_default()
                .insert(key.clone());
            self.holder.insert(key.clone(), session);
        }
        self.touched.push(Topic::Key(key));
    }

    fn bury(&mut self, key: Vec<u8>) {
        if key.len() > GRAVE_BYTES_MAX {
            self.graves_floor = self.at;
            return;
        }
        self.graves.push_back((self.at, key));
        if self.graves.len() > GRAVES_MAX
            && let Some((revision, _)) = self.graves.pop_front()
        {
            self.graves_floor = self.graves_floor.max(revision);
        }
    }
}

/// Marks what shows this check.
fn touch(of: &mut RegionIndex, node: &Lowercase, check: &Check) {
    if check.is_node_check() {
        of.touch_node(node);
    } else {
        of.touch_service(node, &Lowercase::new(&check.record.service_id));
    }
}
