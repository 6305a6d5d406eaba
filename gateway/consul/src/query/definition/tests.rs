//! What a definition is refused for.

use super::*;

fn named() -> Definition {
    Definition {
        name: "q".to_owned(),
        service: ServiceQuery {
            service: "web".to_owned(),
            ..ServiceQuery::default()
        },
        ..Definition::default()
    }
}

#[track_caller]
fn refused(change: impl FnOnce(&mut Definition)) -> String {
    let mut definition = named();
    change(&mut definition);
    match definition.check() {
        Ok(_) => panic!("accepted: {definition:?}"),
        Err(refused) => refused.to_string(),
    }
}

#[test]
fn what_consul_refuses_is_refused_with_its_texts() {
    assert!(named().check().is_ok());
    assert_eq!(refused(|q| q.name.clear()), "Must be bound to a session");
    assert_eq!(
        refused(|q| q.service.service.clear()),
        "Must provide a Service name to query"
    );
    assert_eq!(
        refused(|q| q.service.failover.nearest_n = -1),
        "Bad NearestN '-1', must be >= 0"
    );
    assert!(refused(|q| q.dns.ttl = "10".to_owned()).starts_with("Bad DNS TTL '10'"));
    assert!(refused(|q| q.dns.ttl = "-1s".to_owned()).contains("must be >=0"));
    assert!(refused(|q| q.token = HIDDEN.to_owned()).contains("<hidden>"));
    assert!(refused(|q| q.template.kind = "other".to_owned()).contains("Bad Template.Type"));
    assert!(
        refused(|q| q.service.node_meta = Some([("a b".to_owned(), String::new())].into()))
            .contains("invalid characters")
    );
    assert!(
        refused(|q| {
            q.service.failover.nearest_n = 1;
            q.service.failover.targets = Some(vec![Target::default()]);
        })
        .contains("Targets cannot be populated")
    );
}

#[test]
fn a_template_with_no_name_is_a_catch_all() {
    let mut definition = named();
    definition.name.clear();
    definition.template.kind = "name_prefix_match".to_owned();
    assert!(definition.check().is_ok());
}

#[test]
fn it_is_shown_with_consuls_fields() {
    let shown = serde_json::to_value(named()).expect("it serializes");
    assert_eq!(
        shown,
        serde_json::json!({
            "ID": "", "Name": "q", "Session": "", "Token": "",
            "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": false},
            "Service": {"Service": "web", "Failover": {"NearestN": 0, "Datacenters": null},
                "OnlyPassing": false, "IgnoreCheckIDs": null, "Near": "", "Tags": null,
                "NodeMeta": null, "ServiceMeta": null, "Connect": false},
            "DNS": {"TTL": ""},
        })
    );
}
