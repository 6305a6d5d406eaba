//! Clients of the tour: a write, a watch, and a writer that does not stop.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{
    RangeChanges,
    cluster::{Cluster, WriteOp},
};
use meridian_keyspace::{Change, KeyRange, LeaseId, Revision};
use tokio::{
    task::JoinHandle,
    time::{interval, sleep, timeout},
};

/// Between two writes of the writer.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// A write is given up after this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Between two tries of a write that was refused.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What the writer writes.
const KEY: &str = "counter";

/// Writes a key; its revision.
pub(super) async fn put(client: &Cluster, key: &str, value: &str) -> Result<Revision> {
    let op = WriteOp::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease: LeaseId::NONE,
    };
    let put = timeout(WRITE_TIMEOUT, client.transact(&[], &[op])).await;
    Ok(put
        .context("a write was not answered in time")??
        .header
        .revision)
}

/// A watch of one key.
pub(super) struct Watch {
    changes: RangeChanges,
    waiting: VecDeque<Change>,
}

impl Watch {
    /// Watches from now on.
    pub(super) async fn of(client: &Cluster, key: &str) -> Result<Self> {
        let from = client.read_index().await?.revision.next();
        let range = KeyRange::from_wire(key.as_bytes(), b"");
        Ok(Self {
            changes: client.home().watch_range(range, from).await?,
            waiting: VecDeque::new(),
        })
    }

    /// The next value, and its revision.
    pub(super) async fn next(&mut self, deadline: Duration) -> Result<(Revision, String)> {
        let waiting = async {
            while self.waiting.is_empty() {
                let more = self.changes.next().await.context("the watch has ended")??;
                self.waiting.extend(more.changes);
            }
            anyhow::Ok(())
        };
        timeout(deadline, waiting)
            .await
            .context("a watch saw nothing in time")??;
        let change = self.waiting.pop_front().context("a change")?;
        let event = change.events.first().context("an event")?;
        let value = String::from_utf8_lossy(event.record.fields().value).into_owned();
        Ok((change.revision, value))
    }

    /// Reads numbers until `last`: each one above the one before; how many there were.
    pub(super) async fn count_consecutive(&mut self, last: u64, deadline: Duration) -> Result<u64> {
        let (mut count, mut before) = (0, None);
        loop {
            let (_, value) = self.next(deadline).await?;
            let number: u64 = value.parse().context("a number")?;
            let expected = before.map_or(number, |before: u64| before + 1);
            ensure!(number == expected, "a watch saw {number} where {expected} was due");
            (count, before) = (count + 1, Some(number));
            if number >= last {
                return Ok(count);
            }
        }
    }
}

/// Writes 1, 2, 3 … until it is ended.
pub(super) struct Writer {
    over: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    longest: Arc<AtomicU64>,
    refused: Arc<AtomicU64>,
    task: JoinHandle<Result<()>>,
}

impl Writer {
    pub(super) fn start(client: Cluster) -> Self {
        let over = Arc::<AtomicBool>::default();
        let (written, longest) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let refused = Arc::<AtomicU64>::default();
        let counts = [&written, &longest, &refused].map(Arc::clone);
        let work = work(client, over.clone(), counts);
        Self {
            over,
            written,
            longest,
            refused,
            task: tokio::spawn(work),
        }
    }

    pub(super) fn key(&self) -> &'static str {
        KEY
    }

    /// The last number that was acknowledged.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// The longest that a write took since this was asked last.
    pub(super) fn longest(&self) -> Duration {
        Duration::from_millis(self.longest.swap(0, Ordering::Relaxed))
    }

    /// How often a write was refused, and tried again.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Waits until it has written `number`.
    pub(super) async fn wait_for(&mut self, number: u64, deadline: Duration) -> Result<()> {
        let reaching = async {
            while self.written() < number {
                if self.task.is_finished() {
                    return (&mut self.task).await?;
                }
                sleep(WRITE_INTERVAL).await;
            }
            Ok(())
        };
        timeout(deadline, reaching)
            .await
            .context("the writer is stuck")?
    }

    /// Ends it; the last number.
    pub(super) async fn end(self) -> Result<u64> {
        self.over.store(true, Ordering::Relaxed);
        timeout(WRITE_TIMEOUT, self.task)
            .await
            .context("the writer does not end")???;
        Ok(self.written.load(Ordering::Relaxed))
    }
}

async fn work(
    client: Cluster,
    over: Arc<AtomicBool>,
    [written, longest, refused]: [Arc<AtomicU64>; 3],
) -> Result<()> {
    let mut pace = interval(WRITE_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for number in 1_u64.. {
        if over.load(Ordering::Relaxed) {
            break;
        }
        pace.tick().await;
        let began = Instant::now();
        // While nobody is home a write may be refused; the same number again is the same state.
        while let Err(error) = put(&client, KEY, &number.to_string()).await {
            ensure!(began.elapsed() < WRITE_TIMEOUT, "a write failed: {error:#}");
            refused.fetch_add(1, Ordering::Relaxed);
            sleep(RETRY_DELAY).await;
        }
        written.store(number, Ordering::Relaxed);
        let took = u64::try_from(began.elapsed().as_millis())?;
        longest.fetch_max(took, Ordering::Relaxed);
    }
    Ok(())
}
