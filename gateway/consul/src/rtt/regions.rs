//! What a gateway knows of all regions.
//!
//! Invariant: reading it takes no lock that anybody holds for long, and never waits. A region's state is as
//! old as this replica's, or, if no gateway of the region has been heard of for longer, as old as that.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;

use super::{Order, record::RegionRecord};
use crate::query::StalePolicy;

/// How old a region's state may be, and what is done if it is older.
#[derive(Clone, Copy, Debug)]
pub struct RegionsConfig {
    /// The bound.
    pub staleness_max: Duration,
    /// Beyond it.
    pub policy: StalePolicy,
}

impl Default for RegionsConfig {
    fn default() -> Self {
        Self {
            staleness_max: Duration::from_secs(30),
            policy: StalePolicy::default(),
        }
    }
}

/// The order and the freshness of all regions.
pub struct Regions {
    config: RegionsConfig,
    /// This gateway's region.
    local_region: Arc<str>,
    /// How old the replica is at most.
    replica_age: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    snapshot: ArcSwap<Snapshot>,
}

#[derive(Clone, Default)]
struct Snapshot {
    /// By region, the others in order.
    orders: BTreeMap<Arc<str>, Arc<[Arc<str>]>>,
    rtt: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Duration>>,
    /// Regions that have told what they measure.
    reported: BTreeSet<Arc<str>>,
    /// When a region that is not heard of was heard of last.
    silent_since: BTreeMap<Arc<str>, Instant>,
}

impl Regions {
    /// Of a gateway in `here`.
    pub fn new(
        config: RegionsConfig,
        local_region: &str,
        replica_age: impl Fn() -> Option<Duration> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            config,
            local_region: local_region.into(),
            replica_age: Box::new(replica_age),
            snapshot: ArcSwap::default(),
        })
    }

    /// The other regions as they are ordered from `region`.
    pub fn nearest_to(&self, region: &str) -> Arc<[Arc<str>]> {
        let snapshot = self.snapshot.load();
        snapshot.orders.get(region).cloned().unwrap_or_default()
    }

    /// The round trip between two regions as the first measured it, or else the second.
    pub fn rtt(&self, from: &str, to: &str) -> Option<Duration> {
        let snapshot = self.snapshot.load();
        let measured = |from, to| snapshot.rtt.get(from)?.get(to).copied();
        measured(from, to).or_else(|| measured(to, from))
    }

    /// Whether there is such a region, as far as regions tell of each other.
    pub fn is_known(&self, region: &str) -> bool {
        *region == *self.local_region || self.snapshot.load().orders.contains_key(region)
    }

    /// Whether a region has ever told of itself: only then is its silence noticed.
    pub fn has_reported(&self, region: &str) -> bool {
        self.snapshot.load().reported.contains(region)
    }

    /// What is done with a region whose state is too old.
    pub fn policy(&self) -> StalePolicy {
        self.config.policy
    }

    /// How old what is known of another region is, if that is more than it may be.
    pub fn stale_age(&self, region: &str) -> Option<Duration> {
        let age = self.age(region)?;
        (age > self.config.staleness_max).then_some(age)
    }

    /// How old what is known of a region is; none if there is nothing to go by. What happens here is
    /// known here.
    pub fn age(&self, region: &str) -> Option<Duration> {
        if *region == *self.local_region {
            return Some(Duration::ZERO);
        }
        let silent_since = self.snapshot.load().silent_since.get(region).map(Instant::elapsed);
        silent_since.max((self.replica_age)())
    }

    /// An instant that makes a region too old at once: it was not heard of before this gateway began.
    pub(super) fn long_ago(&self) -> Instant {
        let now = Instant::now();
        let long = self.config.staleness_max + Duration::from_secs(1);
        now.checked_sub(long).unwrap_or(now)
    }

    /// Takes in what all regions tell; a region that tells nothing has the others in the order of what
    /// they tell of it.
    pub(super) fn update(
        &self,
        regions: &BTreeSet<Arc<str>>,
        records: &BTreeMap<Arc<str>, RegionRecord>,
        silent_since: BTreeMap<Arc<str>, Instant>,
    ) {
        let mut rtt: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Duration>> = BTreeMap::new();
        for (from, record) in records {
            for to in record.rtt_ms.keys() {
                if let Some(measured) = record.rtt(to) {
                    rtt.entry(Arc::clone(from))
                        .or_default()
                        .insert(to.as_str().into(), measured);
                }
            }
        }
        let mut orders = BTreeMap::new();
        for from in regions {
            let others: BTreeSet<Arc<str>> = regions
                .iter()
                .filter(|other| *other != from)
                .cloned()
                .collect();
            let reported = records.get(from).map(|record| record.order.as_slice());
            let order = order(from, &others, reported.unwrap_or_default(), &rtt);
            orders.insert(Arc::clone(from), order);
        }
        let reported = records.keys().cloned().collect();
        self.snapshot.store(Arc::new(Snapshot {
            orders,
            rtt,
            reported,
            silent_since,
        }));
    }

    /// Takes in the orders of all regions.
    #[cfg(test)]
    pub(crate) fn set_orders(&self, orders: BTreeMap<Arc<str>, Arc<[Arc<str>]>>) {
        let snapshot = Snapshot::clone(&self.snapshot.load());
        self.snapshot.store(Arc::new(Snapshot { orders, ..snapshot }));
    }

    /// Takes in which regions have no gateway, and since when.
    #[cfg(test)]
    pub(crate) fn set_dark(&self, silent_since: BTreeMap<Arc<str>, Instant>) {
        let snapshot = Snapshot::clone(&self.snapshot.load());
        self.snapshot.store(Arc::new(Snapshot { silent_since, ..snapshot }));
    }
}

/// The others as a region has told, then those it has not told of, as far as they are known by round trip.
fn order(
    from: &Arc<str>,
    others: &BTreeSet<Arc<str>>,
    reported: &[String],
    rtt: &BTreeMap<Arc<str>, BTreeMap<Arc<str>, Duration>>,
) -> Arc<[Arc<str>]> {
    let reported = reported.iter().filter_map(|region| others.get(region.as_str()));
    let mut order: Vec<Arc<str>> = reported.cloned().collect();
    let rest: BTreeSet<Arc<str>> = others
        .iter()
        .filter(|other| !order.contains(other))
        .cloned()
        .collect();
    let measured = rest.iter().filter_map(|other| {
        let there = rtt.get(from).and_then(|row| row.get(other));
        let back = rtt.get(other).and_then(|row| row.get(from));
        Some((Arc::clone(other), *there.or(back)?))
    });
    let mut by_rtt = Order::default();
    by_rtt.round(&rest, &measured.collect());
    order.extend(by_rtt.regions().iter().cloned());
    order.into()
}

#[cfg(test)]
mod tests;
