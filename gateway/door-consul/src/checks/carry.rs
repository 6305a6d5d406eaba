//! States on their way home, many in one Txn.
//!
//! Invariants: what could not be written stays pending, and is tried again after a pause; what the
//! home refuses keeps no other state from going.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;

use super::{CheckKey, TICK, WRITES_AT_ONCE, pending::Update, show};
use crate::{
    api::catalog::encoded, door::Door, http::Refusal, keys, metrics, model::CheckRecord,
    write::write,
};

/// How long an update waits after the home refused it as too large.
const REFUSED_DELAY: Duration = Duration::from_secs(60);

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
    loop {
        tokio::select! {
            () = door.draining.cancelled() => return,
            () = door.checks.owed.notified(), if pause == TICK => {}
            () = tokio::time::sleep(pause) => {}
        }
        pause = TICK;
        let now = Instant::now();
        let due: Vec<_> = {
            let board = door.checks.board.lock();
            let mut due: Vec<_> = board
                .pending
                .iter()
                .filter(|(_, update)| update.write && update.due <= now)
                .collect();
            due.sort_unstable_by_key(|(_, update)| update.due);
            due.into_iter()
                .take(batch.0)
                .map(|(key, update)| (key.clone(), update.clone()))
                .collect()
        };
        if due.is_empty() || door.peers.is_cut_off(&door) {
            continue;
        }
        let Err(refusal) = carried(&door, &due).await else {
            batch.written();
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
                draft.put(at, encoded(&record));
            }
        }
        Ok(())
    });
    written.await.map(|_| ())
}

#[cfg(test)]
mod tests;
