//! Leader detection while the home refuses anonymous probes.

use std::sync::atomic::Ordering;

use super::*;
use crate::{
    scripted::{ScriptedHome, ready_engine, eventually},
    status::Leadership,
};

#[tokio::test]
async fn leader_loss_is_detected_with_auth_enabled() {
    let home = ScriptedHome::new();
    let grace = Duration::from_millis(300);
    let (engine, _tasks) = ready_engine(&home, |config| config.no_leader_after = grace).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Authorizing).await;
    home.leaderless.store(true, Ordering::SeqCst);
    let lost = timeout(Duration::from_secs(10), engine.leader_lost());
    assert!(
        lost.await.is_ok(),
        "the loss of the leader was not reported"
    );
}

#[test]
fn one_failed_probe_is_not_a_leader_loss_with_auth_enabled() {
    let leadership = Leadership::new();
    let refused = EtcdError::USER_EMPTY;
    leadership.failed(&CallError::rejected(refused.into()));
    leadership.failed(&CallError::no_connection());
    assert_eq!(leadership.unavailable(std::time::Duration::MAX), None);
}
