//! One region's nodes, services and checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    catalog::{Instance, Instances, ChangeIndex, Topic},
    keys::Lowercase,
    model::{Check, Node, Service},
};

/// A node with all that is registered on it.
#[derive(Debug, Default)]
pub struct NodeEntry {
    pub(super) node: Option<Arc<Node>>,
    pub(super) services: BTreeMap<Lowercase, Arc<Service>>,
    /// With the status that counts here.
    pub(super) checks: BTreeMap<Lowercase, Arc<Check>>,
    /// As the log has them, where that differs.
    pub(super) stored: BTreeMap<Lowercase, Arc<Check>>,
    pub(super) tick: ChangeIndex,
}

impl NodeEntry {
    /// The node itself; none while only services or checks of it are there.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.node.as_ref()
    }

    /// Its service instances, by id.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Its service instance of this id.
    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.services.get(id.to_lowercase().as_str())
    }

    /// All checks on it, by id, with the status that counts here.
    pub fn checks(&self) -> impl Iterator<Item = &Arc<Check>> {
        self.checks.values()
    }

    /// A check on it.
    pub fn check(&self, id: &str) -> Option<&Arc<Check>> {
        self.checks.get(id.to_lowercase().as_str())
    }

    /// A check as the log has it, whatever was seen here.
    pub fn stored(&self, id: &str) -> Option<&Arc<Check>> {
        let id = id.to_lowercase();
        self.stored
            .get(id.as_str())
            .or_else(|| self.checks.get(id.as_str()))
    }

    /// Its index.
    pub fn tick(&self) -> ChangeIndex {
        self.tick
    }

    fn is_empty(&self) -> bool {
        self.node.is_none() && self.services.is_empty() && self.checks.is_empty()
    }

    /// The checks that count for an instance: the node's own, then the instance's.
    fn checks_of(&self, service: &Service) -> Vec<Arc<Check>> {
        let of_node = self.checks.values().filter(|check| check.is_node_check());
        let id = &service.record.id;
        let own = self.checks.values().filter(|check| {
            !check.is_node_check() && check.record.service_id.eq_ignore_ascii_case(id)
        });
        of_node.chain(own).cloned().collect()
    }
}

/// A service of a region.
#[derive(Debug)]
pub struct ServiceEntry {
    name: String,
    instance_keys: Vec<(Lowercase, Lowercase)>,
    instances: Instances,
    tick: ChangeIndex,
}

impl ServiceEntry {
    /// Its name as registered.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its instances, in order of node and id.
    pub fn instances(&self) -> &Instances {
        &self.instances
    }

    /// Its index.
    pub fn tick(&self) -> ChangeIndex {
        self.tick
    }
}

/// The records of one region.
#[derive(Debug, Default)]
pub struct RegionIndex {
    pub(super) nodes: BTreeMap<Lowercase, NodeEntry>,
    services: BTreeMap<Lowercase, ServiceEntry>,
    /// Who is at which address: the node's name last, before it the instance's id, none for the node
    /// itself.
    addresses: BTreeSet<(String, Option<Lowercase>, Lowercase)>,
    /// Nodes whose instances are due to be made anew.
    dirty: BTreeMap<Lowercase, Dirty>,
    pub(super) nodes_tick: ChangeIndex,
    pub(super) services_tick: ChangeIndex,
    pub(super) checks_tick: ChangeIndex,
    pub(super) sessions_tick: ChangeIndex,
    pub(super) coordinates_tick: ChangeIndex,
    pub(super) coordinates: BTreeMap<Lowercase, Arc<serde_json::Value>>,
    /// When a service last lost its last instance.
    last_removal: ChangeIndex,
}

/// What of a node is due.
#[derive(Debug, Default)]
struct Dirty {
    all_services: bool,
    services: BTreeSet<Lowercase>,
    /// Services that lost an instance: name and id.
    removed: Vec<(Lowercase, Lowercase)>,
    /// Seen here: no revision tells of it.
    is_local: bool,
}

impl RegionIndex {
    /// A node.
    pub fn node(&self, name: &str) -> Option<&NodeEntry> {
        self.nodes.get(name.to_lowercase().as_str())
    }

