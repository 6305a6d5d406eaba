//! The board by given time.

use super::*;
use crate::model::{CheckDefinition, CheckRecord, Indexes};

const SECOND: Duration = Duration::from_secs(1);

fn gateway(me: &str) -> Gateways {
    Gateways {
        me: me.into(),
        settled: true,
        ..Gateways::default()
    }
}

fn schedule(checks: &[(&str, CheckDefinition)], now: Instant) -> Schedule {
    let runs = checks.iter().map(|(id, definition)| {
        let record = CheckRecord {
            node: "n".into(),
            check_id: (*id).into(),
            status: Status::Passing,
            runner: "me".into(),
            definition: definition.clone(),
            ..CheckRecord::default()
        };
        let check = Check {
            region: "us".into(),
            record,
            indexes: Indexes::default(),
        };
        (("n".into(), (*id).into()), CheckState::new(&check, now))
    });
    Schedule {
        runs: runs.collect(),
        ..Schedule::default()
    }
}

#[test]
fn frozen_gateway_does_not_expire_ttls_on_resume() {
    let start = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut board = schedule(&[("c", ttl)], start);
    let me = gateway("me");
    let mut due = |seconds: u32| board.due(&me, start + seconds * SECOND);
    assert!(due(0).is_empty());
    assert!(due(60).is_empty(), "it slept for a minute");
    let mut expired = Vec::new();
    for tenth in 600..800 {
        let now = start + Duration::from_millis(100) * tenth;
        expired.extend(board.due(&me, now));
    }
    assert!(matches!(expired[..], [(_, Action::Expire)]), "{expired:?}");
}

#[test]
fn most_overdue_check_runs_first() {
    let start = Instant::now();
    let every = |seconds: i64| CheckDefinition {
        interval: seconds * 1_000_000_000,
        ..CheckDefinition::default()
    };
    let checks: Vec<_> = ["a", "b", "c", "d"].map(|id| (id, every(60))).into();
    let mut board = schedule(&checks, start);
    let mut order: Vec<_> = board
        .runs
        .iter()
        .map(|(key, run)| (run.due_at(), key.clone()))
        .collect();
    order.sort();
    // Longer than any of them has to wait, in steps that are no absence.
    let other = gateway("other");
    for half in 0..240 {
        board.due(&other, start + SECOND / 2 * half);
    }
    let due = board.due(&gateway("me"), start + 120 * SECOND);
    let keys: Vec<_> = due.into_iter().map(|(key, _)| key).collect();
    let expected: Vec<_> = order.into_iter().map(|(_, key)| key).collect();
    assert_eq!(keys, expected);
}

#[test]
fn greedy_nodes_leave_probe_slots_for_others() {
    let slots = Slots::default();
    let take_all = |node| std::iter::from_fn(|| slots.acquire(node)).collect::<Vec<_>>();
    let held = ["a", "b", "c"].map(take_all);
    assert_eq!(held.each_ref().map(Vec::len), [128, 64, 32]);
    drop(held);
    assert_eq!(take_all("a").len(), 128);
}

#[test]
fn one_nodes_results_neither_flood_the_home_nor_block_others() {
    let now = Instant::now();
    let update = |due| Update {
        created: 1,
        if_runner: Some("me".into()),
        result: Some((Status::Critical, String::new())),
        due,
        write: true,
    };
    let mut pending: Pending = (0..5000)
        .map(|n| (("noisy".into(), n.to_string()), update(now)))
        .collect();
    pending.insert(("quiet".into(), "c".into()), update(now + SECOND));
    let mut budgets = HashMap::new();
    assert_eq!(
        carry::next_batch(&pending, &mut budgets, 5000, now).len(),
        1001
    );
    let batch = carry::next_batch(&pending, &mut budgets, BATCH_MAX, now + SECOND);
    assert_eq!(batch.len(), 26);
    assert_eq!(batch[25].0.0, "quiet");
}
