//! Limits the number of connections or handshakes, and shares that number fairly between their owners.
//!
//! An owner is a machine, a token or a source network. Taking a slot always succeeds. If the pool is then over its
//! capacity, the owner with the most slots loses one slot, which may be the new one. So a flood from one owner evicts only
//! that owner's connections. The TCP port, the arbiter's proxy and the QUIC endpoint use such pools.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Which slot is evicted from the owner with the most slots when the pool is full.
#[derive(Clone, Copy)]
pub(crate) enum Eviction {
    /// For unauthenticated callers. Behind a load balancer they all have one address, so idle connections must not lock new
    /// callers out.
    Oldest,
    /// For machines of the installation, whose established connections matter more than new ones.
    Newest,
}

pub(crate) struct Pool {
    capacity: usize,
    eviction: Eviction,
    state: Mutex<State>,
}

type Slots = BTreeMap<u64, CancellationToken>;

#[derive(Default)]
struct State {
    owners: BTreeMap<String, Slots>,
    /// The owners, ordered by their number of slots and then by the age of their oldest slot. The last owner loses a slot first.
    ranking: BTreeSet<(usize, Reverse<u64>, String)>,
    len: usize,
    last_id: u64,
}

/// Counts one connection against a pool, until the slot is dropped or evicted.
pub(crate) struct Slot {
    pool: Arc<Pool>,
    pub(crate) owner: String,
    id: u64,
    /// Cancelled when the connection has to be closed.
    pub(crate) evicted: CancellationToken,
}

impl Pool {
    pub(crate) fn new(capacity: usize, eviction: Eviction) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            eviction,
            state: Mutex::default(),
        })
    }

    pub(crate) fn take(self: &Arc<Self>, owner: String) -> Slot {
        let evicted = CancellationToken::new();
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.change(&owner, |slots| drop(slots.insert(id, evicted.clone())));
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

    pub(crate) fn len(&self) -> usize {
        self.state.lock().len
    }
}

impl State {
    fn evict(&mut self, eviction: Eviction) {
        let Some((_, _, owner)) = self.ranking.last().cloned() else {
            return;
        };
        self.change(&owner, |slots| {
            let evicted = match eviction {
                Eviction::Oldest => slots.pop_first(),
                Eviction::Newest => slots.pop_last(),
            };
            if let Some((_, token)) = evicted {
                token.cancel();
            }
        });
    }

    /// Applies `change` to the slots of `owner`, and updates `len` and `ranking` to match.
    fn change(&mut self, owner: &str, change: impl FnOnce(&mut Slots)) {
        let rank = |slots: &Slots| {
            let oldest = *slots.keys().next()?;
            Some((slots.len(), Reverse(oldest), owner.to_owned()))
        };
        let mut slots = self.owners.remove(owner).unwrap_or_default();
        if let Some(before) = rank(&slots) {
            self.ranking.remove(&before);
        }
        self.len -= slots.len();
        change(&mut slots);
        self.len += slots.len();
        if let Some(after) = rank(&slots) {
            self.ranking.insert(after);
            self.owners.insert(owner.to_owned(), slots);
        }
    }
}

impl Slot {
    pub(crate) fn is_in(&self, pool: &Arc<Pool>) -> bool {
        Arc::ptr_eq(&self.pool, pool)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.change(&self.owner, |slots| drop(slots.remove(&self.id)));
    }
}
