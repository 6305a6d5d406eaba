//! The addresses of a region's nodes, and the choice of those that a node keeps a link to.
//!
//! A node links to the next reachable node in the order of names, which makes a ring. It also links to
//! [`SHORTCUTS`] others that a hash selects, which keeps paths short. Nodes with channels form a ring of their own.

use std::{collections::BTreeMap, ops::Bound};

use meridian_keyspace::fnv1a;

/// Gives all pairs in a region of eight nodes, and paths of about four links in one of a thousand.
const SHORTCUTS: usize = 7;

/// Four times the largest region. Beyond that, the oldest entries are dropped.
const ENTRIES_MAX: usize = 4096;

/// The longest name, and the longest `host:port`.
const NAME_BYTES_MAX: usize = 63;
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;

/// So many entries fit into one message (256 KiB).
const NEWS_MAX: usize = 512;

const HOUR_MS: u64 = 3_600_000;

/// A node renews its entry every hour. An entry is dropped once it is this old, or ignored if it is this far ahead.
const EXPIRY_MS: u64 = 72 * HOUR_MS;

/// Where a node of the region listens.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NeighbourAddress {
    /// The node's name in its region.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its `host:port`, or empty if it only dials.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The highest version wins. It is at least the Unix time in milliseconds at which the node made the entry.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// Whether the node has taken its channels.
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
    /// The last attempt failed, or the node has fewer rights than this one.
    Useless,
}

/// What a node knows of its region. Times are Unix times in milliseconds.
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

    /// Renews this node's entry if necessary, and drops expired ones.
    pub(crate) fn refresh(&mut self, now: u64, has_channels: bool) {
        let own = &mut self.own;
        if own.has_channels != has_channels || now > own.version + HOUR_MS {
            (own.has_channels, own.version) = (has_channels, now.max(own.version + 1));
        }
        self.entries
            .retain(|_, (entry, _)| entry.version + EXPIRY_MS > now);
    }

    /// Stores an entry if it is news. Overrules a wrong entry about this node.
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

    /// Stores an address that a hub has reported, with a version that the node's own entry overrules.
    pub(crate) fn introduce(&mut self, now: u64, mut entry: NeighbourAddress) {
        entry.version = match self.entries.get(&entry.name) {
            Some((known, _)) if known.address == entry.address => return,
            Some((known, _)) => known.version + 1,
            None => now.saturating_sub(2 * HOUR_MS),
        };
        self.merge(now, entry);
    }

    /// Returns entries that have changed since `cursor`, and advances it.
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

    /// The nodes that this one should have a link to, by name. Includes unreachable ones, so that a node which
    /// restarts is found although it knows nobody.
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

/// The same at both nodes, so that they tend to choose each other.
fn pair_hash(one: &str, other: &str) -> u64 {
    let sum = fnv1a(one.as_bytes()).wrapping_add(fnv1a(other.as_bytes()));
    // The sum alone would order the other nodes alike for every node.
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
        // Nodes, and every how many is alive and has channels.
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
                for other in wanted.into_values().map(index) {
                    dialled.insert(other);
                    if other % alive == 0 {
                        links[n].insert(other);
                        links[other].insert(n);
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
        let mut other = Directory::new("other", "1");
        other.merge(NOW, entry(0, true));
        let mut restarted = Directory::new("gw-0", "new");
        restarted.refresh(NOW - HOUR_MS, true);
        restarted.merge(NOW - HOUR_MS, other.news(&mut 0).remove(0));
        other.merge(NOW, restarted.own.clone());
        assert_eq!(other.news(&mut 0), [restarted.own]);
        other.refresh(NOW + EXPIRY_MS + 1, false);
        assert_eq!(other.news(&mut 0), []);
    }
}
