//! Connections to etcd that fail in controlled ways, for the other tests of the mirror.
//!
//! - [`Interceptor`] delays selected calls, or fails all calls after a given number.
//! - [`MutingProxy`] delivers requests but drops the responses.
//! - [`ChaosHome`] delays, repeats and loses transactions at random.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use meridian_home::{
    Call, CallError, Home, HomeStatus, Method, Outcome, ReadIndex, Replies, Reply, ResponseHeader,
    StreamCall, cluster::Cluster,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_macros::async_trait;
use parking_lot::Mutex;
use tokio::{
    io::copy,
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tonic::Code;

use crate::support::TIMEOUT;

/// Fails all calls once a given number of calls has been made. The last allowed call takes effect, but reports a failure too.
pub(crate) struct Interceptor {
    home: Arc<dyn Home>,
    budget: Arc<AtomicU32>,
    delaying: Option<(&'static str, watch::Receiver<bool>)>,
    latency: Duration,
}

/// Delays the calls that contain `text` until `until` is true.
pub(crate) fn delaying(
    home: &Arc<dyn Home>,
    text: &'static str,
    until: watch::Receiver<bool>,
) -> Cluster {
    let interceptor = Interceptor {
        home: home.clone(),
        budget: Arc::new(u32::MAX.into()),
        delaying: Some((text, until)),
        latency: Duration::ZERO,
    };
    Cluster::new(Arc::new(interceptor), None)
}

/// Delays every call by `latency`.
pub(crate) fn slow(home: &Arc<dyn Home>, latency: Duration) -> Cluster {
    let interceptor = Interceptor {
        home: home.clone(),
        budget: Arc::new(u32::MAX.into()),
        delaying: None,
        latency,
    };
    Cluster::new(Arc::new(interceptor), None)
}

pub(crate) fn failing_after(home: &Arc<dyn Home>, calls: u32) -> Cluster {
    with_budget(home, Arc::new(calls.into()))
}

pub(crate) fn with_budget(home: &Arc<dyn Home>, budget: Arc<AtomicU32>) -> Cluster {
    let interceptor = Interceptor {
        home: home.clone(),
        budget,
        delaying: None,
        latency: Duration::ZERO,
    };
    Cluster::new(Arc::new(interceptor), None)
}

fn injected_error() -> CallError {
    // A rejection is not retried, which simulates a killed process.
    CallError::new(Code::Internal, "cut", Outcome::Rejected)
}

#[async_trait]
impl Home for Interceptor {
    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if !self.latency.is_zero() {
            sleep(self.latency).await;
        }
        if let Some((text, until)) = &self.delaying
            && call
                .message
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        {
            until
                .clone()
                .wait_for(|is_released| *is_released)
                .await
                .unwrap();
        }
        let take = |budget: u32| budget.checked_sub(1);
        match self
            .budget
            .try_update(Ordering::SeqCst, Ordering::SeqCst, take)
        {
            Err(_) => Err(injected_error()),
            Ok(1) => {
                self.home.unary(call).await?;
                Err(injected_error())
            }
            Ok(_) => self.home.unary(call).await,
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.home.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.home.read_index(kind).await
    }
}

/// A TCP proxy that can drop responses while it still forwards requests.
pub(crate) struct MutingProxy {
    pub(crate) url: String,
    muted: Arc<watch::Sender<bool>>,
}

impl MutingProxy {
    pub(crate) async fn to(url: &str) -> Self {
        let address = url.strip_prefix("http://").unwrap().to_owned();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let muted = Arc::new(watch::channel(false).0);
        let state = muted.clone();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(&address).await else {
                    continue;
                };
                let (near_in, near_out) = near.into_split();
                let (far_in, far_out) = far.into_split();
                tokio::spawn(forward_requests(near_in, far_out));
                tokio::spawn(forward_responses(far_in, near_out, state.subscribe()));
            }
        });
        Self { url, muted }
    }

    pub(crate) fn mute(&self) {
        self.muted.send_replace(true);
    }

    /// Closes the connections that lost responses. New connections work again.
    pub(crate) fn unmute(&self) {
        self.muted.send_replace(false);
    }
}

async fn forward_requests(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let _ = copy(&mut from, &mut to).await;
}

async fn forward_responses(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut muted: watch::Receiver<bool>,
) {
    if !*muted.borrow() {
        tokio::select! {
            _ = copy(&mut from, &mut to) => return,
            _ = muted.wait_for(|is_muted| *is_muted) => {}
        }
    }
    let _ = muted.wait_for(|is_muted| !is_muted).await;
}

const DELAY_MAX_US: u64 = 4_000;

const LATE_MAX_MS: u64 = 400;

#[derive(Clone, Copy, Debug)]
enum Delivery {
    Normal,
    Delayed(Duration),
    /// The request is delivered twice. The caller gets the second response.
    Twice,
    /// The request is delivered now, and again after the delay.
    Repeated(Duration),
    /// The request is delivered after the caller has received an error.
    Late(Duration),
    Unanswered,
    Lost,
}

