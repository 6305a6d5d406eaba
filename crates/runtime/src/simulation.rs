//! Simulated processes: sets of tasks on one thread that a test can freeze and kill. Only tests enable this module.

mod log;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    net::IpAddr,
    str::FromStr,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

pub use log::RunLog;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The Unix time at which every run starts: 2100-01-01.
const START: Duration = Duration::from_secs(4_102_444_800);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `simulation` on this thread and on virtual time, so that the same `seed` gives the same run.
///
/// The seed determines `fastrand` and the order of `select!`. [`unix_time`](crate::unix_time) follows the virtual
/// time, and [`spawn_blocking`](crate::spawn_blocking) uses no other thread.
pub fn run<T>(seed: u64, simulation: impl Future<Output = T>) -> T {
    fastrand::seed(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // `.cargo/config.toml` sets this, unless RUSTFLAGS overrides it.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.enable_time().start_paused(true).build();
    runtime
        .expect("this runtime opens nothing")
        .block_on(async {
            STARTED.set(Some(Instant::now()));
            let result = simulation.await;
            STARTED.set(None);
            result
        })
}

/// Returns the simulated wall clock, or `None` outside [`run`].
pub(crate) fn unix_time() -> Option<Duration> {
    Some(START + STARTED.get()?.elapsed())
}

/// Returns when the current process or else the run has started, or `None` outside [`run`].
pub(crate) fn process_start() -> Option<Instant> {
    let process = CURRENT.with_borrow(|process| Some(process.as_ref()?.started));
    process.or(STARTED.get())
}

/// Panics unless two calls of `run` return the same log. Shows the lines up to the first difference.
#[track_caller]
pub fn assert_repeats(run: impl Fn() -> String) {
    let [first, second] = [run(), run()];
    let mut lines = first.lines().zip(second.lines());
    if let Some(at) = lines.position(|(left, other)| left != other) {
        let shown = |log: &str| {
            log.lines()
                .take(at + 1)
                .skip(at.saturating_sub(8))
                .collect::<Vec<_>>()
                .join("\n")
        };
        panic!("the runs differ:\n{}\n\n{}", shown(&first), shown(&second));
    }
    assert!(!first.is_empty() && first.len() == second.len());
}

/// A simulated process. A task of a [`TaskGroup`](crate::TaskGroup) belongs to the process that has started it.
#[derive(Debug)]
pub struct Process {
    /// Its name in logs.
    pub name: String,
    /// The address of its machine.
    pub ip: IpAddr,
    started: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    is_frozen: bool,
    is_killed: bool,
    last_id: u64,
    tasks: BTreeMap<u64, Waker>,
}

impl Process {
    /// Creates a process without tasks.
    pub fn new(name: String, ip: IpAddr) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self {
            name,
            ip,
            started: Instant::now(),
            state,
        })
    }

    /// The process that is running on this thread.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `work` as this process.
    pub fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(self.clone()));
        let result = work();
        CURRENT.set(outer);
        result
    }

    /// Stops or resumes all tasks. They resume in a random order.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.state.lock().is_frozen = is_frozen;
        self.wake_all();
    }

    /// Drops all tasks without running them again.
    pub fn kill(&self) {
        self.state.lock().is_killed = true;
        self.wake_all();
    }

    fn wake_all(&self) {
        let mut tasks: Vec<_> = self.state.lock().tasks.values().cloned().collect();
        fastrand::shuffle(&mut tasks);
        tasks.into_iter().for_each(Waker::wake);
    }
}

/// Makes `task` a part of the current process, if there is one.
pub fn inherit<F: Future<Output = ()>>(task: F) -> impl Future<Output = ()> + use<F> {
    let process = Process::current();
    let mut task = Box::pin(task);
    let mut id = None;
    poll_fn(move |context| {
        let Some(process) = &process else {
            return task.as_mut().poll(context);
        };
        let mut state = process.state.lock();
        let id = *id.get_or_insert_with(|| {
            let state = &mut *state;
            state.last_id += 1;
            state.tasks.insert(state.last_id, context.waker().clone());
            state.last_id
        });
        let is_killed = state.is_killed;
        let is_frozen = state.is_frozen;
        drop(state);
        let result = match (is_killed, is_frozen) {
            (true, _) => Poll::Ready(()),
            (false, true) => Poll::Pending,
            (false, false) => process.enter(|| task.as_mut().poll(context)),
        };
        if result.is_ready() {
            process.state.lock().tasks.remove(&id);
        }
        result
    })
}

/// Reads the variable `MERIDIAN_{name}`. Panics if it is invalid.
pub fn setting<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(format!("MERIDIAN_{name}")).ok()?;
    Some(
        text.parse()
            .ok()
            .unwrap_or_else(|| panic!("MERIDIAN_{name} is invalid")),
    )
}
