//! Carries the pending changes of the catalog to the region's other gateways. [`batches`] carries them to the home.
//!
//! A gateway sends each neighbour every change that it did not get from there. A receiver keeps only what is new to
//! it, so changes reach all gateways of any connected graph, and then stop.

mod batches;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use metrics::gauge;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{
    catalog::{RecordChange, Topic},
    keys,
    metrics::{NEIGHBOURS, PENDING},
    model::to_json,
    presence::Heartbeat,
    store::{PENDING_BYTES_MAX, Store},
};
pub(crate) use batches::write_to_home;

/// How long a change may take to reach the log before it is shown anyway.
const SHOW_DELAY: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time between two heartbeats, however many reads ask a question.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(10);

/// How long a gateway that has loaded its replica waits for the region's changes. It may have no neighbour to send them.
const FIRST_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The changes in one message.
const BATCH_BYTES: usize = 128 << 10;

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
