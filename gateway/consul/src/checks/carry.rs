//! States on their way home, many in one Txn.
//!
//! Invariants: what could not be written stays pending, and is tried again after a pause; what the
//! home refuses keeps no other state from going.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;

use super::{
    CheckKey, POLL_INTERVAL, BATCH_MAX,
    limits::WriteBudget,
    pending::{Pending, Update},
    apply_locally,
};
use crate::{
    api::catalog::to_json, door::Store, http::ApiError, keys, metrics, model::CheckRecord,
    write::write,
};

/// How long an update waits after the home refused it as too large.
const REFUSED_DELAY: Duration = Duration::from_secs(60);

/// Limits the results of one node to 1,000 at once, and then 25 per second.
const NODE_WRITE_COST: Duration = Duration::from_millis(40);

/// How many states go at once: half as many after a Txn that was too large for the home, until it is
/// known which one it does not take.
#[derive(Debug)]
struct BatchSize(usize);

impl BatchSize {
    fn written(&mut self) {
        self.0 = (self.0 * 2).min(BATCH_MAX);
    }

    /// So many were refused together; whether it was one alone.
    fn refused(&mut self, size: usize) -> bool {
        self.0 = (size / 2).max(1);
        size == 1
    }
}

/// Carries states home, until the door's tasks are stopped.
pub(crate) async fn write_results(store: Arc<Store>) {
    let mut pause = POLL_INTERVAL;
    let mut batch = BatchSize(BATCH_MAX);
    let mut budgets = HashMap::new();
    loop {
        tokio::select! {
            () = store.draining.cancelled() => return,
            () = store.checks.write_due.notified(), if pause == POLL_INTERVAL => {}
            () = tokio::time::sleep(pause) => {}
        }
        pause = POLL_INTERVAL;
        if store.peers.is_cut_off(&store) {
            continue;
        }
        let due = next_batch(
            &store.checks.schedule.lock().pending,
            &mut budgets,
            batch.0,
            Instant::now(),
        );
        if due.is_empty() {
            continue;
        }
        let Err(error) = write_batch(&store, &due).await else {
            batch.written();
            for (key, _) in &due {
                store.checks.with_run(key, |run| run.written(Instant::now()));
            }
            store.checks.discard(&store, &due);
            // More may be due.
            store.checks.write_due.notify_one();
            store.checks.written.send_modify(|times| *times += 1);
            metrics::check_written("written");
            continue;
        };
        metrics::check_written("failed");
        if error.status != StatusCode::PAYLOAD_TOO_LARGE {
            tracing::debug!(text = error.text, "check states wait for the home");
            pause = Duration::from_secs(1);
        } else if batch.refused(due.len()) {
            let (key, _) = &due[0];
            let mut board = store.checks.schedule.lock();
            if let Some(update) = board.pending.get_mut(key) {
                apply_locally(&store, key, update);
                update.due = Instant::now() + REFUSED_DELAY;
            }
            drop(board);
            tracing::warn!(
                node = key.0,
                check = key.1,
                text = error.text,
                "the home does not take a check's state"
            );
        }
    }
}

/// The oldest updates that are due and within their node's budget.
pub(super) fn next_batch(
    pending: &Pending,
    budgets: &mut HashMap<String, WriteBudget>,
    size: usize,
    now: Instant,
) -> Vec<(CheckKey, Update)> {
    budgets.retain(|_, budget| !budget.is_full(now));
    let mut due: Vec<_> = pending
        .iter()
        .filter(|(_, update)| update.write && update.due <= now)
        .collect();
    due.sort_unstable_by_key(|(_, update)| update.due);
    let mut batch = Vec::new();
    for (key, update) in due {
        // Delaying a heartbeat or a takeover would let healthy checks expire or go unchecked.
        if update.if_runner.is_some() && update.result.is_some() {
            let budget = budgets.entry(key.0.clone()).or_default();
            if !budget.delay(now).is_zero() {
                continue;
            }
            budget.charge(NODE_WRITE_COST, now);
        }
        batch.push((key.clone(), update.clone()));
        if batch.len() == size {
            break;
        }
    }
    batch
}

/// Writes these states over the records of their checks.
async fn write_batch(store: &Store, due: &[(CheckKey, Update)]) -> Result<(), ApiError> {
    let written = write(store, |draft| {
        for (key, update) in due {
            let record_key = keys::check(store.region(), &key.0, &key.1);
            let Some(found) = draft.get(&record_key) else {
                continue;
            };
            let Ok(mut record) = serde_json::from_slice::<CheckRecord>(&found.value) else {
                continue;
            };
            if update.apply(&mut record, found.create, store.peers.me()) {
                // One oversized record must not fail the batch, nor keep its old status.
                let limit = keys::record_bytes_max(&record_key).saturating_sub(record_key.len());
                let mut value = to_json(&record);
                if value.len() > limit {
                    record.output = "The check is too large to store its output".to_owned();
                    value = to_json(&record);
                }
                if value.len() <= limit {
                    draft.put(record_key, value);
                }
            }
        }
        Ok(())
    });
    written.await.map(|_| ())
}

#[cfg(test)]
mod tests;
