//! Who waits for which change.
//!
//! Invariant: a waiter entered before a look at the index is woken by every change after that look.
//! A change costs the waiters of its own topics, not all.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::keys::Lowercase;

/// What one can wait for; names are folded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The nodes of a region.
    Nodes(Lowercase),
    /// One node of a region: itself, its services, its checks.
    Node(Lowercase, Lowercase),
    /// The service names of a region and their tags.
    Services(Lowercase),
    /// One service of a region: its instances and their health.
    Service(Lowercase, Lowercase),
    /// The checks of a region.
    Checks(Lowercase),
    /// The sessions of a region.
    Sessions(Lowercase),
    /// Prepared queries.
    Queries,
    /// What regions have measured of each other, and which have a gateway.
    Regions,
    /// Coordinates of a region.
    Coordinates(Lowercase),
    /// User events of a region.
    Events(Lowercase),
    /// One KV key.
    Key(Vec<u8>),
    /// The KV keys that begin so.
    Prefix(Vec<u8>),
}

/// By the number of who waits.
type Wakers = HashMap<u64, Arc<Notify>>;

/// Everybody who waits.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    topics: Mutex<HashMap<Topic, Wakers>>,
    /// Counts who ever waited.
    next_id: AtomicU64,
}

/// One who waits; leaves when dropped.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    topic: Topic,
    id: u64,
    waker: Arc<Notify>,
}

impl Waiters {
    pub(super) fn register(&self, topic: Topic) -> Waiter<'_> {
        let waker = Arc::new(Notify::new());
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut topics = self.topics.lock();
        topics
            .entry(topic.clone())
            .or_default()
            .insert(id, Arc::clone(&waker));
        drop(topics);
        Waiter {
            waiters: self,
            topic,
            id,
            waker,
        }
    }

    pub(super) fn wake(&self, touched: &[Topic]) {
        let topics = self.topics.lock();
        if topics.is_empty() {
            return;
        }
        for touched in touched {
            if let Some(wakers) = topics.get(touched) {
                wake(wakers);
            }
            if let Topic::Key(key) = touched {
                wake_prefixes(&topics, key);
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

/// Wakes who waits for a prefix of `key`: one look-up for each length of it.
fn wake_prefixes(topics: &HashMap<Topic, Wakers>, key: &[u8]) {
    // The look-ups take quadratic time, so a long key is compared with each topic instead.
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
    /// Waits for a change since the last call, or since it was entered.
    pub async fn changed(&self) {
        self.waker.notified().await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut topics = self.waiters.topics.lock();
        let Some(wakers) = topics.get_mut(&self.topic) else {
            return;
        };
        wakers.remove(&self.id);
        if wakers.is_empty() {
            topics.remove(&self.topic);
        }
    }
}
