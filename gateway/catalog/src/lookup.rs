//! Executes prepared queries, for both HTTP and DNS.
//!
//! A lookup reads only the local catalog, so it never waits for another region.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use serde::Deserialize;

use crate::{
    catalog::{Catalog, Instance, RegionIndex},
    keys::Lowercase,
    model::{Coordinate, Service, Status, StringMap, or_default},
    query::{Failover, ResolvedQuery, ServiceQuery},
    regions::{Regions, StalePolicy},
};

/// After sorting by distance, an instance on the `near` node itself is moved to the front. As in Consul, only
/// this many results are searched for it.
const ORIGIN_SEARCH_MAX: usize = 10;

/// The parameters of one execution.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueryOptions<'a> {
    /// The region to try first.
    pub region: &'a str,
    /// The node that `_agent` resolves to, if it is in that region.
    pub agent: Option<&'a str>,
    /// Overrides the query's `Near` unless empty.
    pub near: &'a str,
    /// The address that `_ip` resolves to.
    pub source: Option<IpAddr>,
    /// Zero means no limit.
    pub limit: usize,
    /// Looks up the service's Connect endpoints.
    pub connect: bool,
}

/// The result of one execution.
#[derive(Clone, Debug, Default)]
pub struct QueryResult {
    /// The healthy instances, in their final order.
    pub instances: Vec<Arc<Instance>>,
    /// The region of the first instance.
    pub region: Arc<str>,
    /// How many other regions were tried.
    pub failovers: usize,
    /// The highest index of what was read.
    pub index: u64,
    /// Whether the caller's permissions have hidden an instance.
    pub is_filtered: bool,
    /// The stale regions that were considered.
    pub stale_regions: Vec<(Arc<str>, StaleOutcome)>,
}

/// How a lookup treated a stale region. The duration is the age of the region's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleOutcome {
    /// It has no instance.
    Empty,
    /// Its instances were not used.
    Skipped(Duration),
    /// Its instances are in the result.
    Served(Duration),
}

/// Tries the query's regions in order, until one has healthy instances that the caller `may_read`.
pub fn execute(
    catalog: &Catalog,
    regions: &Regions,
    may_read: &dyn Fn(&Service) -> bool,
    query: &ResolvedQuery,
    options: QueryOptions<'_>,
) -> QueryResult {
    let extensions = query.prepared.definition.meridian;
    let mut result = QueryResult {
        region: options.region.into(),
        index: query.prepared.indexes.modify.max(1),
        ..QueryResult::default()
    };
    let needs_more = |result: &QueryResult| extensions.merge || result.instances.is_empty();
    let collect = |result: &mut QueryResult, region: Arc<str>, stale_age: Option<Duration>| {
        let is_visible = |instance: &Instance| {
            let is_visible = may_read(&instance.service);
            result.is_filtered |= !is_visible;
            is_visible
        };
        let (instances, index) = select(catalog, &region, query.service(), options, is_visible);
        if let Some(age) = stale_age {
            let outcome = if instances.is_empty() {
                StaleOutcome::Empty
            } else {
                StaleOutcome::Served(age)
            };
            result.stale_regions.push((Arc::clone(&region), outcome));
        }
        if result.instances.is_empty() && !instances.is_empty() {
            result.region = region;
        }
        result.index = result.index.max(index);
        result.instances.extend(instances);
    };
    let mut candidates =
        candidate_regions(regions, query, options.region).skip(extensions.skip_local.into());
    let mut deferred = Vec::new();
    while needs_more(&result)
        && let Some(region) = candidates.next()
    {
        result.failovers += usize::from(*region != *options.region);
        match regions.stale_age(&region) {
            Some(age) if regions.policy() != StalePolicy::Serve => deferred.push((region, age)),
            age => collect(&mut result, region, age),
        }
    }
    for (region, age) in deferred {
        if regions.policy() == StalePolicy::Last && needs_more(&result) {
            collect(&mut result, region, Some(age))
        } else {
            result
                .stale_regions
                .push((region, StaleOutcome::Skipped(age)))
        }
    }
    if options.limit > 0 {
        result.instances.truncate(options.limit);
    }
    result
}

/// Returns `first` and then the query's failover regions, which are computed only if needed.
pub fn candidate_regions(
    regions: &Regions,
    query: &ResolvedQuery,
    first: &str,
) -> impl Iterator<Item = Arc<str>> {
    let others = std::iter::once_with(|| {
        failover_regions(&regions.nearest_to(first), &query.service().failover)
    });
    std::iter::once(first.into()).chain(others.flatten())
}

fn failover_regions(nearest: &[Arc<str>], failover: &Failover) -> Vec<Arc<str>> {
    let mut regions: Vec<_> = nearest
        .iter()
        .take(failover.nearest_n.max(0) as usize)
        .cloned()
        .collect();
    let targets = failover
        .targets
        .iter()
        .flatten()
        .filter(|target| target.peer.is_empty());
    for name in failover
        .datacenters
        .iter()
        .flatten()
        .chain(targets.map(|target| &target.datacenter))
    {
        let known = nearest
            .iter()
            .find(|region| region.eq_ignore_ascii_case(name));
        regions.extend(known.filter(|region| !regions.contains(region)).cloned());
    }
    regions
}

