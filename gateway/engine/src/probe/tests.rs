//! How many probes leave, and how long one waits.

use super::{pacer::Pacer, *};

/// Steps a pacer under permanent demand behind a round trip; answers departures and the longest wait.
fn probes_sent_in(seconds: u64, round_trip: Duration) -> usize {
    let start = Instant::now();
    let mut pacer = Pacer::new(start);
    for _ in 0..100 {
        pacer.record_round_trip(round_trip);
    }
    let (mut now, mut sent) = (start, 0);
    while now < start + Duration::from_secs(seconds) {
        let wait = pacer.delay(now);
        now += wait;
        if wait.is_zero() {
            pacer.record_sent(now);
            sent += 1;
            now += Duration::from_micros(50);
        }
    }
    sent
}

#[test]
fn at_most_200_probes_per_second_at_80_ms_rtt() {
    let sent = probes_sent_in(10, Duration::from_millis(80));
    assert!(sent <= 2000, "{sent}");
    assert!(sent >= 1500, "{sent}");
}

#[test]
fn single_reader_near_the_home_is_not_delayed() {
    let start = Instant::now();
    let mut pacer = Pacer::new(start);
    for _ in 0..100 {
        pacer.record_round_trip(Duration::from_micros(400));
    }
    for n in 0..50 {
        let now = start + Duration::from_millis(n);
        assert_eq!(pacer.delay(now), Duration::ZERO);
        pacer.record_sent(now);
    }
}
