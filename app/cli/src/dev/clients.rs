//! The etcd clients of the demonstrations.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{
    RangeChanges, WatchError,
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
const RECONNECTS_MAX: u32 = 3;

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
    client: Cluster,
    range: KeyRange,
    /// The first revision that [`Watch::next`] has not returned.
    from: Revision,
    pub(super) reconnects: u32,
    changes: RangeChanges,
    buffered: VecDeque<Change>,
}

impl Watch {
    /// Watches from now on.
    pub(super) async fn start(client: &Cluster, key: &str) -> Result<Self> {
        let from = client.read_index().await?.revision.next();
        let range = KeyRange::from_wire(key.as_bytes(), b"");
        Ok(Self {
            changes: client.home().watch_range(range.clone(), from).await?,
            client: client.clone(),
            range,
            from,
            reconnects: 0,
            buffered: VecDeque::new(),
        })
    }

    pub(super) async fn next(&mut self) -> Result<(Revision, String)> {
        while self.buffered.is_empty() {
            let batch = timeout(TIMEOUT, self.changes.next()).await?;
            match batch.context("the watch ended")? {
                // This watch requires a leader, so the gateway ends it if a move lasts longer than 3 s.
                Err(WatchError::Call(_)) if self.reconnects < RECONNECTS_MAX => {
                    self.reconnects += 1;
                    let home = self.client.home();
                    self.changes = home.watch_range(self.range.clone(), self.from).await?;
                }
                batch => self.buffered.extend(batch?.changes),
            }
        }
        let change = self
            .buffered
            .pop_front()
            .context("the watch returned no change")?;
        self.from = change.revision.next();
        let event = change.events.first().context("a change has no event")?;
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
