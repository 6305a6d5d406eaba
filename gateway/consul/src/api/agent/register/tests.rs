//! What a registration reads.

use meridian_home::cluster::Guard;

use super::*;
use crate::testing::{Fixture, web};

#[test]
fn a_registration_depends_on_no_other_service_of_the_node() {
    let world = Fixture::new();
    for service in ["web", "db", "cache"] {
        world.register(crate::testing::TestInstance {
            service,
            ..web("us", "agent", "10.0.0.1")
        });
    }
    let mut draft = world.draft();
    let found = checks_there(&world.catalog, ("us", "agent"), &mut draft, "db-agent");
    let wanted = keys::check("us", "agent", "check-db-agent");
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].0, wanted);
    let guards = draft.guards();
    assert!(
        matches!(&guards[..], [Guard::At { key, .. }] if *key == wanted),
        "{guards:?}"
    );
}
