//! Lets the task of a busy connection send many messages with one system call.
//!
//! Tokio runs a task right after the one that has woken it. A connection's task would therefore write each message
//! alone, although other tasks are ready to add theirs.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{task::yield_now, time::Instant};

/// A task is busy if it is woken this soon after it has run.
const BUSY_GAP: Duration = Duration::from_millis(1);

/// Makes a busy task yield once before it runs.
#[derive(Default)]
pub struct Batching {
    /// `None` once it has yielded.
    last_run: Option<Instant>,
}

impl Batching {
    /// Returns `Pending` once, with a wake-up, if the task was last ready less than a millisecond ago.
    pub fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self
            .last_run
            .take()
            .is_some_and(|at| at.elapsed() < BUSY_GAP)
        {
            ready!(pin!(yield_now()).poll(context));
        }
        self.last_run = Some(Instant::now());
        Poll::Ready(())
    }
}

/// Makes `task` run after the other ready tasks while it is busy. It never waits for a timer.
pub fn batching<F: Future + Unpin>(mut task: F) -> impl Future<Output = F::Output> {
    let mut batching = Batching::default();
    poll_fn(move |context| {
        ready!(batching.poll_ready(context));
        Pin::new(&mut task).poll(context)
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_task_gets_the_messages_of_later_tasks_without_a_delay() {
        let started = Instant::now();
        let (sender, mut receiver) = mpsc::channel(2);
        let receive = async move { receiver.recv_many(&mut Vec::new(), 2).await };
        let received = tokio::spawn(batching(Box::pin(receive)));
        tokio::spawn(async move {
            sender.send(()).await.unwrap();
            tokio::spawn(async move { sender.send(()).await });
        });
        assert_eq!(received.await.unwrap(), 2);
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
