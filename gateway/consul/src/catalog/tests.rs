//! Applies commits to a catalog and checks its contents and indexes.

use serde_json::json;

use super::*;
use crate::{model::Status, testing::Fixture};

impl Fixture {
    fn statuses(&self, service: &str) -> Vec<Status> {
        let (instances, _) = self
            .catalog
            .read(|index| index.region("us").instances(service));
        instances.iter().map(|instance| instance.status).collect()
    }

    fn index(&self, service: &str) -> u64 {
        self.catalog
            .read(|index| index.region("us").instances(service).1)
    }
}

fn web() -> Vec<(Vec<u8>, Option<serde_json::Value>)> {
    vec![
        (
            keys::node("us", "n1"),
            Some(json!({"Node":"n1","Address":"10.0.0.1"})),
        ),
        (
            keys::service("us", "n1", "web-1"),
            Some(json!({"Node":"n1","ID":"web-1","Service":"web","Port":80})),
        ),
        (
            keys::check("us", "n1", "c1"),
            Some(json!({"Node":"n1","CheckID":"c1","ServiceID":"web-1","Status":"passing"})),
        ),
    ]
}

#[test]
fn instance_needs_both_node_and_service() {
    let fixture = Fixture::new();
    let [node, service, check] = web().try_into().expect("three");
    fixture.write(&[service, check]);
    assert!(fixture.statuses("web").is_empty());
    fixture.write(&[node]);
    assert_eq!(fixture.statuses("WEB"), [Status::Passing]);
}

#[test]
fn connect_queries_see_changes_of_nodes_services_and_checks() {
    let fixture = Fixture::new();
    let index = |index: &CatalogIndex| index.region("us").connect_instances("web").1;
    for change in web() {
        let waiter = fixture
            .catalog
            .waiter([Topic::Instances(keys::Lowercase::new("us"))]);
        let revision = fixture.write(&[change]);
        assert_eq!(fixture.catalog.read(index), revision);
        assert!(futures_util::FutureExt::now_or_never(waiter.changed()).is_some());
    }
}

#[test]
fn changing_a_service_leaves_other_indexes_unchanged() {
    let fixture = Fixture::new();
    let first = fixture.write(&web());
    assert_eq!(fixture.index("web"), first);
    let db = json!({"Node":"n1","ID":"db","Service":"db"});
    let second = fixture.write(&[(keys::service("us", "n1", "db"), Some(db))]);
    assert_eq!((fixture.index("web"), fixture.index("db")), (first, second));
    let gone = fixture.write(&[(keys::service("us", "n1", "db"), None)]);
    assert_eq!((fixture.index("web"), fixture.index("db")), (first, gone));
}

#[test]
fn node_check_applies_to_all_instances_on_the_node() {
    let fixture = Fixture::new();
    fixture.write(&web());
    let node = json!({"Node":"n1","CheckID":"alive","Status":"critical"});
    fixture.write(&[(keys::check("us", "n1", "alive"), Some(node))]);
    assert_eq!(fixture.statuses("web"), [Status::Critical]);
    fixture.write(&[(keys::check("us", "n1", "alive"), None)]);
    assert_eq!(fixture.statuses("web"), [Status::Passing]);
}

#[test]
fn changing_the_runner_leaves_indexes_unchanged() {
    let fixture = Fixture::new();
    let before = fixture.write(&web());
    let check =
        json!({"Node":"n1","CheckID":"c1","ServiceID":"web-1","Status":"passing","Runner":"b"});
    fixture.write(&[(keys::check("us", "n1", "c1"), Some(check))]);
    assert_eq!(fixture.index("web"), before);
}

#[test]
fn address_lookup_follows_changes() {
    let fixture = Fixture::new();
    fixture.write(&web());
    let own = json!({"Node":"n1","ID":"web-1","Service":"web","Address":"10.0.0.7"});
    fixture.write(&[(keys::service("us", "n1", "web-1"), Some(own))]);
    let at = |address: &str| {
        fixture.catalog.read(|index| {
            let us = index.region("us");
            let node = us.node_at(address).map(|node| node.record.node.clone());
            let service = us.service_at(address);
            (node, service.map(|service| service.record.id.clone()))
        })
    };
    assert_eq!(at("10.0.0.1"), (Some("n1".into()), None));
    assert_eq!(at("10.0.0.7"), (None, Some("web-1".into())));
    let moved = json!({"Node":"n1","Address":"10.0.0.2"});
    fixture.write(&[
        (keys::node("us", "n1"), Some(moved)),
        (keys::service("us", "n1", "web-1"), None),
    ]);
    assert_eq!(at("10.0.0.1"), (None, None));
    assert_eq!(at("10.0.0.2"), (Some("n1".into()), None));
    assert_eq!(at("10.0.0.7"), (None, None));
}

#[test]
fn renamed_service_disappears_under_its_old_name() {
    let fixture = Fixture::new();
    fixture.write(&web());
    let renamed = json!({"Node":"n1","ID":"web-1","Service":"api"});
    fixture.write(&[(keys::service("us", "n1", "web-1"), Some(renamed))]);
    assert!(fixture.statuses("web").is_empty());
    assert_eq!(fixture.statuses("api"), [Status::Passing]);
}

