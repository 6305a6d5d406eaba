//! Writes check results to the catalog in batches. A result stays queued until the catalog shows it.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    limits::WriteBudget,
    schedule::{CheckKey, CheckUpdate, Checks, PendingUpdates},
};
use crate::{
    draft::Draft,
    keys, metrics,
    model::{CheckRecord, to_json},
    stamp::WriteKind,
    store::{Internal, Store},
};

/// Maximum number of results that are written at once.
const BATCH_MAX: usize = 240;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// What one written result costs in its catalog node's [`WriteBudget`]. This limits each node to 25 results
/// per second, with a burst of 1,000.
const NODE_WRITE_COST: Duration = Duration::from_millis(40);

pub(crate) async fn write_results(checks: Arc<Checks>) {
    let store = &checks.store;
    let mut budgets = HashMap::new();
    while !store.draining.is_cancelled() {
        let _ = tokio::time::timeout(POLL_INTERVAL, checks.write_due.notified()).await;

        let batch = next_batch(
            &checks.schedule.lock().pending,
            &mut budgets,
            BATCH_MAX,
            Instant::now(),
        );
        if batch.is_empty() {
            continue;
        }
        let plan = |draft: &mut Draft| {
            batch
                .iter()
                .for_each(|(key, update)| put_update(store, draft, key, update));
            Ok(())
        };
        let result = store
            .commit_pending(&Internal, WriteKind::Result, plan)
            .await;
        metrics::count_by(
            metrics::CHECK_WRITES,
            "outcome",
            if result.is_ok() { "ok" } else { "failed" },
        );
        match result {
            Ok(()) => {
                for (key, _) in &batch {
                    checks.with_state(key, |state| state.record_write(Instant::now()));
                }
                checks.discard(&batch);
                // More results may be due.
                checks.write_due.notify_one();
                checks.written.send_replace(());
            }
            Err(error) => {
                tracing::debug!(%error, "writing check results failed");
                store
                    .draining
                    .run_until_cancelled(tokio::time::sleep(RETRY_BACKOFF))
                    .await;
            }
        }
    }
}

/// The oldest updates that are due and within their node's budget.
fn next_batch(
    pending: &PendingUpdates,
    budgets: &mut HashMap<String, WriteBudget>,
    size: usize,
    now: Instant,
) -> Vec<(CheckKey, CheckUpdate)> {
    budgets.retain(|_, budget| !budget.is_full(now));
    let mut due: Vec<_> = pending
        .iter()
        .filter(|(_, update)| update.due <= now)
        .collect();
    due.sort_unstable_by_key(|(_, update)| update.due);
    let mut batch = Vec::new();
    for (key, update) in due {
        // Two kinds of update bypass the budget. One without a `result` takes over a check, which would otherwise
        // have no runner. One without an `expected_runner` is an urgent heartbeat: a delay could expire the check.
        if update.expected_runner.is_some() && update.result.is_some() {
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

fn put_update(store: &Store, draft: &mut Draft, (node, id): &CheckKey, update: &CheckUpdate) {
    let record_key = store.node(node).check_key(id);
    if let Some(stored) = draft.get(&record_key)
        && let Some(mut record) = stored.decode::<CheckRecord>()
        && update.apply(&mut record, stored.stamp.registered, &store.name)
    {
        // If the record is too large, replace its output, so that the new status can still be written.
        // If it still does not fit, skip it, so that it does not fail the batch.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Status;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn one_nodes_results_neither_flood_the_home_nor_block_others() {
        let now = Instant::now();
        let update = |due| CheckUpdate {
            registered: 1,
            expected_runner: Some("me".into()),
            result: Some((Status::Critical, String::new())),
            due,
        };
        let mut pending: PendingUpdates = (0..5000)
            .map(|n| (("noisy".into(), n.to_string()), update(now)))
            .collect();
        pending.insert(("quiet".into(), "c".into()), update(now + SECOND));
        let mut budgets = HashMap::new();
        assert_eq!(next_batch(&pending, &mut budgets, 5000, now).len(), 1001);
        let batch = next_batch(&pending, &mut budgets, 48, now + SECOND);
        assert_eq!(batch.len(), 26);
        assert_eq!(batch[25].0.0, "quiet");
    }
}
