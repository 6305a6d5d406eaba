//! What a gateway learns of the regions, and what one gateway tells for its region.
//!
//! Owns the key `heard/REGION`, on a lease: whoever holds it measures for the region and writes
//! `region/REGION`; it is gone some seconds after its holder is, and then the region is not heard of until
//! another gateway there has taken it. Invariant: a record is written only when it tells something new.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_keyspace::LeaseId;

use super::{Order, RttSource, Regions, RttTarget, record::RegionRecord};
use crate::{
    api::session::granted,
    catalog::{Catalog, Index, Topic},
    door::Store,
    http::ApiError,
    keys,
    write::{home_error, write},
};

/// How long after its holder's death the key is gone; a home that is away for so long makes every region
/// unheard of.
const LEASE_TTL: Duration = Duration::from_secs(10);

/// A round of measurements; three make the order another one, so a change is followed in some seconds.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Ordering regions takes quadratic time and memory, and any key in etcd can name a new region.
const REGIONS_MAX: usize = 256;

/// Learns whatever changes, until the door's tasks are stopped.
pub(crate) async fn follow(store: Arc<Store>) {
    let mut silent_since = BTreeMap::new();
    loop {
        let waiter = store.catalog.waiter(Topic::Regions);
        refresh(&store.catalog, &store.regions, store.region(), &mut silent_since);
        tokio::select! {
            () = waiter.changed() => {}
            // Regions that have records and tell nothing are found so.
            () = tokio::time::sleep(MEASURE_INTERVAL) => {}
            () = store.draining.cancelled() => return,
        }
    }
}

/// Looks at what all regions tell.
fn refresh(
    catalog: &Catalog,
    regions: &Regions,
    here: &str,
    silent_since: &mut BTreeMap<Arc<str>, Option<Instant>>,
) {
    let (known, records, reporting) = catalog.read(|index| {
        let mut known = known_regions(index);
        known.insert(here.into());
        let reporting: BTreeSet<Arc<str>> = index.reporters().map(|(region, _)| region.into()).collect();
        (known, records(index), reporting)
    });
    // Only a region that has told something can fall silent.
    silent_since.retain(|region, _| records.contains_key(region));
    for region in records.keys() {
        if reporting.contains(region) {
            silent_since.insert(Arc::clone(region), None);
            continue;
        }
        // What was heard when this gateway looked last fell silent a lease's time ago.
        let since = Instant::now().checked_sub(LEASE_TTL);
        let at = silent_since
            .entry(Arc::clone(region))
            .or_insert_with(|| Some(regions.long_ago()));
        *at = at.or(since);
    }
    let silent = silent_since
        .iter()
        .filter_map(|(region, at)| Some((Arc::clone(region), (*at)?)));
    regions.update(&known, &records, silent.collect());
}

/// The regions to put in order, those with a live gateway first.
fn known_regions(index: &Index) -> BTreeSet<Arc<str>> {
    let mut known = BTreeSet::new();
    for region in index.gateway_regions().chain(index.regions()) {
        if known.len() < REGIONS_MAX {
            known.insert(Arc::from(region));
        }
    }
    known
}

fn records(index: &Index) -> BTreeMap<Arc<str>, RegionRecord> {
    let decoded = index
        .region_records()
        .take(REGIONS_MAX)
        .filter_map(|(region, value)| {
            let record = serde_json::from_slice(value).ok()?;
            Some((Arc::from(region), record))
        });
    decoded.collect()
}

/// Measures, and tells for the region if nobody else does, until the door's tasks are stopped.
pub(crate) async fn report(store: Arc<Store>, rtt_source: Arc<dyn RttSource>) {
    tokio::select! {
        () = store.draining.cancelled() => return,
        () = store.wait_until_used() => {}
    }
    let mut reporter = Reporter {
        lease: LeaseId::NONE,
        order: None,
    };
    loop {
        tokio::select! {
            () = store.draining.cancelled() => break,
            () = tokio::time::sleep(MEASURE_INTERVAL.mul_f64(0.9 + fastrand::f64() / 5.0)) => {}
        }
        if let Err(error) = reporter.round(&store, &*rtt_source).await {
            tracing::debug!(text = error.text, "cannot tell the region's distances");
        }
    }
    if !reporter.lease.is_none() {
        let revoke = store.cluster.lease_revoke(reporter.lease);
        let _ = tokio::time::timeout(MEASURE_INTERVAL, revoke).await;
    }
}

struct Reporter {
    /// Of the key that says who tells; none while another does.
    lease: LeaseId,
    order: Option<Order>,
}

