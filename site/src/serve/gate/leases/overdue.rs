//! The queue of etcd leases whose TTL may have run out, and that the hub has yet to check and revoke.
//!
//! The clients that granted the leases take turns. So if thousands of one client's leases expire at once, the leases of other
//! clients are still revoked on time.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use meridian_keyspace::LeaseId;
use meridian_runtime::limits::Origin;

/// A queue that is round-robin over clients, and within each client over its connections.
#[derive(Default)]
pub(super) struct Overdue(Turns<Origin, Turns<u32, VecDeque<LeaseId>>>);

/// Values that are visited round-robin, in the order of their keys.
#[derive(Default)]
struct Turns<K, V> {
    waiting: BTreeMap<K, V>,
    last: K,
}

impl Overdue {
    /// Adds a lease that `owner` has granted.
    pub(super) fn push(&mut self, owner: Origin, id: LeaseId) {
        let client = Origin {
            connection: 0,
            ..owner
        };
        let connections = self.0.waiting.entry(client).or_default();
        connections
            .waiting
            .entry(owner.connection)
            .or_default()
            .push_back(id);
    }

    pub(super) fn pop(&mut self) -> Option<LeaseId> {
        let (client, connections) = self.0.next()?;
        let (connection, leases) = connections.next()?;
        let id = leases.pop_front();
        if leases.is_empty() {
            connections.waiting.remove(&connection);
        }
        if connections.waiting.is_empty() {
            self.0.waiting.remove(&client);
        }
        id
    }
}

impl<K: Copy + Ord, V> Turns<K, V> {
    fn next(&mut self) -> Option<(K, &mut V)> {
        let mut later = self
            .waiting
            .range((Bound::Excluded(self.last), Bound::Unbounded));
        self.last = *later.next().or(self.waiting.first_key_value())?.0;
        Some((self.last, self.waiting.get_mut(&self.last)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_and_so_do_their_connections() {
        let mut overdue = Overdue::default();
        for (address, connection, id) in [(1, 1, 1), (1, 1, 2), (1, 1, 3), (1, 2, 4), (2, 3, 5)] {
            let owner = Origin {
                address,
                connection,
                ..Origin::default()
            };
            overdue.push(owner, LeaseId::new(id));
        }
        let order = std::iter::from_fn(|| overdue.pop()).map(LeaseId::get);
        assert_eq!(order.collect::<Vec<_>>(), [1, 5, 4, 2, 3]);
    }
}
