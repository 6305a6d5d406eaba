//! The watches of this gateway's connections, and recent events for clients that reconnect.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    hash::{BuildHasher, Hash, Hasher, RandomState},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_runtime::limits::{Charge, Resource};

use crate::{
    acl,
    connection_handle::{ConnectionHandle, Phase},
    node::validate_path,
    proto::{Acl, Error, EventType},
    tree::Event,
};

/// A set of the watch kinds below.
pub(crate) type WatchKinds = u8;
pub(crate) const DATA: WatchKinds = 1;
pub(crate) const CHILDREN: WatchKinds = 2;
pub(crate) const PERSISTENT: WatchKinds = 4;
pub(crate) const RECURSIVE: WatchKinds = 8;
pub(crate) const ANY: WatchKinds = DATA | CHILDREN | PERSISTENT | RECURSIVE;

/// Enough for about 50,000 events.
const HISTORY_BYTES_MAX: usize = 8 << 20;

/// The replica waits while events are delivered, and a million take about a fifth of the period. Beyond that,
/// the connections that have received the most are closed. Their clients reconnect, and get the events that they
/// missed within their own share of the CPU.
const DELIVERIES_MAX: usize = 1 << 20;
const DELIVERY_PERIOD: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Watches {
    /// When the current period began, and the events delivered since.
    period: Option<Instant>,
    deliveries: usize,
    by_path: HashMap<Arc<str>, HashMap<i64, WatchKinds>>,
    by_connection: HashMap<i64, Watcher>,
    recursive: AncestorFilter,
    history: VecDeque<(i64, Instant, Event)>,
    history_bytes: usize,
    /// The part of the latest failover's grace period that has elapsed so far.
    pub(crate) grace_period: Option<Range<Instant>>,
}

struct Watcher {
    conn: Arc<ConnectionHandle>,
    paths: HashMap<Arc<str>, Charge>,
    /// The period of its last event, and its number of events in that period.
    deliveries: (Option<Instant>, usize),
}

/// Finds the ancestors of a path that may have a recursive watch, by counting watches per path hash.
///
/// One pass over a path yields the hashes of all its ancestors. Looking up each ancestor in a map
/// would take time quadratic in the path's length.
#[derive(Default)]
struct AncestorFilter {
    keys: RandomState,
    counts: HashMap<u64, usize>,
}

impl AncestorFilter {
    /// Returns the ancestors of `path` and then `path` itself, with their hashes.
    fn hashes<'a>(&self, path: &'a str) -> impl Iterator<Item = (&'a str, u64)> + use<'a> {
        let mut hasher = self.keys.build_hasher();
        let mut start = 0;
        path.split_terminator('/').map(move |name| {
            name.hash(&mut hasher);
            let end = start + name.len();
            start = end + 1;
            (&path[..end.max(1)], hasher.finish())
        })
    }

    fn adjust(&mut self, path: &str, added: isize) {
        let Some((_, hash)) = self.hashes(path).last() else {
            return;
        };
        let count = self.counts.entry(hash).or_default();
        *count = count.saturating_add_signed(added);
        if *count == 0 {
            self.counts.remove(&hash);
        }
    }

    /// Returns the paths where an event can trigger watches, each with the kinds that fire there.
    fn candidates<'a>(&'a self, event: &'a Event) -> impl Iterator<Item = (&'a str, WatchKinds)> {
        let path = event.path.as_str();
        let kinds = triggered_kinds(event.kind);
        let ancestors = if kinds & RECURSIVE != 0 && !self.counts.is_empty() {
            Some(self.hashes(path))
        } else {
            None
        };
        let watched = ancestors
            .into_iter()
            .flatten()
            .filter(|(_, hash)| self.counts.contains_key(hash));
        watched
            .map(|(ancestor, _)| (ancestor, RECURSIVE))
            .chain([(path, kinds)])
    }
}

impl Watches {
    pub(crate) fn add(
        &mut self,
        conn: &Arc<ConnectionHandle>,
        path: &str,
        kinds: WatchKinds,
    ) -> Result<(), Error> {
        let new = || Watcher {
            conn: Arc::clone(conn),
            paths: HashMap::new(),
            deliveries: (None, 0),
        };
        let watcher = self.by_connection.entry(conn.id).or_insert_with(new);
        let path = self
            .by_path
            .get_key_value(path)
            .map_or_else(|| path.into(), |(path, _)| Arc::clone(path));
        if !watcher.paths.contains_key(&path) {
            let charge = conn.account.charge(Resource::Watches, 1 + path.len() / 256);
            watcher
                .paths
                .insert(Arc::clone(&path), charge.or(Err(Error::Throttled))?);
        }
        let registered = self
            .by_path
            .entry(Arc::clone(&path))
            .or_default()
            .entry(conn.id)
            .or_default();
        if kinds & !*registered & RECURSIVE != 0 {
            self.recursive.adjust(&path, 1);
        }
        *registered |= kinds;
        Ok(())
    }

