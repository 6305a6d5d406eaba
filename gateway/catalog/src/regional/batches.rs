//! Writes the pending changes to the home, in batches.

use std::{
    cell::LazyCell,
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_engine::waves::Waves;
use meridian_keyspace::LeaseId;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout_at},
};

use crate::{
    catalog::{Pending, RecordChange, Topic},
    draft::Draft,
    error::{Error, Result},
    store::{Internal, Store},
};

/// The changes in one transaction. A change takes two of etcd's 128 compares, and two operations.
const BATCH_BYTES: usize = 128 << 10;
const BATCH_CHANGES: usize = 60;
const BATCHES_IN_FLIGHT: usize = 8;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How often all nodes with changes are checked for those that have waited long enough.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// A gateway writes its own changes at once. Those of others wait this long, on the preferred gateway and on the rest.
const FOREIGN_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];

/// How long a change waits after the home has refused it as too large.
const TOO_LARGE_DELAY: Duration = Duration::from_secs(60);

/// How long the home keeps the marker of a removal, at least. It outranks older copies of the record.
const MARKER_TTL: Duration = Duration::from_secs(3600);

/// Writes the pending changes to the home whenever it is reachable.
pub(crate) async fn write_to_home(store: Arc<Store>) {
    let waiter = store.catalog.waiter([Topic::Pending]);
    let marker_lease = Mutex::new(None);
    let mut batches = Batches::new();
    let mut running = FuturesUnordered::new();
    let mut waves = Waves::default();
    let mut changes_in_flight = 0;
    loop {
        let own = store.catalog.read(|index| index.pending.own_count());
        let waiting = own.saturating_sub(changes_in_flight);
        let due = waves.delay(waiting, Instant::now().into());
        while running.len() < BATCHES_IN_FLIGHT
            && (due.is_none() || waiting >= BATCH_CHANGES)
            && !store.is_cut_off()
            && let Some(batch) = batches.take(&store)
        {
            waves.note_sent(batch.len(), Instant::now().into());
            changes_in_flight += batch.len();
            let store = &store;
            let marker_lease = &marker_lease;
            running.push(async move {
                let result = write_batch(store, &batch, marker_lease).await;
                if let Err(error) = &result {
                    tracing::debug!(%error, "writing catalog changes failed");
                    sleep(RETRY_BACKOFF).await;
                }
                (batch, matches!(result, Err(Error::TooLarge(_))))
            });
        }
        let next = due.unwrap_or_else(|| (Instant::now() + POLL_INTERVAL).into());
        tokio::select! {
            Some((batch, is_too_large)) = running.next() => {
                waves.note_returned(batch.len());
                changes_in_flight -= batch.len();
                batches.finish(&batch, is_too_large);
            }
            _ = timeout_at(next, waiter.changed()) => {}
        }
    }
}

type Batch = Vec<Arc<RecordChange>>;

/// Divides the pending changes into transactions. Each node has at most one in flight, and the nodes take turns.
struct Batches {
    /// The nodes that may have changes that are due, in the order of their turns.
    queue: VecDeque<String>,
    /// Those in the queue, and those with a batch in flight.
    known_nodes: HashSet<String>,
    /// The number of the last change whose node was considered.
    last_sequence: u64,
    last_scan: Instant,
    /// The keys that are written alone, and from when.
    oversized: HashMap<String, Instant>,
}

