//! A way to the standby on which guarded transactions are held up, repeated, lost and delivered late.
//!
//! Invariant: what it delivers are transactions that were sent, unchanged; an answer that it gives is
//! one that etcd gave to that transaction, or that the outcome is unknown. All else passes untouched,
//! unless the standby is away.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::{Call, CallError, Home, HomeStatus, Method, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError};
use meridian_keyspace::{KeyRange, Revision};
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle, time::sleep};

use super::pair::{LIMIT, LOOK};

/// How long a transaction is held up, so that later ones pass it.
const HELD_US: u64 = 4_000;

/// How late one may come: many revisions later.
const LATE_MS: u64 = 400;

/// What becomes of one transaction.
#[derive(Clone, Copy, Debug)]
enum Fortune {
    Passes,
    Held(Duration),
    /// Delivered twice, one after the other; the second's answer is told.
    Twice,
    /// Delivered, and once more this much later.
    Repeated(Duration),
    /// Delivered this much later, when nobody waits for it any more.
    Late(Duration),
    /// Delivered, its answer lost.
    Unanswered,
    Lost,
}

/// The way.
pub(super) struct Hostile {
    inner: Arc<dyn Home>,
    chances: Mutex<fastrand::Rng>,
    calm: AtomicBool,
    losing: AtomicBool,
    away: AtomicBool,
    open: watch::Sender<bool>,
    strays: Mutex<Vec<JoinHandle<()>>>,
    seen: Mutex<Vec<Call>>,
}

impl Hostile {
    /// A way to `inner`: calm until told otherwise.
    pub(super) fn before(inner: Arc<dyn Home>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            inner,
            chances: Mutex::new(fastrand::Rng::with_seed(seed)),
            calm: true.into(),
            losing: false.into(),
            away: false.into(),
            open: watch::Sender::new(true),
            strays: Mutex::default(),
            seen: Mutex::default(),
        })
    }

    /// Whether transactions pass untouched from now on.
    pub(super) fn calm(&self, calm: bool) {
        self.calm.store(calm, Ordering::Relaxed);
    }

    /// Whether transactions are all lost from now on.
    pub(super) fn losing(&self, losing: bool) {
        self.losing.store(losing, Ordering::Relaxed);
    }

    /// Whether nothing is answered from now on, whatever is called.
    pub(super) fn away(&self, away: bool) {
        self.away.store(away, Ordering::Relaxed);
    }

    /// Whether transactions are let through from now on; those that wait go together.
    pub(super) fn open(&self, open: bool) {
        self.open.send_replace(open);
    }

    /// Waits until so many transactions were sent.
    pub(super) async fn sent(&self, count: usize) {
        let deadline = Instant::now() + LIMIT;
        while self.seen.lock().len() < count {
            assert!(Instant::now() < deadline, "fewer than {count} transactions");
            sleep(LOOK).await;
        }
    }

    /// Waits until all that was sent has come, however late.
    pub(super) async fn delivered(&self) {
        loop {
            let stray = self.strays.lock().pop();
            match stray {
                Some(stray) => stray.await.unwrap(),
                None => return,
            }
        }
    }

    /// Every transaction sent so far, in order.
    pub(super) fn seen(&self) -> Vec<Call> {
        self.seen.lock().clone()
    }

    fn draw(&self) -> Fortune {
        if self.losing.load(Ordering::Relaxed) {
            return Fortune::Lost;
        }
        if self.calm.load(Ordering::Relaxed) {
            return Fortune::Passes;
        }
        let mut chances = self.chances.lock();
        let late = Duration::from_millis(chances.u64(..LATE_MS));
        match chances.u8(..100) {
            0..40 => Fortune::Passes,
            40..70 => Fortune::Held(Duration::from_micros(chances.u64(..HELD_US))),
            70..80 => Fortune::Twice,
            80..90 => Fortune::Repeated(late),
            90..94 => Fortune::Late(late),
            94..98 => Fortune::Unanswered,
            _ => Fortune::Lost,
        }
    }

    fn later(&self, after: Duration, call: Call) {
        let inner = self.inner.clone();
        let stray = tokio::spawn(async move {
            sleep(after).await;
            // Nobody waits for the answer.
            drop(inner.unary(call).await);
        });
        self.strays.lock().push(stray);
    }

    async fn transaction(&self, call: Call) -> Result<Reply, CallError> {
        self.seen.lock().push(call.clone());
        let mut open = self.open.subscribe();
        let opened = open.wait_for(|open| *open).await.is_ok();
        assert!(opened, "the way holds the sender");
        match self.draw() {
            Fortune::Passes => self.inner.unary(call).await,
            Fortune::Held(time) => {
                sleep(time).await;
                self.inner.unary(call).await
            }
            Fortune::Twice => {
                drop(self.inner.unary(call.clone()).await);
                self.inner.unary(call).await
            }
            Fortune::Repeated(after) => {
                self.later(after, call.clone());
                self.inner.unary(call).await
            }
            Fortune::Late(after) => {
                self.later(after, call);
                Err(CallError::connection_lost())
            }
            Fortune::Unanswered => {
                drop(self.inner.unary(call).await);
                Err(CallError::connection_lost())
            }
            Fortune::Lost => Err(CallError::connection_lost()),
        }
    }
}

#[async_trait]
impl Home for Hostile {
    fn describe(&self) -> HomeStatus {
        self.inner.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if self.away.load(Ordering::Relaxed) {
            return Err(CallError::connection_lost());
        }
        match call.method {
            Method::KvTxn => self.transaction(call).await,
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
    ) -> Result<RangeChanges, WatchError> {
        self.inner.watch_range(range, from).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.inner.auth_enabled().await
    }
}
