//! Goal: waits end when, and only when, their mark is reached. Method: paused time, so that a
//! deadline costs nothing, and one threaded race.

use std::{sync::Arc, time::Duration};

use super::*;

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_reached_target_returns_immediately() {
    let level = Level::new(7);
    assert_eq!(level.reached(7, Instant::now()).await, Ok(7));
    assert_eq!(level.waits(), 0);
}

#[tokio::test(start_paused = true)]
async fn level_never_decreases() {
    let level = Level::new(7);
    level.set(3);
    assert_eq!(level.get(), 7);
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_the_current_value_and_removes_the_waiter() {
    let level = Level::new(1);
    level.set(2);
    let error = level.reached(9, deadline()).await.unwrap_err();
    assert_eq!(
        error,
        NotReached {
            wanted: 9,
            reached: 2
        }
    );
    assert_eq!(level.waits(), 0);
}

#[tokio::test(start_paused = true)]
async fn increase_wakes_only_satisfied_waiters() {
    let level = Arc::new(Level::new(0));
    let mut waits = Vec::new();
    for target in 1..=1000 {
        let level = level.clone();
        waits.push(tokio::spawn(
            async move { level.reached(target, deadline()).await },
        ));
    }
    while level.waits() < 1000 {
        tokio::task::yield_now().await;
    }
    level.set(600);
    assert_eq!(level.waits(), 400);
    for wait in waits.drain(..600) {
        assert_eq!(wait.await.unwrap(), Ok(600));
    }
    level.set(i64::MAX);
    for wait in waits {
        assert!(wait.await.unwrap().is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_wait_is_removed() {
    let level = Level::new(0);
    let dropped = tokio::time::timeout(Duration::from_millis(1), level.reached(1, deadline())).await;
    assert!(dropped.is_err());
    assert_eq!(level.waits(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_wake_is_lost_between_threads() {
    let level = Arc::new(Level::new(0));
    let mut waits = Vec::new();
    for target in 1..=2000 {
        let level = level.clone();
        waits.push(tokio::spawn(
            async move { level.reached(target, deadline()).await },
        ));
    }
    let raise = level.clone();
    let raised = tokio::task::spawn_blocking(move || (1..=2000).for_each(|to| raise.set(to)));
    for wait in waits {
        assert!(wait.await.unwrap().is_ok());
    }
    raised.await.unwrap();
}