/// Returns a region's matching instances in their final order, and the Consul index of the result.
fn select(
    catalog: &Catalog,
    region: &str,
    query: &ServiceQuery,
    options: QueryOptions<'_>,
    mut is_visible: impl FnMut(&Instance) -> bool,
) -> (Vec<Arc<Instance>>, u64) {
    let (all, index) = catalog.read(|index| {
        if query.connect || options.connect {
            index.region(region).connect_instances(&query.service)
        } else {
            index.region(region).instances(&query.service)
        }
    });
    let origin = match or_default(options.near, &query.near) {
        // Coordinates are comparable only within a region.
        near if near.is_empty() || region != options.region => None,
        "_agent" => options.agent.map(str::to_owned),
        "_ip" => catalog.read(|index| {
            Some(
                index
                    .region(region)
                    .node_at(&options.source?.to_string())?
                    .record
                    .node
                    .clone(),
            )
        }),
        node => Some(node.to_owned()),
    };
    let mut selected: Vec<_> = all
        .iter()
        .filter(|instance| matches(instance, query) && is_visible(instance))
        .collect();
    let count = if origin.is_none() && options.limit > 0 {
        options.limit
    } else {
        usize::MAX
    };
    shuffle(&mut selected, count);
    if let Some(origin) = origin {
        sort_by_distance(catalog, region, &origin, &mut selected, |instance| {
            &instance.node.record.node
        });
    }
    (selected.into_iter().take(count).cloned().collect(), index)
}

fn matches(instance: &Instance, query: &ServiceQuery) -> bool {
    let status = query
        .ignore_check_ids
        .as_ref()
        .map_or(instance.status, |ignored| {
            let checks = instance
                .checks
                .iter()
                .filter(|check| !ignored.contains(&check.record.check_id));
            checks.fold(Status::Passing, |worst, check| {
                worst.max(check.record.status)
            })
        });
    let has_meta = |meta: &StringMap, required: &Option<BTreeMap<String, String>>| {
        required
            .iter()
            .flatten()
            .all(|(key, value)| meta.get(key) == Some(value))
    };
    is_healthy(status, query.only_passing)
        && has_meta(&instance.node.record.meta, &query.node_meta)
        && has_meta(&instance.service.record.meta, &query.service_meta)
        && query
            .tags
            .iter()
            .flatten()
            .all(|tag| match tag.strip_prefix('!') {
                Some(excluded) => !instance.service.has_tag(excluded),
                None => instance.service.has_tag(tag),
            })
}

/// Whether an instance with this status may be returned.
pub fn is_healthy(status: Status, only_passing: bool) -> bool {
    status == Status::Passing || (status == Status::Warning && !only_passing)
}

/// Fills the first `count` positions with a random sample of all items.
pub fn shuffle<T>(items: &mut [T], count: usize) {
    for position in 0..count.min(items.len()) {
        items.swap(position, fastrand::usize(position..items.len()));
    }
}

/// Sorts items by their node's distance from `origin`. Nodes without a coordinate come last, in their old order.
pub fn sort_by_distance<T>(
    catalog: &Catalog,
    region: &str,
    origin: &str,
    items: &mut Vec<T>,
    node: impl Fn(&T) -> &str,
) {
    let distances = catalog.read(|index| {
        let region = index.region(region);
        let from = coordinate(region, origin)?;
        let to = items
            .iter()
            .map(|item| coordinate(region, node(item)).unwrap_or_default());
        Some(to.map(|to| distance(&from, &to)).collect::<Vec<_>>())
    });
    let mut within = items.len();
    if let Some(distances) = distances {
        let mut sorted: Vec<_> = distances.into_iter().zip(items.drain(..)).collect();
        sorted.sort_by(|(distance, _), (other, _)| distance.total_cmp(other));
        items.extend(sorted.into_iter().map(|(_, item)| item));
        within = ORIGIN_SEARCH_MAX;
    }
    let origin = Lowercase::new(origin);
    if let Some(position) = items
        .iter()
        .take(within)
        .position(|item| Lowercase::new(node(item)) == origin)
    {
        items.swap(0, position);
    }
}

fn coordinate(region: &RegionIndex, node: &str) -> Option<Coordinate> {
    Coordinate::deserialize(&region.coordinates.get(&Lowercase::new(node))?["Coord"]).ok()
}

/// The RTT estimate of Consul's network coordinates.
fn distance(from: &Coordinate, to: &Coordinate) -> f64 {
    if from.vec.len() != to.vec.len() {
        return f64::INFINITY;
    }
    let squares: f64 = from
        .vec
        .iter()
        .zip(&to.vec)
        .map(|(a, b)| (a - b).powi(2))
        .sum();
    let raw = squares.sqrt() + from.height + to.height;
    let adjusted = raw + from.adjustment + to.adjustment;
    if adjusted > 0.0 { adjusted } else { raw }
}

#[cfg(test)]
mod tests;