impl Reporter {
    async fn round(&mut self, store: &Store, rtt_source: &dyn RttSource) -> Result<(), ApiError> {
        let me = store.engine.node().to_owned();
        let (records, holder, known) = store.catalog.read(|index| {
            let holder = index.reporters().find(|(region, _)| *region == store.region());
            let known = known_regions(index);
            (records(index), holder.map(|(_, name)| name.to_vec()), known)
        });
        rtt_source.set_targets(&targets(store.region(), &records));
        match holder {
            Some(holder) if holder != me.as_bytes() => {
                (self.lease, self.order) = (LeaseId::NONE, None);
                return Ok(());
            }
            Some(_) | None => {}
        }
        if !self.holds(store, holder.is_some()).await? && !self.acquire(store, &me).await? {
            return Ok(());
        }
        self.write(store, rtt_source, records, known, me).await
    }

    /// Whether the lease lives.
    async fn holds(&mut self, store: &Store, there: bool) -> Result<bool, ApiError> {
        if self.lease.is_none() || !there {
            self.lease = LeaseId::NONE;
            return Ok(false);
        }
        let renewed = store.engine.renew_as_node(self.lease).await;
        let lives = renewed.map_err(home_error)?.ttl > 0;
        if !lives {
            self.lease = LeaseId::NONE;
        }
        Ok(lives)
    }

    /// Becomes the one who tells, if nobody was faster.
    async fn acquire(&mut self, store: &Store, me: &str) -> Result<bool, ApiError> {
        let lease = granted(store, LEASE_TTL.as_nanos() as i64).await?;
        let key = keys::reporter(store.region());
        let acquired = write(store, |draft| {
            let held = draft.get(&key).is_some_and(|found| {
                // A key that the index has rejected is overwritten.
                let valid = |index: &Index| {
                    index.applied() < found.modify
                        || index.reporters().any(|(region, _)| region == store.region())
                };
                found.value != me.as_bytes() && store.catalog.read(valid)
            });
            if !held {
                draft.put_leased(key.clone(), me.as_bytes().to_vec(), lease);
            }
            Ok(!held)
        });
        let acquired = acquired.await?.told;
        match acquired {
            true => self.lease = lease,
            false => {
                // It would be gone by itself.
                let _ = store.cluster.lease_revoke(lease).await;
            }
        }
        Ok(acquired)
    }

    async fn write(
        &mut self,
        store: &Store,
        rtt_source: &dyn RttSource,
        records: BTreeMap<Arc<str>, RegionRecord>,
        mut known: BTreeSet<Arc<str>>,
        me: String,
    ) -> Result<(), ApiError> {
        let here: Arc<str> = store.region().into();
        let measured = rtt_source.measured();
        known.extend(measured.keys().cloned());
        known.remove(&here);
        let before = records.get(&here).cloned().unwrap_or_default();
        let order = self.order.get_or_insert_with(|| initial_order(&before, &known));
        order.round(&known, &measured);
        let record = RegionRecord {
            gateway: me,
            link: rtt_source.address().unwrap_or_default(),
            order: order.regions().iter().map(ToString::to_string).collect(),
            rtt_ms: known
                .iter()
                .filter_map(|region| Some((region.to_string(), to_millis(order.rtt(region)?))))
                .collect(),
        };
        if !before.differs_from(&record) {
            return Ok(());
        }
        let value = serde_json::to_vec(&record).unwrap_or_default();
        write(store, |draft| {
            draft.put(keys::region(&here), value.clone());
            Ok(())
        })
        .await?;
        Ok(())
    }
}

/// The order that was told before, so that another who tells begins where the last one stopped.
fn initial_order(before: &RegionRecord, known: &BTreeSet<Arc<str>>) -> Order {
    let mut order = Order::default();
    let reported = before
        .order
        .iter()
        .filter_map(|region| known.get(region.as_str()));
    let measured = reported.filter_map(|region| Some((Arc::clone(region), before.rtt(region)?)));
    order.round(known, &measured.collect());
    order
}

/// Milliseconds, to the microsecond.
fn to_millis(rtt: Duration) -> f64 {
    (rtt.as_secs_f64() * 1e6).round() / 1e3
}

/// Where the other regions can be measured.
fn targets(here: &str, records: &BTreeMap<Arc<str>, RegionRecord>) -> Vec<RttTarget> {
    let others = records
        .iter()
        .filter(|(region, record)| ***region != *here && !record.link.is_empty());
    let target = |(region, record): (&Arc<str>, &RegionRecord)| RttTarget {
        region: region.to_string(),
        name: record.gateway.clone(),
        address: record.link.clone(),
    };
    others.map(target).collect()
}
