//! The order of regions holds through jitter and follows a real change.

use proptest::prelude::*;

use super::*;

fn ms(values: &[(&str, u64)]) -> BTreeMap<Arc<str>, Duration> {
    values
        .iter()
        .map(|(region, ms)| (Arc::from(*region), Duration::from_millis(*ms)))
        .collect()
}

fn all(regions: &[&str]) -> BTreeSet<Arc<str>> {
    regions.iter().map(|region| Arc::from(*region)).collect()
}

fn names_in_order(order: &Order) -> Vec<&str> {
    order.regions().iter().map(AsRef::as_ref).collect()
}

#[test]
fn unmeasured_regions_come_last_by_name() {
    let mut order = Order::default();
    order.round(
        &all(&["us", "eu", "ap", "sa"]),
        &ms(&[("us", 80), ("eu", 20)]),
    );
    assert_eq!(names_in_order(&order), ["eu", "us", "ap", "sa"]);
    order.round(&all(&["us", "eu", "ap", "sa"]), &ms(&[("sa", 1)]));
    assert_eq!(names_in_order(&order), ["sa", "eu", "us", "ap"]);
}

#[test]
fn a_clearly_nearer_region_overtakes_after_three_rounds() {
    let mut order = Order::default();
    let known = all(&["us", "eu"]);
    order.round(&known, &ms(&[("us", 80), ("eu", 20)]));
    for _ in 0..2 {
        assert!(!order.round(&known, &ms(&[("us", 10), ("eu", 20)])));
    }
    assert!(order.round(&known, &ms(&[("us", 10), ("eu", 20)])));
    assert_eq!(names_in_order(&order), ["us", "eu"]);
}

#[test]
fn jitter_and_small_gains_change_nothing() {
    let mut order = Order::default();
    let known = all(&["us", "eu"]);
    order.round(&known, &ms(&[("us", 100), ("eu", 101)]));
    for round in 0..50 {
        // Twice clearly nearer, then not.
        let eu = if round % 3 == 2 { 100 } else { 50 };
        assert!(!order.round(&known, &ms(&[("us", 100), ("eu", eu)])));
        // More than 10 %, but not 5 ms; more than 5 ms, but not 10 %.
    }
    let mut near = Order::default();
    near.round(&known, &ms(&[("us", 4), ("eu", 5)]));
    let mut far = Order::default();
    far.round(&known, &ms(&[("us", 200), ("eu", 201)]));
    for _ in 0..20 {
        assert!(!near.round(&known, &ms(&[("us", 4), ("eu", 1)])));
        assert!(!far.round(&known, &ms(&[("us", 200), ("eu", 185)])));
    }
}

#[test]
fn removed_region_is_dropped() {
    let mut order = Order::default();
    order.round(&all(&["us", "eu"]), &ms(&[("us", 80), ("eu", 20)]));
    assert!(order.round(&all(&["us"]), &BTreeMap::new()));
    assert_eq!(names_in_order(&order), ["us"]);
    assert_eq!(order.rtt("us"), Some(Duration::from_millis(80)));
    assert_eq!(order.rtt("eu"), None);
}

proptest! {
    #[test]
    fn order_has_no_duplicates_and_converges(
        rounds in proptest::collection::vec(proptest::collection::vec(proptest::option::of(1u64..400), 5), 1..20),
    ) {
        let names = ["a", "b", "c", "d", "e"];
        let known = all(&names);
        let mut order = Order::default();
        for round in &rounds {
            let measured: Vec<_> = names.iter().zip(round).filter_map(|(n, ms)| ms.map(|ms| (*n, ms))).collect();
            order.round(&known, &ms(&measured));
            prop_assert_eq!(order.regions().iter().cloned().collect::<BTreeSet<_>>(), known.clone());
            prop_assert_eq!(order.regions().len(), 5);
        }
        for _ in 0..10 {
            order.round(&known, &BTreeMap::new());
        }
        let still = order.regions().to_vec();
        for (at, ahead) in still.iter().enumerate() {
            for behind in &still[at + 1..] {
                prop_assert!(!order.clearly_nearer(behind, ahead), "{behind} behind {ahead}");
            }
        }
    }
}
