//! Instance selection, ordering, failover and stale regions.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::testing::{Fixture, TestInstance, web};

const OPTIONS: QueryOptions<'_> = QueryOptions {
    region: "us",
    agent: None,
    near: "",
    source: None,
    limit: 0,
    connect: false,
};

fn nodes(result: &QueryResult) -> Vec<&str> {
    let names = result.instances.iter();
    names
        .map(|instance| instance.node.record.node.as_str())
        .collect()
}

fn node_set(result: &QueryResult) -> BTreeSet<&str> {
    nodes(result).into_iter().collect()
}

fn run(fixture: &Fixture, query: &ResolvedQuery, options: QueryOptions<'_>) -> QueryResult {
    execute(
        &fixture.catalog,
        &fixture.regions,
        &|_| true,
        query,
        options,
    )
}

#[test]
fn instances_are_filtered_by_health_tags_and_meta() {
    let fixture = Fixture::new();
    for (node, tags, status) in [
        ("n1", &["v1", "Prod"][..], "passing"),
        ("n2", &["v2"], "warning"),
        ("n3", &["v1"], "critical"),
    ] {
        let address = "10.0.0.1";
        fixture.register(TestInstance {
            tags,
            status,
            ..web("us", node, address)
        });
    }
    for (service, expected) in [
        (json!({}), &["n1", "n2"][..]),
        (json!({"OnlyPassing": true}), &["n1"]),
        (
            json!({"IgnoreCheckIDs": ["check-web-n3"]}),
            &["n1", "n2", "n3"],
        ),
        (
            json!({"OnlyPassing": true, "IgnoreCheckIDs": ["check-web-n2"]}),
            &["n1", "n2"],
        ),
        (json!({"Tags": ["V1"]}), &["n1"]),
        (json!({"Tags": ["!prod"]}), &["n2"]),
        (json!({"Tags": ["v1", "prod"]}), &["n1"]),
        (json!({"NodeMeta": {"rack": "n2"}}), &["n2"]),
        (json!({"ServiceMeta": {"version": "v1"}}), &["n1"]),
        (json!({"Service": "WEB"}), &["n1", "n2"]),
        (json!({"Service": "none"}), &[]),
    ] {
        let mut query = json!({"Service": "web"});
        query
            .as_object_mut()
            .expect("an object")
            .extend(service.as_object().expect("an object").clone());
        let found = run(&fixture, &fixture.query(query.clone()), OPTIONS);
        assert_eq!(
            node_set(&found),
            expected.iter().copied().collect(),
            "{query}"
        );
    }
}

#[test]
fn the_answer_is_shuffled_and_limited() {
    let fixture = Fixture::new();
    let names: Vec<String> = (0..6).map(|n| format!("n{n}")).collect();
    for name in &names {
        fixture.register(web("us", name, "10.0.0.1"));
    }
    let query = fixture.query(json!({"Service": "web"}));
    let limited = QueryOptions {
        limit: 2,
        ..OPTIONS
    };
    let seen: BTreeSet<String> = (0..2000)
        .map(|_| nodes(&run(&fixture, &query, limited)).join(","))
        .collect();
    assert_eq!(seen.len(), 30, "every ordered pair is drawn: {seen:?}");
    assert_eq!(run(&fixture, &query, OPTIONS).instances.len(), 6);
}

#[test]
fn failover_tries_nearest_then_listed_regions() {
    let fixture = Fixture::new();
    fixture.register(web("ap", "ap1", "10.2.0.1"));
    let failover = |failover: serde_json::Value| json!({"Service": "web", "Failover": failover});
    for (given, region, failovers) in [
        (json!({"NearestN": 2}), "ap", 2),
        (json!({"NearestN": 1}), "us", 1),
        (json!({"NearestN": 1, "Datacenters": ["ap"]}), "ap", 2),
        (json!({"Datacenters": ["us", "none", "AP", "eu"]}), "ap", 1),
        (
            json!({"Targets": [{"Peer": "p"}, {"Datacenter": "ap"}]}),
            "ap",
            1,
        ),
        (json!({}), "us", 0),
    ] {
        let found = run(&fixture, &fixture.query(failover(given.clone())), OPTIONS);
        assert_eq!(
            (&*found.region, found.failovers),
            (region, failovers),
            "{given}"
        );
    }
    // A local instance prevents the failover.
    fixture.register(web("us", "us1", "10.0.0.1"));
    let found = run(
        &fixture,
        &fixture.query(failover(json!({"NearestN": 2}))),
        OPTIONS,
    );
    assert_eq!(
        (&*found.region, found.failovers, nodes(&found)),
        ("us", 0, vec!["us1"])
    );
}

