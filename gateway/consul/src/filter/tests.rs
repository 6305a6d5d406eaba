//! Operators, precedence, errors and random input.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{schema::HEALTH, *};

fn service() -> Value {
    json!({
        "Node": {"Node": "n1", "Address": "10.0.0.1", "Meta": {"rack": "r 7", "a.b": "dotted"}},
        "Service": {"ID": "web-1", "Service": "web", "Port": 8080, "Tags": ["v1", "prod"], "Meta": {},
                    "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": true},
        "Checks": [{"CheckID": "serfHealth", "Status": "passing"}, {"CheckID": "ttl", "Status": "warning"}],
    })
}

#[track_caller]
fn matches(expression: &str) -> bool {
    match Filter::new(expression, &HEALTH) {
        Ok(filter) => filter.matches(&service()),
        Err(error) => panic!("{expression}: {error}"),
    }
}

#[test]
fn all_documented_operators_are_supported() {
    for (expression, expected) in [
        ("Service.Service == web", true),
        ("Service.Service==\"web\"", true),
        ("Service.Service != `web`", false),
        ("Service.Port == 8080", true),
        ("Service.Port != 8080", false),
        ("prod in Service.Tags", true),
        ("\"prod\" in Service.Tags", true),
        ("prod not in Service.Tags", false),
        ("Service.Tags contains v1", true),
        ("Service.Tags not contains v1", false),
        ("Service.Meta is empty", true),
        ("Service.Meta is not empty", false),
        ("rack in Node.Meta", true),
        ("Node.Meta.rack == \"r 7\"", true),
        ("Node.Meta[\"a.b\"] == dotted", true),
        ("Node.Meta[`a.b`] != dotted", false),
        ("Node.Meta.none == \"\"", false),
        ("Node.Meta.none != x", true),
        ("Node.Meta.none is empty", true),
        ("Service.ID matches `^web-[0-9]+$`", true),
        ("Service.ID not matches \"^db\"", true),
        ("\"eb-\" in Service.ID", true),
        ("Service.EnableTagOverride == true", true),
        ("Service.Connect.Native == true", false),
        ("Service.Kind == \"\"", true),
        ("Node.Address == 10.0.0.1", true),
        ("Checks.Status == warning", true),
        ("Checks.Status == critical", false),
        ("Checks is not empty", true),
    ] {
        assert_eq!(matches(expression), expected, "{expression}");
    }
}

#[test]
fn operators_have_the_usual_precedence() {
    for (expression, expected) in [
        (
            "Service.Port == 1 and Service.Port == 2 or Service.Service == web",
            true,
        ),
        (
            "Service.Service == web or Service.Port == 1 and Service.Port == 2",
            true,
        ),
        (
            "(Service.Service == web or Service.Port == 1) and Service.Port == 2",
            false,
        ),
        ("not Service.Port == 1 and not (Service.Port == 2)", true),
        ("not not Service.Service == web", true),
        ("not Service.Port == 1 AND Service.Service == web", true),
    ] {
        assert_eq!(matches(expression), expected, "{expression}");
    }
}

#[test]
fn syntax_errors_report_their_column() {
    for (expression, column) in [
        ("", "column 1"),
        ("Service.Port ==", "column 16"),
        ("Service.Port = 1", "column 14"),
        ("(Service.Port == 1", "column 19"),
        ("Service.Port == 1 Service.ID == x", "column 19"),
        ("Service.ID == \"abc", "column 15"),
        ("Service.ID is full", "column 15"),
    ] {
        let error = Filter::new(expression, &HEALTH).expect_err(expression);
        assert!(error.status == 400, "{expression}: {error}");
        assert!(error.to_string().contains(column), "{expression}: {error}");
    }
}

#[test]
fn errors_name_the_invalid_field_or_operator() {
    for (expression, problem) in [
        ("Foo == 1", "Selector \"Foo\" is not valid"),
        (
            "Service.Tags.x == 1",
            "Selector \"Service.Tags.x\" is not valid",
        ),
        ("Service.Port == web", "\"web\" is not an integer"),
        (
            "Service.Tags == web",
            "Invalid match operator \"Equal\" for selector \"Service.Tags\"",
        ),
        ("Service.Port is empty", "Invalid match operator"),
        ("Service.ID matches \"(\"", "regular expression"),
    ] {
        let error = Filter::new(expression, &HEALTH).expect_err(expression);
        assert!(error.status == 500, "{expression}: {error}");
        assert!(error.to_string().contains(problem), "{expression}: {error}");
    }
}

#[test]
fn depth_is_bounded() {
    let deep = format!("{}Node.Node == x{}", "(".repeat(5000), ")".repeat(5000));
    assert!(Filter::new(&deep, &HEALTH).is_err());
    let nots = format!("{}Node.Node == x", "not ".repeat(5000));
    assert!(Filter::new(&nots, &HEALTH).is_err());
}

proptest! {
    #[test]
    fn random_text_never_panics(text in ".{0,60}") {
        let _ = Filter::new(&text, &HEALTH);
    }

    #[test]
    fn random_tokens_never_panic(
        words in proptest::collection::vec(
            prop_oneof![
                Just("("), Just(")"), Just("not"), Just("and"), Just("or"), Just("in"), Just("is"),
                Just("empty"), Just("=="), Just("!="), Just("matches"), Just("contains"), Just("\"v\""),
                Just("Node.Node"), Just("Service.Tags"), Just("Node.Meta[\"k\"]"), Just("."), Just("["),
            ],
            0..14,
        )
    ) {
        if let Ok(filter) = Filter::new(&words.join(" "), &HEALTH) {
            filter.matches(&service());
            filter.matches(&Value::Null);
        }
    }
}
