//! What is asked for when, by whom; and which changes are known not to be made.

use std::collections::BTreeMap;

use super::*;

fn record(phase: Phase) -> Topology {
    let first = Topology::first(
        "us",
        meridian_keyspace::Revision::new(1),
        7,
        BTreeMap::new(),
    );
    first.with_phase(phase)
}

fn to_eu() -> (String, String) {
    ("eu".to_owned(), "1".to_owned())
}

fn fenced() -> Topology {
    let (to, id) = to_eu();
    record(Phase::Fenced { to, id })
}

fn handed() -> Topology {
    let (to, id) = to_eu();
    record(Phase::Handed { to, id })
}

fn requested(lockout: &Lockout) -> (u64, Target) {
    let now = lockout.requested.borrow();
    (now.number, now.target)
}

#[tokio::test]
async fn late_unlock_is_ignored_after_demotion() {
    let lockout = Lockout::new(None);
    lockout.unlock().await;
    assert_eq!(
        requested(&lockout),
        (0, Target::Unchanged),
        "nobody said that it may"
    );
    lockout.allow_unlock();
    lockout.unlock().await;
    assert_eq!(requested(&lockout), (1, Target::Unlocked));
    lockout.allow_unlock();
    lockout.set_role(&Role::Standby(record(Phase::Open)));
    lockout.unlock().await;
    assert_eq!(requested(&lockout), (2, Target::Locked));
    lockout.set_role(&Role::Standby(record(Phase::Open)));
    assert_eq!(requested(&lockout), (2, Target::Locked), "it is that already");
    lockout.set_role(&Role::Leading(record(Phase::Open)));
    assert_eq!(requested(&lockout), (3, Target::Unlocked));
}

#[tokio::test]
async fn hand_over_locks_after_a_restart_but_a_fence_does_not() {
    let lockout = Lockout::new(None);
    lockout.set_role(&Role::Unknown);
    lockout.set_role(&Role::Paused(fenced()));
    assert_eq!(requested(&lockout), (0, Target::Unchanged));
    lockout.set_role(&Role::Paused(handed()));
    assert_eq!(requested(&lockout), (1, Target::Locked));
}

#[test]
fn only_an_own_open_record_that_takes_nothing_reopens() {
    assert!(reopens(&record(Phase::Open), "us", false));
    assert!(!reopens(&record(Phase::Open), "us", true));
    assert!(!reopens(&record(Phase::Open), "eu", false));
    assert!(!reopens(&fenced(), "us", false));
}

#[test]
fn a_change_without_an_answer_or_with_a_time_out_may_be_made_yet() {
    let error = |code, fate| CallError::new(code, "told", fate);
    assert!(CallError::is_final(&error(
        Code::Unavailable,
        Outcome::NotSent
    )));
    assert!(CallError::is_final(&error(
        Code::PermissionDenied,
        Outcome::Rejected
    )));
    assert!(!CallError::is_final(&error(
        Code::Unavailable,
        Outcome::Rejected
    )));
    assert!(!CallError::is_final(&error(
        Code::Unavailable,
        Outcome::Unknown
    )));
}
