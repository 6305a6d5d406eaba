//! The machine alone, with a clock of the test's own.

use std::time::{Duration, Instant};

use crate::wan::{
    Conditions, Gate,
    line::{PathModel, Delivery},
};

fn deliveries(seed: u64, conditions: Conditions) -> Vec<Delivery> {
    let (mut line, start) = (PathModel::new(seed), Instant::now());
    (0..10_000u64)
        .map(|n| line.schedule(start + Duration::from_micros(n * 100), 1_200, &conditions))
        .collect()
}

fn fraction(deliveries: &[Delivery], of: impl Fn(&Delivery) -> bool) -> f64 {
    deliveries.iter().filter(|delivery| of(delivery)).count() as f64 / deliveries.len() as f64
}

#[test]
fn shares_are_as_asked() {
    let conditions = Conditions {
        loss: 0.05,
        duplicate: 0.1,
        ..Conditions::default()
    };
    let fates = deliveries(7, conditions);
    let lost = fraction(&fates, |delivery| *delivery == Delivery::Lost);
    let twice = fraction(&fates, |delivery| matches!(delivery, Delivery::Twice(..)));
    assert!((0.04..0.06).contains(&lost), "{lost}");
    assert!((0.08..0.12).contains(&twice), "{twice}");
}

#[test]
fn one_seed_has_one_fate() {
    let conditions = Conditions {
        loss: 0.1,
        ..Conditions::default()
    };
    let lost = |seed| -> Vec<bool> {
        deliveries(seed, conditions)
            .iter()
            .map(|delivery| *delivery == Delivery::Lost)
            .collect()
    };
    assert_eq!(lost(3), lost(3));
    assert_ne!(lost(3), lost(4));
}

#[test]
fn jitter_delays_and_keeps_order() {
    let conditions = Conditions {
        delay: Duration::from_millis(10),
        jitter: Duration::from_millis(5),
        ..Conditions::default()
    };
    let (mut line, start) = (PathModel::new(1), Instant::now());
    let mut before = start;
    for n in 0..1_000u64 {
        let now = start + Duration::from_micros(n * 50);
        let Delivery::Once(due) = line.schedule(now, 100, &conditions) else {
            panic!("lost");
        };
        assert!(due >= before && due >= now + conditions.delay && due <= now + conditions.delay + conditions.jitter);
        before = due;
    }
}

#[test]
fn a_reordered_packet_arrives_after_later_ones() {
    let conditions = Conditions {
        reorder: 0.1,
        ..Conditions::default()
    };
    let dues: Vec<Instant> = deliveries(9, conditions)
        .iter()
        .map(|delivery| match delivery {
            Delivery::Once(due) => *due,
            Delivery::Lost | Delivery::Twice(..) => panic!("{delivery:?}"),
        })
        .collect();
    let overtaken = dues.windows(2).filter(|two| two[0] > two[1]).count();
    assert!((700..1_300).contains(&overtaken), "{overtaken}");
}

#[test]
fn a_slow_line_spaces_packets_and_drops_what_its_buffer_cannot_hold() {
    // 100 packets of 1,250 bytes a second; the buffer holds a quarter of a second.
    let conditions = Conditions {
        bytes_per_second: Some(125_000),
        ..Conditions::default()
    };
    let (mut line, now) = (PathModel::new(1), Instant::now());
    let deliveries: Vec<Delivery> = (0..100).map(|_| line.schedule(now, 1_250, &conditions)).collect();
    let through: Vec<Instant> = deliveries
        .iter()
        .filter_map(|delivery| match delivery {
            Delivery::Once(due) => Some(*due),
            Delivery::Lost | Delivery::Twice(..) => None,
        })
        .collect();
    assert_eq!(through.len(), 26);
    for two in through.windows(2) {
        assert_eq!(two[1] - two[0], Duration::from_millis(10));
    }
}

#[test]
fn nothing_passes_a_shut_gate() {
    for gate in [Gate::Blackhole, Gate::Cut] {
        let fates = deliveries(1, Conditions::default().with_gate(gate));
        assert!(fates.iter().all(|delivery| *delivery == Delivery::Lost));
    }
}
