//! Measures what an event costs a client that writes.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{MissedTickBehavior, interval},
};

use crate::{
    client::Client,
    wait::{TIMEOUT, within},
};

const INTERVAL: Duration = Duration::from_millis(50);

/// What the client has seen.
#[derive(Clone, Debug, Default)]
pub struct Writes {
    /// The errors of the writes that have failed.
    pub errors: Vec<String>,
    /// The longest time in which no write succeeded.
    pub longest_pause: Duration,
}

/// Runs [`write_during`] in a task, for an event that is not one future.
#[derive(Debug)]
pub struct WriteProbe {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<((), Writes)>>,
}

impl WriteProbe {
    /// Returns once the first write has ended. If that write has failed, so does [`Self::stop`].
    pub async fn start(client: Client, key: &'static str) -> Self {
        let (start, started) = oneshot::channel::<()>();
        let (stop, stopped) = oneshot::channel();
        let event = async {
            drop(start);
            let _ = stopped.await;
            Ok(())
        };
        let task = tokio::spawn(async move { write_during(&client, key, event).await });
        let _ = started.await;
        Self { stop, task }
    }

    /// Ends the event, and returns what the client has seen.
    pub async fn stop(self) -> Result<Writes> {
        drop(self.stop);
        Ok(self.task.await??.1)
    }
}

/// Writes `key` during `event`, and until a write that was sent after it has succeeded. Attempts overlap, so that one which
/// etcd has dropped does not count as a pause.
pub async fn write_during<T>(
    client: &Client,
    key: &str,
    event: impl Future<Output = Result<T>>,
) -> Result<(T, Writes)> {
    let write = async || {
        let sent = Instant::now();
        let result = within(TIMEOUT, "a write", client.write(key.to_owned(), "")).await;
        (sent, result.flatten())
    };
    write().await.1?;
    let mut event = std::pin::pin!(event);
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut attempts = FuturesUnordered::new();
    let mut writes = Writes::default();
    let mut ended = None;
    let mut last_success = Instant::now();
    let mut is_sending = true;
    loop {
        tokio::select! {
            result = &mut event, if ended.is_none() => ended = Some((result?, Instant::now())),
            _ = ticks.tick(), if is_sending => {
                anyhow::ensure!(last_success.elapsed() < TIMEOUT, "writes have stopped: {writes:?}");
                attempts.push(write());
            }
            Some((sent, result)) = attempts.next() => match result {
                Ok(_) if is_sending => {
                    writes.longest_pause = writes.longest_pause.max(last_success.elapsed());
                    last_success = Instant::now();
                    is_sending = ended.as_ref().is_none_or(|(_, at)| sent < *at);
                }
                Ok(_) => {}
                Err(error) => writes.errors.push(format!("{error:#}")),
            },
            else => break,
        }
    }
    let (value, _) = ended.expect("writes are sent until the event has ended");
    Ok((value, writes))
}