#[test]
fn failover_order_is_that_of_the_requested_region() {
    let fixture = Fixture::new();
    for (region, node) in [("us", "us1"), ("ap", "ap1")] {
        fixture.register(web(region, node, "10.0.0.1"));
    }
    let query = fixture.query(json!({"Service": "web", "Failover": {"NearestN": 1}}));
    let found = run(
        &fixture,
        &query,
        QueryOptions {
            region: "eu",
            ..OPTIONS
        },
    );
    assert_eq!((&*found.region, found.failovers), ("us", 1));
}

#[test]
fn stale_regions_follow_the_policy() {
    let age = Duration::from_secs(100);
    for (policy, alone, expected, expect_skipped) in [
        (StalePolicy::Last, false, "ap", true),
        (StalePolicy::Last, true, "eu", false),
        (StalePolicy::Skip, false, "ap", true),
        (StalePolicy::Skip, true, "us", true),
        (StalePolicy::Serve, false, "eu", false),
    ] {
        let fixture = Fixture::with(policy);
        fixture.register(web("eu", "eu1", "10.1.0.1"));
        if !alone {
            fixture.register(web("ap", "ap1", "10.2.0.1"));
        }
        fixture.silence("eu", age);
        let query = fixture.query(json!({"Service": "web", "Failover": {"NearestN": 2}}));
        let found = run(&fixture, &query, OPTIONS);
        assert_eq!(&*found.region, expected, "{policy:?} {alone}");
        let [(region, outcome)] = &found.stale_regions[..] else {
            panic!("{policy:?} {alone}: {:?}", found.stale_regions);
        };
        let skipped = matches!(*outcome, StaleOutcome::Skipped(since) if since >= age);
        assert_eq!(
            (&**region, skipped),
            ("eu", expect_skipped),
            "{policy:?} {alone}"
        );
    }
}

#[test]
fn stale_policy_applies_to_the_requested_region() {
    let eu = QueryOptions {
        region: "eu",
        ..OPTIONS
    };
    for (policy, failover, expected, skipped) in [
        (StalePolicy::Skip, 0, None, true),
        (StalePolicy::Serve, 0, Some("eu"), false),
        (StalePolicy::Last, 0, Some("eu"), false),
        (StalePolicy::Last, 1, Some("us"), true),
    ] {
        let fixture = Fixture::with(policy);
        fixture.register(web("eu", "eu1", "10.1.0.1"));
        fixture.register(web("us", "us1", "10.0.0.1"));
        fixture.silence("eu", Duration::from_secs(600));
        let query = json!({"Service": "web", "Failover": {"NearestN": failover}});
        let found = run(&fixture, &fixture.query(query), eu);
        let answered = found.instances.first().map(|_| &*found.region);
        assert_eq!(answered, expected, "{policy:?} {failover}");
        let was_skipped = matches!(found.stale_regions[..], [(_, StaleOutcome::Skipped(_))]);
        assert_eq!(
            was_skipped, skipped,
            "{policy:?} {failover}: {:?}",
            found.stale_regions
        );
        assert_eq!(found.stale_regions.len(), 1);
    }
}

