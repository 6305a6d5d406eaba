//! The order in which prepared queries try regions, and the age of each region's data.

pub(crate) mod order;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};

/// What a prepared query does with a stale region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StalePolicy {
    /// Uses it only if no fresh region has an instance.
    #[default]
    Last,
    /// Never uses it.
    Skip,
    /// Uses it like a fresh region.
    Serve,
}

/// How lookups treat regions whose data may be out of date.
#[derive(Clone, Copy, Debug)]
pub struct RegionsConfig {
    /// The age above which a region is stale.
    pub staleness_max: Duration,
    /// What prepared queries do with a stale region.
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

/// The order and data age of all regions. Reads are lock-free.
pub struct Regions {
    config: RegionsConfig,
    local_region: Arc<str>,
    replica_age: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    snapshot: ArcSwap<Snapshot>,
}

#[derive(Default)]
struct Snapshot {
    orders: BTreeMap<Arc<str>, Arc<[Arc<str>]>>,
    records: BTreeMap<Arc<str>, RttReport>,
    /// When each region stopped reporting. Regions that still report have no entry.
    silent_since: BTreeMap<Arc<str>, Instant>,
}

impl Snapshot {
    fn rtt(&self, from: &str, to: &str) -> Option<Duration> {
        let measured = |from: &str, to: &str| self.records.get(from)?.rtt(to);
        measured(from, to).or_else(|| measured(to, from))
    }

    /// Returns the order that a region has reported, followed by the remaining regions by RTT.
    fn order(&self, from: &str, mut remaining: BTreeSet<Arc<str>>) -> Arc<[Arc<str>]> {
        remaining.remove(from);
        let reported = self
            .records
            .get(from)
            .into_iter()
            .flat_map(|record| &record.order);
        let reported: Vec<_> = reported
            .filter_map(|region| remaining.take(region.as_str()))
            .collect();
        let mut remaining = Vec::from_iter(remaining);
        remaining.sort_by_cached_key(|region| self.rtt(from, region).unwrap_or(Duration::MAX));
        [reported, remaining].concat().into()
    }
}

impl Regions {
    /// Creates the state of a gateway. `replica_age` returns the staleness of its replica.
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

    /// Returns the other regions, nearest to `region` first.
    pub fn nearest_to(&self, region: &str) -> Arc<[Arc<str>]> {
        let snapshot = self.snapshot.load();
        snapshot.orders.get(region).cloned().unwrap_or_default()
    }

    /// Returns the RTT as measured by the first region, or else by the second.
    pub fn rtt(&self, from: &str, to: &str) -> Option<Duration> {
        self.snapshot.load().rtt(from, to)
    }

    /// Whether a region has a gateway or records.
    pub fn is_known(&self, region: &str) -> bool {
        *region == *self.local_region || self.snapshot.load().orders.contains_key(region)
    }

    /// Returns whether a region has an RTT report.
    pub fn has_reported(&self, region: &str) -> bool {
        self.snapshot.load().records.contains_key(region)
    }

    pub(crate) fn policy(&self) -> StalePolicy {
        self.config.policy
    }

    /// Returns for how long another region has had no gateway with the home.
    pub fn silence(&self, region: &str) -> Option<Duration> {
        if *region == *self.local_region {
            return None;
        }
        self.snapshot
            .load()
            .silent_since
            .get(region)
            .map(Instant::elapsed)
    }

    /// Returns a region's age if it exceeds the limit.
    pub fn stale_age(&self, region: &str) -> Option<Duration> {
        let age = self.age(region)?;
        (age > self.config.staleness_max).then_some(age)
    }

    /// Returns the age of a region's data: the replica's staleness, or the time since the region stopped
    /// reporting if that is longer.
    pub fn age(&self, region: &str) -> Option<Duration> {
        if *region == *self.local_region {
            return Some(Duration::ZERO);
        }
        self.silence(region).max((self.replica_age)())
    }

    /// Returns an instant old enough to count as stale. It is used for a region that stopped reporting
    /// before this gateway started.
    pub(crate) fn already_stale_instant(&self) -> Instant {
        let now = Instant::now();
        let long = self.config.staleness_max + Duration::from_secs(1);
        now.checked_sub(long).unwrap_or(now)
    }

    pub(crate) fn update(
        &self,
        regions: &BTreeSet<Arc<str>>,
        records: BTreeMap<Arc<str>, RttReport>,
        silent_since: BTreeMap<Arc<str>, Instant>,
    ) {
        let mut snapshot = Snapshot {
            orders: BTreeMap::new(),
            records,
            silent_since,
        };
        for region in regions {
            snapshot
                .orders
                .insert(Arc::clone(region), snapshot.order(region, regions.clone()));
        }
        self.snapshot.store(Arc::new(snapshot));
    }
}

/// A region's RTT report, stored under `region/REGION`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RttReport {
    /// The reporting gateway.
    #[serde(rename = "Gateway")]
    pub gateway: String,
    /// The `host:port` that other regions connect to in order to measure the RTT, or empty.
    #[serde(rename = "Link")]
    pub(crate) link: String,
    /// The other regions, nearest first. Readers use this order instead of sorting by `rtt_ms`, because the
    /// reporter applies hysteresis to it.
    #[serde(rename = "Order")]
    pub order: Vec<String>,
    #[serde(rename = "RTTms")]
    pub(crate) rtt_ms: BTreeMap<String, f64>,
}

