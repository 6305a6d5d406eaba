//! Clients that write through a gateway and record the outcomes.

use std::{
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::{
    client::Client,
    expect, request,
    wait::{TIMEOUT, within},
};

/// The prefix of all written keys.
pub const PREFIX: &str = "load/";

const WRITE_TIMEOUT: Duration = Duration::from_secs(25);

const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Each writer cycles through this many keys.
const KEYS: u64 = 20;

/// A write that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    pub key: String,
    pub value: String,
    pub revision: i64,
}

/// The outcomes of all writes of a [`Writer`].
#[derive(Debug, Default)]
pub struct WriteReport {
    pub acknowledged: Vec<Written>,
    pub refused: Vec<Status>,
    /// Writes that may or may not have been applied.
    pub unknown: Vec<(String, String)>,
    /// The longest that an acknowledged write took.
    pub longest: Duration,
}

/// A client that rewrites a few keys, and waits long enough for each write to outlast a move.
#[derive(Debug)]
pub struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<WriteReport>>,
}

impl Writer {
    /// Starts writing keys and values that contain `name`.
    pub fn start(name: &str, url: &str) -> Self {
        Self::balanced(name, vec![url.to_owned()])
    }

    /// Like [`Self::start`], but uses several gateways in turn, as etcd's client does.
    pub fn balanced(name: &str, urls: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(work(name.to_owned(), urls, stop.clone()));
        Self { stop, task }
    }

    /// Stops the client after its current write.
    pub async fn end(self) -> Result<WriteReport> {
        self.stop.store(true, Ordering::Relaxed);
        within(WRITE_TIMEOUT + TIMEOUT, "a writer ends", self.task).await??
    }
}

async fn work(name: String, urls: Vec<String>, stop: Arc<AtomicBool>) -> Result<WriteReport> {
    let mut report = WriteReport::default();
    let mut clients = urls
        .iter()
        .map(|url| Client::connect(url))
        .collect::<Result<Vec<_>>>()?;
    let mut pace = tokio::time::interval(WRITE_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for n in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        pace.tick().await;
        let key = format!("{PREFIX}{name}/{}", n % KEYS);
        let value = format!("{name} {n}");
        let start = Instant::now();
        clients.rotate_left(1);
        let put = async {
            let request = request::put(key.clone(), value.clone());
            match (clients[0].put(request.clone()).await, clients.get(1)) {
                // Only a connection error has a source. If the gateway executed the write nevertheless,
                // the history has more revisions than acknowledgements.
                (Err(status), Some(next)) if status.source().is_some() => next.put(request).await,
                (result, _) => result,
            }
        };
        match tokio::time::timeout(WRITE_TIMEOUT, put).await {
            Ok(Ok(response)) => {
                let revision = expect::revision(response.header.as_ref())?;
                report.longest = report.longest.max(start.elapsed());
                report.acknowledged.push(Written {
                    key,
                    value,
                    revision,
                });
            }
            Ok(Err(status)) if was_not_sent(&status) => report.refused.push(status),
            Ok(Err(status)) => {
                report.unknown.push((key, value));
                report.refused.push(status);
            }
            Err(_) => report.unknown.push((key, value)),
        }
    }
    Ok(report)
}

fn was_not_sent(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message().contains("no leader")
}

impl WriteReport {
    /// Fails unless there was a write, and every write was acknowledged.
    pub fn assert_all_acknowledged(&self) -> Result<()> {
        let first = self.refused.first();
        anyhow::ensure!(
            first.is_none() && self.unknown.is_empty(),
            "{} writes refused, {} with an unknown outcome; the first: {first:?}",
            self.refused.len(),
            self.unknown.len()
        );
        self.acknowledged
            .last()
            .context("no write was acknowledged")?;
        Ok(())
    }
}
