//! The index of prepared queries. [`crate::lookup`] executes them.

mod definition;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use crate::{
    keys::{self, Lowercase},
    model::{Indexes, is_uuid},
};
pub use definition::{Definition, Failover, ServiceQuery};

/// Longest name that a template is rendered for. A template can repeat the name many times.
const TEMPLATE_NAME_BYTES_MAX: usize = 512;

/// A stored query.
#[derive(Clone, Debug, serde::Serialize)]
pub struct PreparedQuery {
    /// The definition as it was written.
    #[serde(flatten)]
    pub definition: Definition,
    /// Its revisions.
    #[serde(flatten)]
    pub indexes: Indexes,
}

/// A query whose template, if any, is filled in.
#[derive(Clone, Debug)]
pub struct ResolvedQuery {
    /// The stored query.
    pub prepared: Arc<PreparedQuery>,
    rendered: Option<ServiceQuery>,
}

impl ResolvedQuery {
    /// Returns the token that the query runs with instead of its caller's.
    pub fn token(&self) -> Option<&str> {
        Some(self.prepared.definition.token.as_str()).filter(|token| !token.is_empty())
    }
    /// Returns what to look up.
    pub fn service(&self) -> &ServiceQuery {
        self.rendered
            .as_ref()
            .unwrap_or(&self.prepared.definition.service)
    }
}

/// Why a name refers to no query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// Nothing matches.
    #[error("Query not found")]
    NotFound,
    // Consul's own wording, including "resolved up".
    /// It is the id of a template.
    #[error("prepared query templates can only be resolved up by name, not by ID")]
    TemplateById,
    /// It is empty.
    #[error("must provide a query ID or name")]
    EmptyName,
}

/// The queries of each datacenter, and the global ones.
#[derive(Debug, Default)]
pub struct Queries {
    global: QuerySet,
    by_region: BTreeMap<Lowercase, QuerySet>,
}

impl Queries {
    /// Returns the queries of a datacenter, or for `None` the global ones.
    pub fn of(&self, scope: Option<&str>) -> Option<&QuerySet> {
        scope.map_or(Some(&self.global), |region| self.by_region.get(region))
    }

    pub(crate) fn of_mut(&mut self, scope: Option<&Lowercase>) -> &mut QuerySet {
        scope.map_or(&mut self.global, |region| {
            self.by_region.entry(region.clone()).or_default()
        })
    }

    /// Returns the sets that a datacenter sees: its own, then the global one.
    pub fn visible_in(&self, region: &str) -> impl Iterator<Item = &QuerySet> + Clone {
        self.by_region.get(region).into_iter().chain([&self.global])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.global.by_id.is_empty() && self.by_region.is_empty()
    }

    /// Returns the keys of the queries that are bound to a session.
    pub fn keys_for_session(&self, session: &str) -> Vec<Vec<u8>> {
        let regional = self
            .by_region
            .iter()
            .map(|(region, set)| (Some(region.as_str()), set));
        let keys = regional
            .chain([(None, &self.global)])
            .flat_map(|(scope, set)| {
                set.ids_for_session(session)
                    .into_iter()
                    .map(move |id| keys::query(scope, &id))
            });
        keys.collect()
    }

    /// Finds the query that a datacenter sees under an id or a name.
    pub fn resolve(&self, region: &str, id_or_name: &str) -> Result<ResolvedQuery, ResolveError> {
        resolve(self.visible_in(region), id_or_name, |_| true)
    }

    /// Finds the query that answers in place of the service `name`, for a protocol that has no queries of its own.
    pub fn replacing(&self, region: &str, name: &str) -> Option<ResolvedQuery> {
        // The author's rights were checked for one spelling of the name.
        let may_replace = |query: &Definition| {
            let has_name =
                query.name == name || query.is_template() && name.starts_with(&query.name);
            has_name && !query.is_consul_only
        };
        resolve(self.visible_in(region), name, may_replace).ok()
    }
}