#[test]
fn local_result_applies_until_the_record_changes() {
    let fixture = Fixture::new();
    let at = fixture.write(&web());
    let result = LocalResult {
        status: Status::Critical,
        output: "refused".into(),
        revision: at,
    };
    fixture
        .catalog
        .update(|index| index.set_local_result("us", "n1", "c1", Some(result)));
    assert_eq!(fixture.statuses("web"), [Status::Critical]);
    let index = fixture.index("web");
    assert!(
        index > at,
        "the index must increase to wake blocking queries"
    );
    let check = json!({"Node":"n1","CheckID":"c1","ServiceID":"web-1","Status":"warning"});
    fixture.write(&[(keys::check("us", "n1", "c1"), Some(check))]);
    assert_eq!(fixture.statuses("web"), [Status::Warning]);
    assert!(fixture.index("web") > index);
}

#[test]
fn local_result_for_an_old_record_is_ignored() {
    let fixture = Fixture::new();
    let at = fixture.write(&web());
    let check =
        json!({"Node":"n1","CheckID":"c1","ServiceID":"web-1","Status":"passing","Output":"up"});
    fixture.write(&[(keys::check("us", "n1", "c1"), Some(check))]);
    let old = LocalResult {
        status: Status::Critical,
        output: "refused".into(),
        revision: at,
    };
    fixture
        .catalog
        .update(|index| index.set_local_result("us", "n1", "c1", Some(old)));
    assert_eq!(fixture.statuses("web"), [Status::Passing]);
}

#[test]
fn rebuild_keeps_local_results_and_never_lowers_an_index() {
    let fixture = Fixture::new();
    let at = fixture.write(&web());
    let result = LocalResult {
        status: Status::Critical,
        output: String::new(),
        revision: at,
    };
    fixture
        .catalog
        .update(|index| index.set_local_result("us", "n1", "c1", Some(result)));
    fixture.write(&[(b"kv/a".to_vec(), Some(json!(1)))]);
    fixture.catalog.rebuild(&fixture.keyspace);
    assert_eq!(fixture.statuses("web"), [Status::Critical]);
    assert!(fixture.index("web") > at);
}

#[test]
fn rebuild_wakes_queries_only_after_the_replica_is_installed() {
    let fixture = Fixture::new();
    let waiter = fixture.catalog.waiter([Topic::Key(b"a".to_vec())]);
    let is_woken = || futures_util::FutureExt::now_or_never(waiter.changed()).is_some();
    fixture.catalog.rebuild(&fixture.keyspace);
    assert!(!is_woken());
    fixture.catalog.on_installed();
    assert!(is_woken());
}

#[test]
fn deleting_a_node_does_not_lower_its_index() {
    let fixture = Fixture::new();
    let at = fixture.write(&web());
    for status in [Status::Critical, Status::Warning] {
        let result = LocalResult {
            status,
            output: String::new(),
            revision: at,
        };
        fixture
            .catalog
            .update(|index| index.set_local_result("us", "n1", "c1", Some(result)));
    }
    let node_index = |index: &CatalogIndex| index.region("us").node_index("n1");
    let before = fixture.catalog.read(node_index);
    let keys = web().into_iter().map(|(key, _)| (key, None));
    fixture.write(&keys.collect::<Vec<_>>());
    assert!(fixture.catalog.read(node_index) > before);
}

#[test]
fn region_is_no_longer_listed_after_its_last_record_is_deleted() {
    let fixture = Fixture::new();
    let listed = || fixture.catalog.read(|index| index.region_names().count());
    fixture.write(&web());
    assert_eq!(listed(), 1);
    let keys = web().into_iter().map(|(key, _)| (key, None));
    let gone = fixture.write(&keys.collect::<Vec<_>>());
    assert_eq!((listed(), fixture.index("web")), (0, gone));
}

#[test]
fn invalid_record_is_counted_and_skipped() {
    let fixture = Fixture::new();
    fixture.write(&[(keys::node("us", "n1"), Some(json!(3)))]);
    assert_eq!(
        fixture
            .catalog
            .read(|index| (index.invalid_records, index.region("us").nodes.len())),
        (1, 0)
    );
}

#[test]
fn deleting_a_key_raises_the_index_of_its_prefixes() {
    let fixture = Fixture::new();
    fixture.write(&[(b"kv/a/b".to_vec(), Some(json!(1)))]);
    let gone = fixture.write(&[(b"kv/a/b".to_vec(), None)]);
    let later = fixture.write(&[(b"kv/c".to_vec(), None), (b"kv/d".to_vec(), Some(json!(1)))]);
    let last_deletion =
        |prefix: &[u8]| fixture.catalog.read(|index| index.kv.last_deletion(prefix));
    assert_eq!((last_deletion(b"a/"), last_deletion(b"")), (gone, later));
}

#[test]
fn an_index_that_a_failover_discarded_is_recognized() {
    let (old, new) = (Fixture::new(), Fixture::new());
    let base = new.write(&web());
    old.write(&web());
    let lost = old.write(&[(keys::check("us", "n1", "c1"), None)]);
    let is_discarded = |known| old.catalog.read(|index| index.is_discarded(known, base));
    assert!(!is_discarded(lost));
    old.catalog.rebuild(&new.keyspace);
    assert_eq!(
        [base, lost, lost + 1].map(is_discarded),
        [false, true, false]
    );
}
