//! The record keeps its bytes, what cannot be is refused, and hostile bytes are errors.

use super::*;

const GOLDEN: &[u8] = include_bytes!("../golden/record-v1.json");

fn record() -> Topology {
    let sites = BTreeMap::from([("us".to_owned(), vec!["us:7470".to_owned()])]);
    let first = Topology::first("us", Revision::new(10), 7, sites);
    let mut second = first.successor("ap", Revision::new(50), true);
    // As earlier releases numbered it.
    (second.epoch, second.succession[1].epoch) = (3, 3);
    second.with_phase(Phase::Fenced {
        to: "us".to_owned(),
        id: "m1".to_owned(),
    })
}

#[test]
fn encoding_matches_the_golden_file() {
    assert_eq!(record().to_bytes(), GOLDEN);
    assert_eq!(Topology::parse(GOLDEN).unwrap(), record());
    let turnless = String::from_utf8_lossy(GOLDEN).replace(",\"turn\":1", "");
    assert_eq!(Topology::parse(turnless.as_bytes()).unwrap().turn, 0);
    let later = String::from_utf8_lossy(GOLDEN).replace("\"v\":1", "\"v\":2");
    let refused = Topology::parse(later.as_bytes());
    assert!(matches!(refused, Err(TopologyError::Version(2))));
}

#[test]
fn a_later_epoch_and_a_later_phase_supersede() {
    let fenced = record();
    assert!(!fenced.supersedes(&fenced));
    let undone = fenced.with_phase(Phase::Open);
    assert!(undone.supersedes(&fenced) && !fenced.supersedes(&undone));
    let again = undone.with_phase(fenced.phase.clone());
    assert!(again.supersedes(&undone));
    let (to, id) = ("us".to_owned(), "m1".to_owned());
    let handed = again.with_phase(Phase::Handed { to, id });
    assert!(handed.supersedes(&again) && handed.turn == again.turn);
    let next = handed.successor("us", Revision::new(60), false);
    assert!(next.supersedes(&handed) && !handed.supersedes(&next));
}

fn sites<const N: usize>(regions: [&str; N]) -> BTreeMap<String, Vec<String>> {
    let hubs = |region: &str| (region.to_owned(), vec![format!("{region}:7470")]);
    regions.map(hubs).into_iter().collect()
}

#[test]
fn failover_epochs_are_unique_per_region_and_exceed_switchovers() {
    let first = Topology::first("us", Revision::new(1), 7, sites(["ap", "eu", "us"]));
    let base = Revision::new(60);
    let epochs = |homes: &[(&str, bool)]| {
        let last = homes.iter().fold(first.clone(), |now, (home, lossy)| {
            now.successor(home, base, *lossy)
        });
        last.epoch
    };
    assert_eq!(epochs(&[("eu", false), ("ap", false)]), 3);
    assert_eq!(epochs(&[("ap", true)]), 10_000);
    assert_eq!(epochs(&[("eu", true)]), 10_100);
    assert_eq!(epochs(&[("eu", true), ("us", false)]), 10_101);
    assert_eq!(epochs(&[("eu", true), ("us", false), ("ap", true)]), 20_000);
    // The switchovers of one region never come to the numbers of the next.
    let many: Vec<_> = [("ap", true)]
        .into_iter()
        .chain([("eu", false); 100])
        .collect();
    assert_eq!(epochs(&many[..100]), 10_099);
    assert_eq!(epochs(&many), 20_100);
}

#[test]
fn region_keeps_its_slot_when_sites_change() {
    let first = Topology::first("us", Revision::new(1), 7, sites(["eu", "us"]));
    let taken = |record: &Topology, home| record.successor(home, Revision::new(9), true).epoch;
    let regions = ["eu", "us"].map(|region| taken(&first, region));
    let with = first.with_sites(&sites(["ap", "eu", "us"]));
    assert_eq!(["eu", "us"].map(|region| taken(&with, region)), regions);
    assert!(!regions.contains(&taken(&with, "ap")));
    let without = with.with_sites(&sites(["ap", "us"]));
    assert_eq!(taken(&without, "ap"), taken(&with, "ap"));
    assert_eq!(Topology::parse(&without.to_bytes()).unwrap(), without);
    // A record whose places are those of its sites is as it was before there were any.
    assert!(
        first
            .with_sites(&sites(["eu", "us", "zz"]))
            .places
            .is_empty()
    );
}

#[test]
fn logs_diverge_at_the_first_unshared_epoch() {
    let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    let second = first.successor("eu", Revision::new(100), false);
    let third = second.successor("us", Revision::new(200), true);
    let at = |newer: &Topology, own: &Topology| newer.divergence(own).map(Revision::get);
    assert_eq!(at(&second, &first), Some(100));
    assert_eq!(at(&third, &first), Some(100));
    assert_eq!(at(&third, &second), Some(200));
    assert_eq!(at(&third, &third.with_phase(Phase::Open)), None);
    // Two that took it from one: they part where the earlier of them began.
    let other = first.successor("ap", Revision::new(90), true);
    assert_eq!(at(&other, &second), Some(90));
    let late = first.successor("ap", Revision::new(120), true);
    assert_eq!(at(&late, &second), Some(100));
}

#[test]
fn a_home_that_is_handed_over_does_not_lead() {
    let to = || "us".to_owned();
    let fenced = record();
    assert!(fenced.leads("ap") && !fenced.leads("us"));
    let handed = fenced.with_phase(Phase::Handed { to: to(), id: to() });
    assert!(!handed.leads("ap") && !handed.leads("us"));
}

#[test]
fn succession_is_limited() {
    let mut record = record();
    for revision in 51..151 {
        record = record.successor("us", Revision::new(revision), false);
    }
    assert_eq!(record.succession.len(), SUCCESSION_MAX);
    assert_eq!(Topology::parse(&record.to_bytes()).unwrap(), record);
    assert_eq!(record.bases().count(), SUCCESSION_MAX);
    assert!(!record.is_lossy());
}

#[test]
fn inconsistent_records_are_rejected() {
    let odd: [fn(&mut Topology); 6] = [
        |r| r.epoch = 0,
        |r| r.base = -1,
        |r| r.home.clear(),
        |r| r.succession[1].epoch = 1,
        |r| r.epoch = 1,
        |r| r.home = "us".to_owned(),
    ];
    for spoil in odd {
        let mut record = record();
        spoil(&mut record);
        let refused = Topology::parse(&record.to_bytes());
        assert!(matches!(refused, Err(TopologyError::Invalid(_))), "{record:?}");
    }
}

#[test]
fn hostile_bytes_are_errors() {
    let mut random = fastrand::Rng::with_seed(5);
    for _ in 0..20_000 {
        let mut bytes = GOLDEN.to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..bytes.len());
            match random.u8(..3) {
                0 => bytes[at] = random.u8(..),
                1 => bytes.truncate(at.max(1)),
                _ => bytes.insert(at, random.u8(..)),
            }
        }
        if let Ok(record) = Topology::parse(&bytes) {
            assert_eq!(Topology::parse(&record.to_bytes()).unwrap(), record);
        }
    }
    let long = Topology::parse(&vec![b' '; RECORD_BYTES_MAX + 1]);
    assert!(matches!(long, Err(TopologyError::TooLong(_))));
}
