//! Repeats an operation in a closed or open loop and records its latency.

use std::{
    cell::RefCell,
    iter, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use serde::Serialize;
use tokio_stream::wrappers::ReceiverStream;

use crate::measure::{Latencies, Latency};

/// Maximum time without a completed operation.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// When operations start.
#[derive(Clone, Copy)]
pub(crate) enum Schedule {
    /// As fast as possible, for this long.
    For(Duration),
    /// As fast as possible, this many times.
    Count(u64),
    /// This many per second, for this long. Latency counts from the planned start, so it includes stalls.
    Rate(f64, Duration),
}

#[derive(Clone, Copy, Serialize)]
pub(crate) struct Throughput {
    pub(crate) operations: u64,
    pub(crate) per_second: f64,
    pub(crate) latency_ms: Latency,
}

impl Schedule {
    pub(crate) fn new(rate: Option<f64>, duration: Duration) -> Self {
        rate.map_or(Self::For(duration), |rate| Self::Rate(rate, duration))
    }

    /// Calls `operation` with 0, 1, 2 and so on, at most `in_flight` at a time. The first error ends the run.
    pub(crate) async fn run(
        self,
        in_flight: usize,
        operation: impl AsyncFn(usize) -> Result<()>,
    ) -> Result<Throughput> {
        let started = Instant::now();
        let operation = &operation;
        let timed = |(n, start): (usize, Instant)| async move {
            operation(n).await.map(|()| start.elapsed())
        };
        let mut results = self
            .start_times()
            .enumerate()
            .map(timed)
            .buffer_unordered(in_flight);
        let mut latencies = Latencies::default();
        let mut operations = 0;
        while let Some(latency) = tokio::time::timeout(STALL_TIMEOUT, results.next())
            .await
            .context("the server stopped responding")?
        {
            latencies.record(latency?);
            operations += 1;
        }
        ensure!(operations > 0, "the run was too short for one operation");
        Ok(Throughput {
            operations,
            per_second: operations as f64 / started.elapsed().as_secs_f64(),
            latency_ms: latencies.percentiles(),
        })
    }

    /// Like [`Self::run`], with one operation in flight for each client.
    pub(crate) async fn run_with<C>(
        self,
        clients: &mut [C],
        operation: impl AsyncFn(&mut C) -> Result<()>,
    ) -> Result<Throughput> {
        let in_flight = clients.len();
        let idle = RefCell::new(clients.iter_mut().collect::<Vec<_>>());
        self.run(in_flight, async |_| {
            let client = idle.borrow_mut().pop().context("no idle client")?;
            operation(client).await?;
            idle.borrow_mut().push(client);
            Ok(())
        })
        .await
    }

    fn start_times(self) -> BoxStream<'static, Instant> {
        let start = Instant::now();
        let now = iter::repeat_with(Instant::now);
        match self {
            Self::For(duration) => {
                stream::iter(now.take_while(move |now| *now < start + duration)).boxed()
            }
            Self::Count(count) => stream::iter(now.take(count as usize)).boxed(),
            Self::Rate(rate, duration) => {
                let (sender, receiver) = tokio::sync::mpsc::channel(1024);
                // Tokio's timer would add up to a millisecond to every latency.
                thread::spawn(move || {
                    (0..(rate * duration.as_secs_f64()) as u64).try_for_each(|n| {
                        let due = start + Duration::from_secs_f64(n as f64 / rate);
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        sender.blocking_send(due)
                    })
                });
                ReceiverStream::new(receiver).boxed()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_open_loop_runs_every_planned_operation_unless_one_fails() {
        let schedule = Schedule::Rate(2000.0, Duration::from_millis(100));
        assert_eq!(
            schedule.run(1, async |_| Ok(())).await.unwrap().operations,
            200
        );
        assert!(
            schedule
                .run(1, async |n| (n != 7).then_some(()).context("failed"))
                .await
                .is_err()
        );
    }
}
