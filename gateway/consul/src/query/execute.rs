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
pub struct Ask<'a> {
    /// The region whose point of view is taken: the gateway's own unless `dc` names another.
    pub region: &'a str,
    /// The gateway's own region.
    pub here: &'a str,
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
pub enum Policy {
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
pub enum Why {
    /// It has no such instance.
    Empty,
    /// Its state is older than the bound, so it was skipped.
    Skipped(Duration),
    /// Its state is older than the bound, and it was served.
    Stale(Duration),
}

/// A region that was looked at and is worth telling of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passed {
    /// The region.
    pub region: Arc<str>,
    /// What became of it.
    pub why: Why,
}

/// What a query answers.
#[derive(Clone, Debug)]
pub struct Executed {
    /// The instances, in order.
    pub instances: Vec<Arc<Instance>>,
    /// The region they are of; of several regions' the first.
    pub region: Arc<str>,
    /// Other regions that were looked at.
    pub failovers: usize,
    /// The index of all that was looked at: what a watcher waits to be passed.
    pub index: u64,
    /// Regions whose state is older than the bound, and what became of them.
    pub passed: Vec<Passed>,
    /// Whether the answer depends on who asks (`_ip`).
    pub by_source: bool,
}

/// One run.
struct Run<'a> {
    catalog: &'a Catalog,
    regions: &'a Regions,
    service: &'a ServiceQuery,
    ask: Ask<'a>,
    executed: Executed,
}

/// Runs a query.
pub fn execute(catalog: &Catalog, regions: &Regions, query: &Resolved, ask: Ask<'_>) -> Executed {
    let run = Run {
        catalog,
        regions,
        service: query.service(),
        ask,
        executed: Executed {
            instances: Vec::new(),
            region: ask.region.into(),
            failovers: 0,
            index: query.prepared.indexes.modify.max(1),
            passed: Vec::new(),
            by_source: false,
        },
    };
    let beyond = query.prepared.definition.meridian;
    run.go(beyond.skip_local, beyond.merge)
}

/// The services that a query may answer of, and of which regions: what a watcher waits for.
pub fn concerns(regions: &Regions, query: &Resolved, from: &str) -> Vec<Arc<str>> {
    let mut concerned: Vec<Arc<str>> = vec![from.into()];
    concerned.extend(targets(regions, &query.service().failover, from));
    concerned
}

impl Run<'_> {
    fn go(mut self, skip_local: bool, merge: bool) -> Executed {
        let mut last = Vec::new();
        if !skip_local {
            self.consider(self.ask.region.into(), &mut last);
        }
        if self.executed.instances.is_empty() || merge {
            self.elsewhere(merge, &mut last);
        }
        for (region, age) in last {
            if self.executed.instances.is_empty() || merge {
                self.look_although(&region, age);
            } else {
                self.pass(region, Why::Skipped(age));
            }
        }
        if self.ask.limit > 0 {
            self.executed.instances.truncate(self.ask.limit);
        }
        self.executed
    }

    /// Looks at the regions that the query names beyond the first.
    fn elsewhere(&mut self, merge: bool, last: &mut Vec<(Arc<str>, Duration)>) {
        for region in targets(self.regions, &self.service.failover, self.ask.region) {
            if !self.executed.instances.is_empty() && !merge {
                return;
            }
            self.executed.failovers += 1;
            self.consider(region, last);
        }
    }

    /// Looks at a region, at one whose state is too old as the policy has it.
    fn consider(&mut self, region: Arc<str>, last: &mut Vec<(Arc<str>, Duration)>) {
        let Some(age) = self.regions.too_old(&region) else {
            return self.look(&region);
        };
        match self.regions.policy() {
            Policy::Serve => self.look_although(&region, age),
            Policy::Skip => self.pass(region, Why::Skipped(age)),
            Policy::Last => last.push((region, age)),
        }
    }

    fn pass(&mut self, region: Arc<str>, why: Why) {
        self.executed.passed.push(Passed { region, why });
    }

    fn look_although(&mut self, region: &Arc<str>, age: Duration) {
        let before = self.executed.instances.len();
        self.look(region);
        let why = match self.executed.instances.len() > before {
            true => Why::Stale(age),
            false => Why::Empty,
        };
        self.pass(Arc::clone(region), why);
    }

    /// Takes what a region has.
    fn look(&mut self, region: &Arc<str>) {
        let connect = self.service.connect || self.ask.connect;
        let (candidates, index) =
            pick::candidates(self.catalog, region, &self.service.service, connect);
        self.executed.index = self.executed.index.max(index);
        let mut wanted = pick::wanted(&candidates, self.service);
        // Instances of other regions are in no order: distances mean something within a region alone.
        let near = (**region == *self.ask.region)
            .then(|| self.near(region))
            .flatten();
        let shuffled = match (&near, self.ask.limit) {
            (None, limit) if limit > 0 => limit.min(wanted.len()),
            (Some(_), _) | (None, _) => wanted.len(),
        };
        pick::shuffle(&mut wanted, shuffled);
        if near.is_none() {
            wanted.truncate(shuffled);
        }
        let mut instances: Vec<Arc<Instance>> = wanted
            .into_iter()
            .map(|at| Arc::clone(&candidates[at as usize]))
            .collect();
        if let Some(near) = near {
            near.sort(self.catalog, &mut instances);
        }
        if self.executed.instances.is_empty() && !instances.is_empty() {
            self.executed.region = Arc::clone(region);
        }
        self.executed.instances.append(&mut instances);
    }

    /// The node that the answer is to be near to.
    fn near(&mut self, region: &str) -> Option<Near> {
        let asked = self.ask.near.filter(|near| !near.is_empty());
        let asked = asked.unwrap_or(&self.service.near);
        match asked {
            "" => None,
            // Distances are of a region's own nodes: another region's agent is near to none of them.
            "_agent" => (region == self.ask.here).then(|| Near::new(region, self.ask.agent)),
            "_ip" => {
                self.executed.by_source = true;
                let node = self
                    .catalog
                    .read(|index| nearness::node_at(index.region(region)?, self.ask.source?));
                if node.is_none() {
                    tracing::debug!(source = ?self.ask.source, "no node has the address that a query is to be near to");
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
    let order = regions.from(from);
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
