//! Regions in order of their round trip, with hysteresis.
//!
//! A pure machine: rounds of measurements go in, the order comes out. Invariant: two measured regions
//! change places only after the one behind was clearly nearer (by more than 10 % and more than 5 ms)
//! in [`ROUNDS`] rounds in a row, so jitter flaps nothing. It does not know who measures.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Rounds in a row before the order changes.
const ROUNDS: u32 = 3;

/// What "clearly nearer" is at the least.
const MARGIN: Duration = Duration::from_millis(5);

/// And in relation: a tenth.
const MARGIN_PERCENT: u32 = 10;

/// The order of the regions but one's own.
#[derive(Clone, Debug, Default)]
pub struct Order {
    regions: Vec<Arc<str>>,
    last: BTreeMap<Arc<str>, Duration>,
    /// How many rounds in a row the second was clearly nearer than the first, which stands before it.
    streaks: BTreeMap<(Arc<str>, Arc<str>), u32>,
}

impl Order {
    /// The regions, the nearest first; those without a measurement last, by name.
    pub fn regions(&self) -> &[Arc<str>] {
        &self.regions
    }

    /// What was measured last of a region.
    pub fn rtt(&self, region: &str) -> Option<Duration> {
        self.last.get(region).copied()
    }

    /// Takes in a round: all regions there are, and what was measured of some. A region that could not
    /// be measured keeps what it had. Returns whether the order is another one now.
    pub fn round(
        &mut self,
        known: &BTreeSet<Arc<str>>,
        measured: &BTreeMap<Arc<str>, Duration>,
    ) -> bool {
        let before = self.regions.clone();
        self.regions.retain(|region| known.contains(region));
        self.last.retain(|region, _| known.contains(region));
        self.streaks
            .retain(|(a, b), _| known.contains(a) && known.contains(b));
        for (region, rtt) in measured {
            if !known.contains(region) {
                continue;
            }
            let first = self.last.insert(Arc::clone(region), *rtt).is_none();
            if first {
                // Nobody goes by its old place, which it had by name alone.
                self.regions.retain(|other| other != region);
            }
        }
        for region in known {
            if !self.regions.contains(region) {
                self.insert(region);
            }
        }
        self.count_streaks();
        self.reorder();
        self.regions != before
    }

    /// Puts a region where its measurement, or the lack of one, puts it.
    fn insert(&mut self, region: &Arc<str>) {
        let key = |region: &Arc<str>| {
            let rtt = self.last.get(region).copied();
            (rtt.is_none(), rtt, Arc::clone(region))
        };
        let own_key = key(region);
        let at = self.regions.iter().position(|other| key(other) > own_key);
        self.regions
            .insert(at.unwrap_or(self.regions.len()), Arc::clone(region));
    }

    fn count_streaks(&mut self) {
        for (at, ahead) in self.regions.iter().enumerate() {
            for behind in &self.regions[at + 1..] {
                let clearly = self.clearly_nearer(behind, ahead);
                let pair = (Arc::clone(ahead), Arc::clone(behind));
                match clearly {
                    true => *self.streaks.entry(pair).or_default() += 1,
                    false => {
                        self.streaks.remove(&pair);
                    }
                }
                self.streaks
                    .remove(&(Arc::clone(behind), Arc::clone(ahead)));
            }
        }
    }

    fn clearly_nearer(&self, one: &Arc<str>, other: &Arc<str>) -> bool {
        let (Some(one), Some(other)) = (self.last.get(one), self.last.get(other)) else {
            return false;
        };
        let gain = other.saturating_sub(*one);
        gain > MARGIN && gain * 100 > *other * MARGIN_PERCENT
    }

    /// Moves every region before those that it has clearly been nearer than for long enough. Each move
    /// takes at least one pair off those that are due and adds none, so it ends.
    fn reorder(&mut self) {
        while let Some((to, from)) = self.next_move() {
            let region = self.regions.remove(from);
            self.regions.insert(to, region);
        }
        let positions: BTreeMap<&Arc<str>, usize> = self.regions.iter().zip(0..).collect();
        self.streaks
            .retain(|(ahead, behind), _| positions.get(ahead) < positions.get(behind));
    }

    /// The first pair that is due to change places.
    fn next_move(&self) -> Option<(usize, usize)> {
        for (at, ahead) in self.regions.iter().enumerate() {
            for (behind_at, behind) in self.regions.iter().enumerate().skip(at + 1) {
                let pair = (Arc::clone(ahead), Arc::clone(behind));
                if self
                    .streaks
                    .get(&pair)
                    .is_some_and(|streak| *streak >= ROUNDS)
                {
                    return Some((at, behind_at));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests;