/// Delays, repeats and loses transactions at random, once `reliable(false)` is called.
pub(crate) struct ChaosHome {
    inner: Arc<dyn Home>,
    rng: Mutex<fastrand::Rng>,
    reliable: AtomicBool,
    drop_all: AtomicBool,
    unavailable: AtomicBool,
    open: watch::Sender<bool>,
    late_deliveries: Mutex<Vec<JoinHandle<()>>>,
    recorded: Mutex<Vec<Call>>,
}

impl ChaosHome {
    pub(crate) fn new(inner: Arc<dyn Home>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            inner,
            rng: Mutex::new(fastrand::Rng::with_seed(seed)),
            reliable: true.into(),
            drop_all: false.into(),
            unavailable: false.into(),
            open: watch::Sender::new(true),
            late_deliveries: Mutex::default(),
            recorded: Mutex::default(),
        })
    }

    pub(crate) fn reliable(&self, reliable: bool) {
        self.reliable.store(reliable, Ordering::Relaxed);
    }

    pub(crate) fn drop_all(&self, drop_all: bool) {
        self.drop_all.store(drop_all, Ordering::Relaxed);
    }

    pub(crate) fn unavailable(&self, unavailable: bool) {
        self.unavailable.store(unavailable, Ordering::Relaxed);
    }

    /// Sets whether transactions pass. While the connection is closed they wait, and opening it releases them all together.
    pub(crate) fn open(&self, open: bool) {
        self.open.send_replace(open);
    }

    pub(crate) async fn wait_for_sent(&self, count: usize) {
        let deadline = Instant::now() + TIMEOUT;
        while self.recorded.lock().len() < count {
            assert!(Instant::now() < deadline, "fewer than {count} transactions");
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn wait_for_deliveries(&self) {
        loop {
            let stray = self.late_deliveries.lock().pop();
            match stray {
                Some(stray) => stray.await.unwrap(),
                None => return,
            }
        }
    }

    pub(crate) fn recorded(&self) -> Vec<Call> {
        self.recorded.lock().clone()
    }

    fn random_delivery(&self) -> Delivery {
        if self.drop_all.load(Ordering::Relaxed) {
            return Delivery::Lost;
        }
        if self.reliable.load(Ordering::Relaxed) {
            return Delivery::Normal;
        }
        let mut rng = self.rng.lock();
        let late = Duration::from_millis(rng.u64(..LATE_MAX_MS));
        match rng.u8(..100) {
            0..40 => Delivery::Normal,
            40..70 => Delivery::Delayed(Duration::from_micros(rng.u64(..DELAY_MAX_US))),
            70..80 => Delivery::Twice,
            80..90 => Delivery::Repeated(late),
            90..94 => Delivery::Late(late),
            94..98 => Delivery::Unanswered,
            _ => Delivery::Lost,
        }
    }

    fn deliver_later(&self, delay: Duration, call: Call) {
        let inner = self.inner.clone();
        let stray = tokio::spawn(async move {
            sleep(delay).await;
            drop(inner.unary(call).await);
        });
        self.late_deliveries.lock().push(stray);
    }

    async fn transaction(&self, call: Call) -> Result<Reply, CallError> {
        self.recorded.lock().push(call.clone());
        let mut open = self.open.subscribe();
        let opened = open.wait_for(|open| *open).await.is_ok();
        assert!(opened, "self owns the sender");
        match self.random_delivery() {
            Delivery::Normal => self.inner.unary(call).await,
            Delivery::Delayed(time) => {
                sleep(time).await;
                self.inner.unary(call).await
            }
            Delivery::Twice => {
                drop(self.inner.unary(call.clone()).await);
                self.inner.unary(call).await
            }
            Delivery::Repeated(delay) => {
                self.deliver_later(delay, call.clone());
                self.inner.unary(call).await
            }
            Delivery::Late(delay) => {
                self.deliver_later(delay, call);
                Err(CallError::connection_lost())
            }
            Delivery::Unanswered => {
                drop(self.inner.unary(call).await);
                Err(CallError::connection_lost())
            }
            Delivery::Lost => Err(CallError::connection_lost()),
        }
    }
}

#[async_trait]
impl Home for ChaosHome {
    fn describe(&self) -> HomeStatus {
        self.inner.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if self.unavailable.load(Ordering::Relaxed) {
            return Err(CallError::connection_lost());
        }
        match call.method {
            Method::KvTxn => self.transaction(call).await,
            // etcd has no conditional revocation, so the mirror cannot be safe against a late revocation. That fault is not
            // simulated.
            Method::LeaseRevoke => match self.random_delivery() {
                Delivery::Normal | Delivery::Delayed(_) => self.inner.unary(call).await,
                Delivery::Twice | Delivery::Repeated(_) | Delivery::Unanswered => {
                    drop(self.inner.unary(call).await);
                    Err(CallError::connection_lost())
                }
                Delivery::Late(_) | Delivery::Lost => Err(CallError::connection_lost()),
            },
            _ => self.inner.unary(call).await,
        }
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.inner.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.inner.read_index(kind).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<meridian_home::RangeChanges, meridian_home::WatchError> {
        self.inner.watch_range(range, from).await
    }
}
