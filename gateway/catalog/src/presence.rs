//! Which gateways of the region are alive.
//!
//! Each gateway has a key on a lease. While a gateway is cut off from the home, those keys stand still, so it and its
//! neighbours send heartbeats to each other.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use meridian_keyspace::fnv1a;
use meridian_runtime::unix_time;
use serde::{Deserialize, Serialize};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A gateway counts as alive for this long after its heartbeat.
const HEARTBEAT_TTL: Duration = Duration::from_secs(4);

/// How long a heartbeat is remembered, so that a copy does not count as new.
const RETENTION: Duration = Duration::from_secs(60);

const GATEWAYS_MAX: usize = 8192;
const NAME_BYTES_MAX: usize = 256;
const MESSAGE_HEARTBEATS_MAX: usize = 64;

/// A gateway's sign of life.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Heartbeat {
    pub(crate) name: String,
    /// The node of its machine, in lower case.
    pub(crate) node: String,
    /// Increases with each heartbeat.
    pub(crate) number: u64,
    pub(crate) is_cut_off: bool,
    /// Whether all gateways in its replica are alive and cut off too.
    pub(crate) is_with_all: bool,
    /// The revision of the last grant of a lock that it has made or seen. The maximum if one may have been made.
    pub(crate) last_grant: u64,
}

/// The last heartbeat of each gateway, including this one.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    /// With the time of its arrival and its position in the order of arrival.
    heartbeats: HashMap<String, (Heartbeat, Instant, u64)>,
    last_sequence: u64,
}

impl Presence {
    /// Returns whether any of the heartbeats was new.
    pub(crate) fn accept(&mut self, heartbeats: Vec<Heartbeat>) -> bool {
        let before = self.last_sequence;
        for heartbeat in heartbeats {
            let is_new = match self.heartbeats.get(&heartbeat.name) {
                Some((known, at, _)) => heartbeat.number > known.number || at.elapsed() > RETENTION,
                None => self.heartbeats.len() < GATEWAYS_MAX,
            };
            if is_new && heartbeat.name.len().max(heartbeat.node.len()) <= NAME_BYTES_MAX {
                self.last_sequence += 1;
                self.heartbeats.insert(
                    heartbeat.name.clone(),
                    (heartbeat, Instant::now(), self.last_sequence),
                );
            }
        }
        self.last_sequence > before
    }

    /// Adds this gateway's next heartbeat.
    pub(crate) fn send(&mut self, own: Heartbeat) {
        self.heartbeats
            .retain(|_, (_, at, _)| at.elapsed() <= RETENTION);
        let previous = self
            .heartbeats
            .remove(&own.name)
            .map_or(0, |(last, ..)| last.number);
        let number = (unix_time().as_nanos() as u64).max(previous.saturating_add(1));
        self.accept(vec![Heartbeat { number, ..own }]);
    }

    /// Whether the gateway `name` must send its next heartbeat.
    pub(crate) fn is_due(&self, name: &str, is_cut_off: bool) -> bool {
        let is_needed = is_cut_off || self.alive().any(|heartbeat| heartbeat.is_cut_off);
        is_needed
            && self
                .heartbeats
                .get(name)
                .is_none_or(|(_, at, _)| at.elapsed() >= HEARTBEAT_INTERVAL)
    }

    /// Returns the heartbeats that have just arrived and follow `sequence`, and advances that.
    pub(crate) fn after(&self, sequence: &mut u64) -> Vec<Heartbeat> {
        if *sequence == self.last_sequence {
            return Vec::new();
        }
        let is_new = |(_, at, position): &&(_, Instant, u64)| {
            *position > *sequence && at.elapsed() < HEARTBEAT_INTERVAL
        };
        let mut new = Vec::from_iter(self.heartbeats.values().filter(is_new));
        new.sort_by_key(|(.., position)| *position);
        new.truncate(MESSAGE_HEARTBEATS_MAX);
        *sequence = new
            .last()
            .map_or(self.last_sequence, |(.., position)| *position);
        new.into_iter()
            .map(|(heartbeat, ..)| heartbeat.clone())
            .collect()
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = &Heartbeat> {
        let recent = self
            .heartbeats
            .values()
            .filter(|(_, at, _)| at.elapsed() < HEARTBEAT_TTL);
        recent.map(|(heartbeat, ..)| heartbeat)
    }

    /// Returns the last heartbeat of a gateway that is alive.
    pub(crate) fn of(&self, name: &str) -> Option<&Heartbeat> {
        let (heartbeat, at, _) = self.heartbeats.get(name)?;
        (at.elapsed() < HEARTBEAT_TTL).then_some(heartbeat)
    }
}

/// The region's gateways at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gateways {
    pub(crate) own_name: String,
    /// The node of this gateway's machine.
    pub(crate) own_node: String,
    pub(crate) live: HashSet<String>,
    /// The live gateways on this machine.
    pub(crate) local: HashSet<String>,
    /// The number of live gateways on each node.
    pub(crate) count_by_node: HashMap<String, usize>,
    /// How late this gateway may learn of a TTL heartbeat that another one has received. `None` if it may not learn
    /// of it at all.
    pub(crate) delay: Option<Duration>,
    /// Whether a gateway that is not in `live` counts as dead. The home must have been reachable for a while, or
    /// during a cut, most of the region's gateways.
    pub(crate) settled: bool,
}

impl Gateways {
    pub(crate) fn count_on_node(&self, node: &str) -> usize {
        self.count_by_node
            .get(&node.to_lowercase())
            .copied()
            .unwrap_or(0)
    }

    /// Whether this gateway should be the first to try a task. The preferred gateway may be dead,
    /// so the others must follow after a delay.
    pub(crate) fn is_preferred(&self, task: &str) -> bool {
        let own = rendezvous_hash(&self.own_name, task);
        self.live
            .iter()
            .all(|other| rendezvous_hash(other, task) <= own)
    }
}

/// The rendezvous hash of a gateway and a task.
fn rendezvous_hash(gateway: &str, task: &str) -> u64 {
    // The last bytes barely affect FNV's high bits, so mix them again.
    let mixed = fnv1a([gateway, "\0", task].concat().as_bytes());
    let mixed = (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}