#[test]
fn near_sorts_by_distance_with_the_origin_first() {
    let fixture = Fixture::new();
    for (node, at) in [("n1", 0.010), ("n2", 0.001), ("n3", 0.005)] {
        fixture.register(web("us", node, &format!("10.0.0.{}", &node[1..])));
        let coordinate = json!({"Coord": {"Vec": [at, 0.0], "Height": 0.0, "Adjustment": 0.0}});
        fixture.put(crate::keys::coordinate("us", node), &coordinate);
    }
    fixture.register(web("us", "n4", "10.0.0.4"));
    let query = fixture.query(json!({"Service": "web", "Near": "n1"}));
    assert_eq!(
        nodes(&run(&fixture, &query, OPTIONS)),
        ["n1", "n3", "n2", "n4"]
    );
    let near = |near, source| QueryOptions {
        near,
        source,
        ..OPTIONS
    };
    assert_eq!(
        nodes(&run(&fixture, &query, near("n2", None))),
        ["n2", "n3", "n1", "n4"]
    );
    let by_ip = run(&fixture, &query, near("_ip", "10.0.0.3".parse().ok()));
    assert_eq!(nodes(&by_ip)[0], "n3");
    // The origin comes first even without a coordinate.
    assert_eq!(nodes(&run(&fixture, &query, near("n4", None)))[0], "n4");
    let agent = QueryOptions {
        agent: Some("n2"),
        ..near("_agent", None)
    };
    assert_eq!(
        nodes(&run(&fixture, &query, agent)),
        ["n2", "n3", "n1", "n4"]
    );
    let limited = QueryOptions {
        limit: 1,
        ..near("n3", None)
    };
    assert_eq!(nodes(&run(&fixture, &query, limited)), ["n3"]);
}

#[test]
fn merge_and_skip_local_extensions_work() {
    let fixture = Fixture::new();
    for (region, node) in [("us", "us1"), ("eu", "eu1"), ("ap", "ap1")] {
        fixture.register(web(region, node, "10.0.0.1"));
    }
    let service = json!({"Service": "web", "Failover": {"NearestN": 2}});
    fixture.named_query("merged", service.clone(), json!({"Merge": true}));
    let merged = run(&fixture, &fixture.resolve("merged"), OPTIONS);
    assert_eq!(nodes(&merged), ["us1", "eu1", "ap1"]);
    assert_eq!(&*merged.region, "us");
    fixture.named_query("else", service.clone(), json!({"SkipLocal": true}));
    let elsewhere = run(&fixture, &fixture.resolve("else"), OPTIONS);
    assert_eq!((nodes(&elsewhere), &*elsewhere.region), (vec!["eu1"], "eu"));
    fixture.named_query("both", service, json!({"SkipLocal": true, "Merge": true}));
    assert_eq!(
        nodes(&run(&fixture, &fixture.resolve("both"), OPTIONS)),
        ["eu1", "ap1"]
    );
}

#[test]
fn index_ignores_unrelated_services() {
    let fixture = Fixture::new();
    fixture.register(web("us", "us1", "10.0.0.1"));
    let query = fixture.query(json!({"Service": "web", "Failover": {"NearestN": 1}}));
    let before = run(&fixture, &query, OPTIONS).index;
    fixture.register(TestInstance {
        service: "other",
        ..web("us", "us2", "10.0.0.2")
    });
    assert_eq!(run(&fixture, &query, OPTIONS).index, before);
    fixture.register(web("us", "us3", "10.0.0.3"));
    assert!(run(&fixture, &query, OPTIONS).index > before);
}

#[test]
fn connect_endpoints_are_proxies_and_native_instances() {
    let fixture = Fixture::new();
    fixture.register(web("us", "n1", "10.0.0.1"));
    fixture.put(
        crate::keys::service("us", "n1", "web-proxy"),
        &json!({"Node": "n1", "ID": "web-proxy", "Service": "web-proxy", "Kind": "connect-proxy",
                "Proxy": {"DestinationServiceName": "web"}}),
    );
    let query = fixture.query(json!({"Service": "web"}));
    let connect = QueryOptions {
        connect: true,
        ..OPTIONS
    };
    let found = run(&fixture, &query, connect);
    let ids: Vec<&str> = found
        .instances
        .iter()
        .map(|instance| instance.service.record.id.as_str())
        .collect();
    assert_eq!(ids, ["web-proxy"]);
}
