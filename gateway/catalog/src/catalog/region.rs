//! One region's nodes, services and checks.
//!
//! The *index* of a record or query is its `X-Consul-Index` ([`ChangeIndex`]).

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock, OnceLock},
};

use super::change::{Cause, ChangeIndex, Topic};
use crate::{
    keys::Lowercase,
    model::{Check, CheckRecord, Node, Service, Status, or_default},
};

/// Instances, ordered by node and id.
pub type Instances = Arc<Vec<Arc<Instance>>>;

/// A service instance with its node and health. It is rebuilt whenever one of its parts changes.
#[derive(Debug)]
pub struct Instance {
    /// The node that it runs on.
    pub node: Arc<Node>,
    /// Its registration.
    pub service: Arc<Service>,
    /// The node's checks, then the service's.
    pub checks: Box<[Arc<Check>]>,
    /// The worst status of those checks.
    pub status: Status,
    encoded: Encodings,
}

/// A list with at most one value of each type.
#[derive(Debug, Default)]
struct Encodings(OnceLock<(Box<dyn Any + Send + Sync>, Box<Self>)>);

impl Instance {
    /// Returns its own address, or else its node's.
    pub fn address(&self) -> &str {
        or_default(&self.service.record.address, &self.node.record.address)
    }

    /// Returns the instance in a frontend's format. It is encoded only once for each type.
    pub fn encoded<T: Any + Send + Sync>(&self, encode: impl Fn(&Self) -> T) -> &T {
        let mut rest = &self.encoded;
        loop {
            let (first, next) = rest
                .0
                .get_or_init(|| (Box::new(encode(self)), Box::default()));
            match first.downcast_ref() {
                Some(encoded) => return encoded,
                None => rest = next,
            }
        }
    }
}

/// Everything that is registered under one node name.
#[derive(Debug, Default)]
pub struct NodeEntry {
    /// `None` if only services or checks of the node exist.
    pub node: Option<Arc<Node>>,
    services: BTreeMap<Lowercase, Arc<Service>>,
    checks: BTreeMap<Lowercase, Arc<Check>>,
    /// The service id and the id of each check. The service id of a node's own check is empty.
    checks_by_service: BTreeSet<(Lowercase, Lowercase)>,
    index: ChangeIndex,
}

impl NodeEntry {
    /// Returns its service instances, ordered by id.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Finds a service instance.
    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.services.get(&Lowercase::new(id))
    }

    /// Returns its own checks and those of its services, ordered by id.
    pub fn checks(&self) -> impl Iterator<Item = &Arc<Check>> {
        self.checks.values()
    }

    /// Finds a check.
    pub fn check(&self, id: &str) -> Option<&Arc<Check>> {
        self.checks.get(&Lowercase::new(id))
    }

    /// Returns the checks of one service instance, or for an empty id the node's own, ordered by id.
    pub(crate) fn checks_of<'a>(
        &'a self,
        service_id: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Check>> {
        let service = Lowercase::new(service_id);
        let first = (service.clone(), Lowercase::new(""));
        (self.checks_by_service.range(first..))
            .take_while(move |(other, _)| *other == service)
            .map(|(_, id)| &self.checks[id])
            .filter(move |check| check.applies_to(service_id))
    }

    /// Returns the checks that affect the health of a service instance: the node's, then its own.
    pub(crate) fn checks_for<'a>(
        &'a self,
        service_id: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Check>> {
        let own = (!service_id.is_empty()).then(|| self.checks_of(service_id));
        self.checks_of("").chain(own.into_iter().flatten())
    }

    /// Returns the check that it replaces.
    fn set_check(&mut self, id: &Lowercase, check: Option<Arc<Check>>) -> Option<Arc<Check>> {
        let place = |check: &Arc<Check>| (Lowercase::new(&check.record.service_id), id.clone());
        if let Some(previous) = self.checks.get(id) {
            self.checks_by_service.remove(&place(previous));
        }
        self.checks_by_service.extend(check.as_ref().map(place));
        insert_or_remove(&mut self.checks, id, check)
    }

    fn instance(&self, service: &Arc<Service>) -> Option<Arc<Instance>> {
        let mut checks: Vec<_> = self.checks_for(&service.record.id).cloned().collect();
        let service = match checks
            .iter()
            .find_map(|check| check.record.overrides.as_ref())
        {
            Some(overrides) => Arc::new(service.overridden(overrides)),
            None => Arc::clone(service),
        };
        checks.extend(service.unavailability().map(Arc::new));
        let worst = checks.iter().map(|check| check.record.status).max();
        Some(Arc::new(Instance {
            node: self.node.clone()?,
            service,
            checks: checks.into(),
            status: worst.unwrap_or(Status::Passing),
            encoded: Encodings::default(),
        }))
    }
}

