//! A catalog for tests, filled as the log would fill it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::Derived;
use meridian_keyspace::{
    Commit, Keyspace, Record, Revision, SharedKeyspace, WindowLimits, record::Fields,
};
use serde_json::{Value, json};

use crate::{
    catalog::Catalog,
    keys,
    query::{StalePolicy, Resolved},
    rtt::{Regions, RegionsConfig},
    write::Draft,
};

/// Regions `us` (ours), `eu` (near) and `ap` (far).
pub(crate) struct Fixture {
    keyspace: Arc<SharedKeyspace>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) regions: Arc<Regions>,
}

/// One instance to be registered.
#[derive(Clone, Copy)]
pub(crate) struct TestInstance<'a> {
    pub(crate) region: &'a str,
    pub(crate) node: &'a str,
    pub(crate) address: &'a str,
    pub(crate) service: &'a str,
    pub(crate) tags: &'a [&'a str],
    pub(crate) status: &'a str,
}

/// An instance of `web` in a region.
pub(crate) fn web<'a>(region: &'a str, node: &'a str, address: &'a str) -> TestInstance<'a> {
    TestInstance {
        region,
        node,
        address,
        service: "web",
        tags: &["v1"],
        status: "passing",
    }
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with(StalePolicy::Last)
    }

    pub(crate) fn with(policy: StalePolicy) -> Self {
        Self::loaded(policy, Vec::new())
    }

    /// With these records in its replica from the start on.
    pub(crate) fn loaded(policy: StalePolicy, mut records: Vec<(Vec<u8>, Value)>) -> Self {
        records.sort_by(|(one, _), (other, _)| one.cmp(other));
        let revision = Revision::new(10);
        let records = records.iter().map(|(key, value)| {
            Record::new(Fields {
                key,
                value: value.to_string().as_bytes(),
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                ..Fields::default()
            })
        });
        let limits = WindowLimits {
            bytes: 1 << 20,
            revisions: 1000,
        };
        let keyspace = Keyspace::restore(limits, revision, records);
        let config = RegionsConfig {
            staleness_max: Duration::from_secs(30),
            policy,
        };
        let regions = Regions::new(config, "us", || Some(Duration::ZERO));
        let order = |list: &[&str]| list.iter().map(|region| Arc::from(*region)).collect();
        regions.set_orders(BTreeMap::from([
            ("us".into(), order(&["eu", "ap"])),
            ("eu".into(), order(&["us", "ap"])),
        ]));
        let world = Self {
            keyspace: Arc::new(SharedKeyspace::new(keyspace)),
            catalog: Catalog::new(b"kv/"),
            regions,
        };
        world.catalog.rebuild(&world.keyspace);
        world
    }

    /// What a write is planned on.
    pub(crate) fn draft(&self) -> Draft {
        Draft::new(Arc::clone(&self.keyspace))
    }

    pub(crate) fn put(&self, key: Vec<u8>, value: &Value) {
        let revision = self.keyspace.revision().next();
        let record = Record::new(Fields {
            key: &key,
            value: value.to_string().as_bytes(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..Fields::default()
        });
        let commit = Commit {
            revision,
            records: vec![record],
        };
        let change = self.keyspace.apply(commit).expect("the next revision");
        self.catalog.apply(&change);
    }

    /// Registers an instance with one check of its own, and its node.
    pub(crate) fn register(&self, instance: TestInstance<'_>) {
        let TestInstance {
            region,
            node,
            address,
            service,
            tags,
            status,
        } = instance;
        let id = format!("{service}-{node}");
        let meta = json!({"rack": node});
        self.put(
            keys::node(region, node),
            &json!({"Node": node, "Address": address, "Meta": meta}),
        );
        self.put(
            keys::service(region, node, &id),
            &json!({"Node": node, "ID": id, "Service": service, "Port": 80, "Tags": tags,
                    "Meta": {"version": tags.first()}}),
        );
        self.put(
            keys::check(region, node, &format!("check-{id}")),
            &json!({"Node": node, "CheckID": format!("check-{id}"), "ServiceID": id,
                    "ServiceName": service, "Status": status}),
        );
    }

    /// Writes a query named `q`; the id is of no account.
    pub(crate) fn query(&self, service: Value) -> Resolved {
        self.named_query("q", service, json!({}));
        self.resolve("q")
    }

    pub(crate) fn named_query(&self, name: &str, service: Value, extensions: Value) {
        let id = format!("{:0>8}-0000-4000-8000-000000000000", name.len());
        let query = json!({"ID": id, "Name": name, "Service": service, "Meridian": extensions,
                           "DNS": {"TTL": "7s"}});
        self.put(keys::query(&id), &query);
    }

    pub(crate) fn resolve(&self, name: &str) -> Resolved {
        let found = self.catalog.read(|index| index.queries().resolve(name));
        found.expect("the query is there")
    }

    /// No gateway of a region has been seen for so long.
    pub(crate) fn silence(&self, region: &str, since: Duration) {
        let at = Instant::now().checked_sub(since).expect("long enough up");
        self.regions.set_dark(BTreeMap::from([(region.into(), at)]));
    }
}
