//! Change tracking for blocking queries: Consul's indexes, and subscriptions to topics.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::keys::Lowercase;

/// Where a change comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// This revision of the log.
    Log(u64),
    /// A pending change with this index.
    Pending(u64),
}

/// The value of `X-Consul-Index` for a set of records: normally the revision of their last change.
///
/// It changes with every change. Pending changes take it beyond the log's revision, and it returns there when the log
/// has them. Consul's clients accept a lower index, as after a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangeIndex {
    index: u64,
    /// Whether a pending change has raised the index, which may therefore be ahead of the log's revision.
    ahead: bool,
}

impl ChangeIndex {
    pub(crate) fn at(index: u64) -> Self {
        Self {
            index,
            ahead: false,
        }
    }

    /// Never zero, which would disable blocking for the client's next request.
    pub fn get(self) -> u64 {
        self.index.max(1)
    }

    pub(super) fn record_change(&mut self, cause: Cause) {
        match cause {
            Cause::Pending(index) => (self.index, self.ahead) = (index.max(self.get() + 1), true),
            Cause::Log(revision) if self.ahead && revision == self.index => self.index += 1,
            Cause::Log(revision) if self.ahead || revision > self.index => {
                *self = Self::at(revision)
            }
            Cause::Log(_) => {}
        }
    }

    /// Raises the index to another one, if that is higher.
    pub(crate) fn raise_to(&mut self, other: Self) {
        if other.index > self.index {
            *self = other;
        }
    }
}

/// A set of records whose changes can be awaited. The first `Lowercase` field is the region.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The nodes, without their services and checks.
    Nodes(Lowercase),
    /// One node with its services and checks.
    Node(Lowercase, Lowercase),
    /// The service names and their tags.
    Services(Lowercase),
    /// One service's instances and their health.
    Service(Lowercase, Lowercase),
    /// The instances of all services and their health. Any service may be another's Connect proxy.
    Instances(Lowercase),
    /// All checks.
    Checks(Lowercase),
    /// The prepared queries of all regions.
    Queries,
    /// The gateways and RTT reports of all regions.
    Regions,
    /// The nodes' coordinates.
    Coordinates(Lowercase),
    /// Records of the extension, by a kind and a name that it chooses.
    Named(&'static str, Lowercase),
    /// A frontend's record with this etcd key.
    Key(Vec<u8>),
    /// Those under an etcd prefix.
    Prefix(Vec<u8>),
    /// The pending changes, and the heartbeats for the neighbours.
    Pending,
    /// The pending change of this key has reached the log, or is shown.
    Settled(Vec<u8>),
    /// This gateway's contact with the home, and which regions are silent.
    Outage,
    /// The claims of all gateways' writes.
    Claims,
    /// The version of the stored keys, and the keys of older versions.
    Format,
}

impl From<Topic> for Vec<Topic> {
    fn from(topic: Topic) -> Self {
        vec![topic]
    }
}

const LOOKED_UP_BYTES_MAX: usize = 256;

type Wakers = HashMap<u64, Arc<Notify>>;

#[derive(Debug, Default)]
struct Subscriptions {
    by_topic: HashMap<Topic, Wakers>,
    /// How many prefixes of each length have waiters. Only those prefixes of a changed key are looked up.
    prefix_lengths: BTreeMap<usize, usize>,
}

#[derive(Debug, Default)]
pub(super) struct Waiters {
    subscriptions: Mutex<Subscriptions>,
    next_id: AtomicU64,
}

/// A subscription to some topics. Dropping it unsubscribes.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    topics: Vec<Topic>,
    id: u64,
    waker: Arc<Notify>,
}

impl Waiters {
    pub(super) fn register(&self, topics: Vec<Topic>) -> Waiter<'_> {
        let waker = Arc::new(Notify::new());
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        for topic in &topics {
            let subscriptions = &mut *self.subscriptions.lock();
            let wakers = subscriptions.by_topic.entry(topic.clone()).or_default();
            if let Topic::Prefix(prefix) = topic
                && wakers.is_empty()
            {
                *subscriptions
                    .prefix_lengths
                    .entry(prefix.len())
                    .or_default() += 1;
            }
            wakers.insert(id, Arc::clone(&waker));
        }
        Waiter {
            waiters: self,
            topics,
            id,
            waker,
        }
    }

    pub(super) fn wake(&self, changed_topics: &[Topic]) {
        let subscriptions = self.subscriptions.lock();
        let topics = &subscriptions.by_topic;
        // A revision can change thousands of keys under a prefix that has thousands of waiters.
        let mut woken = HashSet::new();
        let mut wake_once = |wakers: &Wakers| {
            if woken.insert(std::ptr::from_ref(wakers)) {
                wake(wakers);
            }
        };
        for topic in changed_topics {
            topics.get(topic).into_iter().for_each(&mut wake_once);
            if let Topic::Key(key) = topic {
                // Long keys could make the lookups quadratic, so they are compared with each topic.
                if key.len() > LOOKED_UP_BYTES_MAX {
                    let is_prefix = |topic: &Topic| matches!(topic, Topic::Prefix(prefix) if key.starts_with(prefix));
                    let matching = topics.iter().filter(|(topic, _)| is_prefix(topic));
                    matching.for_each(|(_, wakers)| wake_once(wakers));
                    continue;
                }
                for (length, _) in subscriptions.prefix_lengths.range(..=key.len()) {
                    let prefix = Topic::Prefix(key[..*length].to_vec());
                    topics.get(&prefix).into_iter().for_each(&mut wake_once);
                }
            }
        }
    }

    pub(super) fn wake_all(&self) {
        self.subscriptions.lock().by_topic.values().for_each(wake);
    }
}

fn wake(wakers: &Wakers) {
    for waker in wakers.values() {
        waker.notify_one();
    }
}

impl Waiter<'_> {
    /// Waits for a change since the previous call, or since the subscription.
    pub async fn changed(&self) {
        self.waker.notified().await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        for topic in &self.topics {
            let subscriptions = &mut *self.waiters.subscriptions.lock();
            let Some(wakers) = subscriptions.by_topic.get_mut(topic) else {
                continue;
            };
            wakers.remove(&self.id);
            if wakers.is_empty() {
                subscriptions.by_topic.remove(topic);
                if let Topic::Prefix(prefix) = topic {
                    let lengths = &mut subscriptions.prefix_lengths;
                    let left = lengths.remove(&prefix.len()).unwrap_or(1) - 1;
                    lengths.extend((left > 0).then_some((prefix.len(), left)));
                }
            }
        }
    }
}