    /// All nodes, in order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeEntry> {
        self.nodes.values()
    }

    /// The first node that has this address.
    pub fn node_at(&self, address: &str) -> Option<&Arc<Node>> {
        let (id, node) = self.at_address(address).next()?;
        self.nodes.get(node)?.node().filter(|_| id.is_none())
    }

    /// All nodes that have this address.
    pub fn nodes_at(&self, address: &str) -> impl Iterator<Item = &NodeEntry> {
        let nodes = self.at_address(address).take_while(|(id, _)| id.is_none());
        nodes.filter_map(|(_, node)| self.nodes.get(node))
    }

    /// The first service instance that has this address as its own.
    pub fn service_at(&self, address: &str) -> Option<&Arc<Service>> {
        let mut services = self.at_address(address).filter_map(|(id, node)| {
            let entry = self.nodes.get(node)?;
            entry.node()?;
            entry.services.get(id.as_ref()?)
        });
        services.next()
    }

    fn at_address(&self, address: &str) -> impl Iterator<Item = (&Option<Lowercase>, &Lowercase)> {
        let first = (address.to_owned(), None, Lowercase::new(""));
        let all = self.addresses.range(first..);
        let matching = all.take_while(move |(other, ..)| other == address);
        matching.map(|(_, id, node)| (id, node))
    }

    /// A node, or an instance of it, has moved from one address to another.
    pub(super) fn update_address(
        &mut self,
        node: &Lowercase,
        id: Option<&Lowercase>,
        from: Option<&str>,
        to: Option<&str>,
    ) {
        if from == to {
            return;
        }
        let key = |address: &str| (address.to_owned(), id.cloned(), node.clone());
        if let Some(from) = from {
            self.addresses.remove(&key(from));
        }
        if let Some(to) = to.filter(|to| !to.is_empty()) {
            self.addresses.insert(key(to));
        }
    }

    /// A service that has an instance.
    pub fn service(&self, name: &str) -> Option<&ServiceEntry> {
        self.services.get(name.to_lowercase().as_str())
    }

    /// All services that have an instance, in order.
    pub fn services(&self) -> impl Iterator<Item = &ServiceEntry> {
        self.services.values()
    }

    /// The index of a service: its own, or, of one without instances, when one last lost its last.
    pub fn service_index(&self, name: &str) -> u64 {
        let own = self.service(name).map(|entry| entry.tick);
        own.unwrap_or(self.last_removal).get()
    }

    /// The index of the nodes.
    pub fn nodes_index(&self) -> u64 {
        self.nodes_tick.get()
    }

    /// The index of the services.
    pub fn services_index(&self) -> u64 {
        self.services_tick.get()
    }

    /// The index of the checks.
    pub fn checks_index(&self) -> u64 {
        self.checks_tick.get()
    }

    /// The index of the sessions.
    pub fn sessions_index(&self) -> u64 {
        self.sessions_tick.get()
    }

    /// The index of the coordinates.
    pub fn coordinates_index(&self) -> u64 {
        self.coordinates_tick.get()
    }

    /// The coordinates that were registered, by node.
    pub fn coordinates(&self) -> impl Iterator<Item = (&str, &Arc<serde_json::Value>)> {
        self.coordinates
            .iter()
            .map(|(node, value)| (node.as_str(), value))
    }

    /// The coordinate that was registered of a node.
    pub fn coordinate(&self, node: &str) -> Option<&Arc<serde_json::Value>> {
        self.coordinates.get(node.to_lowercase().as_str())
    }

    /// Something of the whole node changed: all its instances are made anew.
    pub(super) fn touch_node(&mut self, node: &Lowercase) {
        self.dirty.entry(node.clone()).or_default().all_services = true;
    }

    /// One service instance of a node changed.
    pub(super) fn touch_service(&mut self, node: &Lowercase, id: &Lowercase) {
        self.dirty
            .entry(node.clone())
            .or_default()
            .services
            .insert(id.clone());
    }

    /// A node's service instance is gone, or has another name.
    pub(super) fn instance_removed(&mut self, node: &Lowercase, name: &str, id: &Lowercase) {
        let removed = (Lowercase::new(name), id.clone());
        self.dirty.entry(node.clone()).or_default().removed.push(removed);
    }

    /// What is due for this node has no revision.
    pub(super) fn mark_local(&mut self, node: &Lowercase) {
        self.dirty.entry(node.clone()).or_default().is_local = true;
    }

    /// No index is below this.
    pub(super) fn raise(&mut self, floor: u64) {
        let tables = [
            &mut self.nodes_tick,
            &mut self.services_tick,
            &mut self.checks_tick,
            &mut self.sessions_tick,
            &mut self.coordinates_tick,
            &mut self.last_removal,
        ];
        let nodes = self.nodes.values_mut().map(|node| &mut node.tick);
        let services = self.services.values_mut().map(|service| &mut service.tick);
        tables
            .into_iter()
            .chain(nodes)
            .chain(services)
            .for_each(|tick| tick.at_least(ChangeIndex::at(floor)));
    }

    /// Makes anew what is due.
    pub(super) fn flush(&mut self, region: &Lowercase, revision: u64, touched: &mut Vec<Topic>) {
        for (node, dirty) in std::mem::take(&mut self.dirty) {
            let Dirty {
                all_services,
                mut services,
                removed: gone,
                is_local: here,
            } = dirty;
            for (name, id) in gone {
                self.remove_instance(&name, &(node.clone(), id), revision, region, touched);
            }
            if let Some(entry) = self.nodes.get_mut(&node) {
                advance(&mut entry.tick, here, revision);
                touched.push(Topic::Node(region.clone(), node.clone()));
                if all_services {
                    services.extend(entry.services.keys().cloned());
                }
            }
            for id in services {
                self.rebuild_instance(&node, &id, here, revision, region, touched);
            }
            if let Some(empty) = self.nodes.get(&node).filter(|entry| entry.is_empty()) {
                // Who waits on it is told the table's index from now on, which may not be lower.
                self.nodes_tick.at_least(empty.tick);
                self.nodes.remove(&node);
            }
        }
    }

    fn rebuild_instance(
        &mut self,
        node: &Lowercase,
        id: &Lowercase,
        is_local: bool,
        revision: u64,
        region: &Lowercase,
        touched: &mut Vec<Topic>,
    ) {
        let Some(entry) = self.nodes.get(node) else {
            return;
        };
        let Some(service) = entry.services.get(id) else {
            return;
        };
        let name = Lowercase::new(&service.record.service);
        let key = (node.clone(), id.clone());
        let Some(node_record) = &entry.node else {
            return self.remove_instance(&name, &key, revision, region, touched);
        };
        let checks = entry.checks_of(service);
        let instance = Arc::new(Instance::new(Arc::clone(node_record), Arc::clone(service), checks));
        let entry = self
            .services
            .entry(name.clone())
            .or_insert_with(|| ServiceEntry {
                name: instance.service().record.service.clone(),
                instance_keys: Vec::new(),
                instances: Instances::default(),
                tick: self.last_removal,
            });
        let instances = Arc::make_mut(&mut entry.instances);
        match entry.instance_keys.binary_search(&key) {
            Ok(slot) => instances[slot] = instance,
            Err(slot) => {
                entry.instance_keys.insert(slot, key);
                instances.insert(slot, instance);
            }
        }
        advance(&mut entry.tick, is_local, revision);
        touched.push(Topic::Service(region.clone(), name));
    }

    fn remove_instance(
        &mut self,
        name: &Lowercase,
        key: &(Lowercase, Lowercase),
        revision: u64,
        region: &Lowercase,
        touched: &mut Vec<Topic>,
    ) {
        let Some(entry) = self.services.get_mut(name) else {
            return;
        };
        let Ok(slot) = entry.instance_keys.binary_search(key) else {
            return;
        };
        entry.instance_keys.remove(slot);
        Arc::make_mut(&mut entry.instances).remove(slot);
        entry.tick.changed_at(revision);
        if entry.instance_keys.is_empty() {
            let last = entry.tick;
            self.services.remove(name);
            if last.get() > self.last_removal.get() {
                self.last_removal = last;
            }
        }
        touched.push(Topic::Service(region.clone(), name.clone()));
    }
}

fn advance(advance: &mut ChangeIndex, is_local: bool, revision: u64) {
    if is_local {
        advance.changed_locally(revision);
    } else {
        advance.changed_at(revision);
    }
}