/// An RTT is written again when it changes by more than this and by more than 10 %.
const CHANGE_MS_MIN: f64 = 1.0;

/// Stored round trips are capped, so that arithmetic on them cannot overflow.
const RTT_MS_MAX: f64 = 3_600_000.0;

impl RttReport {
    /// Returns whether the difference is large enough to be written.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let changed = |(region, now): (&String, &f64)| match self.rtt_ms.get(region) {
            None => true,
            Some(before) => {
                let change = (now - before).abs();
                change > CHANGE_MS_MIN && change > before.min(*now) / 10.0
            }
        };
        self.gateway != other.gateway
            || self.link != other.link
            || self.order != other.order
            || self.rtt_ms.len() != other.rtt_ms.len()
            || other.rtt_ms.iter().any(changed)
    }

    pub(crate) fn rtt(&self, region: &str) -> Option<Duration> {
        let ms = self.rtt_ms.get(region)?;
        Duration::try_from_secs_f64(ms.min(RTT_MS_MAX) / 1e3).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(order: &[&str], rtt: &[(&str, f64)]) -> RttReport {
        RttReport {
            order: order.iter().map(|region| (*region).to_owned()).collect(),
            rtt_ms: rtt
                .iter()
                .map(|(region, ms)| ((*region).to_owned(), *ms))
                .collect(),
            ..RttReport::default()
        }
    }

    fn regions(replica_age: Option<Duration>) -> Arc<Regions> {
        Regions::new(RegionsConfig::default(), "us", move || replica_age)
    }

    fn names(order: &[Arc<str>]) -> Vec<&str> {
        order.iter().map(AsRef::as_ref).collect()
    }

    #[test]
    fn order_uses_the_regions_own_report_then_those_of_others() {
        let regions = regions(Some(Duration::ZERO));
        let known: BTreeSet<Arc<str>> = ["us", "eu", "ap", "sa"]
            .into_iter()
            .map(Arc::from)
            .collect();
        let records = BTreeMap::from([
            (
                Arc::from("us"),
                record(&["eu", "ap"], &[("eu", 80.0), ("ap", 60.0)]),
            ),
            (
                Arc::from("eu"),
                record(&["us"], &[("us", 81.0), ("sa", 200.0)]),
            ),
        ]);
        regions.update(&known, records, BTreeMap::new());
        // The reported order wins over the RTTs. Unreported regions follow.
        assert_eq!(names(&regions.nearest_to("us")), ["eu", "ap", "sa"]);
        assert_eq!(names(&regions.nearest_to("ap")), ["us", "eu", "sa"]);
        assert_eq!(names(&regions.nearest_to("sa")), ["eu", "ap", "us"]);
        assert_eq!(regions.rtt("us", "eu"), Some(Duration::from_millis(80)));
        assert_eq!(regions.rtt("ap", "us"), Some(Duration::from_millis(60)));
        assert_eq!(regions.rtt("ap", "sa"), None);
        assert!(regions.is_known("sa") && regions.is_known("us") && !regions.is_known("mars"));
    }

    #[test]
    fn age_is_the_maximum_of_replica_staleness_and_silence() {
        let age = Duration::from_secs(3);
        let regions = regions(Some(age));
        let known = ["us", "eu", "ap"].into_iter().map(Arc::from).collect();
        let silent_since = BTreeMap::from([("eu".into(), regions.already_stale_instant())]);
        regions.update(&known, BTreeMap::new(), silent_since);
        assert_eq!(regions.age("us"), Some(Duration::ZERO));
        assert_eq!(regions.age("ap"), Some(age));
        assert_eq!(regions.stale_age("ap"), None);
        assert!(regions.stale_age("eu").is_some());
    }

    #[test]
    fn small_rtt_changes_are_not_written() {
        let before = record(&["eu", "ap"], &[("eu", 80.0), ("ap", 1.0)]);
        for (after, differs) in [
            (record(&["eu", "ap"], &[("eu", 85.0), ("ap", 1.9)]), false),
            (record(&["eu", "ap"], &[("eu", 89.0), ("ap", 1.0)]), true),
            (record(&["ap", "eu"], &[("eu", 80.0), ("ap", 1.0)]), true),
            (record(&["eu", "ap"], &[("eu", 80.0)]), true),
        ] {
            assert_eq!(before.differs_from(&after), differs, "{after:?}");
        }
    }
}
