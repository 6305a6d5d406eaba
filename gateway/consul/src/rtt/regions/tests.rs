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
fn a_region_goes_by_what_it_tells_and_else_by_what_others_tell_of_it() {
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
    regions.learn(&known, &records, BTreeMap::new());
    // As told, although the round trips beside it say otherwise; who is not told of comes after.
    assert_eq!(names(&regions.from("us")), ["eu", "ap", "sa"]);
    assert_eq!(names(&regions.from("ap")), ["us", "eu", "sa"]);
    assert_eq!(names(&regions.from("sa")), ["eu", "ap", "us"]);
    assert_eq!(regions.rtt("us", "eu"), Some(Duration::from_millis(80)));
    assert_eq!(regions.rtt("ap", "us"), Some(Duration::from_millis(60)));
    assert_eq!(regions.rtt("ap", "sa"), None);
    assert!(regions.is_known("sa") && regions.is_known("us") && !regions.is_known("mars"));
}

#[test]
fn a_region_is_as_old_as_the_replica_or_its_silence() {
    let age = Duration::from_secs(3);
    let regions = regions(Some(age));
    let known = ["us", "eu", "ap"].into_iter().map(Arc::from).collect();
    let dark = BTreeMap::from([("eu".into(), regions.long_ago())]);
    regions.learn(&known, &BTreeMap::new(), dark);
    assert_eq!(regions.age("us"), Some(Duration::ZERO));
    assert_eq!(regions.age("ap"), Some(age));
    assert_eq!(regions.too_old("ap"), None);
    assert!(regions.too_old("eu").is_some());
}

#[test]
fn only_a_record_with_something_new_is_written() {
    let before = record(&["eu", "ap"], &[("eu", 80.0), ("ap", 1.0)]);
    for (after, news) in [
        (record(&["eu", "ap"], &[("eu", 85.0), ("ap", 1.9)]), false),
        (record(&["eu", "ap"], &[("eu", 89.0), ("ap", 1.0)]), true),
        (record(&["ap", "eu"], &[("eu", 80.0), ("ap", 1.0)]), true),
        (record(&["eu", "ap"], &[("eu", 80.0)]), true),
    ] {
        assert_eq!(before.is_news(&after), news, "{after:?}");
    }
}
