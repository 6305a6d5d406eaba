//! One region's nodes, services and checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    catalog::{Instance, Instances, Tick, Topic},
    keys::Folded,
    model::{Check, Node, Service},
};

/// A node with all that is registered on it.
#[derive(Debug, Default)]
pub struct NodeEntry {
    pub(super) node: Option<Arc<Node>>,
    pub(super) services: BTreeMap<Folded, Arc<Service>>,
    /// With the status that counts here.
    pub(super) checks: BTreeMap<Folded, Arc<Check>>,
    /// As the log has them, where that differs.
    pub(super) logged: BTreeMap<Folded, Arc<Check>>,
    pub(super) tick: Tick,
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
    pub fn logged(&self, id: &str) -> Option<&Arc<Check>> {
        let id = id.to_lowercase();
        self.logged
            .get(id.as_str())
            .or_else(|| self.checks.get(id.as_str()))
    }

    /// Its index.
    pub fn tick(&self) -> Tick {
        self.tick
    }

    fn is_empty(&self) -> bool {
        self.node.is_none() && self.services.is_empty() && self.checks.is_empty()
    }

    /// The checks that count for an instance: the node's own, then the instance's.
    fn checks_of(&self, service: &Service) -> Vec<Arc<Check>> {
        let of_node = self.checks.values().filter(|check| check.is_of_node());
        let id = &service.record.id;
        let own = self.checks.values().filter(|check| {
            !check.is_of_node() && check.record.service_id.eq_ignore_ascii_case(id)
        });
        of_node.chain(own).cloned().collect()
    }
}

/// A service of a region.
#[derive(Debug)]
pub struct ServiceEntry {
    name: String,
    places: Vec<(Folded, Folded)>,
    instances: Instances,
    tick: Tick,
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
    pub fn tick(&self) -> Tick {
        self.tick
    }
}

/// The records of one region.
#[derive(Debug, Default)]
pub struct RegionIndex {
    pub(super) nodes: BTreeMap<Folded, NodeEntry>,
    services: BTreeMap<Folded, ServiceEntry>,
    /// Who is at which address: the node's name last, before it the instance's id, none for the node
    /// itself.
    addresses: BTreeSet<(String, Option<Folded>, Folded)>,
    /// Nodes whose instances are due to be made anew.
    dirty: BTreeMap<Folded, Dirty>,
    pub(super) nodes_tick: Tick,
    pub(super) services_tick: Tick,
    pub(super) checks_tick: Tick,
    pub(super) sessions_tick: Tick,
    pub(super) coordinates_tick: Tick,
    pub(super) coordinates: BTreeMap<Folded, Arc<serde_json::Value>>,
    /// When a service last lost its last instance.
    extinct: Tick,
}

