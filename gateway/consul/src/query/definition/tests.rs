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
fn error_after(change: impl FnOnce(&mut Definition)) -> String {
    let mut definition = named();
    change(&mut definition);
    match definition.validate() {
        Ok(_) => panic!("accepted: {definition:?}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn invalid_definitions_get_consuls_errors() {
    assert!(named().validate().is_ok());
    assert_eq!(error_after(|q| q.name.clear()), "Must be bound to a session");
    assert_eq!(
        error_after(|q| q.service.service.clear()),
        "Must provide a Service name to query"
    );
    assert_eq!(
        error_after(|q| q.service.failover.nearest_n = -1),
        "Bad NearestN '-1', must be >= 0"
    );
    assert!(error_after(|q| q.dns.ttl = "10".to_owned()).starts_with("Bad DNS TTL '10'"));
    assert!(error_after(|q| q.dns.ttl = "-1s".to_owned()).contains("must be >=0"));
    assert!(error_after(|q| q.token = HIDDEN.to_owned()).contains("<hidden>"));
    assert!(error_after(|q| q.template.kind = "other".to_owned()).contains("Bad Template.Type"));
    assert!(
        error_after(|q| q.service.node_meta = Some([("a b".to_owned(), String::new())].into()))
            .contains("invalid characters")
    );
    assert!(
        error_after(|q| {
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
    assert!(definition.validate().is_ok());
}

#[test]
fn json_has_consuls_fields() {
    let json = serde_json::to_value(named()).expect("it serializes");
    assert_eq!(
        json,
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
