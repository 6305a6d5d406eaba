//! How a name finds a query.

use super::*;
use crate::query::definition::{ServiceQuery, TemplateRule};

fn query(id: u32, name: &str, template: bool) -> Arc<Prepared> {
    let definition = Definition {
        id: uuid(id),
        name: name.to_owned(),
        template: TemplateRule {
            kind: if template { "name_prefix_match" } else { "" }.to_owned(),
            ..TemplateRule::default()
        },
        service: ServiceQuery {
            service: if template { "${name.suffix}" } else { "fixed" }.to_owned(),
            ..ServiceQuery::default()
        },
        ..Definition::default()
    };
    Arc::new(Prepared::new(definition, Indexes::default()).expect("it compiles"))
}

fn uuid(id: u32) -> String {
    format!("{id:08x}-0000-4000-8000-00000000000a")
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
        queries.insert(query(id, name, template));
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
fn exact_names_go_before_the_longest_prefix_and_case_does_not_matter() {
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
    // No such id: the catch-all takes it for a name.
    assert_eq!(found(&queries, &uuid(9)).0, uuid(2));
}

#[test]
fn removed_and_renamed_queries_no_longer_resolve() {
    let mut queries = queries();
    queries.remove(&uuid(2));
    assert_eq!(
        queries.resolve("nothing").unwrap_err(),
        ResolveError::NotFound
    );
    queries.insert(query(1, "renamed", false));
    assert_eq!(
        queries.resolve("static").unwrap_err(),
        ResolveError::NotFound
    );
    assert_eq!(found(&queries, "renamed").0, uuid(1));
    queries.remove(&uuid(4));
    assert_eq!(found(&queries, "geo-db-x").0, uuid(3));
    assert_eq!(queries.all().count(), 3);
}
