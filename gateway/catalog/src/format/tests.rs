//! The migration on an in-memory keyspace that checks the guards as etcd does.

use std::collections::BTreeMap;

use meridian_engine::DerivedState;
use meridian_home::cluster::{Guard, WriteOp};
use meridian_keyspace::{Commit, LeaseId, record::Fields};
use serde_json::{Value, json};

use super::{
    migration::{Next, next},
    *,
};
use crate::{
    catalog::{CatalogIndex, Extension},
    permissions::Token,
    testing::Fixture,
};

const ANONYMOUS: &str = "acl/token/00000000-0000-0000-0000-000000000002";

/// Makes the catalog read Consul's prefix, as the real extension does.
#[derive(Debug)]
struct ConsulPrefix;

impl Extension for ConsulPrefix {
    fn empty(&self) -> Box<dyn Extension> {
        Box::new(Self)
    }

    fn prefixes(&self) -> [&[u8]; 2] {
        [FORMAT_1_PREFIX.as_bytes(); 2]
    }

    fn record_bytes_max(&self, _: &[u8]) -> usize {
        usize::MAX
    }

    fn apply(&mut self, _: &Record, _: &mut CatalogIndex) {}

    fn raise_floor(&mut self, _: u64) {}

    fn last_grant(&self) -> u64 {
        0
    }

    fn extend_quotas(&self, _: &meridian_engine::Engine, _: &str) {}

    fn token(&self, _: Option<&str>) -> Token {
        Token::NotNeeded
    }
}

type Transaction = (Vec<Guard>, Vec<WriteOp>);

struct Home(Fixture);

impl Home {
    fn new() -> Self {
        Self(Fixture::extended(ConsulPrefix))
    }

    fn put_old(&self, path: &str, value: Value) {
        self.0.put([FORMAT_1_PREFIX, path].concat().into(), &value);
    }

    fn put(&self, path: &str, value: Value) {
        self.0.put([keys::PREFIX, path].concat().into(), &value);
    }

    fn put_policy(&self, prefix: &str, id: &str, name: &str) {
        let key = format!("{prefix}acl/policy/{id}");
        self.0.put(key.into(), &json!({"ID": id, "Name": name}));
        let reservation = [prefix, &reservation(name)].concat();
        self.0.put(reservation.into(), &json!(id));
    }

    fn keys_under(&self, prefix: &str) -> BTreeMap<String, Value> {
        let mut found = BTreeMap::new();
        keys::scan(&self.0.keyspace, prefix.as_bytes(), |record| {
            let path = String::from_utf8_lossy(&record.key()[prefix.len()..]).into_owned();
            found.insert(path, serde_json::from_slice(record.fields().value).unwrap());
        });
        found
    }

    fn next(&self) -> Next {
        next(&self.0.keyspace, &self.0.catalog.read(|index| index.format))
    }

    /// Plans the next steps on the current keys.
    fn plan(&self) -> Vec<Transaction> {
        let Next::Run(steps) = self.next() else {
            return Vec::new();
        };
        let plan = |step: &migration::Step| {
            let mut draft = self.0.draft();
            step.plan(&self.0.keyspace, &mut draft).unwrap();
            draft.into_transaction(&self.0.catalog).unwrap()
        };
        steps.iter().map(plan).collect()
    }

    fn commit(&self, (guards, ops): &Transaction) {
        let holds = |guard: &Guard| match guard {
            Guard::ModifiedAt { key, revision } => self.0.keyspace.read(|keyspace| {
                keyspace
                    .get(key)
                    .map(Record::mod_revision)
                    .unwrap_or_default()
                    == *revision
            }),
            Guard::NotModifiedAfter { key, revision, .. } => {
                let mut last = Revision::ZERO;
                keys::scan(&self.0.keyspace, key, |record| {
                    last = last.max(record.mod_revision());
                });
                last <= *revision
            }
            Guard::ModifiedSince { .. } | Guard::Value { .. } => panic!("unexpected {guard:?}"),
        };
        let write = |op: &WriteOp| match op {
            WriteOp::Put { key, value, .. } => (key.to_vec(), Some(value.to_vec())),
            WriteOp::Delete { key } => (key.to_vec(), None),
            WriteOp::Update { .. } | WriteOp::DeleteRange { .. } => panic!("unexpected {op:?}"),
        };
        if guards.iter().all(holds) {
            self.0
                .write_bytes(&ops.iter().map(write).collect::<Vec<_>>());
        }
    }

    fn migrate(&self) {
        while let steps @ [_, ..] = &self.plan()[..] {
            steps.iter().for_each(|step| self.commit(step));
        }
        assert_eq!(self.0.catalog.check_format(), Ok(()));
    }
}

fn reservation(name: &str) -> String {
    String::from_utf8_lossy(&keys::acl_name("policy", name)[keys::PREFIX.len()..]).into_owned()
}

