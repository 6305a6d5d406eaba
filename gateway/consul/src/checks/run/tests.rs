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

fn among(live: &[&str]) -> Gateways {
    Gateways {
        me: "me".into(),
        live: live.iter().map(ToString::to_string).collect(),
        settled: true,
        ..Gateways::default()
    }
}

fn running(check: &Check, now: Instant) -> Run {
    Run {
        mine: true,
        ..Run::new(check, now)
    }
}

#[test]
fn the_first_result_counts_at_once_then_thresholds_do() {
    let definition = CheckDefinition {
        success_before_passing: 2,
        failures_before_warning: 2,
        failures_before_critical: 3,
        ..CheckDefinition::default()
    };
    let mut streak = Streak::new();
    let mut told = |status| streak.result(status, &definition);
    use Status::{Critical, Passing, Warning};
    assert_eq!(told(Passing), Some(Passing));
    assert_eq!(
        [told(Critical), told(Critical), told(Critical)],
        [None, Some(Warning), Some(Critical)]
    );
    assert_eq!([told(Passing), told(Passing)], [None, Some(Passing)]);
    let mut first = Streak::new();
    assert_eq!(first.result(Critical, &definition), Some(Critical));
}

#[test]
fn a_silent_client_expires_once_until_it_tells_again() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(ttl), now);
    assert_eq!(run.due(now + 9 * SECOND), None);
    assert_eq!(run.expires(), Some(now + 10 * SECOND));
    assert_eq!(run.due(now + 10 * SECOND), Some(Act::Expire));
    assert_eq!(run.due(now + 12 * SECOND), None);
    assert_eq!(run.expires(), None);
    assert!(run.is_expired());
    run.renewed(now + 13 * SECOND);
    assert!(!run.is_expired());
    assert_eq!(run.due(now + 22 * SECOND), None);
    assert_eq!(run.due(now + 23 * SECOND), Some(Act::Expire));
}

#[test]
fn a_client_that_told_another_gateway_is_given_the_time_its_news_take() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(ttl), now);
    let mut gateways = among(&["me", "other"]);
    assert_eq!(run.poll(&gateways, now + 10 * SECOND), None);
    assert_eq!(run.poll(&gateways, now + 11 * SECOND), Some(Act::Expire));
    // Cut off, this gateway gets only every second heartbeat.
    (gateways.cut_off, gateways.settled) = (true, false);
    run.heartbeat(now + 20 * SECOND);
    assert_eq!(run.poll(&gateways, now + 40 * SECOND), None);
    assert_eq!(run.poll(&gateways, now + 51 * SECOND), Some(Act::Expire));
}

#[test]
fn a_service_is_deregistered_after_its_time_and_a_minute_at_least() {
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
        Some(Act::Deregister("web".into()))
    );
    assert_eq!(run.due(now + 62 * SECOND), None, "it is tried again later");
}

#[test]
fn one_run_at_a_time_each_an_interval_after_the_last() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 5_000_000_000,
        ..CheckDefinition::default()
    };
    let mut run = running(&check(definition), now);
    let due = now + 5 * SECOND;
    assert!(matches!(run.due(due), Some(Act::Probe(_))));
    assert_eq!(run.due(due + 9 * SECOND), None);
    run.finished(Some(Status::Passing), due + 10 * SECOND);
    assert_eq!(run.due(due + 14 * SECOND), None);
    assert!(matches!(run.due(due + 15 * SECOND), Some(Act::Probe(_))));
}

#[test]
fn what_another_left_behind_is_run_soon() {
    let now = Instant::now();
    let definition = CheckDefinition {
        interval: 600_000_000_000,
        ..CheckDefinition::default()
    };
    let mut check = check(definition);
    check.record.runner = "other".into();
    let mut run = Run::new(&check, now);
    assert_eq!(run.poll(&among(&["me", "other"]), now), None);
    // Made-up gateways only delay the takeover.
    let mut gateways = among(&["me"]);
    gateways.live.extend((0..100).map(|n| n.to_string()));
    assert_eq!(run.poll(&gateways, now), None);
    let now = now + TAKEOVER_DELAY;
    assert_eq!(
        run.poll(&gateways, now),
        Some(Act::TakeOver("other".into()))
    );
    check.record.runner = "me".into();
    run.is_now(&check, now);
    let act = run
        .poll(&gateways, now)
        .or_else(|| run.poll(&gateways, now + SECOND));
    assert!(matches!(act, Some(Act::Probe(_))));
}

#[test]
fn thresholds_go_on_where_another_gateway_left_them() {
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
    let mut well = taken_over(Passing, "up");
    let results = [(); 3].map(|()| well.finished(Some(Critical), now));
    assert_eq!(results, [None, None, Some(Critical)]);
    let mut ill = taken_over(Critical, "refused");
    let results = [(); 2].map(|()| ill.finished(Some(Passing), now));
    assert_eq!(results, [None, Some(Passing)]);
    let mut new = taken_over(Critical, "");
    assert_eq!(new.finished(Some(Passing), now), Some(Passing));
}

#[test]
fn a_client_that_another_gateway_heard_can_fall_silent_again() {
    let now = Instant::now();
    let ttl = CheckDefinition {
        ttl: 10_000_000_000,
        ..CheckDefinition::default()
    };
    let mut told = check(ttl);
    let mut run = running(&told, now);
    assert_eq!(run.due(now + 11 * SECOND), Some(Act::Expire));
    told.record.status = Status::Passing;
    run.is_now(&told, now + 12 * SECOND);
    assert_eq!(run.due(now + 20 * SECOND), None);
    assert_eq!(run.due(now + 23 * SECOND), Some(Act::Expire));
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
