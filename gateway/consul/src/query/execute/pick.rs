//! Which instances of one region a query wants.
//!
//! Invariant: what is chosen are places in the catalog's own list, so that nothing is copied that is not
//! answered. Health goes first, then node meta, service meta and tags, as Consul has it.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::{Catalog, HealthFilter, Instance, Instances},
    model::{Status, StringMap},
    query::definition::ServiceQuery,
};

/// All instances of a service in a region, and the index of what was looked at.
pub(super) fn candidates(
    catalog: &Catalog,
    region: &str,
    service: &str,
    connect: bool,
) -> (Instances, u64) {
    if connect {
        return catalog.connect_instances(region, service);
    }
    match catalog.instances(region, service) {
        Some(found) => found,
        None => (
            Instances::default(),
            catalog.read(|index| {
                let region = index.region(region);
                region.map_or(1, |region| region.service_index(service))
            }),
        ),
    }
}

/// The places of those that are wanted.
pub(super) fn wanted(candidates: &[Arc<Instance>], query: &ServiceQuery) -> Vec<u32> {
    let healthy = match query.only_passing {
        true => HealthFilter::Passing,
        false => HealthFilter::NotCritical,
    };
    let ignored = query.ignore_check_ids.as_deref().unwrap_or_default();
    let tags = query.tags.as_deref().unwrap_or_default();
    let has = |instance: &Arc<Instance>| {
        let worst = match ignored {
            [] => instance.worst(),
            ignored => worst_but(instance, ignored),
        };
        healthy.accepts(worst)
            && has_meta(&instance.node().record.meta, query.node_meta.as_ref())
            && has_meta(&instance.service().record.meta, query.service_meta.as_ref())
            && has_tags(
                instance
                    .service()
                    .record
                    .tags
                    .as_deref()
                    .unwrap_or_default(),
                tags,
            )
    };
    let places = candidates.iter().zip(0u32..);
    places
        .filter(|(instance, _)| has(instance))
        .map(|(_, place)| place)
        .collect()
}

/// The worst status among the checks that count.
fn worst_but(instance: &Instance, ignored: &[String]) -> Status {
    let counted = instance
        .checks()
        .iter()
        .filter(|check| !ignored.contains(&check.record.check_id));
    let worst = counted.map(|check| check.record.status).max();
    worst.unwrap_or(Status::Passing)
}

fn has_meta(meta: &StringMap, wanted: Option<&BTreeMap<String, String>>) -> bool {
    wanted
        .into_iter()
        .flatten()
        .all(|(key, value)| meta.get(key) == Some(value))
}

/// All tags are there, and none that is asked for with `!`; case does not matter.
pub(crate) fn has_tags(tags: &[String], wanted: &[String]) -> bool {
    let has = |tag: &str| tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    wanted.iter().all(|wanted| match wanted.strip_prefix('!') {
        Some(unwanted) => !has(unwanted),
        None => has(wanted),
    })
}

/// Draws the first `count` at random from all; the rest is in any order.
pub(crate) fn shuffle<T>(places: &mut [T], count: usize) {
    let len = places.len();
    for at in 0..count.min(len.saturating_sub(1)) {
        places.swap(at, fastrand::usize(at..len));
    }
}