/// Finds a query by id, by name, or by the longest template prefix, in this order. Earlier sets win a tie.
fn resolve<'a>(
    sets: impl Iterator<Item = &'a QuerySet> + Clone,
    id_or_name: &str,
    accepts: impl Fn(&Definition) -> bool,
) -> Result<ResolvedQuery, ResolveError> {
    if id_or_name.is_empty() {
        return Err(ResolveError::EmptyName);
    }
    let lower = id_or_name.to_lowercase();
    let is_accepted = |found: &&Arc<PreparedQuery>| accepts(&found.definition);
    let by_id = if is_uuid(&lower) {
        sets.clone()
            .find_map(|set| set.by_id.get(&lower))
            .filter(is_accepted)
    } else {
        None
    };
    if by_id.is_some_and(|found| found.definition.is_template()) {
        return Err(ResolveError::TemplateById);
    }
    let templates = sets
        .clone()
        .filter_map(|set| set.templates_for(&lower).find(is_accepted));
    let found = by_id
        .or_else(|| {
            sets.clone()
                .find_map(|set| set.by_name.get(&lower)?.first().filter(is_accepted))
        })
        .or_else(|| templates.min_by_key(|found| std::cmp::Reverse(found.definition.name.len())));
    let prepared = Arc::clone(found.ok_or(ResolveError::NotFound)?);
    if prepared.definition.is_template() && id_or_name.len() > TEMPLATE_NAME_BYTES_MAX {
        return Err(ResolveError::NotFound);
    }
    let rendered = prepared
        .definition
        .render(id_or_name)
        .map_err(|_| ResolveError::NotFound)?;
    Ok(ResolvedQuery { prepared, rendered })
}

/// The queries of one scope.
#[derive(Clone, Debug, Default)]
pub struct QuerySet {
    by_id: BTreeMap<String, Arc<PreparedQuery>>,
    /// By lowercase name, oldest first. The catch-all template has the empty name.
    /// Only a direct write to etcd can give two queries the same name.
    by_name: HashMap<String, Vec<Arc<PreparedQuery>>>,
    by_session: BTreeMap<String, BTreeSet<String>>,
    /// The number of templates with each name length. A lookup tries only prefixes of these lengths.
    template_lengths: BTreeMap<usize, usize>,
}

impl QuerySet {
    /// Adds or replaces a query. If several queries have the same name, the oldest owns it.
    pub(crate) fn insert(&mut self, definition: Definition, indexes: Indexes) {
        let id = definition.id.clone();
        self.remove(&id);
        let prepared = Arc::new(PreparedQuery {
            definition,
            indexes,
        });
        let Definition { name, session, .. } = &prepared.definition;
        let name = name.to_lowercase();
        if prepared.definition.is_template() {
            *self.template_lengths.entry(name.len()).or_default() += 1;
        }
        if prepared.definition.is_template() || !name.is_empty() {
            let named = self.by_name.entry(name).or_default();
            let position = named.partition_point(|other| {
                (other.indexes.create, &other.definition.id) < (indexes.create, &id)
            });
            named.insert(position, Arc::clone(&prepared));
        }
        if !session.is_empty() {
            let ids = self.by_session.entry(session.to_lowercase()).or_default();
            ids.insert(id.clone());
        }
        self.by_id.insert(id, prepared);
    }

