//! Orders regions by RTT, with hysteresis.
//!
//! A region overtakes another only if its RTT is lower by both [`MARGIN`] and [`MARGIN_PERCENT`] in
//! [`ROUNDS`] consecutive rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const ROUNDS: u32 = 3;
const MARGIN: Duration = Duration::from_millis(5);
const MARGIN_PERCENT: u32 = 10;

#[derive(Clone, Debug, Default)]
pub(crate) struct RegionOrder {
    regions: Vec<Arc<str>>,
    rtts: BTreeMap<Arc<str>, Duration>,
    /// For each pair `(ahead, behind)`, the number of consecutive rounds in which `behind` was clearly nearer.
    streaks: BTreeMap<(Arc<str>, Arc<str>), u32>,
}

impl RegionOrder {
    /// Returns the regions, nearest first. Unmeasured regions come last, by name.
    pub(crate) fn regions(&self) -> &[Arc<str>] {
        &self.regions
    }

    pub(crate) fn rtt(&self, region: &str) -> Option<Duration> {
        self.rtts.get(region).copied()
    }

    /// Applies a round of measurements. A region without one keeps its previous RTT. Returns whether the
    /// order changed.
    pub(crate) fn run_round(
        &mut self,
        known: &BTreeSet<Arc<str>>,
        measured: &BTreeMap<Arc<str>, Duration>,
    ) -> bool {
        let before = self.regions.clone();
        self.regions.retain(|region| known.contains(region));
        self.rtts.retain(|region, _| known.contains(region));
        for (region, rtt) in measured {
            if !known.contains(region) {
                continue;
            }
            let first = self.rtts.insert(Arc::clone(region), *rtt).is_none();
            if first {
                // Until now the region was sorted by name. Remove it, so that it is inserted by RTT below.
                self.regions.retain(|other| other != region);
            }
        }
        for region in known {
            if !self.regions.contains(region) {
                self.insert(region);
            }
        }
        self.update_streaks();
        self.reorder();
        self.regions != before
    }

    fn insert(&mut self, region: &Arc<str>) {
        let key = |region: &Arc<str>| {
            let rtt = self.rtts.get(region).copied();
            (rtt.is_none(), rtt, Arc::clone(region))
        };
        let own_key = key(region);
        let at = self.regions.iter().position(|other| key(other) > own_key);
        self.regions
            .insert(at.unwrap_or(self.regions.len()), Arc::clone(region));
    }

    fn update_streaks(&mut self) {
        let previous = std::mem::take(&mut self.streaks);
        for (position, ahead) in self.regions.iter().enumerate() {
            for behind in &self.regions[position + 1..] {
                if self.is_clearly_nearer(behind, ahead) {
                    let pair = (Arc::clone(ahead), Arc::clone(behind));
                    let streak = previous.get(&pair).unwrap_or(&0) + 1;
                    self.streaks.insert(pair, streak);
                }
            }
        }
    }

    fn is_clearly_nearer(&self, one: &Arc<str>, other: &Arc<str>) -> bool {
        let (Some(one), Some(other)) = (self.rtts.get(one), self.rtts.get(other)) else {
            return false;
        };
        let gain = other.saturating_sub(*one);
        gain > MARGIN && gain * 100 > *other * MARGIN_PERCENT
    }

    /// Moves each region ahead of those that it has overtaken. This terminates because a region only
    /// overtakes one with a higher RTT.
    fn reorder(&mut self) {
        while let Some((to, from)) = self.next_move() {
            let region = self.regions.remove(from);
            self.regions.insert(to, region);
        }
        let positions: BTreeMap<&Arc<str>, usize> = self.regions.iter().zip(0..).collect();
        self.streaks
            .retain(|(ahead, behind), _| positions.get(ahead) < positions.get(behind));
    }

