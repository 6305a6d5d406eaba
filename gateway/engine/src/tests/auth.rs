//! Tests of who may read the replica while authentication is enabled.

use meridian_home::cluster::Credentials;
use tokio::time::timeout;

use super::*;

#[tokio::test]
async fn anonymous_reads_are_forwarded_while_auth_is_enabled() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("authorizing", || engine.mode() == Mode::Authorizing).await;
    assert!(
        engine
            .admit_now_for(Reader::Anonymous, &Level::Serializable, Revision::ZERO)
            .is_none()
    );
    let admitted = engine
        .admit_for(Reader::Anonymous, Level::Serializable, Revision::ZERO, None)
        .await
        .unwrap();
    std::assert_matches!(admitted, Admission::Forward);
    home.auth.store(false, Ordering::SeqCst);
    eventually("local again", || engine.mode() == Mode::Local).await;
}

#[tokio::test]
async fn enabling_auth_stops_anonymous_reads_immediately() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    engine.note_auth_enabled();
    assert_eq!(engine.mode(), Mode::Authorizing);
    assert!(
        engine
            .admit_now_for(Reader::Anonymous, &Level::Serializable, Revision::ZERO)
            .is_none()
    );
}

#[tokio::test]
async fn outdated_auth_status_is_ignored() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let generation = engine.mode.auth_generation.load(Ordering::SeqCst);
    engine.note_auth_enabled();
    engine.mode.apply_auth_check(generation, || Mode::Local);
    assert_eq!(engine.mode(), Mode::Authorizing);
}

#[tokio::test]
async fn auth_status_of_a_lagging_member_is_ignored() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth_hidden.store(true, Ordering::SeqCst);
    home.auth.store(true, Ordering::SeqCst);
    eventually("authorizing", || engine.mode() == Mode::Authorizing).await;
    let changes = engine.mode.changes.subscribe();
    // Long enough for the engine to reconsider its mode three times.
    let probes = home.probes.load(Ordering::SeqCst);
    eventually("more probes were refused", || {
        home.probes.load(Ordering::SeqCst) >= probes + 16
    })
    .await;
    assert!(!changes.has_changed().unwrap());
}

#[tokio::test]
async fn leader_loss_is_detected_with_auth_enabled() {
    let home = ScriptedHome::new();
    let grace = Duration::from_millis(300);
    let (engine, _tasks) = ready_engine(&home, |config| config.no_leader_after = grace).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("authorizing", || engine.mode() == Mode::Authorizing).await;
    home.leaderless.store(true, Ordering::SeqCst);
    let lost = timeout(Duration::from_secs(10), engine.leader_lost());
    assert!(
        lost.await.is_ok(),
        "the loss of the leader was not reported"
    );
}

fn user() -> Option<Credentials> {
    Some(Credentials::new("root", "secret"))
}

#[tokio::test]
async fn node_login_opens_the_replica_to_node_readers_only() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |config| config.credentials = user()).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("authorizing", || engine.mode() == Mode::Authorizing).await;
    eventually("readable by the node", || {
        engine.is_readable_by(Reader::Node)
    })
    .await;
    let written = home.commit(&[("a", "1")]);
    for level in [Level::Serializable, Level::Linearizable] {
        let client = engine
            .admit_for(Reader::Anonymous, level, Revision::ZERO, None)
            .await;
        std::assert_matches!(client, Ok(Admission::Forward));
    }
    let now = engine.admit_now_for(Reader::Anonymous, &Level::Serializable, Revision::ZERO);
    assert!(now.is_none() && !engine.is_readable_by(Reader::Anonymous));
    let node = engine
        .admit_for(Reader::Node, Level::Linearizable, Revision::ZERO, None)
        .await;
    let Ok(Admission::Local(view)) = node else {
        panic!("{node:?}")
    };
    assert!(view.header.revision >= written);

    // For example, the password was changed or the user was deleted.
    home.login_refused.store(true, Ordering::SeqCst);
    eventually("closed", || !engine.is_readable_by(Reader::Node)).await;
    let level = Level::Serializable;
    let now = engine.admit_now_for(Reader::Node, &level, Revision::ZERO);
    assert!(now.is_none());
    home.login_refused.store(false, Ordering::SeqCst);
    eventually("open again", || engine.is_readable_by(Reader::Node)).await;
    home.auth.store(false, Ordering::SeqCst);
    eventually("local again", || engine.mode() == Mode::Local).await;
    assert!(engine.is_readable_by(Reader::Anonymous));
}

#[tokio::test]
async fn node_reads_send_no_probe_that_the_home_must_reject() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |config| {
        config.credentials = user();
        config.probe_interval = Duration::from_secs(3600);
    })
    .await;
    home.auth.store(true, Ordering::SeqCst);
    engine.note_auth_enabled();
    eventually("readable by the node", || {
        engine.is_readable_by(Reader::Node)
    })
    .await;
    let probes = home.probes.load(Ordering::SeqCst);
    let read = engine.admit_for(Reader::Node, Level::Linearizable, Revision::ZERO, None);
    std::assert_matches!(read.await, Ok(Admission::Local(_)));
    assert_eq!(home.probes.load(Ordering::SeqCst), probes);
}

#[tokio::test]
async fn node_reads_are_forwarded_without_a_login() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("authorizing", || engine.mode() == Mode::Authorizing).await;
    let admitted = engine
        .admit_for(Reader::Node, Level::Serializable, Revision::ZERO, None)
        .await;
    std::assert_matches!(admitted, Ok(Admission::Forward));
}
