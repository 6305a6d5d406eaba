//! Leader detection while the home refuses anonymous probes.

use std::sync::atomic::Ordering;

use super::*;
use crate::{
    scripted::{ScriptedHome, engine_over, eventually},
    status::Leadership,
};

#[tokio::test]
async fn a_member_without_leader_is_not_taken_for_one() {
    let home = ScriptedHome::new();
    let patience = Duration::from_millis(300);
    let (engine, _tasks) = engine_over(&home, |config| config.no_leader_after = patience).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Forwarding).await;
    home.leaderless.store(true, Ordering::SeqCst);
    let lost = timeout(Duration::from_secs(10), engine.leader_lost());
    assert!(lost.await.is_ok(), "nobody is told");
}

#[test]
fn one_probe_that_fails_is_no_lost_leader_where_users_are_wanted() {
    let leadership = Leadership::new();
    let refused = EtcdError::USER_EMPTY;
    leadership.failed(&CallError::refused(refused.into()));
    leadership.failed(&CallError::no_connection());
    assert_eq!(leadership.unavailable(std::time::Duration::MAX), None);
}
