//! Clients that write through a gateway and remember what they were told.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use meridian_tests::{
    ask,
    client::Client,
    expect,
    wait::{TIMEOUT, within},
};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

/// What all keys written begin with.
pub(crate) const PREFIX: &str = "load/";

/// A writer goes on after this; what it asked for is of unknown outcome then.
const WRITE_TIMEOUT: Duration = Duration::from_secs(25);

/// Between two writes of one writer.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// Keys of one writer, written again and again.
const KEYS: u64 = 20;

/// A write that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) revision: i64,
}

/// What a writer was told.
#[derive(Debug, Default)]
pub(crate) struct WriteReport {
    pub(crate) acknowledged: Vec<Written>,
    pub(crate) refused: Vec<Status>,
    /// Writes without an answer: they may have been made.
    pub(crate) unknown: Vec<(String, String)>,
    /// The longest that an acknowledged write took.
    pub(crate) longest: Duration,
}

/// A writer at work.
#[derive(Debug)]
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<WriteReport>>,
}

impl Writer {
    /// Begins to write at `url`; keys and values name it.
    pub(crate) fn start(name: &str, url: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(work(name.to_owned(), url.to_owned(), stop.clone()));
        Self { stop, task }
    }

    /// Ends it; what it was told.
    pub(crate) async fn end(self) -> Result<WriteReport> {
        self.stop.store(true, Ordering::Relaxed);
        within(WRITE_TIMEOUT + TIMEOUT, "a writer ends", self.task).await??
    }
}

async fn work(name: String, url: String, stop: Arc<AtomicBool>) -> Result<WriteReport> {
    let mut report = WriteReport::default();
    let client = Client::connect(&url)?;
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
        let put = client.put(ask::put(key.clone(), value.clone()));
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

/// Whether a refusal says that nothing was written.
fn was_not_sent(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message().contains("no leader")
}

impl WriteReport {
    /// It was always acknowledged.
    pub(crate) fn assert_all_acknowledged(&self) -> Result<()> {
        let first = self.refused.first();
        anyhow::ensure!(
            first.is_none() && self.unknown.is_empty(),
            "{} writes refused, {} without an answer; the first: {first:?}",
            self.refused.len(),
            self.unknown.len()
        );
        self.acknowledged
            .last()
            .context("no write was acknowledged")?;
        Ok(())
    }
}