    pub(crate) fn contains(&self, connection: i64, path: &str, kinds: WatchKinds) -> bool {
        let registered = self
            .by_path
            .get(path)
            .and_then(|watchers| watchers.get(&connection));
        registered.is_some_and(|registered| registered & kinds != 0)
    }

    pub(crate) fn remove(&mut self, connection: i64, path: &str, kinds: WatchKinds) {
        let Some(watchers) = self.by_path.get_mut(path) else {
            return;
        };
        let Some(registered) = watchers.get_mut(&connection) else {
            return;
        };
        if kinds & *registered & RECURSIVE != 0 {
            self.recursive.adjust(path, -1);
        }
        *registered &= !kinds;
        if *registered == 0 {
            watchers.remove(&connection);
            release_capacity(watchers);
            if watchers.is_empty() {
                self.by_path.remove(path);
            }
            if let Some(watcher) = self.by_connection.get_mut(&connection) {
                watcher.paths.remove(path);
                release_capacity(&mut watcher.paths);
            }
        }
    }

    pub(crate) fn remove_connection(&mut self, connection: i64) {
        if let Some(watcher) = self.by_connection.remove(&connection) {
            watcher
                .paths
                .keys()
                .for_each(|path| self.remove(connection, path, ANY));
        }
    }

    /// Sends an event once to each connection that watches it. Returns their number.
    pub(crate) fn trigger(&mut self, zxid: i64, now: Instant, event: Event) -> usize {
        let mut connections = Vec::new();
        for (path, kinds) in self.recursive.candidates(&event) {
            let watchers = self.by_path.get(path).into_iter().flatten();
            connections.extend(
                watchers
                    .filter(|(_, registered)| *registered & kinds != 0)
                    .map(|(id, _)| *id),
            );
        }
        connections.sort_unstable();
        connections.dedup();
        if self
            .period
            .is_none_or(|began| now - began >= DELIVERY_PERIOD)
        {
            (self.period, self.deliveries) = (Some(now), 0);
        }
        for connection in &connections {
            if let Some(Watcher {
                conn,
                deliveries: (period, count),
                ..
            }) = self.by_connection.get_mut(connection)
            {
                *count = if std::mem::replace(period, self.period) == self.period {
                    *count + 1
                } else {
                    1
                };
                deliver(conn, &event);
            }
            self.remove(
                *connection,
                &event.path,
                triggered_kinds(event.kind) & (DATA | CHILDREN),
            );
        }

        self.deliveries += connections.len();
        if self.deliveries > DELIVERIES_MAX {
            self.close_busiest();
        }
        let size = |event: &Event| 128 + event.path.len() + event.acl.len();
        self.history_bytes += size(&event);
        self.history.push_back((zxid, now, event));
        while self.history_bytes > HISTORY_BYTES_MAX
            && let Some((.., oldest)) = self.history.pop_front()
        {
            self.history_bytes -= size(&oldest);
        }
        connections.len()
    }

    /// Closes the connections that have received half of this period's events.
    fn close_busiest(&mut self) {
        let active = self
            .by_connection
            .values()
            .filter(|watcher| watcher.deliveries.0 == self.period);
        let mut active: Vec<_> = active
            .map(|watcher| (watcher.deliveries.1, watcher.conn.id))
            .collect();
        active.sort_unstable();
        while self.deliveries > DELIVERIES_MAX / 2
            && let Some((count, id)) = active.pop()
        {
            self.deliveries -= count;
            // `Aborted` would discard the queued events, which the history may no longer have.
            self.by_connection[&id].conn.close(Phase::Closing);
            self.remove_connection(id);
        }
        self.deliveries = self.deliveries.min(DELIVERIES_MAX / 2);
    }

