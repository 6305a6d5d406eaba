//! Shares the CPU between clients.
//!
//! Every task of a connection is [`Metered`]. Normally that only adds up how long its polls take. When a task that
//! becomes ready could have to wait long for a thread, the CPU is *contended*. Each poll then takes a turn in a
//! [`FairQueue`], so that the backlog waits there and not in Tokio's queue, which is first in, first out.

mod executor;

use std::{
    cell::Cell,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::{block_in_place, yield_now},
};

use super::{
    Account, Resource,
    queue::{FairQueue, Turn},
};

pub use executor::Executor;

/// Work that can be interrupted yields after this time.
const SLICE: Duration = Duration::from_micros(500);

/// The lengths from which a poll counts as a whole slice, and as long.
const SLICED_NANOS: u64 = 200_000;
const LONG_NANOS: u64 = 2_000_000;

/// A long poll adds this to its connection's score, up to four times as much. Any other poll subtracts one.
const LONG_POLL_SCORE: u64 = 4;

/// One very long poll affects the estimates no more than a poll of this length.
const ESTIMATE_NANOS_MAX: u64 = 8_000_000;

/// The cost of a connection's first polls predicts that of the next connection from its address.
const FIRST_POLLS: u64 = 8;

/// A thread checks for contention each time it has spent this long in polls.
const SAMPLE: Duration = Duration::from_millis(4);

/// The CPU is contended if the ready tasks could take this long. Tokio does not report the length of a thread's own
/// queue, so every connection and request counts as ready, within these bounds.
const BACKLOG_MAX: Duration = Duration::from_millis(25);
const LOCAL_QUEUE_TASKS: (usize, usize) = (64, 256);

/// How long the CPU counts as contended after that.
const CONTENDED_NANOS: u64 = 100_000_000;

thread_local! {
    static WINDOW: Cell<Window> = const { Cell::new(Window { polls: 0, busy: Duration::ZERO, opened: Duration::ZERO }) };
    /// When the current metered poll started.
    static POLL_STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether the current poll has called [`expect_long_work`].
    static IS_ANNOUNCED: Cell<bool> = const { Cell::new(false) };
}

/// The polls of one thread since its last check for contention.
#[derive(Clone, Copy)]
struct Window {
    polls: u32,
    busy: Duration,
    /// The thread's CPU time at that check.
    opened: Duration,
}

/// Polls take turns only with polls of similar length, so that a short one never waits for a long one to end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Short,
    Sliced,
    /// The poll may be long, judging by one earlier poll or by other connections. A page fault is enough for that, so
    /// it must not wait for work that is known to be long. From here on, polls run outside the runtime's threads.
    Suspected,
    /// Several of the connection's recent polls were long.
    Long,
    /// See [`expect_long_work`]. A round of this lane can take seconds, so no estimate ever leads here.
    Announced,
}

/// The CPU of a gateway.
#[derive(Debug)]
pub(super) struct Cpu {
    started: Instant,
    /// In nanoseconds since `started`.
    contended_until: AtomicU64,
    lanes: [Arc<FairQueue>; 5],
}

/// What the polls of one connection have cost under contention.
#[derive(Debug, Default)]
pub(super) struct PollHistory {
    estimate_nanos: AtomicU64,
    polls: AtomicU64,
    /// See [`LONG_POLL_SCORE`].
    long_score: AtomicU64,
}

pin_project_lite::pin_project! {
    /// A task that does a client's work. See [`Account::meter`].
    pub struct Metered<F> {
        #[pin]
        task: F,
        account: Arc<Account>,
        // The cost of the last poll under contention.
        last_nanos: u64,
        is_announced: bool,
        waiting: Option<Box<Waiting>>,
    }
}

struct Waiting {
    turn: Turn,
    lane: Lane,
    cost: u64,
    has_yielded: bool,
}

/// Yields if the task has used up its time slice. Call it between the steps of long work.
pub async fn yield_if_due() {
    if POLL_STARTED
        .get()
        .is_none_or(|started| started.elapsed() >= SLICE)
    {
        yield_now().await;
    }
}

/// Announces work of milliseconds or more that cannot yield. Until its next `await`, the task then runs on a
/// separate thread, and takes turns with other such work.
pub async fn expect_long_work() {
    IS_ANNOUNCED.set(POLL_STARTED.get().is_some());
    yield_now().await;
}