/// A service with at least one instance.
#[derive(Debug)]
pub struct ServiceEntry {
    /// The name as its first instance spells it.
    pub name: String,
    /// Its instances.
    pub instances: Instances,
    /// The node and id of each instance, for binary search.
    keys: Vec<(Lowercase, Lowercase)>,
    index: ChangeIndex,
}

/// The catalog of one region.
#[derive(Debug, Default)]
pub struct RegionIndex {
    /// The nodes, by name.
    pub nodes: BTreeMap<Lowercase, NodeEntry>,
    /// The services, by name.
    pub services: BTreeMap<Lowercase, ServiceEntry>,
    /// The network coordinates, by node.
    pub coordinates: BTreeMap<Lowercase, serde_json::Value>,
    /// Address, service id and node. The id is `None` for a node's own address.
    addresses: BTreeSet<(String, Option<Lowercase>, Lowercase)>,
    dirty: BTreeMap<Lowercase, DirtyInstances>,
    /// The index of [`Topic::Nodes`].
    pub nodes_index: ChangeIndex,
    /// The index of [`Topic::Services`].
    pub services_index: ChangeIndex,
    /// The index of [`Topic::Checks`].
    pub checks_index: ChangeIndex,
    /// The index of [`Topic::Instances`].
    instances_index: ChangeIndex,
    /// The index of [`Topic::Coordinates`].
    pub coordinates_index: ChangeIndex,
    /// The index of the most recent removal of a whole service. Queries for a service without instances return it.
    last_removal: ChangeIndex,
}

/// The instances of a node that the next flush must rebuild.
#[derive(Debug, Default)]
struct DirtyInstances {
    all: bool,
    ids: BTreeSet<Lowercase>,
    /// The service name and id of deleted and renamed instances.
    removed: Vec<(Lowercase, Lowercase)>,
}

impl DirtyInstances {
    fn add_check(&mut self, check: &Check) {
        self.all |= check.is_node_check();
        self.ids.insert(Lowercase::new(&check.record.service_id));
    }
}

impl RegionIndex {
    /// Returns whether anything is registered. An emptied region stays in the catalog, so that its
    /// indexes do not go backwards.
    pub fn has_records(&self) -> bool {
        !self.nodes.is_empty() || !self.coordinates.is_empty()
    }

    /// Returns what is registered on a node. The entry of an unknown node is empty.
    pub fn node(&self, name: &str) -> &NodeEntry {
        static EMPTY: LazyLock<NodeEntry> = LazyLock::new(NodeEntry::default);
        self.nodes.get(&Lowercase::new(name)).unwrap_or(&EMPTY)
    }

    /// Returns the index of [`Topic::Node`].
    pub fn node_index(&self, name: &str) -> u64 {
        self.nodes
            .get(&Lowercase::new(name))
            .map_or(self.nodes_index, |entry| entry.index)
            .get()
    }

    /// Returns a service's instances and their index.
    pub fn instances(&self, service: &str) -> (Instances, u64) {
        match self.services.get(&Lowercase::new(service)) {
            Some(entry) => (Arc::clone(&entry.instances), entry.index.get()),
            None => (Instances::default(), self.last_removal.get()),
        }
    }

    /// Returns a service's Connect endpoints and their index. This is rare, so it scans all services.
    pub fn connect_instances(&self, service: &str) -> (Instances, u64) {
        let all = self
            .services
            .values()
            .flat_map(|entry| entry.instances.iter());
        let endpoints = all.filter(|instance| instance.service.is_connect_endpoint(service));
        (
            Arc::new(endpoints.cloned().collect()),
            self.instances_index.get(),
        )
    }

