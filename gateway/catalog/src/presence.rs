//! Which gateways of the region are alive.
//!
//! Each gateway has a key on a lease. While a gateway is cut off from the home, those keys stand still, so it and its
//! neighbours send heartbeats to each other.
//!
//! A heartbeat can be a *question*, which every gateway answers at once with a heartbeat of its own. Heartbeats follow
//! the catalog's changes on each channel, so an answer proves that all earlier changes of its sender have arrived.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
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

/// Keeps a message with the most heartbeats below 400 KiB.
const ANSWERS_MAX: usize = 128;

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
    /// The number of its last heartbeat that was a question, or zero.
    pub(crate) question: u64,
    /// The last questions that it has received, by the hash of their sender's name.
    pub(crate) answers: BTreeMap<u64, u64>,
}

/// The last heartbeat of each gateway, including this one.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    /// With the time of its arrival and its position in the order of arrival.
    heartbeats: HashMap<String, (Heartbeat, Instant, u64)>,
    last_sequence: u64,
    /// Whether this gateway's next heartbeat must be a question.
    has_question: bool,
    /// Whether a question has arrived since this gateway's last heartbeat.
    owes_answer: bool,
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
            if is_new
                && heartbeat.name.len().max(heartbeat.node.len()) <= NAME_BYTES_MAX
                && heartbeat.answers.len() <= ANSWERS_MAX
            {
                let known = self.heartbeats.get(&heartbeat.name);
                self.owes_answer |=
                    heartbeat.question > known.map_or(0, |(previous, ..)| previous.question);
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
        let previous = self.heartbeats.remove(&own.name);
        let previous = previous.map(|(last, ..)| last).unwrap_or_default();
        let number = (unix_time().as_nanos() as u64).max(previous.number.saturating_add(1));
        let mut askers: Vec<_> = self.alive().filter(|other| other.question > 0).collect();
        askers.sort_by_key(|other| other.number.saturating_sub(other.question));
        let answers = askers.into_iter().take(ANSWERS_MAX);
        let heartbeat = Heartbeat {
            number,
            question: if self.has_question {
                number
            } else {
                previous.question
            },
            answers: answers
                .map(|other| (fnv1a(other.name.as_bytes()), other.question))
                .collect(),
            ..own
        };
        self.accept(vec![heartbeat]);
        self.has_question = false;
        self.owes_answer = false;
    }

    /// Makes the next heartbeat of this gateway, `name`, a question. Returns a number below that of the question.
    pub(crate) fn ask(&mut self, name: &str) -> u64 {
        self.has_question = true;
        let last = self.heartbeats.get(name).map(|(last, ..)| last.number);
        // Answers to an earlier process with this name must not count.
        last.unwrap_or_else(|| unix_time().as_nanos() as u64 - 1)
    }

    /// Whether the gateway `other` has answered a question of the gateway `name` with a number above `after`.
    pub(crate) fn has_answered(&self, other: &str, name: &str, after: u64) -> bool {
        let answer = self
            .of(other)
            .and_then(|heartbeat| heartbeat.answers.get(&fnv1a(name.as_bytes())));
        other == name || answer.is_some_and(|question| *question > after)
    }

    /// Whether the next heartbeat has a question or an answer, and so must not wait.
    pub(crate) fn is_urgent(&self) -> bool {
        self.has_question || self.owes_answer
    }

    /// Whether the gateway `name` must send its next heartbeat.
    pub(crate) fn is_due(&self, name: &str, is_cut_off: bool) -> bool {
        let is_needed = is_cut_off || self.alive().any(|heartbeat| heartbeat.is_cut_off);
        let last = self.heartbeats.get(name);
        self.is_urgent()
            || (is_needed && last.is_none_or(|(_, at, _)| at.elapsed() >= HEARTBEAT_INTERVAL))
    }

    /// Returns the heartbeats that have just arrived and follow `sequence`, and advances that.
    pub(crate) fn after(&self, sequence: &mut u64) -> Vec<Heartbeat> {
        if *sequence == self.last_sequence {
            return Vec::new();
        }
        let is_new = |(_, at, position): &&(_, Instant, u64)| {
            *position > *sequence && at.elapsed() < HEARTBEAT_INTERVAL
        };
        let mut new: Vec<_> = self.heartbeats.values().filter(is_new).collect();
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
pub struct Gateways {
    pub(crate) own_name: String,
    /// The node of this gateway's machine.
    pub(crate) own_node: String,
    /// The names of the live gateways.
    pub live: HashSet<String>,
    /// The live gateways on this machine.
    pub(crate) local: HashSet<String>,
    /// The number of live gateways on each node.
    pub(crate) count_by_node: HashMap<String, usize>,
    /// How late this gateway may learn of a TTL heartbeat that another one has received. `None` if it may not learn
    /// of it at all.
    pub(crate) delay: Option<Duration>,
    /// Whether a gateway that is not in `live` counts as dead. The home must have been reachable for a while, or
    /// during a cut, most of the region's gateways.
    pub settled: bool,
    /// The gateways that it does not hear, if it is isolated: in a long cut, they are at least half of the region's.
    pub(crate) unheard: HashSet<String>,
}

impl Gateways {
    /// Counts the live gateways on a node.
    pub fn count_on_node(&self, node: &str) -> usize {
        self.count_by_node
            .get(&node.to_lowercase())
            .copied()
            .unwrap_or(0)
    }

    /// Whether this gateway should be the first to try a task. The preferred gateway may be dead,
    /// so the others must follow after a delay.
    pub fn is_preferred(&self, task: &str) -> bool {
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
