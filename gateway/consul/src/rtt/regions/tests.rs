//! What a gateway knows of regions, and for how long.

use super::*;

fn record(order: &[&str], rtt: &[(&str, f64)]) -> RegionRecord {
    RegionRecord {
        order: order.iter().map(|region| (*region).to_owned()).collect(),
        rtt_ms: rtt
            .iter()
            .map(|(region, ms)| ((*region).to_owned(), *ms))
            .collect(),
        ..RegionRecord::default()
    }
}

fn regions(replica_age: Option<Duration>) -> Arc<Regions> {
    Regions::new(RegionsConfig::default(), "us", move || replica_age)
}

fn names(order: &[Arc<str>]) -> Vec<&str> {
    order.iter().map(AsRef::as_ref).collect()
}

#[test]
fn order_uses_the_regions_own_report_then_those_of_others() {
    let regions = regions(Some(Duration::ZERO));
    let known: BTreeSet<Arc<str>> = ["us", "eu", "ap", "sa"]
        .into_iter()
        .map(Arc::from)
        .collect();
    let records = BTreeMap::from([
        (
            Arc::from("us"),
            record(&["eu", "ap"], &[("eu", 80.0), ("ap", 60.0)]),
        ),
        (
            Arc::from("eu"),
            record(&["us"], &[("us", 81.0), ("sa", 200.0)]),
        ),
    ]);
    regions.update(&known, &records, BTreeMap::new());
    // As told, although the round trips beside it say otherwise; who is not told of comes after.
    assert_eq!(names(&regions.nearest_to("us")), ["eu", "ap", "sa"]);
    assert_eq!(names(&regions.nearest_to("ap")), ["us", "eu", "sa"]);
    assert_eq!(names(&regions.nearest_to("sa")), ["eu", "ap", "us"]);
    assert_eq!(regions.rtt("us", "eu"), Some(Duration::from_millis(80)));
    assert_eq!(regions.rtt("ap", "us"), Some(Duration::from_millis(60)));
    assert_eq!(regions.rtt("ap", "sa"), None);
    assert!(regions.is_known("sa") && regions.is_known("us") && !regions.is_known("mars"));
}

#[test]
fn age_is_the_maximum_of_replica_staleness_and_silence() {
    let age = Duration::from_secs(3);
    let regions = regions(Some(age));
    let known = ["us", "eu", "ap"].into_iter().map(Arc::from).collect();
    let silent_since = BTreeMap::from([("eu".into(), regions.long_ago())]);
    regions.update(&known, &BTreeMap::new(), silent_since);
    assert_eq!(regions.age("us"), Some(Duration::ZERO));
    assert_eq!(regions.age("ap"), Some(age));
    assert_eq!(regions.stale_age("ap"), None);
    assert!(regions.stale_age("eu").is_some());
}

#[test]
fn small_rtt_changes_are_not_written() {
    let before = record(&["eu", "ap"], &[("eu", 80.0), ("ap", 1.0)]);
    for (after, differs) in [
        (record(&["eu", "ap"], &[("eu", 85.0), ("ap", 1.9)]), false),
        (record(&["eu", "ap"], &[("eu", 89.0), ("ap", 1.0)]), true),
        (record(&["ap", "eu"], &[("eu", 80.0), ("ap", 1.0)]), true),
        (record(&["eu", "ap"], &[("eu", 80.0)]), true),
    ] {
        assert_eq!(before.differs_from(&after), differs, "{after:?}");
    }
}
