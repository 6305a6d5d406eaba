//! Writes check results to the home in batches. A result stays queued until it is written.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;

use super::{
    limits::WriteBudget,
    schedule::{CheckKey, CheckUpdate, Checks, PendingUpdates},
};
use crate::{
    draft::Draft,
    keys, metrics,
    model::{CheckRecord, to_json},
    store::Store,
};

/// Maximum number of results in one transaction.
const BATCH_MAX: usize = 48;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How long an update waits after the home refused it as too large.
const TOO_LARGE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// What one written result costs in its catalog node's [`WriteBudget`]. This limits each node to 25 results
/// per second, with a burst of 1,000.
const NODE_WRITE_COST: Duration = Duration::from_millis(40);

pub(crate) async fn write_results(checks: Arc<Checks>) {
    let store = &checks.store;
    let (mut batch_size, mut budgets) = (BATCH_MAX, HashMap::new());
    while !store.draining.is_cancelled() {
        let _ = tokio::time::timeout(POLL_INTERVAL, checks.write_due.notified()).await;
        if store.is_cut_off() {
            continue;
        }
        let batch = next_batch(
            &checks.schedule.lock().pending,
            &mut budgets,
            batch_size,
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
        let result = store.write(plan).await;
        metrics::count_by(
            metrics::CHECK_WRITES,
            "outcome",
            if result.is_ok() { "ok" } else { "failed" },
        );
        match (result, &batch[..]) {
            (Ok(()), _) => {
                batch_size = (batch_size * 2).min(BATCH_MAX);
                for (key, _) in &batch {
                    checks.with_state(key, |state| state.record_write(Instant::now()));
                }
                checks.discard(&batch);
                // More results may be due.
                checks.write_due.notify_one();
                checks.written.send_replace(());
            }
            (Err(error), _) if error.status != StatusCode::PAYLOAD_TOO_LARGE => {
                tracing::debug!(%error, "writing check results failed");
                store
                    .draining
                    .run_until_cancelled(tokio::time::sleep(RETRY_BACKOFF))
                    .await;
            }
            (Err(error), [(key, _)]) => {
                tracing::warn!(node = key.0, check = key.1, %error, "check result rejected by the home");
                if let Some(update) = checks.schedule.lock().pending.get_mut(key) {
                    checks.apply_locally(key, update);
                    update.due = Instant::now() + TOO_LARGE_RETRY_DELAY;
                }
            }
            // Bisect, so that one oversized result does not block the others.
            (Err(_), _) => batch_size = batch.len() / 2,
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
        .filter(|(_, update)| update.write_to_home && update.due <= now)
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
        && update.apply(&mut record, stored.indexes.create, &store.name)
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
            create_revision: 1,
            expected_runner: Some("me".into()),
            result: Some((Status::Critical, String::new())),
            due,
            write_to_home: true,
        };
        let mut pending: PendingUpdates = (0..5000)
            .map(|n| (("noisy".into(), n.to_string()), update(now)))
            .collect();
        pending.insert(("quiet".into(), "c".into()), update(now + SECOND));
        let mut budgets = HashMap::new();
        assert_eq!(next_batch(&pending, &mut budgets, 5000, now).len(), 1001);
        let batch = next_batch(&pending, &mut budgets, BATCH_MAX, now + SECOND);
        assert_eq!(batch.len(), 26);
        assert_eq!(batch[25].0.0, "quiet");
    }
}
