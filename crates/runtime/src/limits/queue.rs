//! A semaphore that shares its capacity fairly: weighted fair queuing, nested by [`Origin`].
//!
//! Each connection has its own line. The next turn goes to the line whose first request would finish first if the
//! capacity were divided evenly at every level of the origin. A connection with few and cheap requests therefore
//! passes any number of waiting requests of other connections, also of those from its own address.
//!
//! A queue refuses nothing because it is long. The limits on each client's requests bound its memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::LimitExceeded;

/// Work without a deadline gives up after a period of this length in which nothing was served. Longer than a failover.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The lines of connections that no longer wait are kept until there are this many more than after the last cleanup.
const SPARE_LINES: usize = 1024;

/// Whose work something is. Nodes get equal shares, then the users of a node, then the addresses of a user, then
/// the connections of an address. The default is this node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// At a hub, a number for the node that made the call.
    pub node: u32,
    /// A hash of the etcd user, or zero.
    pub user: u32,
    /// A hash of the client's address.
    pub address: u32,
    /// The number of the client's connection. Zero for a node's own work.
    pub connection: u32,
}

impl Origin {
    /// Identifies the groups that a connection belongs to, from the innermost to the one that has everything.
    fn groups(self) -> [(u8, u32, u32, u32); 4] {
        let Self {
            node,
            user,
            address,
            ..
        } = self;
        [
            (3, node, user, address),
            (2, node, user, 0),
            (1, node, 0, 0),
            (0, 0, 0, 0),
        ]
    }
}

/// Limits the total weight of work in progress, and orders the work that waits.
#[derive(Debug)]
pub struct FairQueue {
    name: &'static str,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    capacity: u64,
    used: u64,
    /// Virtual time: the cost of the work served so far, but never beyond a waiting request's tag.
    clock: u64,
    /// The number of turns that have waited.
    tickets: u64,
    /// The number of calls of [`Turn::note_served`].
    served: u64,
    waiting: usize,
    lines: HashMap<Origin, Line>,
    lines_kept: usize,
    /// The tag of each line that has waiters.
    order: BTreeSet<(u64, Origin)>,
    /// How many members of each group have waiters.
    groups: HashMap<(u8, u32, u32, u32), u64>,
}

#[derive(Debug, Default)]
struct Line {
    /// The virtual time at which the line's earlier work ends.
    start: u64,
    /// The virtual time at which its first waiter would end.
    tag: u64,
    waiters: BTreeMap<u64, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    weight: u64,
    cost: u64,
    waker: Option<Waker>,
}

/// Why work did not get a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoTurn {
    /// Its deadline has passed.
    Expired,
    /// It has no deadline, and no work was served for 30 seconds.
    Stalled,
}

/// A place in a [`FairQueue`]. It resolves when the work may start, and holds its weight until it is dropped.
#[derive(Debug)]
pub struct Turn {
    queue: Arc<FairQueue>,
    origin: Origin,
    weight: u64,
    /// Set while the turn may still be waiting.
    ticket: Option<u64>,
}

impl FairQueue {
    /// Creates a queue. `name` is the label `limit` in metrics.
    pub fn new(name: &'static str, capacity: u64) -> Arc<Self> {
        let state = Mutex::new(State {
            capacity,
            ..State::default()
        });
        Arc::new(Self { name, state })
    }

    /// Changes the capacity. With zero, nothing starts. Otherwise work of any weight starts if it is alone.
    pub fn set_capacity(&self, capacity: u64) {
        let state = &mut *self.state.lock();
        state.capacity = capacity;
        state.serve();
    }

    /// Waits for a turn. `weight` counts towards the capacity, and `cost` towards the share of `origin`.
    ///
    /// # Errors
    /// The turn did not come before `deadline`. Without one, work waits for as long as the queue advances.
    pub async fn acquire(
        self: &Arc<Self>,
        origin: Origin,
        weight: u64,
        cost: u64,
        deadline: Option<Instant>,
    ) -> Result<Turn, NoTurn> {
        let mut turn = self.enter(origin, weight, cost);
        if turn.ticket.is_none() {
            return Ok(turn);
        }
        loop {
            let served = self.state.lock().served;
            let until = deadline.unwrap_or_else(|| Instant::now() + STALL_MAX);
            if timeout_at(until, &mut turn).await.is_ok() {
                return Ok(turn);
            }
            // Otherwise the cause of the wait is an outage, and not the load.
            let has_advanced = self.state.lock().served != served;
            if has_advanced {
                LimitExceeded::of_share(self.name).counted();
            }
            if deadline.is_some() {
                return Err(NoTurn::Expired);
            } else if !has_advanced {
                return Err(NoTurn::Stalled);
            }
        }
    }