/// Returns the CPU time that this thread has used. Unlike the wall clock, it does not depend on other processes.
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

impl Cpu {
    pub(super) fn new() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        Self {
            started: Instant::now(),
            contended_until: AtomicU64::new(0),
            lanes: [4 * threads, threads, threads, threads, threads]
                .map(|polls| FairQueue::new("cpu", polls)),
        }
    }

    fn nanos_at(&self, now: Instant) -> u64 {
        (now - self.started).as_nanos() as u64
    }

    fn is_contended(&self, now: Instant) -> bool {
        self.nanos_at(now) < self.contended_until.load(Relaxed)
    }

    /// Checks for contention.
    #[cold]
    fn sample(&self, mut window: Window, account: &Account) -> Window {
        let now = thread_time();
        window.busy = window.busy.min(now - window.opened);
        if window.busy < SAMPLE / 2 {
            return window;
        }
        let waiting = self.lanes.iter().map(|lane| lane.waiting()).sum::<usize>();
        let used =
            |resource: Resource| account.client.limiter.used[resource as usize].load(Relaxed);
        let open = used(Resource::Connections) + used(Resource::Streams);
        let local = open.clamp(LOCAL_QUEUE_TASKS.0, LOCAL_QUEUE_TASKS.1);
        let ready = local + Handle::current().metrics().global_queue_depth() + waiting;
        if window.busy / window.polls * ready as u32 >= BACKLOG_MAX {
            self.contended_until
                .store(self.nanos_at(Instant::now()) + CONTENDED_NANOS, Relaxed);
        }
        Window {
            polls: 0,
            busy: Duration::ZERO,
            opened: now,
        }
    }
}

impl Account {
    /// Makes `task` count as this connection's work, and wait for its turn while the CPU is contended.
    pub fn meter<F: Future>(self: &Arc<Self>, task: F) -> Metered<F> {
        Metered {
            task,
            account: Arc::clone(self),
            last_nanos: 0,
            is_announced: false,
            waiting: None,
        }
    }

    fn estimate_nanos(&self) -> u64 {
        match self.polls.polls.load(Relaxed) {
            0 => self.client.first_poll_nanos.load(Relaxed),
            _ => self.polls.estimate_nanos.load(Relaxed),
        }
    }

    fn record_poll(&self, nanos: u64) {
        let score = self.polls.long_score.load(Relaxed);
        let score = if nanos >= LONG_NANOS {
            (score + LONG_POLL_SCORE).min(4 * LONG_POLL_SCORE)
        } else {
            score.saturating_sub(1)
        };
        self.polls.long_score.store(score, Relaxed);
        self.polls
            .estimate_nanos
            .store(nanos.max(self.estimate_nanos() / 2), Relaxed);
        if self.polls.polls.fetch_add(1, Relaxed) < FIRST_POLLS {
            let first = &self.client.first_poll_nanos;
            first.store(nanos.max(first.load(Relaxed) / 16 * 15), Relaxed);
        }
    }

    /// Runs a poll that began at `started`.
    #[inline]
    fn measure<T>(&self, started: Instant, poll: impl FnOnce() -> T) -> T {
        POLL_STARTED.set(Some(started));
        let result = poll();
        POLL_STARTED.set(None);
        let mut window = WINDOW.get();
        (window.polls, window.busy) = (window.polls + 1, window.busy + started.elapsed());
        if window.busy >= SAMPLE {
            window = self.client.limiter.cpu.sample(window, self);
        }
        WINDOW.set(window);
        result
    }
}

impl<F: Future> Future for Metered<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.as_mut().project();
        let now = Instant::now();
        let cpu = &this.account.client.limiter.cpu;
        let polled = if this.waiting.is_some() || *this.is_announced || cpu.is_contended(now) {
            ready!(self.as_mut().poll_in_turn(cx, now))
        } else {
            this.account.measure(now, || this.task.poll(cx))
        };
        *self.project().is_announced = IS_ANNOUNCED.take();
        polled
    }
}