/// What of a node is due.
#[derive(Debug, Default)]
struct Dirty {
    whole: bool,
    services: BTreeSet<Folded>,
    /// Services that lost an instance: name and id.
    gone: Vec<(Folded, Folded)>,
    /// Seen here: no revision tells of it.
    here: bool,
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
        let (id, node) = self.at(address).next()?;
        self.nodes.get(node)?.node().filter(|_| id.is_none())
    }

    /// All nodes that have this address.
    pub fn nodes_at(&self, address: &str) -> impl Iterator<Item = &NodeEntry> {
        let nodes = self.at(address).take_while(|(id, _)| id.is_none());
        nodes.filter_map(|(_, node)| self.nodes.get(node))
    }

    /// The first service instance that has this address as its own.
    pub fn service_at(&self, address: &str) -> Option<&Arc<Service>> {
        let mut services = self.at(address).filter_map(|(id, node)| {
            let entry = self.nodes.get(node)?;
            entry.node()?;
            entry.services.get(id.as_ref()?)
        });
        services.next()
    }

    fn at(&self, address: &str) -> impl Iterator<Item = (&Option<Folded>, &Folded)> {
        let first = (address.to_owned(), None, Folded::new(""));
        let all = self.addresses.range(first..);
        let here = all.take_while(move |(one, ..)| one == address);
        here.map(|(_, id, node)| (id, node))
    }

    /// A node, or an instance of it, has moved from one address to another.
    pub(super) fn moved(
        &mut self,
        node: &Folded,
        id: Option<&Folded>,
        from: Option<&str>,
        to: Option<&str>,
    ) {
        if from == to {
            return;
        }
        let place = |address: &str| (address.to_owned(), id.cloned(), node.clone());
        if let Some(from) = from {
            self.addresses.remove(&place(from));
        }
        if let Some(to) = to.filter(|to| !to.is_empty()) {
            self.addresses.insert(place(to));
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
        own.unwrap_or(self.extinct).get()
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
    pub(super) fn touch_node(&mut self, node: &Folded) {
        self.dirty.entry(node.clone()).or_default().whole = true;
    }

    /// One service instance of a node changed.
    pub(super) fn touch_service(&mut self, node: &Folded, id: &Folded) {
        self.dirty
            .entry(node.clone())
            .or_default()
            .services
            .insert(id.clone());
    }

    /// A node's service instance is gone, or has another name.
    pub(super) fn gone(&mut self, node: &Folded, name: &str, id: &Folded) {
        let gone = (Folded::new(name), id.clone());
        self.dirty.entry(node.clone()).or_default().gone.push(gone);
    }

    /// What is due for this node has no revision.
    pub(super) fn seen_here(&mut self, node: &Folded) {
        self.dirty.entry(node.clone()).or_default().here = true;
    }

    /// No index is below this.
    pub(super) fn raise(&mut self, floor: u64) {
        let tables = [
            &mut self.nodes_tick,
            &mut self.services_tick,
            &mut self.checks_tick,
            &mut self.sessions_tick,
            &mut self.coordinates_tick,
            &mut self.extinct,
        ];
        let nodes = self.nodes.values_mut().map(|node| &mut node.tick);
        let services = self.services.values_mut().map(|service| &mut service.tick);
        tables
            .into_iter()
            .chain(nodes)
            .chain(services)
            .for_each(|tick| tick.at_least(Tick::at(floor)));
    }

    /// Makes anew what is due.
    pub(super) fn settle(&mut self, region: &Folded, at: u64, touched: &mut Vec<Topic>) {
        for (node, dirty) in std::mem::take(&mut self.dirty) {
            let Dirty {
                whole,
                mut services,
                gone,
                here,
            } = dirty;
            for (name, id) in gone {
                self.remove(&name, &(node.clone(), id), at, region, touched);
            }
            if let Some(entry) = self.nodes.get_mut(&node) {
                tick(&mut entry.tick, here, at);
                touched.push(Topic::Node(region.clone(), node.clone()));
                if whole {
                    services.extend(entry.services.keys().cloned());
                }
            }
            for id in services {
                self.remake(&node, &id, here, at, region, touched);
            }
            if let Some(gone) = self.nodes.get(&node).filter(|entry| entry.is_empty()) {
                // Who waits on it is told the table's index from now on, which may not be lower.
                self.nodes_tick.at_least(gone.tick);
                self.nodes.remove(&node);
            }
        }
    }

    fn remake(
        &mut self,
        node: &Folded,
        id: &Folded,
        here: bool,
        at: u64,
        region: &Folded,
        touched: &mut Vec<Topic>,
    ) {
        let Some(entry) = self.nodes.get(node) else {
            return;
        };
        let Some(service) = entry.services.get(id) else {
            return;
        };
        let name = Folded::new(&service.record.service);
        let place = (node.clone(), id.clone());
        let Some(of) = &entry.node else {
            return self.remove(&name, &place, at, region, touched);
        };
        let checks = entry.checks_of(service);
        let instance = Arc::new(Instance::new(Arc::clone(of), Arc::clone(service), checks));
        let entry = self
            .services
            .entry(name.clone())
            .or_insert_with(|| ServiceEntry {
                name: instance.service().record.service.clone(),
                places: Vec::new(),
                instances: Instances::default(),
                tick: self.extinct,
            });
        let instances = Arc::make_mut(&mut entry.instances);
        match entry.places.binary_search(&place) {
            Ok(slot) => instances[slot] = instance,
            Err(slot) => {
                entry.places.insert(slot, place);
                instances.insert(slot, instance);
            }
        }
        tick(&mut entry.tick, here, at);
        touched.push(Topic::Service(region.clone(), name));
    }

    fn remove(
        &mut self,
        name: &Folded,
        place: &(Folded, Folded),
        at: u64,
        region: &Folded,
        touched: &mut Vec<Topic>,
    ) {
        let Some(entry) = self.services.get_mut(name) else {
            return;
        };
        let Ok(slot) = entry.places.binary_search(place) else {
            return;
        };
        entry.places.remove(slot);
        Arc::make_mut(&mut entry.instances).remove(slot);
        entry.tick.changed_at(at);
        if entry.places.is_empty() {
            let last = entry.tick;
            self.services.remove(name);
            if last.get() > self.extinct.get() {
                self.extinct = last;
            }
        }
        touched.push(Topic::Service(region.clone(), name.clone()));
    }
}

fn tick(tick: &mut Tick, here: bool, at: u64) {
    if here {
        tick.changed_here(at);
    } else {
        tick.changed_at(at);
    }
}
