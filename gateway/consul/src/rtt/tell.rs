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

use super::{Order, Ranging, Regions, Station, record::RegionRecord};
use crate::{
    api::session::granted,
    catalog::{Catalog, Index, Topic},
    door::Door,
    http::Refusal,
    keys,
    write::{home_failed, write},
};

/// How long after its holder's death the key is gone; a home that is away for so long makes every region
/// unheard of.
const LEASE: Duration = Duration::from_secs(10);

/// A round of measurements; three make the order another one, so a change is followed in some seconds.
const ROUND: Duration = Duration::from_secs(2);

/// Ordering regions takes quadratic time and memory, and any key in etcd can name a new region.
const REGIONS_MAX: usize = 256;

/// Learns whatever changes, until the door's tasks are stopped.
pub(crate) async fn follow(door: Arc<Door>) {
    let mut dark = BTreeMap::new();
    loop {
        let waiter = door.catalog.waiter(Topic::Regions);
        learn(&door.catalog, &door.regions, door.here(), &mut dark);
        tokio::select! {
            () = waiter.changed() => {}
            // Regions that have records and tell nothing are found so.
            () = tokio::time::sleep(ROUND) => {}
            () = door.draining.cancelled() => return,
        }
    }
}

/// Looks at what all regions tell.
fn learn(
    catalog: &Catalog,
    regions: &Regions,
    here: &str,
    dark: &mut BTreeMap<Arc<str>, Option<Instant>>,
) {
    let (known, records, heard) = catalog.read(|index| {
        let mut known = known_regions(index);
        known.insert(here.into());
        let heard: BTreeSet<Arc<str>> = index.heard().map(|(region, _)| region.into()).collect();
        (known, records(index), heard)
    });
    // Only a region that has told something can fall silent.
    dark.retain(|region, _| records.contains_key(region));
    for region in records.keys() {
        if heard.contains(region) {
            dark.insert(Arc::clone(region), None);
            continue;
        }
        // What was heard when this gateway looked last fell silent a lease's time ago.
        let since = Instant::now().checked_sub(LEASE);
        let at = dark
            .entry(Arc::clone(region))
            .or_insert_with(|| Some(regions.long_ago()));
        *at = at.or(since);
    }
    let silent = dark
        .iter()
        .filter_map(|(region, at)| Some((Arc::clone(region), (*at)?)));
    regions.learn(&known, &records, silent.collect());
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
        .measured()
        .take(REGIONS_MAX)
        .filter_map(|(region, value)| {
            let record = serde_json::from_slice(value).ok()?;
            Some((Arc::from(region), record))
        });
    decoded.collect()
}

/// Measures, and tells for the region if nobody else does, until the door's tasks are stopped.
pub(crate) async fn tell(door: Arc<Door>, ranging: Arc<dyn Ranging>) {
    tokio::select! {
        () = door.draining.cancelled() => return,
        () = door.used() => {}
    }
    let mut teller = Teller {
        lease: LeaseId::NONE,
        order: None,
    };
    loop {
        tokio::select! {
            () = door.draining.cancelled() => break,
            () = tokio::time::sleep(ROUND.mul_f64(0.9 + fastrand::f64() / 5.0)) => {}
        }
        if let Err(refusal) = teller.round(&door, &*ranging).await {
            tracing::debug!(text = refusal.text, "cannot tell the region's distances");
        }
    }
    if !teller.lease.is_none() {
        let revoke = door.cluster.lease_revoke(teller.lease);
        let _ = tokio::time::timeout(ROUND, revoke).await;
    }
}

struct Teller {
    /// Of the key that says who tells; none while another does.
    lease: LeaseId,
    order: Option<Order>,
}

impl Teller {
    async fn round(&mut self, door: &Door, ranging: &dyn Ranging) -> Result<(), Refusal> {
        let me = door.engine.node().to_owned();
        let (records, holder, known) = door.catalog.read(|index| {
            let holder = index.heard().find(|(region, _)| *region == door.here());
            let known = known_regions(index);
            (records(index), holder.map(|(_, name)| name.to_vec()), known)
        });
        ranging.aim(&stations(door.here(), &records));
        match holder {
            Some(holder) if holder != me.as_bytes() => {
                (self.lease, self.order) = (LeaseId::NONE, None);
                return Ok(());
            }
            Some(_) | None => {}
        }
        if !self.holds(door, holder.is_some()).await? && !self.take(door, &me).await? {
            return Ok(());
        }
        self.write(door, ranging, records, known, me).await
    }

