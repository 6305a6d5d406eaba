//! A catalog on an in-memory keyspace, for unit tests.

#![expect(
    missing_docs,
    clippy::new_without_default,
    reason = "only tests use it"
)]

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::DerivedState;
use meridian_keyspace::{
    Commit, HistoryLimits, Keyspace, Record, Revision, SharedKeyspace, record::Fields,
};
use serde_json::{Value, json};

use crate::{
    catalog::{Catalog, Extension},
    draft::Draft,
    keys,
    query::ResolvedQuery,
    regions::{Regions, RegionsConfig, RttReport, StalePolicy},
};

/// Has the regions `us` (local), `eu` (near) and `ap` (far).
pub struct Fixture {
    pub keyspace: Arc<SharedKeyspace>,
    pub catalog: Arc<Catalog>,
    pub regions: Arc<Regions>,
}

/// One instance to be registered.
#[derive(Clone, Copy)]
pub struct TestInstance<'a> {
    pub region: &'a str,
    pub node: &'a str,
    pub address: &'a str,
    pub service: &'a str,
    pub tags: &'a [&'a str],
    pub status: &'a str,
}

/// An instance of `web` in a region.
pub fn web<'a>(region: &'a str, node: &'a str, address: &'a str) -> TestInstance<'a> {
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
    pub fn new() -> Self {
        Self::with(StalePolicy::Last)
    }

    pub fn with(policy: StalePolicy) -> Self {
        let limits = HistoryLimits {
            bytes: 1 << 20,
            revisions: 1000,
        };
        let keyspace = Keyspace::restore(limits, Revision::new(10), Vec::new());
        let config = RegionsConfig {
            staleness_max: Duration::from_secs(30),
            policy,
        };
        let regions = Regions::new(config, "us", || Some(Duration::ZERO));
        let fixture = Self {
            keyspace: Arc::new(SharedKeyspace::new(keyspace)),
            catalog: Catalog::new(None, None),
            regions,
        };
        fixture.catalog.rebuild(&fixture.keyspace);
        fixture.update_regions(BTreeMap::new());
        fixture
    }

    pub fn extended(extension: impl Extension) -> Self {
        let mut fixture = Self::new();
        fixture.catalog = Catalog::new(Some(Box::new(extension)), None);
        fixture.catalog.rebuild(&fixture.keyspace);
        fixture
    }

    pub fn draft(&self) -> Draft {
        Draft::new(Arc::clone(&self.keyspace))
    }

    pub fn put(&self, key: Vec<u8>, value: &Value) {
        self.write(&[(key, Some(value.clone()))]);
    }

    /// Commits puts and, for `None`, deletions. Returns the revision.
    pub fn write(&self, writes: &[(Vec<u8>, Option<serde_json::Value>)]) -> u64 {
        let encode = |(key, value): &(Vec<u8>, Option<Value>)| {
            (key.clone(), value.as_ref().map(crate::model::to_json))
        };
        self.write_bytes(&writes.iter().map(encode).collect::<Vec<_>>())
    }

    pub(crate) fn write_bytes(&self, writes: &[(Vec<u8>, Option<Vec<u8>>)]) -> u64 {
        let revision = self.keyspace.revision().next();
        let record = |(key, value): &(Vec<u8>, Option<Vec<u8>>)| match value {
            None => Record::tombstone(key, revision),
            Some(value) => Record::new(Fields {
                key,
                value,
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                ..Fields::default()
            }),
        };
        let commit = Commit {
            revision,
            records: writes.iter().map(record).collect(),
        };
        let change = self.keyspace.apply(commit).expect("the next revision");
        self.catalog.apply(&change);
        revision.get() as u64
    }

    /// Registers an instance with one check of its own, and its node.
    pub fn register(&self, instance: TestInstance<'_>) {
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

    /// Writes and resolves a query named `q`.
    pub fn query(&self, service: Value) -> ResolvedQuery {
        self.named_query("q", service, json!({}));
        self.resolve("q")
    }

    pub fn named_query(&self, name: &str, service: Value, extensions: Value) {
        let id = format!("{:0>8}-0000-4000-8000-000000000000", name.len());
        let query = json!({"ID": id, "Name": name, "Service": service, "Meridian": extensions,
                           "DNS": {"TTL": "7s"}});
        self.put(keys::query(None, &id), &query);
    }

    pub fn resolve(&self, name: &str) -> ResolvedQuery {
        let found = self.catalog.read(|index| index.queries.resolve("us", name));
        found.expect("the query exists")
    }

    /// Makes a region's last report `since` old.
    pub fn silence(&self, region: &str, since: Duration) {
        let at = Instant::now()
            .checked_sub(since)
            .expect("the uptime exceeds the age");
        self.update_regions(BTreeMap::from([(region.into(), at)]));
    }

    fn update_regions(&self, silent_since: BTreeMap<Arc<str>, Instant>) {
        let records = [("us", ["eu", "ap"]), ("eu", ["us", "ap"])].map(|(region, order)| {
            (
                region.into(),
                RttReport {
                    order: order.map(String::from).into(),
                    ..RttReport::default()
                },
            )
        });
        self.regions.update(
            &["us", "eu", "ap"].map(Arc::from).into(),
            records.into(),
            silent_since,
        );
    }
}
