//! Templates: what is put in, what is refused.

use proptest::prelude::*;

use super::*;
use crate::query::definition::{Failover, TemplateRule};

fn definition(name: &str, service: &str, tags: &[&str]) -> Definition {
    Definition {
        name: name.to_owned(),
        template: TemplateRule {
            kind: NAME_PREFIX_MATCH.to_owned(),
            regexp: "^geo-db-(.*?)-([^\\-]+?)$".to_owned(),
            remove_empty_tags: true,
        },
        service: ServiceQuery {
            service: service.to_owned(),
            tags: Some(tags.iter().map(|tag| (*tag).to_owned()).collect()),
            ..ServiceQuery::default()
        },
        ..Definition::default()
    }
}

fn rendered(definition: &Definition, full: &str) -> Rendered {
    let template = Template::new(definition).expect("it compiles");
    let prefix = &definition.name;
    template.render(&definition.service, Names { full, prefix })
}

#[test]
fn names_and_groups_are_filled_in() {
    let query = definition(
        "geo-db",
        "mysql-${match(1)}",
        &["${match(2)}", "${match(9)}", "x"],
    );
    let found = rendered(&query, "geo-db-customer-primary");
    assert_eq!(found.service, "mysql-customer");
    assert_eq!(found.tags, Some(vec!["primary".to_owned(), "x".to_owned()]));
    let other = rendered(&query, "geo-db");
    assert_eq!(other.service, "mysql-");
}

#[test]
fn every_text_of_the_service_is_a_template() {
    let mut query = definition(
        "p-",
        "${name.suffix}",
        &["${name.full}", "${ name.prefix }"],
    );
    query.service.near = "${name.suffix}-node".to_owned();
    query.service.ignore_check_ids = Some(vec!["c-${name.suffix}".to_owned()]);
    query.service.node_meta =
        Some([("${name.full}".to_owned(), "${name.suffix}".to_owned())].into());
    query.service.failover = Failover {
        nearest_n: 1,
        datacenters: Some(vec!["dc-${name.suffix}".to_owned()]),
        targets: None,
    };
    let found = rendered(&query, "p-web");
    assert_eq!(found.service, "web");
    assert_eq!(found.tags, Some(vec!["p-web".to_owned(), "p-".to_owned()]));
    assert_eq!(found.near, "web-node");
    assert_eq!(found.ignore_check_ids, Some(vec!["c-web".to_owned()]));
    assert_eq!(
        found.node_meta,
        Some([("${name.full}".to_owned(), "web".to_owned())].into())
    );
    assert_eq!(found.failover.datacenters, Some(vec!["dc-web".to_owned()]));
    assert_eq!(found.failover.nearest_n, 1);
}

#[test]
fn suffix_is_case_sensitive() {
    let query = definition("Geo-", "${name.suffix}", &[]);
    assert_eq!(rendered(&query, "Geo-db").service, "db");
    assert_eq!(rendered(&query, "geo-db").service, "geo-db");
}

#[test]
fn two_dollars_make_a_literal_and_other_hil_is_refused() {
    let query = definition("p", "a$${name.full}-$5", &[]);
    assert_eq!(rendered(&query, "pq").service, "a${name.full}-$5");
    for text in [
        "${1+1}",
        "${name.other}",
        "${match(x)}",
        "${match(-1)}",
        "${",
        "${name.full",
        "${}",
        "${match(1) + 1}",
    ] {
        let error = Template::new(&definition("p", text, &[])).expect_err(text);
        assert!(error.to_string().contains("Service.Service"), "{error}");
    }
}

#[test]
fn a_bad_expression_is_refused() {
    let mut query = definition("p", "x", &[]);
    query.template.regexp = "(".to_owned();
    assert!(matches!(
        Template::new(&query),
        Err(TemplateError::Regexp(_))
    ));
}

proptest! {
    #[test]
    fn what_compiles_renders_and_literals_stay(text in ".{0,40}", full in ".{0,40}") {
        if let Ok(template) = Template::new(&definition("p", &text, &[])) {
            let plain = definition("p", &text, &[]).service;
            let found = template.render(&plain, Names { full: &full, prefix: "p" });
            if !text.contains("${") {
                prop_assert_eq!(found.service, text);
            }
        }
    }
}