    /// Whether the lease lives.
    async fn holds(&mut self, door: &Door, there: bool) -> Result<bool, Refusal> {
        if self.lease.is_none() || !there {
            self.lease = LeaseId::NONE;
            return Ok(false);
        }
        let renewed = door.engine.renew_own(self.lease).await;
        let lives = renewed.map_err(home_failed)?.ttl > 0;
        if !lives {
            self.lease = LeaseId::NONE;
        }
        Ok(lives)
    }

    /// Becomes the one who tells, if nobody was faster.
    async fn take(&mut self, door: &Door, me: &str) -> Result<bool, Refusal> {
        let lease = granted(door, LEASE.as_nanos() as i64).await?;
        let key = keys::heard(door.here());
        let taken = write(door, |draft| {
            let held = draft.get(&key).is_some_and(|found| {
                // A key that the index has rejected is overwritten.
                let valid = |index: &Index| {
                    index.applied() < found.modify
                        || index.heard().any(|(region, _)| region == door.here())
                };
                found.value != me.as_bytes() && door.catalog.read(valid)
            });
            if !held {
                draft.put_leased(key.clone(), me.as_bytes().to_vec(), lease);
            }
            Ok(!held)
        });
        let taken = taken.await?.told;
        match taken {
            true => self.lease = lease,
            false => {
                // It would be gone by itself.
                let _ = door.cluster.lease_revoke(lease).await;
            }
        }
        Ok(taken)
    }

    async fn write(
        &mut self,
        door: &Door,
        ranging: &dyn Ranging,
        records: BTreeMap<Arc<str>, RegionRecord>,
        mut known: BTreeSet<Arc<str>>,
        me: String,
    ) -> Result<(), Refusal> {
        let here: Arc<str> = door.here().into();
        let measured = ranging.measured();
        known.extend(measured.keys().cloned());
        known.remove(&here);
        let before = records.get(&here).cloned().unwrap_or_default();
        let order = self.order.get_or_insert_with(|| seeded(&before, &known));
        order.round(&known, &measured);
        let record = RegionRecord {
            gateway: me,
            link: ranging.address().unwrap_or_default(),
            order: order.regions().iter().map(ToString::to_string).collect(),
            rtt_ms: known
                .iter()
                .filter_map(|region| Some((region.to_string(), rounded(order.rtt(region)?))))
                .collect(),
        };
        if !before.is_news(&record) {
            return Ok(());
        }
        let value = serde_json::to_vec(&record).unwrap_or_default();
        write(door, |draft| {
            draft.put(keys::region(&here), value.clone());
            Ok(())
        })
        .await?;
        Ok(())
    }
}

/// The order that was told before, so that another who tells begins where the last one stopped.
fn seeded(before: &RegionRecord, known: &BTreeSet<Arc<str>>) -> Order {
    let mut order = Order::default();
    let told = before
        .order
        .iter()
        .filter_map(|region| known.get(region.as_str()));
    let measured = told.filter_map(|region| Some((Arc::clone(region), before.rtt(region)?)));
    order.round(known, &measured.collect());
    order
}

/// Milliseconds, to the microsecond.
fn rounded(rtt: Duration) -> f64 {
    (rtt.as_secs_f64() * 1e6).round() / 1e3
}

/// Where the other regions can be measured.
fn stations(here: &str, records: &BTreeMap<Arc<str>, RegionRecord>) -> Vec<Station> {
    let others = records
        .iter()
        .filter(|(region, record)| ***region != *here && !record.link.is_empty());
    let station = |(region, record): (&Arc<str>, &RegionRecord)| Station {
        region: region.to_string(),
        name: record.gateway.clone(),
        address: record.link.clone(),
    };
    others.map(station).collect()
}