    /// Sends the events after `last_zxid` to the watches in `restored`, as if they had been
    /// registered all along.
    pub(crate) fn replay(
        &mut self,
        conn: &ConnectionHandle,
        last_zxid: i64,
        mut restored: HashMap<&str, WatchKinds>,
    ) {
        // Events do not advance a client's zxid, so an idle client reports an old one. Replay only
        // recent events: the client received the older ones before its connection broke.
        let window = 2 * conn.timeout;
        // Owners of ephemeral nodes cannot reconnect during a failover's grace period. After a
        // recent one, the window is therefore measured back from the start of that period.
        let window_end = match &self.grace_period {
            Some(grace) if grace.end.elapsed() < window => grace.start,
            _ => Instant::now(),
        };
        let is_old = |zxid: i64, time: &Instant| zxid <= last_zxid || window_end - *time > window;
        let start = self
            .history
            .partition_point(|(zxid, time, _)| is_old(*zxid, time));
        let mut fired = HashSet::new();
        let mut recursive = AncestorFilter::default();
        for (path, kinds) in &restored {
            if kinds & RECURSIVE != 0 && validate_path(path).is_ok() {
                recursive.adjust(path, 1);
            }
        }
        for (.., event) in self.history.range(start..) {
            if recursive
                .candidates(event)
                .any(|(path, kinds)| restored.get(path).is_some_and(|own| own & kinds != 0))
            {
                deliver(conn, event);
                if let Some(kinds) = restored.get_mut(event.path.as_str())
                    && *kinds & triggered_kinds(event.kind) & DATA != 0
                {
                    *kinds &= !DATA;
                    fired.insert(event.path.clone());
                }
            }
        }
        fired
            .iter()
            .for_each(|path| self.remove(conn.id, path, DATA));
    }

    pub(crate) fn clear_history(&mut self) {
        self.history.clear();
        self.history_bytes = 0;
    }

    /// Returns the session and path of every watch.
    pub(crate) fn list(&self) -> impl Iterator<Item = (i64, &str)> {
        self.by_connection.values().flat_map(|watcher| {
            watcher
                .paths
                .keys()
                .map(|path| (watcher.conn.session, &**path))
        })
    }

    /// Returns the numbers of watching connections, of watched paths and of watches.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        let watches = self
            .by_connection
            .values()
            .map(|watcher| watcher.paths.len());
        (self.by_connection.len(), self.by_path.len(), watches.sum())
    }
}

fn deliver(conn: &ConnectionHandle, event: &Event) {
    if acl::check(&event.acl, Acl::READ, &conn.caller.read().identities).is_ok() {
        conn.notify(event.kind, &event.path);
    }
}

fn triggered_kinds(event: EventType) -> WatchKinds {
    match event {
        EventType::Created | EventType::DataChanged => DATA | PERSISTENT | RECURSIVE,
        EventType::Deleted => ANY,
        EventType::ChildrenChanged => CHILDREN | PERSISTENT,
    }
}

/// Shrinks a map that is mostly empty, because unused capacity is not charged to the client.
fn release_capacity<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > 8 * (map.len() + 2) {
        map.shrink_to(2 * map.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn() -> Arc<ConnectionHandle> {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let account =
            meridian_runtime::limits::Limiter::new(Default::default()).account(address.ip());
        ConnectionHandle::new(Default::default(), address, account).unwrap()
    }

    #[test]
    fn removed_watches_release_their_memory() {
        let mut watches = Watches::default();
        let conn = conn();
        let paths: Vec<_> = (0..2000).map(|number| format!("/{number}")).collect();
        for path in paths.iter().chain(&paths) {
            watches.add(&conn, path, RECURSIVE).unwrap();
        }
        paths.iter().for_each(|path| watches.remove(0, path, ANY));
        assert!(watches.by_connection[&0].paths.capacity() < 100);
        assert!(watches.recursive.counts.is_empty());
    }

    #[test]
    fn connections_that_flood_the_replica_with_deliveries_are_closed() {
        let mut watches = Watches::default();
        let mut connect = |id, path| {
            let mut caller = crate::node::Caller::default();
            caller.session.connection = id;
            let conn =
                ConnectionHandle::new(caller, conn().address, conn().account.clone()).unwrap();
            watches.add(&conn, path, RECURSIVE).map(|()| conn).unwrap()
        };
        let quiet = connect(0, "/a/7");
        let busy: Vec<_> = (1..=500).map(|id| connect(id, "/a")).collect();
        let now = Instant::now();
        for number in 0..=DELIVERIES_MAX / busy.len() {
            let event = Event {
                kind: EventType::Created,
                path: format!("/a/{number}"),
                acl: Default::default(),
            };
            watches.trigger(1, now, event);
        }
        assert!(
            quiet.is_open() && busy.iter().filter(|conn| conn.is_open()).count() <= busy.len() / 2
        );
    }

    #[test]
    fn event_on_a_deep_path_looks_up_only_watched_ancestors() {
        let mut watches = Watches::default();
        let conn = conn();
        for path in ["/", "/a/a", "/aa", "", "é"] {
            watches.add(&conn, path, RECURSIVE).unwrap();
        }
        let event = Event {
            kind: EventType::Created,
            path: "/a".repeat(2000),
            acl: Default::default(),
        };
        let paths: Vec<_> = watches
            .recursive
            .candidates(&event)
            .map(|(path, _)| path)
            .collect();
        assert_eq!(paths, ["/", "/a/a", &event.path]);
    }
}