fn service(id: &str, port: u16, stamp: u64) -> (String, Vec<u8>) {
    let value =
        format!(r#"{{"Stamp":[{stamp},0],"Node":"n","ID":"{id}","Service":"web","Port":{port}}}"#);
    (format!("service/us/n/{id}"), value.into())
}

/// Has more records than fit into one step.
fn format_1() -> Home {
    let home = Home::new();
    home.put_old("node/us/n", json!({"Node": "n"}));
    for number in 0..60 {
        let (path, value) = service(&format!("s{number}"), 80, 5);
        home.0
            .write_bytes(&[([FORMAT_1_PREFIX, &path].concat().into(), Some(value))]);
        home.put_old(&format!("acl/token/t{number}"), json!({"Name": "secret"}));
    }
    home.put_old(ANONYMOUS, json!({"Policies": ["p1"]}));
    home.put_old("acl/bootstrap", json!(true));
    home.put_old(
        "acl/settings",
        json!({"AllowsByDefault": false, "ChecksKeyLists": false}),
    );
    home.put_policy(FORMAT_1_PREFIX, "p1", "dev");
    home.put_old("session/us/s", json!({}));
    home.put_old("kv/node/x", json!(1));
    home
}

/// Format 2 was served beside the keys of format 1, and somebody has bootstrapped again.
fn both_formats() -> Home {
    let home = format_1();
    for (id, port) in [("s1", 81), ("other", 82)] {
        let (path, value) = service(id, port, 9);
        home.0
            .write_bytes(&[([keys::PREFIX, &path].concat().into(), Some(value))]);
    }
    let removal = br#"{"Stamp":[9,0],"Removed":true}"#.to_vec();
    home.0.write_bytes(&[(
        keys::removed(&keys::service("us", "n", "s2")),
        Some(removal),
    )]);
    home.put("acl/bootstrap", json!(true));
    home.put(
        "acl/settings",
        json!({"AllowsByDefault": true, "ChecksKeyLists": true}),
    );
    for number in 50..110 {
        home.put(&format!("acl/token/t{number}"), json!({"Name": "second"}));
    }
    home.put("acl/token/login", json!({"Login": {"name": "shop"}}));
    home.put(ANONYMOUS, json!({"Policies": ["p2"]}));
    home.put_policy(keys::PREFIX, "p2", "dev");
    home
}

#[test]
fn every_record_of_the_catalog_moves_unchanged_and_consuls_own_stay() {
    let home = format_1();
    let mut expected = home.keys_under(FORMAT_1_PREFIX);
    let own = ["kv/node/x", "session/us/s"].map(|path| expected.remove_entry(path).unwrap());
    expected.insert("format".into(), json!({"format": 2}));
    home.migrate();
    assert_eq!(home.keys_under(keys::PREFIX), expected);
    assert_eq!(home.keys_under(FORMAT_1_PREFIX), own.into());
    home.0.catalog.read(|index| {
        assert_eq!(index.region("us").node("n").services().count(), 60);
        assert_eq!(index.invalid_records, 0);
    });
}

#[test]
fn two_formats_keep_all_records_and_suspend_both_sets_of_tokens() {
    let home = both_formats();
    home.migrate();
    let stored = home.keys_under(keys::PREFIX);
    let port = |id: &str| Some(stored.get(&format!("service/us/n/{id}"))?["Port"].clone());
    assert_eq!(
        ["s0", "s1", "s2", "other"].map(port),
        [Some(json!(80)), Some(json!(81)), None, Some(json!(82))]
    );
    assert_eq!(
        stored["acl/settings"],
        json!({"AllowsByDefault": false, "ChecksKeyLists": true})
    );
    let working = home.keys_under(&format!("{}token/", keys::ACL_PREFIX));
    assert_eq!(Vec::from_iter(working.keys()), [&ANONYMOUS[10..], "login"]);
    assert_eq!(stored[ANONYMOUS]["Policies"], json!(["p1"]));
    let suspended = home.keys_under(keys::UNCONFIRMED);
    assert_eq!(suspended.len(), 60 + 60 + 1);
    assert_eq!(suspended["first.t55"]["Name"], "secret");
    assert_eq!(suspended["second.t55"]["Name"], "second");
    for (id, name) in [("p1", "dev-format-1"), ("p2", "dev")] {
        assert_eq!(stored[&format!("acl/policy/{id}")]["Name"], name);
        assert_eq!(stored[&reservation(name)], id);
    }
}

#[test]
fn records_of_a_removed_service_or_node_do_not_return() {
    let home = both_formats();
    for (path, service) in [("n/of-s2", "s2"), ("n/of-s3", "s3"), ("gone/own", "")] {
        let value = format!(r#"{{"Stamp":[5,0],"ServiceID":"{service}"}}"#);
        let key = format!("{FORMAT_1_PREFIX}check/us/{path}");
        home.0.write_bytes(&[(key.into(), Some(value.into()))]);
    }
    let removal = br#"{"Stamp":[9,0],"Removed":true}"#.to_vec();
    home.0
        .write_bytes(&[(keys::removed(&keys::node("us", "gone")), Some(removal))]);
    home.migrate();
    let checks = home.keys_under(&format!("{}check/us/", keys::PREFIX));
    assert_eq!(Vec::from_iter(checks.keys()), ["n/of-s3"]);
}

#[test]
fn every_policy_and_query_ends_with_a_name_of_its_own() {
    let home = both_formats();
    home.put_policy(keys::PREFIX, "p3", "dev-format-1");
    for (prefix, id) in [(FORMAT_1_PREFIX, "q1"), (keys::PREFIX, "q2")] {
        home.0.put(
            format!("{prefix}query/us/{id}").into(),
            &json!({"Name": "Near"}),
        );
        let reservation = format!("{prefix}query-name/us/near");
        home.0.write_bytes(&[(reservation.into(), Some(id.into()))]);
    }
    home.migrate();
    let names = |path: &str| {
        let records = home.keys_under(&[keys::PREFIX, path].concat());
        Vec::from_iter(records.values().map(|record| record["Name"].clone()))
    };
    assert_eq!(
        names("acl/policy/"),
        ["dev-format-1-p1", "dev", "dev-format-1"]
    );
    assert_eq!(names("query/us/"), ["Near-format-1", "Near"]);
    let reserved = home
        .0
        .draft()
        .get(&keys::query_name(Some("us"), "near-format-1"));
    assert_eq!(reserved.unwrap().value, "q1");
}

/// A killed gateway leaves transactions that are never sent, and a slow one sends them late.
#[test]
fn interrupted_and_competing_migrations_serve_nothing_early_and_give_the_same_keys() {
    for create in [format_1, both_formats] {
        let undisturbed = create();
        undisturbed.migrate();
        for seed in 0..20 {
            let mut random = fastrand::Rng::with_seed(seed);
            let home = create();
            let mut planned = Vec::new();
            while home.0.catalog.check_format().is_err() {
                assert!(!home.0.catalog.read(CatalogIndex::is_loaded));
                planned.extend(home.plan());
                random.shuffle(&mut planned);
                for step in planned.split_off(random.usize(..=planned.len())) {
                    if random.bool() {
                        home.commit(&step);
                    }
                }
                if random.bool() {
                    home.0.catalog.rebuild(&home.0.keyspace);
                }
            }
            let served = home.keys_under("meridian/");
            assert_eq!(served, undisturbed.keys_under("meridian/"), "seed {seed}");
            // A client deletes a token, and no late step brings it back.
            home.0.write(&[(keys::path("acl", &["token", "t1"]), None)]);
            let revision = home.0.keyspace.revision();
            planned.iter().for_each(|step| home.commit(step));
            assert_eq!(home.0.keyspace.revision(), revision, "seed {seed}");
        }
    }
}

#[test]
fn migration_waits_while_an_old_gateway_runs() {
    let home = format_1();
    let key = [FORMAT_1_PREFIX, "gateway/us/old"].concat();
    let revision = home.0.keyspace.revision().next();
    let records = vec![Record::new(Fields {
        key: key.as_bytes(),
        value: b"{}",
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: LeaseId::new(7),
    })];
    home.0.keyspace.apply(Commit { revision, records }).unwrap();
    std::assert_matches!(home.next(), Next::WaitFor(names) if names == ["us/old"]);
    home.0.write(&[(key.into(), None)]);
    home.migrate();
}

#[test]
fn old_gateway_that_starts_later_stops_nobody_and_adds_no_working_token() {
    let never_migrated = Home::new();
    never_migrated.put("acl/token/t1", json!({}));
    let migrated = format_1();
    migrated.migrate();
    for home in [never_migrated, migrated] {
        home.put_old("acl/bootstrap", json!(true));
        home.put_old("acl/token/late", json!({}));
        home.put_old("node/us/late", json!({"Node": "late"}));
        assert_eq!(home.0.catalog.check_format(), Ok(()));
        home.migrate();
        let stored = home.keys_under(keys::PREFIX);
        let paths = [
            "acl/token/t1",
            "acl/token/late",
            "acl/unconfirmed/first.late",
            "node/us/late",
        ];
        assert_eq!(
            paths.map(|path| stored.contains_key(path)),
            [true, false, true, true]
        );
    }
}

#[test]
fn newer_or_damaged_version_is_neither_served_nor_overwritten() {
    for (version, error) in [
        (json!({"format": 3, "more": 1}), "has format 3"),
        (json!({}), "is damaged"),
        (json!("2"), "is damaged"),
    ] {
        let home = format_1();
        home.put("format", version);
        let message = home.0.catalog.check_format().unwrap_err().to_string();
        assert!(message.contains(&format!("{KEY} {error}")), "{message}");
        assert!(!home.0.catalog.read(CatalogIndex::is_loaded));
        std::assert_matches!(home.next(), Next::Nothing);
    }
}
