//! What a region tells of its distances: the record under `region/REGION`.
//!
//! Invariant: the order in it is the one that counts, whatever the round trips beside it say: whoever
//! wrote it has judged the jitter already.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

/// One region's distances to the others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RegionRecord {
    /// The gateway that measures for its region.
    pub(crate) gateway: String,
    /// Where others measure the way to it (host:port); empty where that is not possible.
    pub(crate) link: String,
    /// The other regions, the nearest first.
    pub(crate) order: Vec<String>,
    /// Round trips in milliseconds.
    #[serde(rename = "RTTms")]
    pub(crate) rtt_ms: BTreeMap<String, f64>,
}

/// A round trip is told anew when it differs by more than a tenth and by more than this.
const CHANGE_MS_MIN: f64 = 1.0;

/// Stored round trips are capped, so that arithmetic on them cannot overflow.
const RTT_MS_MAX: f64 = 3_600_000.0;

impl RegionRecord {
    /// Whether another record tells enough that is new to be written.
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

    /// A measured round trip.
    pub(crate) fn rtt(&self, region: &str) -> Option<Duration> {
        let ms = self.rtt_ms.get(region)?;
        Duration::try_from_secs_f64(ms.min(RTT_MS_MAX) / 1e3).ok()
    }
}
