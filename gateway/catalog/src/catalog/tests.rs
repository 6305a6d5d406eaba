//! Applies commits to a catalog and checks its contents and indexes.

use serde_json::json;

use super::*;
use crate::{
    draft::Draft,
    model::Status,
    stamp::{Stamp, WriteKind},
    testing::Fixture,
};

impl Fixture {
    /// Makes and shows pending changes.
    fn change(
        &self,
        kind: WriteKind,
        writes: &[(Vec<u8>, Option<serde_json::Value>)],
    ) -> Vec<RecordChange> {
        let mut draft = Draft::regional(Arc::clone(&self.keyspace), Arc::clone(&self.catalog));
        for (key, value) in writes {
            match value {
                Some(value) => draft.put_json(key.clone(), value),
                None => _ = draft.delete(key),
            }
        }
        let (changes, _) = draft.changes(kind, 0).expect("small records");
        self.receive(&changes);
        changes
    }

    fn receive(&self, changes: &[RecordChange]) {
        self.catalog
            .update(|index| index.add_pending(changes.to_vec(), None, true));
    }

    fn set_status(&self, status: Status) -> Vec<RecordChange> {
        let check = json!({"Node":"n1","CheckID":"c1","ServiceID":"web-1","Status":status});
        self.change(
            WriteKind::Result,
            &[(keys::check("us", "n1", "c1"), Some(check))],
        )
    }

    fn pending(&self) -> Vec<RecordChange> {
        self.catalog.read(|index| {
            index
                .pending
                .under(b"")
                .map(|entry| RecordChange::clone(&entry.change))
                .collect()
        })
    }