    /// Returns the positions of the first pair whose second region must overtake the first.
    fn next_move(&self) -> Option<(usize, usize)> {
        for (at, ahead) in self.regions.iter().enumerate() {
            for (behind_at, behind) in self.regions.iter().enumerate().skip(at + 1) {
                let pair = (Arc::clone(ahead), Arc::clone(behind));
                if self.streaks.get(&pair) >= Some(&ROUNDS) {
                    return Some((at, behind_at));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(values: &[(&str, u64)]) -> BTreeMap<Arc<str>, Duration> {
        values
            .iter()
            .map(|(region, ms)| (Arc::from(*region), Duration::from_millis(*ms)))
            .collect()
    }

    fn all(regions: &[&str]) -> BTreeSet<Arc<str>> {
        regions.iter().map(|region| Arc::from(*region)).collect()
    }

    fn names_in_order(order: &RegionOrder) -> Vec<&str> {
        order.regions().iter().map(AsRef::as_ref).collect()
    }

    #[test]
    fn unmeasured_regions_come_last_by_name() {
        let mut order = RegionOrder::default();
        order.run_round(
            &all(&["us", "eu", "ap", "sa"]),
            &ms(&[("us", 80), ("eu", 20)]),
        );
        assert_eq!(names_in_order(&order), ["eu", "us", "ap", "sa"]);
        order.run_round(&all(&["us", "eu", "ap", "sa"]), &ms(&[("sa", 1)]));
        assert_eq!(names_in_order(&order), ["sa", "eu", "us", "ap"]);
    }

    #[test]
    fn a_clearly_nearer_region_overtakes_after_three_rounds() {
        let mut order = RegionOrder::default();
        let known = all(&["us", "eu"]);
        order.run_round(&known, &ms(&[("us", 80), ("eu", 20)]));
        for _ in 0..2 {
            assert!(!order.run_round(&known, &ms(&[("us", 10), ("eu", 20)])));
        }
        assert!(order.run_round(&known, &ms(&[("us", 10), ("eu", 20)])));
        assert_eq!(names_in_order(&order), ["us", "eu"]);
    }

    #[test]
    fn jitter_and_small_gains_change_nothing() {
        let mut order = RegionOrder::default();
        let known = all(&["us", "eu"]);
        order.run_round(&known, &ms(&[("us", 100), ("eu", 101)]));
        for round in 0..50 {
            // Twice clearly nearer, then not.
            let eu = if round % 3 == 2 { 100 } else { 50 };
            assert!(!order.run_round(&known, &ms(&[("us", 100), ("eu", eu)])));
        }
        // Each of these gains exceeds only one of the two margins.
        let mut near = RegionOrder::default();
        near.run_round(&known, &ms(&[("us", 4), ("eu", 5)]));
        let mut far = RegionOrder::default();
        far.run_round(&known, &ms(&[("us", 200), ("eu", 201)]));
        for _ in 0..20 {
            assert!(!near.run_round(&known, &ms(&[("us", 4), ("eu", 1)])));
            assert!(!far.run_round(&known, &ms(&[("us", 200), ("eu", 185)])));
        }
    }

    #[test]
    fn removed_region_is_dropped() {
        let mut order = RegionOrder::default();
        order.run_round(&all(&["us", "eu"]), &ms(&[("us", 80), ("eu", 20)]));
        assert!(order.run_round(&all(&["us"]), &BTreeMap::new()));
        assert_eq!(names_in_order(&order), ["us"]);
        assert_eq!(order.rtt("us"), Some(Duration::from_millis(80)));
        assert_eq!(order.rtt("eu"), None);
    }

    proptest! {
        #[test]
        fn order_has_no_duplicates_and_converges(
            rounds in proptest::collection::vec(proptest::collection::vec(proptest::option::of(1u64..400), 5), 1..20),
        ) {
            let names = ["a", "b", "c", "d", "e"];
            let known = all(&names);
            let mut order = RegionOrder::default();
            for round in &rounds {
                let measured: Vec<_> = names.iter().zip(round).filter_map(|(n, ms)| ms.map(|ms| (*n, ms))).collect();
                order.run_round(&known, &ms(&measured));
                prop_assert_eq!(order.regions().iter().cloned().collect::<BTreeSet<_>>(), known.clone());
                prop_assert_eq!(order.regions().len(), 5);
            }
            for _ in 0..10 {
                order.run_round(&known, &BTreeMap::new());
            }
            let still = order.regions().to_vec();
            for (at, ahead) in still.iter().enumerate() {
                for behind in &still[at + 1..] {
                    prop_assert!(!order.is_clearly_nearer(behind, ahead), "{behind} behind {ahead}");
                }
            }
        }
    }
}
