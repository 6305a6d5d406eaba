//! Combines concurrent requests for the home's current revision (its *read index*) into one upstream request, a *probe*.
//!
//! A hub uses this for the linearizable reads of all its nodes. A delegate uses it for the periodic requests of its region.
//!
//! A request must never get the result of a probe that was sent before the request arrived, because that result may miss a
//! write that was acknowledged in between. So a request waits in a list, and each new probe takes the whole list.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use meridian_home::{CallError, Floors, Home, ReadIndex, ResponseHeader};
use meridian_link::task;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// The minimum time between the probes of a region.
pub(super) const REGION_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// With two probes in flight, batching adds at most half a probe's duration to a request.
const HUB_IN_FLIGHT_MAX: usize = 2;

/// The hub's limit on probes in flight while it holds revisions back for a standby. The limit is higher, because each probe
/// then takes longer.
const SLOW_IN_FLIGHT_MAX: usize = 32;

/// The limit on a region's probes in flight. It sustains the probe interval up to an RTT of 400 ms.
const REGION_IN_FLIGHT_MAX: usize = 4;

type ProbeResult<T> = Result<T, CallError>;
type Probe<T> = Box<dyn Fn() -> BoxFuture<'static, ProbeResult<T>> + Send + Sync>;
type Limit = Box<dyn Fn() -> usize + Send + Sync>;

/// Answers each request with a probe that is sent after the request arrived, which keeps reads linearizable.
pub(crate) struct ReadIndexBatcher<T = ResponseHeader> {
    probe: Probe<T>,
    interval: Duration,
    in_flight_max: Limit,
    tasks: TaskGroup,
    state: Mutex<State<T>>,
}

#[derive(Default)]
struct State<T> {
    in_flight: usize,
    waiting: Vec<oneshot::Sender<ProbeResult<T>>>,
    last_sent: Option<Instant>,
}

impl ReadIndexBatcher {
    pub(crate) fn for_hub(
        home: Arc<dyn Home>,
        kind: ReadIndex,
        is_gated: impl Fn() -> bool + Send + Sync + 'static,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let probe = move || {
            let home = home.clone();
            async move { home.read_index(kind).await }.boxed()
        };
        let limit = move || {
            if is_gated() {
                SLOW_IN_FLIGHT_MAX
            } else {
                HUB_IN_FLIGHT_MAX
            }
        };
        Self::new(Box::new(probe), Duration::ZERO, Box::new(limit), tasks)
    }

    pub(super) fn for_region(probe: Probe<ResponseHeader>, tasks: &TaskGroup) -> Arc<Self> {
        let limit = Box::new(|| REGION_IN_FLIGHT_MAX);
        Self::new(probe, REGION_PROBE_INTERVAL, limit, tasks)
    }
}

impl ReadIndexBatcher<Floors> {
    pub(crate) fn for_floors(home: Arc<dyn Home>, kind: ReadIndex, tasks: &TaskGroup) -> Arc<Self> {
        let probe = move || {
            let home = home.clone();
            async move { home.floors(kind).await }.boxed()
        };
        let limit = Box::new(|| HUB_IN_FLIGHT_MAX);
        Self::new(Box::new(probe), Duration::ZERO, limit, tasks)
    }
}

impl<T: Clone + Default + Send + 'static> ReadIndexBatcher<T> {
    fn new(
        probe: Probe<T>,
        interval: Duration,
        in_flight_max: Limit,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new(Self {
            probe,
            interval,
            in_flight_max,
            tasks: tasks.clone(),
            state: Mutex::default(),
        })
    }

    /// Returns the result of the next probe. Cancel-safe: the probe continues for the other requests.
    pub(super) async fn read_index(self: &Arc<Self>) -> ProbeResult<T> {
        let (waiter, response) = oneshot::channel();
        let needs_task = {
            let mut state = self.state.lock();
            // If other requests are waiting, a running task will pick up this request together with them.
            let needs_task = state.waiting.is_empty() && state.in_flight < (self.in_flight_max)();
            state.waiting.push(waiter);
            state.in_flight += usize::from(needs_task);
            needs_task
        };
        if needs_task {
            task::spawn(&self.tasks, "read index", self.clone().run());
        }
        response.await.map_err(|_| CallError::no_connection())?
    }

    async fn run(self: Arc<Self>) {
        loop {
            let earliest = self.state.lock().last_sent.map(|sent| sent + self.interval);
            if let Some(earliest) = earliest.filter(|earliest| *earliest > Instant::now()) {
                sleep_until(earliest).await;
            }
            let waiting = {
                let mut state = self.state.lock();
                if state.waiting.is_empty() {
                    state.in_flight -= 1;
                    return;
                }
                state.last_sent = Some(Instant::now());
                std::mem::take(&mut state.waiting)
            };
            let response = (self.probe)().await;
            for waiter in waiting {
                let _ = waiter.send(response.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use meridian_keyspace::Revision;
    use tokio::time::sleep;

    use super::*;

    impl ReadIndexBatcher {
        pub(crate) fn waiting(&self) -> usize {
            self.state.lock().waiting.len()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn region_sends_one_fresh_probe_per_interval() {
        static SENT: AtomicI64 = AtomicI64::new(0);
        let probe = || {
            let header = ResponseHeader {
                revision: Revision::new(SENT.fetch_add(1, Ordering::SeqCst) + 1),
                ..ResponseHeader::default()
            };
            sleep(Duration::from_millis(250))
                .map(move |()| Ok(header))
                .boxed()
        };
        let batcher = &ReadIndexBatcher::for_region(Box::new(probe), &TaskGroup::root("test"));
        let started = Instant::now();
        let requests = (0..500).map(|number| async move {
            sleep(Duration::from_millis(2 * number)).await;
            let arrived = Instant::now();
            let sent_before = SENT.load(Ordering::SeqCst);
            assert!(batcher.read_index().await.unwrap().revision.get() > sent_before);
            // One interval plus the probe itself.
            assert!(arrived.elapsed() <= Duration::from_millis(355));
        });
        futures_util::future::join_all(requests).await;
        let intervals = started.elapsed().as_millis() / REGION_PROBE_INTERVAL.as_millis() + 1;
        assert!(SENT.load(Ordering::SeqCst) <= intervals as i64);
    }
}
