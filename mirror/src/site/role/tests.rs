//! When a mirror goes on into the next epoch, and when it is begun anew.

use super::*;

#[test]
fn mirror_restarts_only_after_a_failover() {
    let first = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    let handed = first.successor("eu", Revision::new(10), false);
    let taken = handed.successor("ap", Revision::new(20), true);
    let back = taken.successor("us", Revision::new(30), false);
    assert!(!has_failed_over(None, None));
    assert!(!has_failed_over(None, Some(&first)));
    assert!(!has_failed_over(Some(&first), Some(&handed)));
    assert!(has_failed_over(Some(&handed), Some(&taken)));
    // Heard of late.
    assert!(has_failed_over(Some(&first), Some(&back)));
    assert!(!has_failed_over(Some(&taken), Some(&back)));
}
