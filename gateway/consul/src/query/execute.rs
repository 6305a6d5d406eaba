//! Execution: which instances a query answers, of which region.
//!
//! Owns the choice between regions, between instances, and their order. Invariant: nothing is asked of
//! anybody: the catalog and what is known of the regions are read as they are here, so the time it takes
//! does not depend on any region's health. It knows neither HTTP nor DNS, and no token.

mod nearness;
mod pick;

use std::{net::IpAddr, sync::Arc, time::Duration};

use super::{
    definition::{Failover, ServiceQuery},
    index::Resolved,
};
use crate::{
    catalog::{Catalog, Instance},
    rtt::Regions,
};

pub use nearness::Near;
pub(crate) use pick::shuffle;

/// What the caller adds to a query.
#[derive(Clone, Copy, Debug)]
pub struct QueryOptions<'a> {
    /// The region whose point of view is taken: the gateway's own unless `dc` names another.
    pub region: &'a str,
    /// The gateway's own region.
    pub local_region: &'a str,
    /// The node that `_agent` is.
    pub agent: &'a str,
    /// `near=`, before what the query says.
    pub near: Option<&'a str>,
    /// What `_ip` is.
    pub source: Option<IpAddr>,
    /// At most so many; zero for all.
    pub limit: usize,
    /// Connect-capable endpoints, whatever the query says.
    pub connect: bool,
}

/// What is done with a region that has not been heard of for longer than the bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StalePolicy {
    /// It answers only if no fresher one can.
    #[default]
    Last,
    /// It is passed over.
    Skip,
    /// It answers in its turn.
    Serve,
}

/// Why a region was passed over, or that it was served although.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleOutcome {
    /// It has no such instance.
    Empty,
    /// Its state is older than the bound, so it was skipped.
    Skipped(Duration),
    /// Its state is older than the bound, and it was served.
    Served(Duration),
}

/// A region that was looked at and is worth telling of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleRegion {
    /// The region.
    pub region: Arc<str>,
    /// What became of it.
    pub outcome: StaleOutcome,
}

/// What a query answers.
#[derive(Clone, Debug)]
pub struct QueryResult {
    /// The instances, in order.
    pub instances: Vec<Arc<Instance>>,
    /// The region they are of; of several regions' the first.
    pub region: Arc<str>,
    /// Other regions that were looked at.
    pub failovers: usize,
    /// The index of all that was looked at: what a watcher waits to be passed.
    pub index: u64,
    /// Regions whose state is older than the bound, and what became of them.
    pub stale_regions: Vec<StaleRegion>,
    /// Whether the answer depends on who asks (`_ip`).
    pub by_source: bool,
}

/// One run.
struct Execution<'a> {
    catalog: &'a Catalog,
    regions: &'a Regions,
    service: &'a ServiceQuery,
    options: QueryOptions<'a>,
    result: QueryResult,
}

/// Runs a query.
pub fn execute(catalog: &Catalog, regions: &Regions, query: &Resolved, options: QueryOptions<'_>) -> QueryResult {
    let run = Execution {
        catalog,
        regions,
        service: query.service(),
        options,
        result: QueryResult {
            instances: Vec::new(),
            region: options.region.into(),
            failovers: 0,
            index: query.prepared.indexes.modify.max(1),
            stale_regions: Vec::new(),
            by_source: false,
        },
    };
    let extensions = query.prepared.definition.meridian;
    run.run(extensions.skip_local, extensions.merge)
}

/// The services that a query may answer of, and of which regions: what a watcher waits for.
pub fn candidate_regions(regions: &Regions, query: &Resolved, from: &str) -> Vec<Arc<str>> {
    let mut candidates: Vec<Arc<str>> = vec![from.into()];
    candidates.extend(targets(regions, &query.service().failover, from));
    candidates
}

