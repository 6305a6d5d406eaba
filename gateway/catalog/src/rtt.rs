//! Shares the round-trip times (RTTs) between regions through etcd.
//!
//! In each region, one gateway holds a key on a lease and writes the region's report. While that key and those
//! of the region's gateways are missing, the other regions consider the region silent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_keyspace::LeaseId;

use crate::{
    catalog::{CatalogIndex, Topic},
    draft::Draft,
    error::Result,
    keys, nodes,
    regions::{RttReport, order::RegionOrder},
    store::{Internal, Store},
};

const LEASE_TTL: Duration = Duration::from_secs(10);
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Ordering regions takes quadratic time and memory, and any key in etcd can name a new region.
const REGIONS_MAX: usize = 256;

/// A gateway in another region to which the RTT is measured.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RttTarget {
    /// Its region.
    pub region: String,
    /// Its name.
    pub name: String,
    /// Its link address, as `host:port`.
    pub address: String,
}

/// Measures RTTs to other regions, normally over links.
pub trait RttSource: Send + Sync + 'static {
    /// Returns the `host:port` that other regions connect to in order to measure the RTT, if there is one.
    fn address(&self) -> Option<String>;

    /// Replaces the set of gateways to measure.
    fn set_targets(&self, targets: &[RttTarget]);

    /// Returns the latest RTT to each region.
    fn measured(&self) -> BTreeMap<Arc<str>, Duration>;
}

/// For a gateway without links. Regions are then ordered by name.
pub struct NoRttSource;

impl RttSource for NoRttSource {
    fn address(&self) -> Option<String> {
        None
    }

    fn set_targets(&self, _targets: &[RttTarget]) {}

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        BTreeMap::new()
    }
}

/// Keeps [`Store::regions`] up to date with the reports of all regions.
pub async fn follow(store: Arc<Store>) {
    let waiter = store.catalog.waiter([Topic::Regions]);
    // `None` for a region that is reporting.
    let mut silence = BTreeMap::<Arc<str>, Option<Instant>>::new();
    let mut was_silent = Vec::new();
    loop {
        let (mut known, records) = store.catalog.read(read_reports);
        known.insert(store.region.as_str().into());
        if let Some(extension) = &store.catalog.extension {
            for region in &known {
                extension.extend_quotas(&store.engine, region);
            }
        }
        let previous = std::mem::take(&mut silence);
        store.catalog.read(|index| {
            let with_gateways = nodes::gateway_regions(index)
                .take(REGIONS_MAX)
                .map(Arc::from);
            for region in with_gateways.chain(records.keys().cloned()) {
                let is_alive = index.reporters.contains_key(&*region)
                    || index.gateways(&region).next().is_some();
                let since = previous
                    .get(&region)
                    .copied()
                    .unwrap_or(Some(store.regions.already_stale_instant()));
                // The last key has expired, so the region has already been silent for one TTL.
                let since = since.or(Instant::now().checked_sub(LEASE_TTL));
                silence.insert(region, if is_alive { None } else { since });
            }
        });
        let silent = silence
            .iter()
            .filter_map(|(region, since)| Some((Arc::clone(region), (*since)?)));
        store
            .regions
            .update(&known, records, silent.clone().collect());
        if std::mem::replace(&mut was_silent, silent.collect()) != was_silent {
            store.catalog.wake(Topic::Outage);
        }
        // Also poll: a new region with catalog records but no gateway does not wake the waiter.
        let _ = tokio::time::timeout(MEASURE_INTERVAL, waiter.changed()).await;
    }
}

/// Measures RTTs until shutdown, and writes the region's report unless another gateway does.
pub async fn report(store: Arc<Store>, source: Arc<dyn RttSource>) {
    let mut reporter = Reporter {
        lease: LeaseId::NONE,
        order: None,
    };
    let work = async {
        loop {
            tokio::time::sleep(MEASURE_INTERVAL.mul_f64(0.9 + fastrand::f64() / 5.0)).await;
            if let Err(error) = reporter.run_round(&store, &*source).await {
                tracing::debug!(%error, "RTT report failed");
            }
        }
    };
    store.run_while_active(work).await;
    store.revoke_lease(reporter.lease).await;
}

