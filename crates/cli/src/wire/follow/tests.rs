//! Goal: a hub that is no site leads exactly while the record in its log says that its region is home.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;

use super::*;

fn first() -> Topology {
    Topology::first("eu", Revision::new(7), 1, BTreeMap::new())
}

#[test]
fn the_record_in_the_log_says_how_a_hub_stands() {
    let (to, id) = ("us".to_owned(), "m1".to_owned());
    let open = first();
    assert_eq!(hub_role(&open, "eu"), Role::Leading(open.clone()));
    assert_eq!(hub_role(&open, "us"), Role::Standby(open.clone()));
    let handed = open.with_phase(Phase::Handed { to, id });
    assert_eq!(hub_role(&handed, "eu"), Role::Paused(handed.clone()));
    assert_eq!(hub_role(&handed, "us"), Role::Standby(handed.clone()));
    let next = handed.successor("us", Revision::new(40), false);
    assert_eq!(hub_role(&next, "us"), Role::Leading(next.clone()));
    assert_eq!(hub_role(&next, "eu"), Role::Standby(next.clone()));
}

#[test]
fn beside_a_sites_cluster_a_hub_without_move_serves_nobody() {
    let hubs = vec!["hub-1.eu:7379".to_owned()];
    let sites = BTreeMap::from([("eu".to_owned(), hubs)]);
    let record = Topology { sites, ..first() };
    let role = hub_role(&record, "eu");
    assert_eq!(role, Role::Standby(record));
}

#[tokio::test]
async fn what_was_there_before_is_told_too_and_nothing_is_told_of_a_home_that_never_moved() {
    let tasks = TaskGroup::root("follow");
    let records = watch::Sender::new(None);
    let (callback, mut view) = tokio::sync::mpsc::unbounded_channel();
    let tell = |callback: tokio::sync::mpsc::UnboundedSender<u64>| {
        move |record: &Topology| callback.send(record.epoch).expect("the test listens")
    };
    for_each_record(records.subscribe(), "before", &tasks, tell(callback.clone()));
    records.send_replace(Some(first()));
    assert_eq!(view.recv().await, Some(1));
    for_each_record(records.subscribe(), "after", &tasks, tell(callback));
    assert_eq!(view.recv().await, Some(1));
    let next = first().successor("us", Revision::new(40), false);
    records.send_replace(Some(next));
    assert_eq!(
        (view.recv().await, view.recv().await),
        (Some(2), Some(2)),
        "both are told of the next"
    );
    tasks.stop(Duration::from_secs(5)).await;
    assert!(view.try_recv().is_err());
}