    /// Finds a node by its address.
    pub fn node_at(&self, address: &str) -> Option<&Arc<Node>> {
        self.nodes_at(address).next()?.node.as_ref()
    }

    pub(crate) fn nodes_at(&self, address: &str) -> impl Iterator<Item = &NodeEntry> {
        self.at_address(address)
            .map_while(|(id, entry)| id.is_none().then_some(entry))
    }

    /// Returns the instance with the lowest id among those with this service address.
    pub fn service_at(&self, address: &str) -> Option<&Arc<Service>> {
        let mut on_registered_nodes = self
            .at_address(address)
            .filter(|(_, entry)| entry.node.is_some());
        on_registered_nodes.find_map(|(id, entry)| entry.services.get(id?))
    }

    fn at_address(&self, address: &str) -> impl Iterator<Item = (Option<&Lowercase>, &NodeEntry)> {
        let first = (address.to_owned(), None, Lowercase::new(""));
        let matching = self
            .addresses
            .range(first..)
            .take_while(move |entry| entry.0 == address);
        matching.filter_map(|(_, id, node)| Some((id.as_ref(), self.nodes.get(node)?)))
    }

    pub(super) fn set_node(&mut self, name: &Lowercase, node: Option<Arc<Node>>, cause: Cause) {
        let (entry, dirty) = self.edit(name);
        let previous = std::mem::replace(&mut entry.node, node.clone());
        dirty.all = true;
        self.move_address(
            name,
            None,
            [previous, node].map(|node| Some(node?.record.address.clone())),
        );
        self.nodes_index.record_change(cause);
    }

    pub(super) fn set_service(
        &mut self,
        node: &Lowercase,
        id: &Lowercase,
        service: Option<Arc<Service>>,
        cause: Cause,
    ) {
        let (entry, dirty) = self.edit(node);
        let previous = insert_or_remove(&mut entry.services, id, service.clone());
        let [old_name, name] = [&previous, &service]
            .map(|service| Some(Lowercase::new(&service.as_ref()?.record.service)));
        if old_name != name {
            dirty
                .removed
                .extend(old_name.map(|name| (name, id.clone())));
        }
        dirty.ids.insert(id.clone());
        self.move_address(
            node,
            Some(id),
            [previous, service].map(|service| Some(service?.record.address.clone())),
        );
        self.services_index.record_change(cause);
    }

    pub(super) fn set_check(
        &mut self,
        node: &Lowercase,
        id: &Lowercase,
        check: Option<Arc<Check>>,
        cause: Cause,
        was_pending: bool,
    ) {
        let entry = self.nodes.entry(node.clone()).or_default();
        let previous = entry.set_check(id, check.clone());
        // Clients do not see which gateway runs a check, so a new runner alone changes no index.
        let visible = |check: &Arc<Check>| CheckRecord {
            runner: String::new(),
            ..check.record.clone()
        };
        if was_pending
            || previous.is_none()
            || previous.as_ref().map(visible) != check.as_ref().map(visible)
        {
            self.checks_index.record_change(cause);
            let (_, dirty) = self.edit(node);
            previous
                .iter()
                .chain(&check)
                .for_each(|check| dirty.add_check(check));
        }
    }

    /// Raises all indexes to at least `floor`.
    pub(super) fn raise_floor(&mut self, floor: u64) {
        let tables = [
            &mut self.nodes_index,
            &mut self.services_index,
            &mut self.checks_index,
            &mut self.instances_index,
            &mut self.coordinates_index,
            &mut self.last_removal,
        ];
        let nodes = self.nodes.values_mut().map(|entry| &mut entry.index);
        let services = self.services.values_mut().map(|entry| &mut entry.index);
        for index in nodes.chain(services).chain(tables) {
            index.raise_to(ChangeIndex::at(floor));
        }
    }

