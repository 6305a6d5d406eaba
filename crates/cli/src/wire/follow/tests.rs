//! Goal: a hub that is no site leads exactly while the record in its log says that its region is home.

use std::collections::BTreeMap;

use meridian_keyspace::Revision;

use super::*;

fn first() -> Topology {
    Topology::first("eu", Revision::new(7), 1, BTreeMap::new())
}

#[test]
fn role_follows_the_record() {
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
fn hub_without_move_never_serves_a_site() {
    let hubs = vec!["hub-1.eu:7379".to_owned()];
    let sites = BTreeMap::from([("eu".to_owned(), hubs)]);
    let record = Topology { sites, ..first() };
    let role = hub_role(&record, "eu");
    assert_eq!(role, Role::Standby(record));
}
