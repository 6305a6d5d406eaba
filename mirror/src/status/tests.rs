//! What the board says of a lag whose begin it has not seen.

use super::*;

fn revision(number: i64) -> Revision {
    Revision::new(number)
}

#[test]
fn the_time_of_a_lag_is_not_known_before_the_standby_was_level_once() {
    let board = StatusTracker::new("m", Mode::Parity);
    assert_eq!(board.status().lag_seconds, None);
    board.set_standby_revision(revision(100), revision(100));
    board.record_home_probe(revision(900), Instant::now());
    assert_eq!(board.status().lag_revisions, 800);
    assert_eq!(board.status().lag_seconds, None);
    board.set_standby_revision(revision(900), revision(900));
    assert_eq!(board.status().lag_seconds, Some(0.0));
    board.set_home_revision(revision(901));
    assert!(board.status().lag_seconds.is_some());
    assert!(board.behind_for() < STALE);
}

/// Longer than this test takes.
const STALE: Duration = Duration::from_secs(600);

#[test]
fn revisions_in_flight_are_not_a_backlog_until_they_are_old() {
    let board = StatusTracker::new("m", Mode::Parity);
    board.set_state(State::Following, "");
    board.set_standby_revision(revision(100), revision(100));
    let now = Instant::now();
    board.record_home_probe(revision(100), now);
    board.set_home_revision(revision(105));
    let mut seen = board.0.lock();
    seen.refresh(now);
    assert_eq!(seen.status.eta_seconds, Some(0.0));
    seen.refresh(now + STALE);
    assert_eq!(seen.status.eta_seconds, None);
}