    pub(super) fn dirty_instances(&self) -> usize {
        let count = |(node, dirty): (&Lowercase, &DirtyInstances)| match self.nodes.get(node) {
            Some(entry) if dirty.all => entry.services.len(),
            Some(_) | None => dirty.ids.len(),
        };
        self.dirty.iter().map(count).sum()
    }

    /// Rebuilds the instances whose node, service or checks have changed.
    pub(super) fn flush(
        &mut self,
        region: &Lowercase,
        cause: Cause,
        changed_topics: &mut Vec<Topic>,
    ) {
        if !self.dirty.is_empty() {
            changed_topics.push(Topic::Instances(region.clone()));
        }
        for (node, mut dirty) in std::mem::take(&mut self.dirty) {
            let advance = |index: &mut ChangeIndex| index.record_change(cause);
            let entry = self.nodes.entry(node.clone()).or_default();
            advance(&mut entry.index);
            advance(&mut self.instances_index);
            if dirty.all {
                dirty.ids.extend(entry.services.keys().cloned());
            }
            let mut changes: Vec<_> = dirty
                .removed
                .into_iter()
                .map(|(name, id)| (name, id, None))
                .collect();
            for id in dirty.ids {
                if let Some(service) = entry.services.get(&id) {
                    changes.push((
                        Lowercase::new(&service.record.service),
                        id,
                        entry.instance(service),
                    ));
                }
            }
            if entry.node.is_none() && entry.services.is_empty() && entry.checks.is_empty() {
                // Queries for the removed node now return `nodes_index`. Raise it, so that their index does
                // not go backwards.
                self.nodes_index.raise_to(entry.index);
                self.nodes.remove(&node);
            }
            for (name, id, instance) in changes {
                match instance {
                    Some(instance) => {
                        advance(&mut self.put_instance(&name, (node.clone(), id), instance).index)
                    }
                    None => self.remove_instance(&name, &(node.clone(), id), cause),
                }
                changed_topics.push(Topic::Service(region.clone(), name));
            }
            changed_topics.push(Topic::Node(region.clone(), node));
        }
    }

    fn edit(&mut self, node: &Lowercase) -> (&mut NodeEntry, &mut DirtyInstances) {
        let dirty = self.dirty.entry(node.clone()).or_default();
        (self.nodes.entry(node.clone()).or_default(), dirty)
    }

    fn move_address(
        &mut self,
        node: &Lowercase,
        id: Option<&Lowercase>,
        [from, to]: [Option<String>; 2],
    ) {
        if let Some(from) = from {
            self.addresses.remove(&(from, id.cloned(), node.clone()));
        }
        if let Some(to) = to.filter(|to| !to.is_empty()) {
            self.addresses.insert((to, id.cloned(), node.clone()));
        }
    }

    fn put_instance(
        &mut self,
        name: &Lowercase,
        key: (Lowercase, Lowercase),
        instance: Arc<Instance>,
    ) -> &mut ServiceEntry {
        let entry = self
            .services
            .entry(name.clone())
            .or_insert_with(|| ServiceEntry {
                name: instance.service.record.service.clone(),
                instances: Instances::default(),
                keys: Vec::new(),
                index: self.last_removal,
            });
        let instances = Arc::make_mut(&mut entry.instances);
        match entry.keys.binary_search(&key) {
            Ok(position) => instances[position] = instance,
            Err(position) => {
                entry.keys.insert(position, key);
                instances.insert(position, instance);
            }
        }
        entry
    }

    fn remove_instance(&mut self, name: &Lowercase, key: &(Lowercase, Lowercase), cause: Cause) {
        if let Some(entry) = self.services.get_mut(name)
            && let Ok(position) = entry.keys.binary_search(key)
        {
            entry.keys.remove(position);
            Arc::make_mut(&mut entry.instances).remove(position);
            entry.index.record_change(cause);
            if entry.keys.is_empty() {
                self.last_removal.record_change(cause);
                self.last_removal.raise_to(entry.index);
                self.services.remove(name);
            }
        }
    }
}

/// Inserts a value or, for `None`, removes the key. Returns the previous value.
pub fn insert_or_remove<K: Ord + Clone, V>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    value: Option<V>,
) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}