    pub(crate) fn remove(&mut self, id: &str) {
        let id = id.to_lowercase();
        let Some(removed) = self.by_id.remove(&id) else {
            return;
        };
        let Definition { name, session, .. } = &removed.definition;
        let name = name.to_lowercase();
        if removed.definition.is_template()
            && let Some(count) = self.template_lengths.get_mut(&name.len())
        {
            *count -= 1;
            if *count == 0 {
                self.template_lengths.remove(&name.len());
            }
        }
        if let Some(named) = self.by_name.get_mut(&name) {
            named.retain(|other| !Arc::ptr_eq(other, &removed));
            if named.is_empty() {
                self.by_name.remove(&name);
            }
        }
        let session = session.to_lowercase();
        if let Some(ids) = self.by_session.get_mut(&session) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_session.remove(&session);
            }
        }
    }

    /// Returns the queries, ordered by id.
    pub fn all(&self) -> impl Iterator<Item = &Arc<PreparedQuery>> {
        self.by_id.values()
    }

    /// Finds a query by its id.
    pub fn by_id(&self, id: &str) -> Option<&Arc<PreparedQuery>> {
        self.by_id.get(&id.to_lowercase())
    }

    /// Finds the query or template with exactly this name.
    pub fn by_name(&self, name: &str) -> Option<&Arc<PreparedQuery>> {
        self.by_name.get(&name.to_lowercase())?.first()
    }

    /// Returns the ids of the queries that are bound to a session.
    pub(crate) fn ids_for_session(&self, session: &str) -> Vec<String> {
        let ids = self.by_session.get(&session.to_lowercase());
        ids.into_iter().flatten().cloned().collect()
    }

    /// Returns the templates that match a lowercase name, the longest first.
    fn templates_for<'a>(&'a self, lower: &str) -> impl Iterator<Item = &'a Arc<PreparedQuery>> {
        let lengths = self.template_lengths.range(..=lower.len()).rev();
        lengths
            .filter_map(|(length, _)| lower.get(..*length))
            .filter_map(|prefix| {
                let found = self.by_name.get(prefix)?.first()?;
                found.definition.is_template().then_some(found)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::definition::TemplateOptions;
    use super::*;

    fn query(id: u32, name: &str, template: bool) -> Definition {
        Definition {
            id: uuid(id),
            name: name.to_owned(),
            template: TemplateOptions {
                kind: if template { "name_prefix_match" } else { "" }.to_owned(),
                ..TemplateOptions::default()
            },
            service: ServiceQuery {
                service: if template { "${name.suffix}" } else { "fixed" }.to_owned(),
                ..ServiceQuery::default()
            },
            ..Definition::default()
        }
    }

    fn uuid(id: u32) -> String {
        format!("{id:08x}-0000-4000-8000-00000000000a")
    }

    impl QuerySet {
        fn resolve(&self, name: &str) -> Result<ResolvedQuery, ResolveError> {
            resolve([self].into_iter(), name, |_| true)
        }
    }

    fn queries() -> QuerySet {
        let mut queries = QuerySet::default();
        for (id, name, template) in [
            (1, "Static", false),
            (2, "", true),
            (3, "geo-", true),
            (4, "geo-db-", true),
            (5, "", false),
        ] {
            queries.insert(query(id, name, template), Indexes::default());
        }
        queries
    }

    #[track_caller]
    fn found(queries: &QuerySet, name: &str) -> (String, String) {
        let resolved = queries.resolve(name).expect(name);
        (
            resolved.prepared.definition.id.clone(),
            resolved.service().service.clone(),
        )
    }

    #[test]
    fn exact_name_takes_precedence_over_prefixes_ignoring_case() {
        let queries = queries();
        assert_eq!(found(&queries, "sTATIC"), (uuid(1), "fixed".to_owned()));
        assert_eq!(found(&queries, "static2"), (uuid(2), "static2".to_owned()));
        assert_eq!(found(&queries, "geo-x"), (uuid(3), "x".to_owned()));
        assert_eq!(found(&queries, "geo-db-x"), (uuid(4), "x".to_owned()));
        assert_eq!(found(&queries, "geo-db-"), (uuid(4), String::new()));
        assert_eq!(found(&queries, "geo-db"), (uuid(3), "db".to_owned()));
        assert_eq!(found(&queries, "ünï"), (uuid(2), "ünï".to_owned()));
    }

    #[test]
    fn ids_are_found_and_templates_are_not_found_by_id() {
        let queries = queries();
        assert_eq!(
            found(&queries, &uuid(5).to_uppercase()),
            (uuid(5), "fixed".to_owned())
        );
        assert_eq!(
            queries.resolve(&uuid(3)).unwrap_err(),
            ResolveError::TemplateById
        );
        assert_eq!(queries.resolve("").unwrap_err(), ResolveError::EmptyName);
        // An unknown id is treated as a name, which the catch-all template matches.
        assert_eq!(found(&queries, &uuid(9)).0, uuid(2));
    }

    #[test]
    fn shared_name_belongs_to_the_oldest_remaining_query() {
        let mut queries = QuerySet::default();
        // A snapshot is loaded in the order of ids, not of creation.
        for (id, create) in [(1, 30), (2, 10), (3, 20)] {
            let modify = create;
            queries.insert(query(id, "web", false), Indexes { create, modify });
        }
        for id in [2, 3, 1] {
            assert_eq!(found(&queries, "web").0, uuid(id));
            queries.remove(&uuid(id));
        }
        assert!(queries.by_name("web").is_none());
    }

    #[test]
    fn removed_and_renamed_queries_no_longer_resolve() {
        let mut queries = queries();
        queries.remove(&uuid(2));
        assert_eq!(
            queries.resolve("nothing").unwrap_err(),
            ResolveError::NotFound
        );
        queries.insert(query(1, "renamed", false), Indexes::default());
        assert_eq!(
            queries.resolve("static").unwrap_err(),
            ResolveError::NotFound
        );
        assert_eq!(found(&queries, "renamed").0, uuid(1));
        queries.remove(&uuid(4));
        assert_eq!(found(&queries, "geo-db-x").0, uuid(3));
        assert_eq!(queries.all().count(), 3);
    }
}
