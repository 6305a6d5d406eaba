//! The tour's etcd clients.

use std::{
    collections::VecDeque,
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
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(30);

/// The key that [`Writer`] writes.
pub(super) const COUNTER: &str = "counter";

pub(super) async fn put(client: &Cluster, key: &str, value: &str) -> Result<Revision> {
    let op = WriteOp::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease: LeaseId::NONE,
    };
    let put = timeout(TIMEOUT, client.transact(&[], &[op])).await;
    Ok(put.context("a write timed out")??.header.revision)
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

    pub(super) async fn next(&mut self) -> Result<(Revision, String)> {
        while self.waiting.is_empty() {
            let batch = timeout(TIMEOUT, self.changes.next()).await?;
            self.waiting
                .extend(batch.context("the watch ended")??.changes);
        }
        let change = self.waiting.pop_front().context("a change")?;
        let event = change.events.first().context("an event")?;
        let value = String::from_utf8_lossy(event.record.fields().value).into_owned();
        Ok((change.revision, value))
    }

    /// Checks that the values are consecutive numbers up to `last`, and counts them.
    pub(super) async fn count_consecutive(&mut self, last: u64) -> Result<u64> {
        let first: u64 = self.next().await?.1.parse()?;
        for expected in first + 1..=last {
            let number: u64 = self.next().await?.1.parse()?;
            ensure!(number == expected, "received {number}, not {expected}");
        }
        Ok(last + 1 - first)
    }
}

/// Writes 1, 2, 3 and so on until it is dropped.
pub(super) struct Writer {
    stats: watch::Receiver<Stats>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Stats {
    pub(super) written: u64,
    pub(super) refused: u64,
    pub(super) longest: Duration,
}

impl Writer {
    pub(super) fn start(client: Cluster) -> Self {
        let (sender, stats) = watch::channel(Stats::default());
        let _task = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut stats = Stats::default();
            loop {
                stats.written += 1;
                let (start, value) = (Instant::now(), stats.written.to_string());
                // Writes fail while there is no home. Repeating one is harmless.
                while put(&client, COUNTER, &value).await.is_err() {
                    stats.refused += 1;
                    sleep(WRITE_INTERVAL).await;
                }
                stats.longest = stats.longest.max(start.elapsed());
                sender.send_replace(stats);
                sleep(WRITE_INTERVAL).await;
            }
        }));
        Self { stats, _task }
    }

    /// Waits for one more write to be acknowledged.
    pub(super) async fn next_write(&self) -> Result<Stats> {
        let mut stats = self.stats.clone();
        stats.mark_unchanged();
        let changed = timeout(TIMEOUT, stats.changed()).await;
        changed.context("writes keep failing")??;
        Ok(*stats.borrow())
    }
}