    /// Returns what a gateway with this replica writes to the home for `changes`.
    fn transaction(&self, changes: &[RecordChange]) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut draft = self.draft();
        changes
            .iter()
            .for_each(|change| draft.merge(change, meridian_keyspace::LeaseId::NONE));
        let (_, ops) = draft
            .into_transaction(&self.catalog)
            .expect("a small transaction");
        let write = |op: &meridian_home::cluster::WriteOp| match op {
            meridian_home::cluster::WriteOp::Put { key, value, .. } => {
                (key.to_vec(), Some(value.to_vec()))
            }
            op => (op.key().to_vec(), None),
        };
        ops.iter().map(write).collect()
    }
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
fn check_follows_its_service_id() {
    let fixture = Fixture::new();
    fixture.write(&web());
    for (id, status) in [
        ("WEB-1", Status::Critical),
        ("web-10", Status::Passing),
        ("", Status::Critical),
        ("web", Status::Passing),
    ] {
        let check = json!({"Node":"n1","CheckID":"moving","ServiceID":id,"Status":"critical"});
        fixture.write(&[(keys::check("us", "n1", "moving"), Some(check))]);
        assert_eq!(fixture.statuses("web"), [status], "{id}");
    }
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
fn indexes_return_to_the_log_once_it_has_the_pending_changes() {
    let one = Fixture::new();
    let two = Fixture::new();
    let at = one.write(&web()).max(two.write(&web()));
    for status in [Status::Critical, Status::Warning].repeat(7) {
        let before = one.index("web");
        two.receive(&one.set_status(status));
        assert_eq!(
            (two.statuses("web"), two.index("web")),
            (vec![status], one.index("web"))
        );
        assert!(one.index("web") > before);
    }
    let ahead = one.index("web");
    let stored = one.transaction(&one.pending());
    for gateway in [&one, &two] {
        assert_eq!(
            (gateway.write_bytes(&stored), gateway.index("web")),
            (at + 1, at + 1)
        );
        assert_eq!(
            (gateway.statuses("web"), gateway.pending()),
            (vec![Status::Warning], Vec::new())
        );
        assert!(
            gateway
                .catalog
                .read(|index| index.is_discarded(ahead, at + 1))
        );
    }
}

#[test]
fn a_late_result_does_not_bring_a_removed_check_back() {
    let runner = Fixture::new();
    let other = Fixture::new();
    other.receive(&runner.change(WriteKind::Registration, &web()));
    let removal = other.change(
        WriteKind::Registration,
        &[(keys::check("us", "n1", "c1"), None)],
    );
    other.receive(&runner.set_status(Status::Critical));
    runner.receive(&removal);
    assert_eq!(
        [runner.statuses("web"), other.statuses("web")],
        [[Status::Passing]; 2]
    );
}

#[test]
fn a_forged_stamp_does_not_pin_a_record() {
    let forged = format!(r#"{{"Stamp":[{0},{0}],"Node":"n1"}}"#, u64::MAX);
    assert_eq!(Stamp::of(forged.as_bytes()), Stamp::default());
}

#[test]
fn rebuild_keeps_pending_changes_and_never_lowers_an_index() {
    let fixture = Fixture::new();
    let at = fixture.write(&web());
    fixture.set_status(Status::Critical);
    fixture.write(&[(b"kv/a".to_vec(), Some(json!(1)))]);
    fixture.catalog.rebuild(&fixture.keyspace);
    assert_eq!(fixture.statuses("web"), [Status::Critical]);
    assert!(fixture.index("web") > at);
}

/// Three gateways register, update and remove one instance. Each gets the others' changes and the log late, in any
/// order, and writes to the home whatever it has.
#[test]
fn gateways_converge_on_the_last_registration_or_removal() {
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let home = Fixture::new();
        let gateways = [(); 3].map(|()| Fixture::new());
        let mut log = Vec::<Vec<_>>::new();
        let mut applied = [0; 3];
        let mut is_registered = false;
        for step in 0..60 {
            // The last steps let each gateway write, and then read the whole log.
            let (number, action) = match step {
                ..54 => (random.usize(..3), random.u8(..7)),
                _ => (step % 3, if step < 57 { 4 } else { 7 }),
            };
            let gateway = &gateways[number];
            match (action, gateway.statuses("web").is_empty()) {
                (0, true) => {
                    is_registered |= !gateway.change(WriteKind::Registration, &web()).is_empty()
                }
                (1, false) => {
                    gateway.change(
                        WriteKind::Registration,
                        &web()
                            .into_iter()
                            .map(|(key, _)| (key, None))
                            .collect::<Vec<_>>(),
                    );
                    is_registered = false;
                }
                (2, false) => _ = gateway.set_status([Status::Warning, Status::Critical][step % 2]),
                (3, _) => gateways[random.usize(..3)].receive(&gateway.pending()),
                (4, _) => {
                    let writes = home.transaction(&gateway.pending());
                    if !writes.is_empty() {
                        log.push((home.write_bytes(&writes), writes).1);
                    }
                }
                (5, _) => gateway.catalog.rebuild(&gateway.keyspace),
                (6 | 7, _) => {
                    let end = if action == 7 {
                        log.len()
                    } else {
                        random.usize(applied[number]..=log.len())
                    };
                    log[applied[number]..end]
                        .iter()
                        .for_each(|writes| _ = gateway.write_bytes(writes));
                    applied[number] = end;
                }
                _ => {}
            }
        }
        assert_eq!(
            home.statuses("web").len(),
            usize::from(is_registered),
            "seed {seed}"
        );
        for gateway in &gateways {
            assert_eq!(
                (gateway.statuses("web"), gateway.pending()),
                (home.statuses("web"), Vec::new()),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn rebuild_wakes_queries_only_after_the_replica_is_installed() {
    let fixture = Fixture::new();
    let waiter = fixture.catalog.waiter([Topic::Key(b"kv/a".to_vec())]);
    let is_woken = || futures_util::FutureExt::now_or_never(waiter.changed()).is_some();
    fixture.catalog.rebuild(&fixture.keyspace);
    assert!(!is_woken());
    fixture.catalog.on_installed();
    assert!(is_woken());
}

#[test]
fn deleting_a_node_does_not_lower_its_index() {
    let fixture = Fixture::new();
    fixture.write(&web());
    fixture.write(&[(keys::check("us", "n1", "c1"), None)]);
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
fn an_index_that_a_failover_discarded_is_recognized() {
    let old = Fixture::new();
    let new = Fixture::new();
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

#[test]
fn replica_never_waits_for_the_index_and_readers_miss_nothing() {
    let fixture = Fixture::new();
    let node = |address: &str| json!({"Node": "n1", "Address": address});
    let service = |number: usize| {
        let id = format!("web-{number}");
        let record = json!({"Node": "n1", "ID": id, "Service": "web"});
        (keys::service("us", "n1", &id), Some(record))
    };
    let expect_deferred = |address: &str, count: usize| {
        assert!(fixture.catalog.is_behind.load(SeqCst));
        let (instances, index) = fixture
            .catalog
            .read(|index| index.region("us").instances("web"));
        assert!(
            instances
                .iter()
                .all(|instance| instance.address() == address)
        );
        assert_eq!(
            (instances.len(), index as i64),
            (count, fixture.keyspace.revision().get())
        );
        assert!(!fixture.catalog.is_behind.load(SeqCst));
    };
    fixture.put(keys::node("us", "n1"), &node("10.0.0.1"));

    // A large revision, a small one with a large effect, and two that meet a reader.
    fixture.write(&(0..300).map(service).collect::<Vec<_>>());
    expect_deferred("10.0.0.1", 300);
    fixture.put(keys::node("us", "n1"), &node("10.0.0.2"));
    expect_deferred("10.0.0.2", 300);
    fixture
        .catalog
        .read(|_| [300, 301].map(|number| fixture.write(&[service(number)])));
    expect_deferred("10.0.0.2", 302);
}
