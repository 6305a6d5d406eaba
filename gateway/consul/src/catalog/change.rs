//! Change tracking for blocking queries: Consul's indexes, and subscriptions to topics.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::keys::Lowercase;

/// The value of `X-Consul-Index` for a set of records: normally the revision of their last change.
///
/// It increases with every change, including a local check result, which has no revision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChangeIndex {
    index: u64,
    /// Whether a local change has raised the index, which may therefore be ahead of the log's revision.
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
    pub(crate) fn get(self) -> u64 {
        self.index.max(1)
    }

    pub(crate) fn record_change(&mut self, revision: u64) {
        if revision > self.index {
            *self = Self::at(revision);
        } else if self.ahead {
            self.index += 1;
        }
    }

    /// Records a change that is not in the log, while the replica is at `revision`.
    pub(crate) fn record_local_change(&mut self, revision: u64) {
        self.index = self.get().max(revision) + 1;
        self.ahead = true;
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
pub(crate) enum Topic {
    Nodes(Lowercase),
    /// One node with its services and checks.
    Node(Lowercase, Lowercase),
    /// The service names and their tags.
    Services(Lowercase),
    /// One service's instances and their health.
    Service(Lowercase, Lowercase),
    /// The instances of all services and their health. Any service may be another's Connect proxy.
    Instances(Lowercase),
    Checks(Lowercase),
    Sessions(Lowercase),
    Queries,
    /// The gateways and RTT reports of all regions.
    Regions,
    Coordinates(Lowercase),
    Events(Lowercase),
    Key(Vec<u8>),
    /// The KV entries under a prefix.
    Prefix(Vec<u8>),
}

type Wakers = HashMap<u64, Arc<Notify>>;

#[derive(Debug, Default)]
pub(super) struct Waiters {
    topics: Mutex<HashMap<Topic, Wakers>>,
    next_id: AtomicU64,
}

/// A subscription to some topics. Dropping it unsubscribes.
pub(crate) struct Waiter<'a> {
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
            self.topics
                .lock()
                .entry(topic.clone())
                .or_default()
                .insert(id, Arc::clone(&waker));
        }
        Waiter {
            waiters: self,
            topics,
            id,
            waker,
        }
    }

    pub(super) fn wake(&self, changed_topics: &[Topic]) {
        let topics = self.topics.lock();
        if topics.is_empty() {
            return;
        }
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
                wake_prefixes(&topics, key, &mut wake_once);
            }
        }
    }

    pub(super) fn wake_all(&self) {
        self.topics.lock().values().for_each(wake);
    }
}

fn wake(wakers: &Wakers) {
    for waker in wakers.values() {
        waker.notify_one();
    }
}

/// Wakes the waiters for every prefix of `key`.
fn wake_prefixes(topics: &HashMap<Topic, Wakers>, key: &[u8], mut wake: impl FnMut(&Wakers)) {
    // Looking up every prefix is quadratic in the key's length, so compare a long key with each topic.
    if key.len() > 256 {
        for (topic, wakers) in topics {
            if matches!(topic, Topic::Prefix(prefix) if key.starts_with(prefix)) {
                wake(wakers);
            }
        }
        return;
    }
    for end in 0..=key.len() {
        if let Some(wakers) = topics.get(&Topic::Prefix(key[..end].to_vec())) {
            wake(wakers);
        }
    }
}

impl Waiter<'_> {
    /// Waits for a change since the previous call, or since the subscription.
    pub(crate) async fn changed(&self) {
        self.waker.notified().await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        for topic in &self.topics {
            let mut topics = self.waiters.topics.lock();
            let Some(wakers) = topics.get_mut(topic) else {
                continue;
            };
            wakers.remove(&self.id);
            if wakers.is_empty() {
                topics.remove(topic);
            }
        }
    }
}