/// Returns the known regions and their reports.
fn read_reports(index: &CatalogIndex) -> (BTreeSet<Arc<str>>, BTreeMap<Arc<str>, RttReport>) {
    let mut known = BTreeSet::new();
    for region in index.region_names() {
        if known.len() < REGIONS_MAX {
            known.insert(Arc::from(region));
        }
    }
    let reports = index.rtt_reports.iter().take(REGIONS_MAX);
    let reports = reports.filter_map(|(region, json)| {
        Some((region.as_str().into(), serde_json::from_slice(json).ok()?))
    });
    (known, reports.collect())
}

struct Reporter {
    lease: LeaseId,
    order: Option<RegionOrder>,
}

impl Reporter {
    async fn run_round(&mut self, store: &Store, source: &dyn RttSource) -> Result<()> {
        let (mut known, mut records) = store.catalog.read(read_reports);
        let previous = records.remove(&*store.region).unwrap_or_default();
        records.retain(|_, record| !record.link.is_empty());
        let targets = records.into_iter().map(|(region, record)| RttTarget {
            region: region.to_string(),
            name: record.gateway,
            address: record.link,
        });
        source.set_targets(&targets.collect::<Vec<_>>());
        if !self.acquire_reporter_key(store).await? {
            self.order = None;
            return Ok(());
        }
        let measured = source.measured();
        known.extend(measured.keys().cloned());
        known.remove(&*store.region);
        let order = self.order.get_or_insert_with(|| {
            // Continue from the previous reporter's measurements.
            let rtts = known
                .iter()
                .filter_map(|region| Some((Arc::clone(region), previous.rtt(region)?)));
            let mut order = RegionOrder::default();
            order.run_round(&known, &rtts.collect());
            order
        });
        order.run_round(&known, &measured);
        let millis = |region: &Arc<str>| {
            Some((
                region.to_string(),
                order.rtt(region)?.as_micros() as f64 / 1e3,
            ))
        };
        let record = RttReport {
            gateway: store.engine.node().to_owned(),
            link: source.address().unwrap_or_default(),
            order: order.regions().iter().map(ToString::to_string).collect(),
            rtt_ms: known.iter().filter_map(millis).collect(),
        };
        if !previous.differs_from(&record) {
            return Ok(());
        }
        let plan = |draft: &mut Draft| {
            draft.put_json(keys::region(&store.region), &record);
            Ok(())
        };
        store.write(&Internal, plan).await
    }

    /// Renews or acquires the region's reporter key. Returns false if another gateway holds it.
    async fn acquire_reporter_key(&mut self, store: &Store) -> Result<bool> {
        let name = store.engine.node().as_bytes();
        let key = keys::reporter(&store.region);
        let holder = |index: &CatalogIndex| index.reporters.get(&*store.region).cloned();
        match store.catalog.read(holder) {
            Some(holder) if holder != name => return Ok(false),
            Some(_) if store.renew_lease(self.lease).await? => return Ok(true),
            _ => {}
        }
        let lease = store.grant_lease(LEASE_TTL).await?;
        let acquire = |draft: &mut Draft| {
            let is_taken = draft.get(&key).is_some_and(|stored| {
                // If the catalog has reached the key's revision but lists no holder, it rejected the key
                // as invalid. Such a key may be overwritten.
                let is_valid = |index: &CatalogIndex| {
                    index.revision < stored.indexes.modify || holder(index).is_some()
                };
                stored.value != name && store.catalog.read(is_valid)
            });
            if !is_taken {
                draft.put_leased(key.clone(), name.to_vec(), lease);
            }
            Ok(!is_taken)
        };
        let acquired = store.write(&Internal, acquire).await?;
        if acquired {
            self.lease = lease;
        } else {
            store.revoke_lease(lease).await
        }
        Ok(acquired)
    }
}