impl Execution<'_> {
    fn run(mut self, skip_local: bool, merge: bool) -> QueryResult {
        let mut deferred = Vec::new();
        if !skip_local {
            self.consider(self.options.region.into(), &mut deferred);
        }
        if self.result.instances.is_empty() || merge {
            self.fail_over(merge, &mut deferred);
        }
        for (region, age) in deferred {
            if self.result.instances.is_empty() || merge {
                self.collect_stale(&region, age);
            } else {
                self.note_stale(region, StaleOutcome::Skipped(age));
            }
        }
        if self.options.limit > 0 {
            self.result.instances.truncate(self.options.limit);
        }
        self.result
    }

    /// Looks at the regions that the query names beyond the first.
    fn fail_over(&mut self, merge: bool, deferred: &mut Vec<(Arc<str>, Duration)>) {
        for region in targets(self.regions, &self.service.failover, self.options.region) {
            if !self.result.instances.is_empty() && !merge {
                return;
            }
            self.result.failovers += 1;
            self.consider(region, deferred);
        }
    }

    /// Looks at a region, at one whose state is too old as the policy has it.
    fn consider(&mut self, region: Arc<str>, deferred: &mut Vec<(Arc<str>, Duration)>) {
        let Some(age) = self.regions.stale_age(&region) else {
            return self.collect(&region);
        };
        match self.regions.policy() {
            StalePolicy::Serve => self.collect_stale(&region, age),
            StalePolicy::Skip => self.note_stale(region, StaleOutcome::Skipped(age)),
            StalePolicy::Last => deferred.push((region, age)),
        }
    }

    fn note_stale(&mut self, region: Arc<str>, outcome: StaleOutcome) {
        self.result.stale_regions.push(StaleRegion { region, outcome });
    }

    fn collect_stale(&mut self, region: &Arc<str>, age: Duration) {
        let before = self.result.instances.len();
        self.collect(region);
        let outcome = match self.result.instances.len() > before {
            true => StaleOutcome::Served(age),
            false => StaleOutcome::Empty,
        };
        self.note_stale(Arc::clone(region), outcome);
    }

    /// Takes what a region has.
    fn collect(&mut self, region: &Arc<str>) {
        let connect = self.service.connect || self.options.connect;
        let (candidates, index) =
            pick::candidates(self.catalog, region, &self.service.service, connect);
        self.result.index = self.result.index.max(index);
        let mut selected = pick::wanted(&candidates, self.service);
        // Instances of other regions are in no order: distances mean something within a region alone.
        let near = (**region == *self.options.region)
            .then(|| self.near(region))
            .flatten();
        let shuffled = match (&near, self.options.limit) {
            (None, limit) if limit > 0 => limit.min(selected.len()),
            (Some(_), _) | (None, _) => selected.len(),
        };
        pick::shuffle(&mut selected, shuffled);
        if near.is_none() {
            selected.truncate(shuffled);
        }
        let mut instances: Vec<Arc<Instance>> = selected
            .into_iter()
            .map(|at| Arc::clone(&candidates[at as usize]))
            .collect();
        if let Some(near) = near {
            near.sort(self.catalog, &mut instances);
        }
        if self.result.instances.is_empty() && !instances.is_empty() {
            self.result.region = Arc::clone(region);
        }
        self.result.instances.append(&mut instances);
    }

    /// The node that the answer is to be near to.
    fn near(&mut self, region: &str) -> Option<Near> {
        let asked = self.options.near.filter(|near| !near.is_empty());
        let asked = asked.unwrap_or(&self.service.near);
        match asked {
            "" => None,
            // Distances are of a region's own nodes: another region's agent is near to none of them.
            "_agent" => (region == self.options.local_region).then(|| Near::new(region, self.options.agent)),
            "_ip" => {
                self.result.by_source = true;
                let node = self
                    .catalog
                    .read(|index| nearness::node_at(index.region(region)?, self.options.source?));
                if node.is_none() {
                    tracing::debug!(source = ?self.options.source, "no node has the address that a query is to be near to");
                }
                node.map(|node| Near::new(region, &node))
            }
            node => Some(Near::new(region, node)),
        }
    }
}

/// The regions that are looked at after the local one, in order.
fn targets(regions: &Regions, failover: &Failover, from: &str) -> Vec<Arc<str>> {
    let Failover {
        nearest_n,
        datacenters,
        targets,
    } = failover;
    let named = datacenters.iter().flatten();
    // There are no cluster peers here, so none is ever reached.
    let targets = targets
        .iter()
        .flatten()
        .filter(|target| target.peer.is_empty());
    let named = named.chain(targets.map(|target| &target.datacenter));
    let nearest = usize::try_from(*nearest_n).unwrap_or(0);
    if nearest == 0 && datacenters.is_none() && failover.targets.is_none() {
        return Vec::new();
    }
    let order = regions.nearest_to(from);
    let mut found: Vec<Arc<str>> = order.iter().take(nearest).cloned().collect();
    for name in named {
        let known = order
            .iter()
            .find(|region| region.eq_ignore_ascii_case(name));
        if let Some(region) = known
            && !found.contains(region)
        {
            found.push(Arc::clone(region));
        }
    }
    found
}

#[cfg(test)]
mod tests;
