//! Runs the streams of an HTTP/2 connection.
//!
//! Each stream is a [`Metered`](super::Metered) task. Starting a task costs more than a read from the replica, so a
//! stream that is expected to be short is first polled once in the connection's own task.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::Instant,
};

use parking_lot::Mutex;

use super::{Account, IS_ANNOUNCED, POLL_STARTED, SLICED_NANOS, WINDOW};
use crate::batching::Batching;

type Stream = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The executor of one connection, which must run in [`Executor::drive`].
#[derive(Clone)]
pub struct Executor(Arc<Shared>);

struct Shared {
    account: Arc<Account>,
    is_next_short: AtomicBool,
    /// The short streams that the current poll of the connection has accepted.
    short: Mutex<Vec<Stream>>,
    /// Empty while the connection's task is about to poll it anyway. A task that wakes itself also wakes a thread.
    waker: Mutex<Option<Waker>>,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        let waker = self.waker.lock().take();
        waker.into_iter().for_each(Waker::wake);
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        if self.0.is_next_short.load(Relaxed) {
            self.0.short.lock().push(Box::pin(stream))
        } else {
            drop(tokio::spawn(self.0.account.meter(stream)))
        }
    }
}

impl Executor {
    /// Creates the executor for the connection of `account`.
    pub fn new(account: Arc<Account>) -> Self {
        Self(Arc::new(Shared {
            account,
            is_next_short: AtomicBool::new(false),
            short: Mutex::default(),
            waker: Mutex::default(),
        }))
    }

    /// Sets whether the next stream is likely to end in its first poll.
    pub fn expect_short(&self, is_short: bool) {
        self.0.is_next_short.store(is_short, Relaxed);
    }

    /// Runs `connection` and its short streams. Their responses leave together, in the next poll of `connection`.
    pub async fn drive(&self, connection: impl Future<Output = ()>) {
        let mut connection = pin!(connection);
        let waker = Waker::from(Arc::clone(&self.0));
        let mut batching = Batching::default();
        poll_fn(|cx| {
            // Short streams have no other task to wait for.
            if !self.0.is_next_short.load(Relaxed) {
                ready!(batching.poll_ready(cx));
            }
            let mut has_time = None;
            loop {
                *self.0.waker.lock() = Some(cx.waker().clone());
                let polled = connection.as_mut().poll(&mut Context::from_waker(&waker));
                let streams = std::mem::take(&mut *self.0.short.lock());
                if streams.is_empty() {
                    return polled;
                }
                *self.0.waker.lock() = None;
                for stream in streams {
                    self.start(stream, &mut has_time);
                }
                if polled.is_ready() {
                    return Poll::Ready(());
                }
            }
        })
        .await;
    }

    /// Polls `stream` here, unless the CPU is contended or the connection's poll would no longer be short.
    fn start(&self, mut stream: Stream, has_time: &mut Option<bool>) {
        let account = &self.0.account;
        let is_free = || !account.client.limiter.cpu.is_contended(Instant::now());
        if *has_time.get_or_insert_with(is_free) {
            // As in a task of its own, a panic ends only this stream.
            let poll = || {
                stream
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
            };
            let polled = catch_unwind(AssertUnwindSafe(poll));
            let mut window = WINDOW.get();
            window.polls += 1;
            WINDOW.set(window);
            let nanos = POLL_STARTED.get().map(|at| at.elapsed().as_nanos() as u64);
            *has_time = Some(nanos.is_some_and(|nanos| nanos < SLICED_NANOS));
            if !matches!(polled, Ok(Poll::Pending)) {
                return;
            }
        }
        let mut task = account.meter(stream);
        task.is_announced = IS_ANNOUNCED.take();
        tokio::spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;
    use tokio::{sync::mpsc, task};

    use super::*;
    use crate::limits::{Limiter, expect_long_work};

    /// Each of three streams reports whether its second half runs in the connection's task.
    #[tokio::test]
    async fn a_stream_leaves_the_connections_task_if_it_could_delay_others() {
        for (case, expected) in [("slow", 1), ("contended", 0), ("long", 0), ("panics", 0)] {
            let limiter = Limiter::new(Default::default());
            if case == "contended" {
                limiter.cpu.contended_until.store(u64::MAX, Relaxed);
            }
            let account = limiter.account([127, 0, 0, 1].into());
            let executor = Executor::new(Arc::clone(&account));
            let connection = async move {
                let (sender, mut inline) = mpsc::channel(3);
                let id = task::id();
                let accepting = executor.clone();
                let mut count = 0;
                let accept = async {
                    accepting.expect_short(true);
                    for sender in vec![sender; 3] {
                        accepting.execute(async move {
                            match case {
                                "long" => expect_long_work().await,
                                "panics" => panic!("expected in this test"),
                                _ => std::thread::sleep(super::super::SLICE),
                            }
                            sender.try_send(task::id() == id).unwrap();
                        });
                    }
                    while let Some(is_inline) = inline.recv().await {
                        count += u32::from(is_inline);
                    }
                };
                executor.drive(accept).await;
                count
            };
            let count = tokio::spawn(account.meter(connection)).await.unwrap();
            assert_eq!(count, expected, "{case}");
        }
    }
}
