//! Carries the pending changes of the catalog to the region's other gateways, and to the home.
//!
//! A gateway sends each neighbour every change that it did not get from there. A receiver keeps only what is new to
//! it, so changes reach all gateways of any connected graph, and then stop.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_keyspace::LeaseId;
use metrics::gauge;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, mpsc},
    time::{sleep, timeout},
};

use crate::{
    catalog::{RecordChange, Topic},
    draft::Draft,
    error::{Error, Result},
    keys,
    metrics::{NEIGHBOURS, PENDING},
    model::to_json,
    presence::Heartbeat,
    store::{Internal, PENDING_BYTES_MAX, Store},
};

/// How long a change may take to reach the log before it is shown anyway.
const SHOW_DELAY: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time between two heartbeats, however many reads ask a question.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(10);

const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How long a gateway that has loaded its replica waits for the region's changes. It may have no neighbour to send them.
const FIRST_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The changes in one message or transaction. A change takes two of etcd's 128 compares, and two operations.
const BATCH_BYTES: usize = 128 << 10;
const BATCH_CHANGES: usize = 60;
const BATCHES_IN_FLIGHT: usize = 8;

/// A gateway writes its own changes at once. Those of others wait this long, on the preferred gateway and on the rest.
const FOREIGN_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];

/// How long a change waits after the home has refused it as too large.
const TOO_LARGE_DELAY: Duration = Duration::from_secs(60);

/// How long the home keeps the marker of a removal, at least. It outranks older copies of the record.
const MARKER_TTL: Duration = Duration::from_secs(3600);

