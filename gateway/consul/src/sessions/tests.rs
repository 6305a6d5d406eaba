//! Which sessions end.

use serde_json::json;

use super::*;
use crate::testing::Fixture;

/// A promotion detaches all keys from their leases for one revision.
#[test]
fn sessions_and_gateways_survive_the_promotion_of_a_standby() {
    let world = Fixture::new();
    world.put(keys::node("us", "n"), &json!({"Node": "n"}));
    world.put(
        keys::session("us", "s"),
        &json!({"ID": "s", "Node": "n", "Lease": 7}),
    );
    assert_eq!(world.catalog.read(|index| over(index, "us").len()), 1);
    world.put(keys::alive("us", "s"), &json!(""));
    world.put(keys::gateway("us", "g"), &json!({"Node": "n"}));
    world.catalog.read(|index| {
        assert!(over(index, "us").is_empty());
        assert_eq!((index.gateways("us").count(), index.invalid_records()), (1, 0));
    });
}
