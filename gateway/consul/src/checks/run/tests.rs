//! Runs by given time.

use super::*;
use crate::model::Indexes;

fn check(definition: CheckDefinition) -> Check {
    let record = CheckRecord {
        node: "n".into(),
        check_id: "c".into(),
        service_id: "web".into(),
        definition,
        runner: "me".into(),
        machine: "10.0.0.5".parse().ok(),
        ..CheckRecord::default()
    };
    Check {
        region: "us".into(),
        record,
        indexes: Indexes::default(),
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn live_gateways(live: &[&str]) -> Gateways {
    Gateways {
        me: "me".into(),
        live: live.iter().map(ToString::to_string).collect(),
        settled: true,
        ..Gateways::default()
    }
}

fn running(check: &Check, now: Instant) -> CheckState {
    CheckState {
        runs_here: true,
        ..CheckState::new(check, now)
    }
}

#[test]
fn thresholds_apply_after_the_first_result() {
    let definition = CheckDefinition {
        success_before_passing: 2,
        failures_before_warning: 2,
        failures_before_critical: 3,
        ..CheckDefinition::default()
    };
    let mut streak = Streak::new();
    let mut apply = |status| streak.result(status, &definition);
    use Status::{Critical, Passing, Warning};
    assert_eq!(apply(Passing), Some(Passing));
    assert_eq!(
        [apply(Critical), apply(Critical), apply(Critical)],
        [None, Some(Warning), Some(Critical)]
    );
    assert_eq!([apply(Passing), apply(Passing)], [None, Some(Passing)]);
    let mut first = Streak::new();
    assert_eq!(first.result(Critical, &definition), Some(Critical));
}

#[test]
fn ttl_expires_once_per_heartbeat() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(ttl), now);
    assert_eq!(run.due(now + 9 * SECOND), None);
    assert_eq!(run.expires(), Some(now + 10 * SECOND));
    assert_eq!(run.due(now + 10 * SECOND), Some(Action::Expire));
    assert_eq!(run.due(now + 12 * SECOND), None);
    assert_eq!(run.expires(), None);
    assert!(run.is_expired());
    run.renewed(now + 13 * SECOND);
    assert!(!run.is_expired());
    assert_eq!(run.due(now + 22 * SECOND), None);
    assert_eq!(run.due(now + 23 * SECOND), Some(Action::Expire));
}

#[test]
fn ttl_allows_for_heartbeats_sent_to_other_gateways() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(ttl), now);
    let mut gateways = live_gateways(&["me", "other"]);
    assert_eq!(run.poll(&gateways, now + 10 * SECOND), None);
    assert_eq!(run.poll(&gateways, now + 11 * SECOND), Some(Action::Expire));
    // Cut off, this gateway gets only every second heartbeat.
    (gateways.cut_off, gateways.settled) = (true, false);
    run.heartbeat(now + 20 * SECOND);
    assert_eq!(run.poll(&gateways, now + 40 * SECOND), None);
    assert_eq!(run.poll(&gateways, now + 51 * SECOND), Some(Action::Expire));
}

#[test]
fn critical_service_is_deregistered_after_at_least_a_minute() {
    let now = Instant::now();
    let definition = CheckDefinition {
        ttl: 1_000_000_000_000,
        deregister_critical_service_after: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(definition), now);
    assert_eq!(run.due(now + 59 * SECOND), None);
    assert_eq!(
        run.due(now + 61 * SECOND),
        Some(Action::Deregister("web".into()))
    );
    assert_eq!(run.due(now + 62 * SECOND), None, "it is tried again later");
}

#[test]
fn interval_starts_when_the_previous_probe_ends() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 5_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(definition), now);
    let due = now + 5 * SECOND;
    assert!(matches!(run.due(due), Some(Action::Probe(_))));
    assert_eq!(run.due(due + 9 * SECOND), None);
    run.finished(Some(Status::Passing), due + 10 * SECOND);
    assert_eq!(run.due(due + 14 * SECOND), None);
    assert!(matches!(run.due(due + 15 * SECOND), Some(Action::Probe(_))));
}

#[test]
fn check_of_a_dead_gateway_is_taken_over_promptly() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 600_000_000_000,
        ..CheckDefinition::default()
    };
    let mut check = check(definition);
    check.record.runner = "other".into();
    let mut run = CheckState::new(&check, now);
    assert_eq!(run.poll(&live_gateways(&["me", "other"]), now), None);
    // Made-up gateways only delay the takeover.
    let mut gateways = live_gateways(&["me"]);
    gateways.live.extend((0..100).map(|n| n.to_string()));
    assert_eq!(run.poll(&gateways, now), None);
    let now = now + TAKEOVER_DELAY;
    assert_eq!(
        run.poll(&gateways, now),
        Some(Action::TakeOver("other".into()))
    );
    check.record.runner = "me".into();
    run.update(&check, now);
    let action = run
        .poll(&gateways, now)
        .or_else(|| run.poll(&gateways, now + SECOND));
    assert!(matches!(action, Some(Action::Probe(_))));
}

#[test]
fn thresholds_continue_after_a_takeover() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 5_000_000_000,
        failures_before_critical: 3,
        success_before_passing: 2,
        ..CheckDefinition::default()
    };
    let taken_over = |status, output: &str| {
        let mut check = check(definition.clone());
        check.record.status = status;
        output.clone_into(&mut check.record.output);
        let mut run = running(&check, now);
        run.start(now);
        run
    };
    use Status::{Critical, Passing};
    let mut passing = taken_over(Passing, "up");
    let results = [(); 3].map(|()| passing.finished(Some(Critical), now));
    assert_eq!(results, [None, None, Some(Critical)]);
    let mut failing = taken_over(Critical, "refused");
    let results = [(); 2].map(|()| failing.finished(Some(Passing), now));
    assert_eq!(results, [None, Some(Passing)]);
    let mut new = taken_over(Critical, "");
    assert_eq!(new.finished(Some(Passing), now), Some(Passing));
}

#[test]
fn ttl_revived_by_another_gateway_expires_again() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut stored = check(ttl);
    let mut run = running(&stored, now);
    assert_eq!(run.due(now + 11 * SECOND), Some(Action::Expire));
    stored.record.status = Status::Passing;
    run.update(&stored, now + 12 * SECOND);
    assert_eq!(run.due(now + 20 * SECOND), None);
    assert_eq!(run.due(now + 23 * SECOND), Some(Action::Expire));
}

#[test]
fn a_run_that_took_long_is_slow_until_one_is_quick() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 5_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(definition), now);
    assert!(run.due(now + 5 * SECOND).is_some());
    run.finished(Some(Status::Critical), now + 15 * SECOND);
    assert!(run.is_slow());
    assert!(run.due(now + 20 * SECOND).is_some());
    run.finished(Some(Status::Passing), now + 20 * SECOND);
    assert!(!run.is_slow());
}
