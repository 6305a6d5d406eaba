//! A monotonic counter that tasks can wait on.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

/// A number that only increases, such as the revision of a replica.
///
/// An increase wakes only the waiters that it satisfies, so waiters for later values cost nothing.
#[derive(Debug)]
pub struct Watermark {
    current: AtomicI64,
    /// The lowest target of any waiter, or `i64::MAX`.
    lowest_target: AtomicI64,
    next_id: AtomicU64,
    /// Waiters by target and id. The callers' request limits bound their number.
    waiting: Mutex<BTreeMap<(i64, u64), oneshot::Sender<()>>>,
}

/// The deadline passed before a [`Watermark`] reached the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out at {reached} while waiting for {target}")]
pub struct WaitTimeout {
    /// The target.
    pub target: i64,
    /// The value at the deadline.
    pub reached: i64,
}

impl Default for Watermark {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Watermark {
    /// Creates a watermark with an initial value.
    pub fn new(current: i64) -> Self {
        Self {
            current: AtomicI64::new(current),
            lowest_target: AtomicI64::new(i64::MAX),
            next_id: AtomicU64::new(0),
            waiting: Mutex::new(BTreeMap::new()),
        }
    }

    /// Returns the current value.
    pub fn get(&self) -> i64 {
        self.current.load(Ordering::SeqCst)
    }

    /// Raises the value to `to`. A lower value is ignored.
    pub fn advance(&self, to: i64) {
        let before = self.current.fetch_max(to, Ordering::SeqCst);
        // `wait_for` stores `lowest_target`, then loads `current`. This uses the opposite order, so no wakeup
        // is lost.
        if to > before && to >= self.lowest_target.load(Ordering::SeqCst) {
            self.wake_up_to(to);
        }
    }

    /// Waits until the value is at least `target`, and returns the value. Cancel-safe.
    pub async fn wait_for(
        &self,
        target: i64,
        deadline: impl Into<Instant>,
    ) -> Result<i64, WaitTimeout> {
        let current = self.get();
        if current >= target {
            return Ok(current);
        }
        let (sender, woken) = oneshot::channel();
        let _guard = self.register(target, sender);
        if self.get() < target {
            let _ = tokio::time::timeout_at(deadline.into(), woken).await;
        }
        match self.get() {
            reached if reached >= target => Ok(reached),
            reached => Err(WaitTimeout { target, reached }),
        }
    }

    fn register(&self, target: i64, sender: oneshot::Sender<()>) -> WaitGuard<'_> {
        let key = (target, self.next_id.fetch_add(1, Ordering::Relaxed));
        let mut waiting = self.waiting.lock();
        waiting.insert(key, sender);
        self.publish_lowest(&waiting);
        WaitGuard {
            watermark: self,
            key,
        }
    }

    fn wake_up_to(&self, to: i64) {
        let mut waiting = self.waiting.lock();
        let later = waiting.split_off(&(to.saturating_add(1), 0));
        let reached = std::mem::replace(&mut *waiting, later);
        self.publish_lowest(&waiting);
        drop(waiting);
        for waiter in reached.into_values() {
            // Fails only if the waiter has just timed out.
            let _ = waiter.send(());
        }
    }

    fn publish_lowest(&self, waiting: &BTreeMap<(i64, u64), oneshot::Sender<()>>) {
        let lowest = waiting
            .first_key_value()
            .map_or(i64::MAX, |((target, _), _)| *target);
        self.lowest_target.store(lowest, Ordering::SeqCst);
    }
}

/// Removes a waiter when dropped.
struct WaitGuard<'a> {
    watermark: &'a Watermark,
    key: (i64, u64),
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let mut waiting = self.watermark.waiting.lock();
        if waiting.remove(&self.key).is_some() {
            self.watermark.publish_lowest(&waiting);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;

    fn deadline() -> Instant {
        Instant::now() + Duration::from_secs(5)
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_reached_target_returns_immediately() {
        let watermark = Watermark::new(7);
        assert_eq!(watermark.wait_for(7, Instant::now()).await, Ok(7));
        assert_eq!(watermark.waiting.lock().len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn watermark_never_decreases() {
        let watermark = Watermark::new(7);
        watermark.advance(3);
        assert_eq!(watermark.get(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_reports_the_current_value_and_removes_the_waiter() {
        let watermark = Watermark::new(1);
        watermark.advance(2);
        let error = watermark.wait_for(9, deadline()).await.unwrap_err();
        assert_eq!(
            error,
            WaitTimeout {
                target: 9,
                reached: 2
            }
        );
        assert_eq!(watermark.waiting.lock().len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn increase_wakes_only_satisfied_waiters() {
        let watermark = Arc::new(Watermark::new(0));
        let mut waits = Vec::new();
        for target in 1..=1000 {
            let watermark = watermark.clone();
            waits.push(tokio::spawn(async move {
                watermark.wait_for(target, deadline()).await
            }));
        }
        while watermark.waiting.lock().len() < 1000 {
            tokio::task::yield_now().await;
        }
        watermark.advance(600);
        assert_eq!(watermark.waiting.lock().len(), 400);
        for wait in waits.drain(..600) {
            assert_eq!(wait.await.unwrap(), Ok(600));
        }
        watermark.advance(i64::MAX);
        for wait in waits {
            assert!(wait.await.unwrap().is_ok());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_wait_is_removed() {
        let watermark = Watermark::new(0);
        let dropped =
            tokio::time::timeout(Duration::from_millis(1), watermark.wait_for(1, deadline())).await;
        assert!(dropped.is_err());
        assert_eq!(watermark.waiting.lock().len(), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn no_wake_is_lost_between_threads() {
        let watermark = Arc::new(Watermark::new(0));
        let mut waits = Vec::new();
        for target in 1..=2000 {
            let watermark = watermark.clone();
            waits.push(tokio::spawn(async move {
                watermark.wait_for(target, deadline()).await
            }));
        }
        let raise = watermark.clone();
        let raised =
            tokio::task::spawn_blocking(move || (1..=2000).for_each(|to| raise.advance(to)));
        for wait in waits {
            assert!(wait.await.unwrap().is_ok());
        }
        raised.await.unwrap();
    }
}
