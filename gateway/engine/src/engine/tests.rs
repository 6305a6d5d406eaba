//! When answers behind the replica mean that the home went back in time.

use super::*;

/// Judges probes behind the replica, one each `pause`; how many until it is a regress.
fn probes_until_detected(interval: Duration, probes: u32) -> Option<u32> {
    let start = Instant::now();
    let mut regress = RegressionDetector::default();
    (0..probes).find(|n| {
        let sent = start + interval * *n + Duration::from_nanos(1);
        let header = ResponseHeader {
            revision: Revision::new(5),
            ..ResponseHeader::default()
        };
        let answered = sent + interval / 2;
        regress.observe(answered, &Probe { sent, header }, Revision::new(9))
    })
}

#[test]
fn briefly_paused_member_is_not_a_regression() {
    assert_eq!(probes_until_detected(Duration::from_micros(500), 1000), None);
}

#[test]
fn old_revisions_for_seconds_are_a_regression() {
    let detected = probes_until_detected(Duration::from_millis(250), 100);
    assert!(detected.is_some_and(|n| n < 12), "{detected:?}");
}