/// A reliable, ordered channel to another gateway of the region. It closes when that gateway is unreachable.
pub struct Neighbour {
    /// The gateway's name.
    pub name: String,
    /// Messages of up to 1 MiB to it.
    pub outgoing: mpsc::Sender<Bytes>,
    /// Its messages.
    pub incoming: mpsc::Receiver<Bytes>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Message {
    changes: Vec<RecordChange>,
    /// Whether the sender shows these changes, and has sent all that belong with them.
    show: bool,
    heartbeats: Vec<Heartbeat>,
    /// Whether the sender has the region's changes, and has now sent all of them.
    is_complete: bool,
}

/// Exchanges changes and heartbeats with a neighbour, until the channel closes.
pub(crate) async fn exchange(store: Arc<Store>, neighbour: Neighbour) {
    let Neighbour {
        name,
        outgoing,
        mut incoming,
    } = neighbour;
    while !store.is_readable() && !outgoing.is_closed() {
        sleep(POLL_INTERVAL).await;
    }
    let channel = fastrand::u64(..);
    let receive = async {
        while let Some(bytes) = incoming.recv().await {
            match serde_json::from_slice(&bytes) {
                Ok(message) => accept(&store, message, channel),
                Err(error) => {
                    return tracing::warn!(neighbour = name, %error, "invalid catalog message");
                }
            }
        }
    };
    let send = async {
        let waiter = store.catalog.waiter([Topic::Pending]);
        let mut sent = (0, 0);
        let mut was_complete = false;
        loop {
            let message = next_message(&store, channel, &mut sent);
            let completes = message.is_complete && !was_complete;
            was_complete |= completes;
            if message.changes.is_empty() && message.heartbeats.is_empty() && !completes {
                waiter.changed().await;
            } else if outgoing.send(to_json(&message).into()).await.is_err() {
                return;
            }
        }
    };
    gauge!(NEIGHBOURS).increment(1);
    tokio::select! {
        () = receive => {}
        () = send => {}
    }
    gauge!(NEIGHBOURS).decrement(1);
}

fn accept(store: &Store, mut message: Message, channel: u64) {
    message.changes.retain(|change| {
        let key = change.key.as_bytes();
        let value = change.value.as_deref().unwrap_or("{");
        keys::is_catalog_record(key)
            && keys::names(key).is_some_and(|names| {
                names
                    .first()
                    .is_some_and(|region| region.as_str() == store.region)
            })
            && key.len() + value.len() <= keys::record_bytes_max(key)
            && value.starts_with('{')
            && change.stamp.is_plausible()
    });
    if !message.changes.is_empty() {
        store.catalog.update(|index| {
            // Each gateway refuses its own clients earlier, but all of them can reach that limit at the same time.
            if index.pending.bytes < 2 * PENDING_BYTES_MAX {
                index.add_pending(message.changes, Some(channel), message.show);
            }
        });
    }
    // After the changes, for which an answer vouches.
    if store.presence.lock().accept(message.heartbeats) {
        store.catalog.wake(Topic::Pending);
    }
    if store.presence.lock().is_urgent() {
        store.heartbeat_wanted.notify_one();
    }
    if message.is_complete {
        finish_first_exchange(store);
    }
}

fn finish_first_exchange(store: &Store) {
    if store.has_region_changes.set(()).is_ok() {
        store.catalog.wake(Topic::Pending);
    }
}

/// Collects what a channel has not carried yet. `sent` has the numbers of its last change and heartbeat.
fn next_message(store: &Store, channel: u64, sent: &mut (u64, u64)) -> Message {
    let heartbeats = store.presence.lock().after(&mut sent.1);
    let mut message = Message {
        heartbeats,
        is_complete: store.has_region_changes.initialized(),
        ..Message::default()
    };
    let mut bytes = 0;
    store.catalog.read(|index| {
        for (sequence, entry) in index.pending.after(sent.0) {
            if bytes >= BATCH_BYTES {
                message.show = false;
                message.is_complete = false;
                break;
            }
            sent.0 = sequence;
            if entry.source != Some(channel) {
                bytes += entry.change.bytes();
                message.show |= index.pending.is_shown(entry.change.key.as_bytes());
                message.changes.push(RecordChange::clone(&entry.change));
            }
        }
    });
    message
}

/// Shows overdue changes, sends heartbeats during an outage, and reports its course to blocking queries.
pub(crate) async fn monitor(store: Arc<Store>) {
    let mut outage = store.outage();
    let mut loaded_at = None;
    loop {
        sleep(HEARTBEAT_PAUSE).await;
        let _ = timeout(POLL_INTERVAL, store.heartbeat_wanted.notified()).await;
        if store.is_readable() {
            loaded_at.get_or_insert_with(Instant::now);
        }
        if loaded_at.is_some_and(|at| at.elapsed() >= FIRST_EXCHANGE_TIMEOUT) {
            finish_first_exchange(&store);
        }
        let (count, is_due) = store.catalog.read(|index| {
            let is_due = index
                .pending
                .hidden()
                .any(|entry| entry.received.elapsed() >= SHOW_DELAY);
            (index.pending.count(), is_due)
        });
        gauge!(PENDING).set(count as f64);
        if is_due {
            store.catalog.update(|index| index.show_pending());
        }
        if store.send_heartbeat_if_due() {
            store.catalog.wake(Topic::Pending);
        }
        if std::mem::replace(&mut outage, store.outage()) != outage {
            store.catalog.wake(Topic::Outage);
        }
    }
}

/// Writes the pending changes to the home whenever it is reachable.
pub(crate) async fn write_to_home(store: Arc<Store>) {
    let waiter = store.catalog.waiter([Topic::Pending]);
    let marker_lease = Mutex::new(None);
    let mut batches = Batches::default();
    let mut running = FuturesUnordered::new();
    loop {
        if running.len() < BATCHES_IN_FLIGHT && !store.is_cut_off() {
            for batch in batches.take(&store, BATCHES_IN_FLIGHT - running.len()) {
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
        }
        tokio::select! {
            Some((batch, is_too_large)) = running.next() => batches.finish(&batch, is_too_large),
            _ = timeout(POLL_INTERVAL, waiter.changed()) => {}
        }
    }
}

type Batch = Vec<Arc<RecordChange>>;

/// Divides the pending changes into transactions. Each node has at most one in flight.
#[derive(Default)]
struct Batches {
    busy_nodes: HashSet<String>,
    /// The keys that are written alone, and from when.
    oversized: HashMap<String, Instant>,
}

impl Batches {
    fn take(&mut self, store: &Store, count: usize) -> Vec<Batch> {
        let now = Instant::now();
        let connected_for = store.connected_for();
        let mut nodes = BTreeMap::<String, (Instant, bool, Batch)>::new();
        store.catalog.read(|index| {
            self.oversized
                .retain(|key, _| index.pending.get(key.as_bytes()).is_some());
            for entry in index.pending.under(b"") {
                let change = &entry.change;
                if !self.busy_nodes.contains(change.node())
                    && self.oversized.get(&change.key).is_none_or(|at| now >= *at)
                {
                    let node =
                        nodes
                            .entry(change.node().to_owned())
                            .or_insert((now, false, Vec::new()));
                    (node.0, node.1) =
                        (node.0.min(entry.received), node.1 || entry.source.is_none());
                    node.2.push(Arc::clone(change));
                }
            }
        });
        let gateways = std::cell::LazyCell::new(|| store.gateways());
        let mut due: Vec<_> = nodes
            .into_iter()
            .filter(|(node, (since, is_own, _))| {
                let waited = (now - *since).min(connected_for);
                *is_own
                    || waited >= FOREIGN_DELAYS[1]
                    || (waited >= FOREIGN_DELAYS[0] && gateways.is_preferred(node))
            })
            .collect();
        // A node with many changes gets one batch at a time, after the nodes with few.
        due.sort_by_key(|(_, (since, _, changes))| (changes.len() / BATCH_CHANGES, *since));
        let mut batches = Vec::<Batch>::new();
        for (node, (.., mut changes)) in due {
            changes.sort_by_key(|change| change.rank());
            let fitting = (1..changes.len())
                .take_while(|last| self.fits(changes[..=*last].iter()))
                .count();
            changes.truncate(1 + fitting);
            let has_room = batches.len() < count;
            match batches.last_mut() {
                Some(last) if self.fits(last.iter().chain(&changes)) => last.extend(changes),
                _ if has_room => batches.push(changes),
                _ => break,
            }
            self.busy_nodes.insert(node);
        }
        batches
    }

    fn fits<'a>(&self, mut changes: impl Iterator<Item = &'a Arc<RecordChange>>) -> bool {
        let mut count = 0;
        let mut bytes = 0;
        changes.all(|change| {
            (count, bytes) = (count + 1, bytes + change.bytes());
            count <= BATCH_CHANGES
                && bytes <= BATCH_BYTES
                && !self.oversized.contains_key(&change.key)
        })
    }

    fn finish(&mut self, batch: &Batch, is_too_large: bool) {
        for change in batch {
            self.busy_nodes.remove(change.node());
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
