//! Stores the addresses of a region's nodes, and chooses the *neighbours* that this node keeps a link to. It does no I/O.
//!
//! The nodes of a region must stay connected without a hub, but a region can have too many nodes for links between all
//! pairs. So each node links to:
//!
//! - the next reachable node in the order of names, which makes a ring and keeps the region connected;
//! - [`SHORTCUTS`] other nodes that a hash selects, which keeps paths short;
//! - the next node that also has *channels* (message streams for other components), so that those nodes form their own ring.
//!
//! Addresses spread over these links by gossip. Each node versions its own entry, and the highest version wins.

use std::{collections::BTreeMap, ops::Bound};

use meridian_keyspace::fnv1a;

/// The number of links that are chosen by hash. It connects all pairs in a region of eight nodes, and gives paths of about
/// four links in a region of a thousand.
const SHORTCUTS: usize = 7;

/// The limit on entries, which is four times the largest supported region. Beyond the limit, the oldest entries are dropped.
const ENTRIES_MAX: usize = 4096;

/// The longest name, and the longest `host:port`.
const NAME_BYTES_MAX: usize = 63;
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;

/// The most entries that fit into one message (256 KiB).
const NEWS_MAX: usize = 512;

const HOUR_MS: u64 = 3_600_000;

/// An entry is dropped once its version is this old, and ignored if its version is this far in the future. A running node
/// renews its entry every hour.
const EXPIRY_MS: u64 = 72 * HOUR_MS;

/// Where a node of the region listens.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NeighbourAddress {
    /// The node's name in its region.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The node's `host:port`, or empty if the node only dials.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The entry with the highest version wins. The version is at least the Unix time in milliseconds at which the node
    /// made the entry.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// Whether the node accepts channels, because a component has taken them with `Node::take_neighbour_channels`.
    #[prost(bool, tag = "4")]
    pub has_channels: bool,
}

impl NeighbourAddress {
    pub(crate) fn new(name: &str, address: &str) -> Self {
        Self {
            name: name.to_owned(),
            address: address.to_owned(),
            ..Self::default()
        }
    }
}

/// The state of the link to a node.
#[derive(Clone, Copy)]
pub(crate) enum Contact {
    Linked,
    /// The node has not been dialled yet, or the first attempt is in progress.
    Untried,
    /// The last attempt failed, or that node has fewer rights than this node.
    Useless,
}

/// One node's list of the addresses in its region. Times are Unix times in milliseconds.
pub(crate) struct Directory {
    pub(crate) own: NeighbourAddress,
    /// Each entry with the value of `changes` when it was stored.
    entries: BTreeMap<String, (NeighbourAddress, u64)>,
    changes: u64,
}

impl Directory {
    pub(crate) fn new(name: &str, address: &str) -> Self {
        Self {
            own: NeighbourAddress::new(name, address),
            entries: BTreeMap::new(),
            changes: 0,
        }
    }

    /// Renews this node's entry if necessary, and drops expired entries.
    pub(crate) fn refresh(&mut self, now: u64, has_channels: bool) {
        let own = &mut self.own;
        if own.has_channels != has_channels || now > own.version + HOUR_MS {
            (own.has_channels, own.version) = (has_channels, now.max(own.version + 1));
        }
        self.entries
            .retain(|_, (entry, _)| entry.version + EXPIRY_MS > now);
    }

    /// Stores an entry if it is newer than the stored entry. If the entry is about this node and is wrong, raises the
    /// version of this node's own entry above it.
    pub(crate) fn merge(&mut self, now: u64, entry: NeighbourAddress) {
        if entry.version.abs_diff(now) >= EXPIRY_MS
            || entry.name.len() > NAME_BYTES_MAX
            || !(1..=ADDRESS_BYTES_MAX).contains(&entry.address.len())
        {
            return;
        }
        if entry.name == self.own.name {
            if entry != self.own {
                self.own.version = self.own.version.max(entry.version + 1);
            }
        } else if (self.entries.get(&entry.name)).is_none_or(|(old, _)| old.version < entry.version)
        {
            self.changes += 1;
            self.entries
                .insert(entry.name.clone(), (entry, self.changes));
        }
        if self.entries.len() > ENTRIES_MAX
            && let Some(oldest) = self.all().min_by_key(|entry| entry.version)
        {
            self.entries.remove(&oldest.name.clone());
        }
    }

    /// Stores an address that a hub has reported. The entry gets a low version, so that the named node's own entry replaces it.
    pub(crate) fn introduce(&mut self, now: u64, mut entry: NeighbourAddress) {
        entry.version = match self.entries.get(&entry.name) {
            Some((known, _)) if known.address == entry.address => return,
            Some((known, _)) => known.version + 1,
            None => now.saturating_sub(2 * HOUR_MS),
        };
        self.merge(now, entry);
    }

    /// Returns the entries that have changed since `cursor`, and advances the cursor.
    pub(crate) fn news(&self, cursor: &mut u64) -> Vec<NeighbourAddress> {
        let mut news: Vec<_> = self
            .entries
            .values()
            .filter(|(_, at)| at > cursor)
            .collect();
        news.sort_unstable_by_key(|(_, at)| at);
        news.truncate(NEWS_MAX);
        *cursor = news.last().map_or(*cursor, |(_, at)| *at);
        news.into_iter().map(|(entry, _)| entry.clone()).collect()
    }