impl<F: Future> Metered<F> {
    /// Waits for a turn, and then polls the task once.
    fn poll_in_turn(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        now: Instant,
    ) -> Poll<Poll<F::Output>> {
        let this = self.project();
        let account = &**this.account;
        let cost = if *this.is_announced {
            LONG_NANOS
        } else {
            account.estimate_nanos().max(*this.last_nanos)
        };
        let lane = match cost {
            ..SLICED_NANOS => Lane::Short,
            SLICED_NANOS..LONG_NANOS => Lane::Sliced,
            _ if *this.is_announced => Lane::Announced,
            _ if account.polls.long_score.load(Relaxed) > LONG_POLL_SCORE => Lane::Long,
            _ => Lane::Suspected,
        };
        // The connection's other tasks may have turned out to be expensive while this one was waiting.
        this.waiting.take_if(|waiting| waiting.lane < lane);
        let waiting = this.waiting.get_or_insert_with(|| {
            let turn =
                account.client.limiter.cpu.lanes[lane as usize].enter(account.origin(), 1, cost);
            Box::new(Waiting {
                turn,
                lane,
                cost,
                has_yielded: false,
            })
        });
        ready!(Pin::new(&mut waiting.turn).poll(cx));
        if !std::mem::replace(&mut waiting.has_yielded, true) {
            // Keep the turn while the runtime polls its sockets and its ready tasks, which then line up here.
            ready!(pin!(yield_now()).poll(cx));
        }
        let before = thread_time();
        let runtime = Handle::current();
        let polled = account.measure(now, || {
            if waiting.lane < Lane::Suspected
                || runtime.runtime_flavor() != RuntimeFlavor::MultiThread
            {
                return this.task.poll(cx);
            }
            // `block_on` restores the budget that makes Tokio's sockets and channels yield.
            block_in_place(|| runtime.block_on(async { this.task.poll(cx) }))
        });
        let nanos = (thread_time() - before).as_nanos() as u64;
        waiting.turn.add_cost(nanos.saturating_sub(waiting.cost));
        if !*this.is_announced {
            *this.last_nanos = nanos.min(ESTIMATE_NANOS_MAX);
            account.record_poll(*this.last_nanos);
        }
        *this.waiting = None;
        Poll::Ready(polled)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Limiter, *};

    /// Counts polls instead of time, so the result does not depend on the machine. The cheap task's connection has
    /// had cheap polls, or also some slow polls, or it is new and the last one from its address was slow.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cheap_task_passes_thousands_of_expensive_ones_from_its_address() {
        const TASKS: u64 = 4000;
        for (connections, is_announced, cheap_polls, slow_polls) in [
            (1, false, FIRST_POLLS, 0),
            (TASKS, false, FIRST_POLLS, 0),
            (TASKS, true, FIRST_POLLS, 0),
            (TASKS, true, FIRST_POLLS, 1),
            (TASKS, true, FIRST_POLLS, 4),
            (TASKS, true, 0, 1),
        ] {
            let limiter = Limiter::new(Default::default());
            let done = Arc::new(AtomicU64::new(0));
            let connect = || limiter.account([127, 0, 0, 1].into());
            let accounts: Vec<_> = (0..connections).map(|_| connect()).collect();
            let good = connect();
            let mut hostile = tokio::task::JoinSet::new();
            for account in accounts.iter().cycle().take(TASKS as usize) {
                let done = Arc::clone(&done);
                hostile.spawn(account.meter(async move {
                    if is_announced {
                        expect_long_work().await;
                    }
                    let end = thread_time() + 2 * SLICE;
                    while thread_time() < end {}
                    done.fetch_add(1, Relaxed);
                }));
            }
            (0..cheap_polls).for_each(|_| good.record_poll(1000));
            if slow_polls > 0 {
                while done.load(Relaxed) < TASKS / 8 {
                    yield_now().await;
                }
                let slow = if cheap_polls == 0 {
                    connect()
                } else {
                    Arc::clone(&good)
                };
                (0..slow_polls).for_each(|_| slow.record_poll(ESTIMATE_NANOS_MAX));
            }
            let passed = tokio::spawn(good.meter(async move { done.load(Relaxed) }))
                .await
                .unwrap();
            assert!(
                passed < TASKS / 2,
                "{connections} connections, {is_announced}, {cheap_polls}, {slow_polls}: {passed}"
            );
        }
    }
}
