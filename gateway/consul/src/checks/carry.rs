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
    CheckKey, TICK, WRITES_AT_ONCE,
    limits::WriteBudget,
    pending::{Pending, Update},
    show,
};
use crate::{
    api::catalog::encoded, door::Door, http::Refusal, keys, metrics, model::CheckRecord,
    write::write,
};

/// How long an update waits after the home refused it as too large.
const REFUSED_DELAY: Duration = Duration::from_secs(60);

/// Limits the results of one node to 1,000 at once, and then 25 per second.
const NODE_WRITE_COST: Duration = Duration::from_millis(40);

/// How many states go at once: half as many after a Txn that was too large for the home, until it is
/// known which one it does not take.
#[derive(Debug)]
struct Batch(usize);

impl Batch {
    fn written(&mut self) {
        self.0 = (self.0 * 2).min(WRITES_AT_ONCE);
    }

    /// So many were refused together; whether it was one alone.
    fn refused(&mut self, together: usize) -> bool {
        self.0 = (together / 2).max(1);
        together == 1
    }
}

/// Carries states home, until the door's tasks are stopped.
pub(crate) async fn carry(door: Arc<Door>) {
    let mut pause = TICK;
    let mut batch = Batch(WRITES_AT_ONCE);
    let mut budgets = HashMap::new();
    loop {
        tokio::select! {
            () = door.draining.cancelled() => return,
            () = door.checks.owed.notified(), if pause == TICK => {}
            () = tokio::time::sleep(pause) => {}
        }
        pause = TICK;
        if door.peers.is_cut_off(&door) {
            continue;
        }
        let due = next_batch(
            &door.checks.board.lock().pending,
            &mut budgets,
            batch.0,
            Instant::now(),
        );
        if due.is_empty() {
            continue;
        }
        let Err(refusal) = carried(&door, &due).await else {
            batch.written();
            for (key, _) in &due {
                door.checks.with_run(key, |run| run.written(Instant::now()));
            }
            door.checks.discard(&door, &due);
            // More may be due.
            door.checks.owed.notify_one();
            door.checks.carried.send_modify(|times| *times += 1);
            metrics::check_written("written");
            continue;
        };
        metrics::check_written("failed");
        if refusal.status != StatusCode::PAYLOAD_TOO_LARGE {
            tracing::debug!(text = refusal.text, "check states wait for the home");
            pause = Duration::from_secs(1);
        } else if batch.refused(due.len()) {
            let (key, _) = &due[0];
            let mut board = door.checks.board.lock();
            if let Some(update) = board.pending.get_mut(key) {
                show(&door, key, update);
                update.due = Instant::now() + REFUSED_DELAY;
            }
            drop(board);
            tracing::warn!(
                node = key.0,
                check = key.1,
                text = refusal.text,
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
async fn carried(door: &Door, due: &[(CheckKey, Update)]) -> Result<(), Refusal> {
    let written = write(door, |draft| {
        for (key, update) in due {
            let at = keys::check(door.here(), &key.0, &key.1);
            let Some(found) = draft.get(&at) else {
                continue;
            };
            let Ok(mut record) = serde_json::from_slice::<CheckRecord>(&found.value) else {
                continue;
            };
            if update.apply(&mut record, found.create, door.peers.me()) {
                // One oversized record must not fail the batch, nor keep its old status.
                let room = keys::record_bytes_max(&at).saturating_sub(at.len());
                let mut value = encoded(&record);
                if value.len() > room {
                    record.output = "The check is too large to store its output".to_owned();
                    value = encoded(&record);
                }
                if value.len() <= room {
                    draft.put(at, value);
                }
            }
        }
        Ok(())
    });
    written.await.map(|_| ())
}

#[cfg(test)]
mod tests;