    /// Returns the nodes that this node should have a link to, by name.
    ///
    /// The result includes unreachable nodes. A restarted node has no addresses, so it is found only because the others
    /// keep dialling it.
    pub(crate) fn wanted(
        &self,
        contact: impl Fn(&NeighbourAddress) -> Contact,
    ) -> BTreeMap<&str, &NeighbourAddress> {
        let me = &self.own.name;
        let after = (Bound::Excluded(me), Bound::Unbounded);
        let ring = (self.entries.range::<String, _>(after))
            .chain(self.entries.range::<String, _>(..me))
            .map(|(_, (entry, _))| entry);
        let ring: Vec<_> = ring.collect();
        let mut alike = ring.clone();
        alike.retain(|entry| entry.has_channels || !self.own.has_channels);
        let mut shortcuts = if ring.len() > SHORTCUTS {
            alike.clone()
        } else {
            ring.clone()
        };
        shortcuts.sort_by_cached_key(|entry| pair_hash(me, &entry.name));
        let mut wanted = BTreeMap::new();
        for (order, mut missing) in [(ring, 1), (alike, 1), (shortcuts, SHORTCUTS)] {
            // Each failure adds an attempt, so that the search speeds up when most nodes are unreachable.
            let mut failures = 0;
            for entry in order {
                wanted.insert(entry.name.as_str(), entry);
                match contact(entry) {
                    Contact::Useless => failures += 1,
                    Contact::Untried if failures > 0 => failures -= 1,
                    Contact::Untried | Contact::Linked => missing -= 1,
                }
                if missing == 0 {
                    break;
                }
            }
        }
        wanted
    }

    fn all(&self) -> impl Iterator<Item = &NeighbourAddress> {
        self.entries.values().map(|(entry, _)| entry)
    }
}

/// Hashes two names. The result does not depend on their order, so two nodes tend to choose each other.
fn pair_hash(first: &str, second: &str) -> u64 {
    let sum = fnv1a(first.as_bytes()).wrapping_add(fnv1a(second.as_bytes()));
    // Mix the sum, because the sum alone would give every node the same order of the other nodes.
    let product = u128::from(sum) * u128::from(sum ^ 0x9e37_79b9_7f4a_7c15);
    (product >> 64) as u64 ^ product as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const NOW: u64 = 1_000 * HOUR_MS;

    fn entry(n: usize, has_channels: bool) -> NeighbourAddress {
        NeighbourAddress {
            name: format!("gw-{n}"),
            address: n.to_string(),
            version: NOW,
            has_channels,
        }
    }

    #[test]
    fn live_nodes_with_channels_stay_connected_with_few_links() {
        // Each case has the number of nodes, and two steps: every `alive`-th node is alive, and every `takers`-th node has
        // channels.
        for (count, alive, takers) in [(8, 1, 1), (1000, 1, 1), (1000, 7, 1), (300, 2, 25)] {
            let index = |entry: &NeighbourAddress| entry.address.parse::<usize>().unwrap();
            let is_member = |n: &usize| n.is_multiple_of(alive) && n.is_multiple_of(takers);
            let mut links = vec![BTreeSet::new(); count];
            let mut dialled = BTreeSet::new();
            let mut directory = Directory::new("", "");
            (0..count).for_each(|n| directory.merge(NOW, entry(n, n % takers == 0)));
            for n in (0..count).step_by(alive) {
                let own;
                (directory.own, own) = directory.entries.remove(&entry(n, true).name).unwrap();
                let wanted = directory.wanted(|entry| match index(entry) % alive {
                    0 => Contact::Linked,
                    _ => Contact::Useless,
                });
                for neighbour in wanted.into_values().map(index) {
                    dialled.insert(neighbour);
                    if neighbour % alive == 0 {
                        links[n].insert(neighbour);
                        links[neighbour].insert(n);
                    }
                }
                let name = directory.own.name.clone();
                directory.entries.insert(name, (directory.own.clone(), own));
            }
            assert_eq!(dialled.len(), count, "a restarted node would not be found");
            let degrees = links.iter().step_by(alive).map(BTreeSet::len);
            assert!(degrees.clone().min() >= Some(SHORTCUTS) && degrees.max() <= Some(24));
            let mut reached = BTreeSet::from([0]);
            for _hop in 0..6 {
                let next = reached.iter().flat_map(|n| links[*n].clone());
                reached.extend(next.filter(is_member).collect::<Vec<_>>());
            }
            assert_eq!(reached.len(), (0..count).filter(is_member).count());
        }
    }

    #[test]
    fn node_overrules_its_former_address_after_its_clock_went_back() {
        let mut peer = Directory::new("other", "1");
        peer.merge(NOW, entry(0, true));
        let mut restarted = Directory::new("gw-0", "new");
        restarted.refresh(NOW - HOUR_MS, true);
        restarted.merge(NOW - HOUR_MS, peer.news(&mut 0).remove(0));
        peer.merge(NOW, restarted.own.clone());
        assert_eq!(peer.news(&mut 0), [restarted.own]);
        peer.refresh(NOW + EXPIRY_MS + 1, false);
        assert_eq!(peer.news(&mut 0), []);
    }
}