impl Batches {
    fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            known_nodes: HashSet::new(),
            last_sequence: 0,
            last_scan: Instant::now(),
            oversized: HashMap::new(),
        }
    }

    fn enqueue(&mut self, node: &str) {
        if !self.known_nodes.contains(node) {
            self.known_nodes.insert(node.to_owned());
            self.queue.push_back(node.to_owned());
        }
    }

    /// Queues the nodes of this gateway's new changes, and from time to time all others.
    fn refill(&mut self, pending: &Pending) {
        for (sequence, entry) in pending.after(self.last_sequence) {
            self.last_sequence = sequence;
            if entry.source.is_none() {
                self.enqueue(entry.change.node());
            }
        }
        if self.queue.is_empty() && self.last_scan.elapsed() >= SCAN_INTERVAL
            || self.last_scan.elapsed() >= FOREIGN_DELAYS[0]
        {
            self.last_scan = Instant::now();
            (self.oversized).retain(|key, _| pending.get(key.as_bytes()).is_some());
            pending.nodes().for_each(|node| self.enqueue(node));
        }
    }

    fn take(&mut self, store: &Store) -> Option<Batch> {
        let now = Instant::now();
        let connected_for = store.connected_for();
        let gateways = LazyCell::new(|| store.gateways());
        store.catalog.read(|index| self.refill(&index.pending));
        let mut batch = Batch::new();
        while let Some(node) = self.queue.pop_front() {
            let (is_own, since, changes) = store.catalog.read(|index| {
                let is_ready = |key| self.oversized.get(key).is_none_or(|at| now >= *at);
                let entries = index.pending.of_node(&node);
                let entries = entries.filter(|entry| is_ready(&entry.change.key));
                let mut since = now;
                let mut changes = Batch::new();
                for entry in entries.take(BATCH_CHANGES) {
                    since = since.min(entry.received);
                    changes.push(Arc::clone(&entry.change));
                }
                (index.pending.has_own(&node), since, changes)
            });
            let waited = (now - since).min(connected_for);
            let is_due = is_own
                || waited >= FOREIGN_DELAYS[1]
                || (waited >= FOREIGN_DELAYS[0] && gateways.is_preferred(&node));
            if changes.is_empty() || !is_due {
                self.known_nodes.remove(&node);
                continue;
            }
            let fitting = self.fitting(&batch, &changes);
            // Only the first node of a batch is divided, so that the records of a registration arrive together.
            if fitting < changes.len() && !batch.is_empty() {
                self.queue.push_front(node);
                break;
            }
            batch.extend(changes.into_iter().take(fitting.max(1)));
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Returns how many of `changes` can join `batch`.
    fn fitting(&self, batch: &Batch, changes: &Batch) -> usize {
        let mut bytes = 0;
        let fits = |change: &&Arc<RecordChange>| {
            bytes += change.bytes();
            bytes <= BATCH_BYTES && !self.oversized.contains_key(&change.key)
        };
        let all = batch.iter().chain(changes).take(BATCH_CHANGES);
        all.take_while(fits).count().saturating_sub(batch.len())
    }

    fn finish(&mut self, batch: &Batch, is_too_large: bool) {
        for of_node in batch.chunk_by(|a, b| a.node() == b.node()) {
            self.queue.push_back(of_node[0].node().to_owned());
        }
        for change in batch {
            if is_too_large && batch.len() == 1 {
                tracing::warn!(
                    node = change.node(),
                    "catalog record exceeds the home's request limit; other regions lack it"
                );
                self.oversized
                    .insert(change.key.clone(), Instant::now() + TOO_LARGE_DELAY);
            } else if is_too_large {
                self.oversized.insert(change.key.clone(), Instant::now());
            }
        }
    }
}

/// Writes those changes that are newer than the home's records. Repeating that is harmless.
async fn write_batch(
    store: &Store,
    batch: &Batch,
    marker_lease: &Mutex<Option<(LeaseId, Instant)>>,
) -> Result<()> {
    let mut lease = LeaseId::NONE;
    if batch.iter().any(|change| change.value.is_none()) {
        let mut current = marker_lease.lock().await;
        if current.is_none_or(|(_, granted)| granted.elapsed() >= MARKER_TTL) {
            *current = Some((store.grant_lease(2 * MARKER_TTL).await?, Instant::now()));
        }
        lease = current.map_or(lease, |(lease, _)| lease);
    }
    let plan = |draft: &mut Draft| {
        batch.iter().for_each(|change| draft.merge(change, lease));
        Ok(())
    };
    let result = store.write(&Internal, plan).await;
    // A failover with loss can take the lease away.
    if result.is_err() && !lease.is_none() && !store.renew_lease(lease).await? {
        *marker_lease.lock().await = None;
    }
    result
}
