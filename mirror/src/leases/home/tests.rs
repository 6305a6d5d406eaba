//! When a home counts as lost.

use meridian_home::Outcome;
use tonic::Code;

use super::*;

fn fails(seen: &Seen) {
    let error = CallError::new(Code::Unavailable, "cut", Outcome::NotSent);
    assert!(seen.heard::<()>(Err(error)).is_err());
}

#[test]
fn only_calls_that_fail_for_long_make_a_home_silent() {
    let seen = Seen::default();
    assert!(!seen.is_long_silent(), "nobody has asked it");
    fails(&seen);
    assert!(!seen.is_long_silent());
    let before = Instant::now().checked_sub(SILENT + PACE);
    *seen.0.lock() = Some(before.expect("the machine has run for longer"));
    fails(&seen);
    assert!(seen.is_long_silent());
    seen.heard(Ok(())).unwrap();
    assert!(!seen.is_long_silent());
}
