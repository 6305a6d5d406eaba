//! A limited number of connections, shared fairly between their owners.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Which connection the owner with the most gives up when the pool is full.
#[derive(Clone, Copy)]
pub(super) enum Eviction {
    /// For strangers. Behind a load balancer they all have one address, and idle ones must not lock others out.
    Oldest,
    /// For machines, whose old connections are the important ones.
    Newest,
}

pub(super) struct Pool {
    capacity: usize,
    eviction: Eviction,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    owners: BTreeMap<String, BTreeMap<u64, CancellationToken>>,
    len: usize,
    last_id: u64,
}

/// A place in a pool, until it is dropped.
pub(super) struct Slot {
    pool: Arc<Pool>,
    owner: String,
    id: u64,
    /// Cancelled when the connection has to be closed.
    pub(super) evicted: CancellationToken,
}

impl Pool {
    pub(super) fn new(capacity: usize, eviction: Eviction) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            eviction,
            state: Mutex::default(),
        })
    }

    pub(super) fn take(self: &Arc<Self>, owner: String) -> Slot {
        let evicted = CancellationToken::new();
        let mut state = self.state.lock();
        state.last_id += 1;
        state.len += 1;
        let id = state.last_id;
        let slots = state.owners.entry(owner.clone()).or_default();
        slots.insert(id, evicted.clone());
        if state.len > self.capacity {
            state.evict(self.eviction);
        }
        Slot {
            pool: self.clone(),
            owner,
            id,
            evicted,
        }
    }
}

impl State {
    fn evict(&mut self, eviction: Eviction) -> Option<()> {
        let rank = |slots: &BTreeMap<u64, _>| {
            (slots.len(), std::cmp::Reverse(slots.keys().next().copied()))
        };
        let (owner, slots) = self.owners.iter().max_by_key(|(_, slots)| rank(slots))?;
        let id = *match eviction {
            Eviction::Oldest => slots.keys().next()?,
            Eviction::Newest => slots.keys().next_back()?,
        };
        self.remove(&owner.clone(), id)
    }

    fn remove(&mut self, owner: &str, id: u64) -> Option<()> {
        let slots = self.owners.get_mut(owner)?;
        slots.remove(&id)?.cancel();
        if slots.is_empty() {
            self.owners.remove(owner);
        }
        self.len -= 1;
        Some(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.pool.state.lock().remove(&self.owner, self.id);
    }
}
