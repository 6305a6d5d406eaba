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
    first.at(phase)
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

fn wanted(lockout: &Lockout) -> (u64, Want) {
    let now = lockout.wanted.borrow();
    (now.number, now.want)
}

#[tokio::test]
async fn what_is_done_late_does_not_open_a_site_that_stands_by_meanwhile() {
    let lockout = Lockout::new(None);
    lockout.open().await;
    assert_eq!(
        wanted(&lockout),
        (0, Want::AsItIs),
        "nobody said that it may"
    );
    lockout.may_open();
    lockout.open().await;
    assert_eq!(wanted(&lockout), (1, Want::Open));
    lockout.may_open();
    lockout.stands(&Posture::StandingBy(record(Phase::Open)));
    lockout.open().await;
    assert_eq!(wanted(&lockout), (2, Want::Shut));
    lockout.stands(&Posture::StandingBy(record(Phase::Open)));
    assert_eq!(wanted(&lockout), (2, Want::Shut), "it is that already");
    lockout.stands(&Posture::Leading(record(Phase::Open)));
    assert_eq!(wanted(&lockout), (3, Want::Open));
}

#[tokio::test]
async fn a_home_that_is_handed_over_stays_shut_after_a_restart_and_a_fence_alone_says_nothing() {
    let lockout = Lockout::new(None);
    lockout.stands(&Posture::Unknown);
    lockout.stands(&Posture::Holding(fenced()));
    assert_eq!(wanted(&lockout), (0, Want::AsItIs));
    lockout.stands(&Posture::Holding(handed()));
    assert_eq!(wanted(&lockout), (1, Want::Shut));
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
        Fate::NotSent
    )));
    assert!(CallError::is_final(&error(
        Code::PermissionDenied,
        Fate::Refused
    )));
    assert!(!CallError::is_final(&error(
        Code::Unavailable,
        Fate::Refused
    )));
    assert!(!CallError::is_final(&error(
        Code::Unavailable,
        Fate::Unknown
    )));
}
