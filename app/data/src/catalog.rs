//! Shows the services of all regions, and what prepared queries return. A developer sees some services, and no query.

use std::collections::BTreeMap;

use meridian_catalog::{
    catalog::{CatalogIndex, Instance},
    keys::PREFIX,
    lookup::{self, QueryOptions},
    model::Status,
    store::Store,
};
use meridian_history::protocol::{self, CatalogView, Health, Line};
use meridian_keyspace::KeyRange;
use meridian_runtime::escape;

use crate::{developer::Developer, instances::is_changeable};

/// The limit for the instances in one answer, and for the checks of one instance.
const DETAILS_MAX: usize = 10;

/// The limit for the tags of one instance, and for the entries of its metadata.
const LABELS_MAX: usize = 256;

/// The etcd keys that the operator must be allowed to read.
pub(crate) fn ranges() -> Vec<KeyRange> {
    let range = |kind| KeyRange::prefix(format!("{PREFIX}{kind}/").as_bytes());
    ["service", "node", "check", "query"].map(range).into()
}

/// Returns up to `limit` lines of each kind, and whether there are more.
pub(crate) fn read(
    store: &Store,
    developer: Option<&Developer>,
    view: CatalogView,
    name: &str,
    limit: usize,
) -> (Vec<Line>, bool) {
    let regions = Vec::from_iter(store.known_regions());
    let stale = regions.iter().filter_map(|region| {
        let seconds = store.regions.stale_age(region)?.as_secs();
        let text = format!("The data of {} is at least {seconds} s old.", text(region));
        Some(Line::Note { text })
    });
    let mut kinds: Vec<Vec<Line>> = vec![stale.collect()];
    match view {
        CatalogView::Summary => {
            let prefix = name.to_lowercase();
            kinds.push(services(store, developer, &regions, &prefix, limit + 1));
            if developer.is_none() {
                kinds.push(
                    store
                        .catalog
                        .read(|index| queries(index, &regions, &prefix, limit + 1)),
                );
            }
        }
        CatalogView::Service => {
            let of = |region: &String| {
                store
                    .catalog
                    .read(|index| index.region(region).instances(name).0)
                    .to_vec()
            };
            let mut all: Vec<_> = regions.iter().flat_map(of).collect();
            all.retain(|instance| {
                instance.service.record.service == name && is_visible(developer, instance)
            });
            all.sort_by_key(|instance| std::cmp::Reverse(instance.status));
            kinds.push(
                all.iter()
                    .take(limit + 1)
                    .map(|instance| Line::Instance(describe(store, developer, instance)))
                    .collect(),
            );
        }
        CatalogView::Query => kinds.push(
            regions
                .iter()
                .take(limit + 1)
                .map(|region| answer(store, region, name))
                .collect(),
        ),
    }
    let more = kinds.iter().any(|lines| lines.len() > limit);
    let lines = kinds
        .into_iter()
        .flat_map(|lines| lines.into_iter().take(limit));
    (lines.collect(), more)
}

fn is_visible(developer: Option<&Developer>, instance: &Instance) -> bool {
    developer.is_none_or(|developer| developer.may_see(instance))
}

fn services(
    store: &Store,
    developer: Option<&Developer>,
    regions: &[String],
    prefix: &str,
    limit: usize,
) -> Vec<Line> {
    let mut all = BTreeMap::<String, Vec<_>>::new();
    for region in regions {
        let found: Vec<_> = store.catalog.read(|index| {
            let services = index.region(region).services.iter();
            let selected = services.filter(|(name, _)| name.as_str().starts_with(prefix));
            selected.map(|(_, entry)| entry.instances.clone()).collect()
        });
        // The index ignores the case of a name. To a protocol that does not, `Pay` and `pay` are two services.
        let mut by_name = BTreeMap::<&str, Health>::new();
        let instances = found.iter().flat_map(|instances| instances.iter());
        for instance in instances.filter(|instance| is_visible(developer, instance)) {
            let health = by_name.entry(&instance.service.record.service).or_default();
            match instance.status {
                Status::Passing => health.passing += 1,
                Status::Warning => health.warning += 1,
                Status::Critical => health.critical += 1,
            }
        }
        for (name, health) in by_name.into_iter().take(limit) {
            all.entry(name.to_owned())
                .or_default()
                .push((text(region), health));
        }
    }
    let lines = all.into_iter().map(|(name, regions)| Line::Service {
        name: text(&name),
        regions,
    });
    lines.take(limit).collect()
}

fn queries(index: &CatalogIndex, regions: &[String], prefix: &str, limit: usize) -> Vec<Line> {
    let scopes = regions
        .iter()
        .map(|region| Some(region.as_str()))
        .chain([None]);
    let all = scopes
        .filter_map(|scope| index.queries.of(scope))
        .flat_map(|set| set.all());
    let names = all.map(|query| match &query.definition {
        definition if definition.name.is_empty() && !definition.is_template() => {
            (definition.id.clone(), false)
        }
        definition => (definition.name.to_lowercase(), definition.is_template()),
    });
    let names: BTreeMap<_, _> = names.filter(|(name, _)| name.starts_with(prefix)).collect();
    names
        .into_iter()
        .take(limit)
        .map(|(name, template)| Line::Query {
            name: text(&name),
            template,
        })
        .collect()
}

/// Every gateway has the records and the round-trip times of all regions, so it can compute their answers.
fn answer(store: &Store, region: &str, name: &str) -> Line {
    let query = store
        .catalog
        .read(|index| index.queries.resolve(region, name));
    let error = query.as_ref().err().map(ToString::to_string);
    let options = QueryOptions {
        region,
        ..QueryOptions::default()
    };
    let result = query
        .map(|query| lookup::execute(&store.catalog, &store.regions, &|_| true, &query, options));
    let instances = result.unwrap_or_default().instances;
    Line::Answer {
        region: text(region),
        count: instances.len(),
        instances: instances
            .iter()
            .take(DETAILS_MAX)
            .map(|instance| describe(store, None, instance))
            .collect(),
        error,
    }
}

fn describe(
    store: &Store,
    developer: Option<&Developer>,
    instance: &Instance,
) -> protocol::Instance {
    let service = &instance.service.record;
    let failing = instance
        .checks
        .iter()
        .filter(|check| check.record.status != Status::Passing);
    let announcement = service.announcement.as_deref();
    let tags = instance.service.tags().iter().take(LABELS_MAX);
    let metadata = service.meta.iter().take(LABELS_MAX);
    protocol::Instance {
        region: text(&instance.service.region),
        node: text(&instance.node.record.node),
        id: text(&service.id),
        address: text(&format!("{}:{}", instance.address(), service.port)),
        status: instance.status.as_str().to_owned(),
        failing: failing
            .take(DETAILS_MAX)
            .map(|check| text(&check.record.name))
            .collect(),
        tags: tags.map(|tag| text(tag)).collect(),
        metadata: metadata
            .map(|(name, value)| (text(name), text(value)))
            .collect(),
        weight: match announcement {
            Some(announcement) => announcement.weight,
            None => instance.service.weights().passing as f64,
        },
        offline: announcement.is_some_and(|announcement| announcement.is_disabled),
        changeable: is_changeable(store, instance)
            && developer.is_none_or(|developer| developer.may_change(instance)),
    }
}

/// Clients choose all names.
fn text(name: &str) -> String {
    escape(name.as_bytes())
}