    pub(super) fn enter(self: &Arc<Self>, origin: Origin, weight: u64, cost: u64) -> Turn {
        let state = &mut *self.state.lock();
        let mut ticket = None;
        if state.waiting == 0 && state.fits(weight) {
            state.used += weight;
        } else {
            state.tickets += 1;
            let number = state.tickets;
            let waker = None;
            state.edit(origin, |line| {
                line.waiters.insert(
                    number,
                    Waiter {
                        weight,
                        cost,
                        waker,
                    },
                )
            });
            state.serve();
            ticket = Some(number);
        }
        Turn {
            queue: Arc::clone(self),
            origin,
            weight,
            ticket,
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting
    }
}

impl State {
    fn fits(&self, weight: u64) -> bool {
        self.used + weight <= self.capacity || (self.used == 0 && self.capacity > 0)
    }

    /// The inverse of the share that `origin` has among those that wait.
    fn competitors(&self, origin: Origin) -> u64 {
        let sizes = origin
            .groups()
            .map(|group| self.groups.get(&group).copied().unwrap_or(1));
        sizes.into_iter().product()
    }

    /// Changes a line, and updates its place in the order.
    fn edit<T>(&mut self, origin: Origin, change: impl FnOnce(&mut Line) -> T) -> T {
        let mut line = self.lines.remove(&origin).unwrap_or_default();
        let before = line.waiters.len();
        match before {
            0 => line.start = line.start.max(self.clock),
            _ => _ = self.order.remove(&(line.tag, origin)),
        }
        let result = change(&mut line);
        self.waiting = self.waiting + line.waiters.len() - before;
        if (before == 0) != line.waiters.is_empty() {
            self.count_in_groups(origin, if before == 0 { 1 } else { -1 });
        }
        if let Some((_, first)) = line.waiters.first_key_value() {
            line.tag = line
                .start
                .saturating_add(first.cost.saturating_mul(self.competitors(origin)));
            self.order.insert((line.tag, origin));
        }
        self.lines.insert(origin, line);
        result
    }

    fn count_in_groups(&mut self, origin: Origin, change: i64) {
        for group in origin.groups() {
            let before = self.groups.remove(&group).unwrap_or(0);
            let after = before.saturating_add_signed(change);
            if after > 0 {
                self.groups.insert(group, after);
            }
            if before > 0 && after > 0 {
                return;
            }
        }
    }

    fn advance(&mut self, cost: u64, limit: u64) {
        self.clock = self.clock.max(limit.min(self.clock.saturating_add(cost)));
    }

    /// Starts waiters in order, while they fit.
    fn serve(&mut self) {
        while let Some(&(tag, origin)) = self.order.first()
            && self.lines[&origin]
                .waiters
                .values()
                .next()
                .is_some_and(|first| self.fits(first.weight))
            && let Some((_, waiter)) = self.edit(origin, |line| {
                line.start = tag;
                line.waiters.pop_first()
            })
        {
            self.used += waiter.weight;
            self.advance(waiter.cost, tag);
            waiter.waker.into_iter().for_each(Waker::wake);
        }
        if self.waiting == 0 && self.used == 0 {
            (self.lines, self.lines_kept, self.clock) = (HashMap::new(), 0, 0);
        } else if self.lines.len() > 2 * self.lines_kept + SPARE_LINES {
            self.lines.retain(|_, line| !line.waiters.is_empty());
            self.lines_kept = self.lines.len();
        }
    }
}

impl Turn {
    /// Records that the work got its response. Work that ends in an outage does not advance the queue.
    pub fn note_served(&self) {
        self.queue.state.lock().served += 1;
    }

