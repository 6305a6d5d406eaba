//! What fits into a pause.

use std::time::Duration;

use super::*;

#[test]
fn the_hand_over_leaves_time_for_leases_at_the_measured_speed_and_for_their_keys() {
    let deadline = Instant::now() + Duration::from_secs(5);
    let by = |leases, millis, keys| {
        let per_lease = Some(Duration::from_millis(millis));
        hand_over_deadline(leases, PromotionCost { per_lease, keys }, deadline)
    };
    assert_eq!(by(0, 8, 0), Ok(deadline));
    assert_eq!(by(500, 1, 0), Ok(deadline - Duration::from_secs(1)));
    assert!(by(1500, 8, 0).unwrap_err().contains("1500 leases"));
    assert!(by(1, 1, 1_000_000).is_err());
}