    /// Records that the work has cost `extra` more than was announced.
    pub(super) fn add_cost(&self, extra: u64) {
        let state = &mut *self.queue.state.lock();
        if let Some(&(first, _)) = state.order.first() {
            let delay = extra.saturating_mul(state.competitors(self.origin));
            state.edit(self.origin, |line| {
                line.start = line.start.saturating_add(delay)
            });
            state.advance(extra, first);
        }
    }
}

impl Future for Turn {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(ticket) = self.ticket
            && let Some(line) = self.queue.state.lock().lines.get_mut(&self.origin)
            && let Some(waiter) = line.waiters.get_mut(&ticket)
        {
            waiter.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        self.ticket = None;
        Poll::Ready(())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let state = &mut *self.queue.state.lock();
        let cancel = |ticket| state.edit(self.origin, |line| line.waiters.remove(&ticket));
        if self.ticket.and_then(cancel).is_none() {
            state.used -= self.weight;
        }
        state.serve();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn origin(node: u32, address: u32, connection: u32) -> Origin {
        Origin {
            node,
            user: 0,
            address,
            connection,
        }
    }

    /// Queues `requests` behind one turn, and returns their origins in the order in which they are served.
    fn order(requests: impl IntoIterator<Item = (Origin, u64)>) -> Vec<Origin> {
        let queue = FairQueue::new("test", 1);
        let first = queue.enter(Origin::default(), 1, 1);
        let mut turns: Vec<_> = requests
            .into_iter()
            .map(|(origin, cost)| queue.enter(origin, 1, cost))
            .collect();
        drop(first);
        let served = std::iter::from_fn(|| {
            let ready = turns
                .iter_mut()
                .position(|turn| turn.now_or_never().is_some())?;
            Some(turns.remove(ready).origin)
        });
        let served = served.collect();
        let state = queue.state.lock();
        assert!(state.lines.is_empty() && state.groups.is_empty() && state.used == 0);
        served
    }

    #[test]
    fn a_light_connection_passes_the_backlog_of_its_own_address() {
        let good = origin(0, 1, 1000);
        for (connections, cost) in [(1, 1), (4, 1), (200, 1000)] {
            let hostile = (0..600).map(|n| (origin(0, 1, n % connections), cost));
            let position = order(hostile.chain([(good, 1)]))
                .iter()
                .position(|other| *other == good);
            assert!(
                position.unwrap() <= 10,
                "{connections} connections: {position:?}"
            );
        }
    }

    #[test]
    fn more_connections_or_addresses_do_not_enlarge_a_share() {
        let by_connections: fn(u32) -> Origin = |n| origin(1, 1, n);
        for (hostile, good) in [
            (by_connections, origin(1, 2, 0)),
            (|n| origin(1, n, n), origin(2, 1, 0)),
        ] {
            let served = order(
                (0..500)
                    .map(|n| hostile(n % 50))
                    .chain([good; 200])
                    .map(|origin| (origin, 7)),
            );
            let share = served[..300].iter().filter(|other| **other == good).count();
            assert!((130..=170).contains(&share), "{share}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn work_waits_until_its_deadline_or_else_while_the_queue_advances() {
        let blocked = 10 * STALL_MAX + Duration::from_secs(1);
        for (is_served, timeout, expected, waited) in [
            (true, None, None, blocked),
            (false, None, Some(NoTurn::Stalled), STALL_MAX),
            (true, Some(blocked / 2), Some(NoTurn::Expired), blocked / 2),
            (false, Some(blocked / 2), Some(NoTurn::Expired), blocked / 2),
            (false, Some(blocked * 2), None, blocked),
        ] {
            let queue = FairQueue::new("test", 1);
            let started = Instant::now();
            let earlier = (0..blocked.as_secs()).map(|_| queue.enter(Origin::default(), 1, 1));
            let earlier: Vec<_> = earlier.collect();
            let others = async {
                for mut turn in earlier {
                    (&mut turn).await;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    if is_served {
                        turn.note_served();
                    }
                }
            };
            let last = async {
                let deadline = timeout.map(|timeout| started + timeout);
                let turn = queue.acquire(Origin::default(), 1, 1, deadline).await;
                assert_eq!(turn.err(), expected);
                assert_eq!(started.elapsed(), waited);
            };
            tokio::join!(others, last);
        }
    }
}
