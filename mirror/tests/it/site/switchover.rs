//! Switchovers that succeed, are rolled back or are refused.

use std::{sync::Arc, time::Duration};

use meridian_home::cluster::WriteOp;
use meridian_keyspace::LeaseId;
use meridian_mirror::site::Stage;
use meridian_mirror::{
    promote,
    site::{MoveStep, Progress},
};
use meridian_revlog::topology::{KEY, Phase, Role};

use super::fixture::{EU, Fixture, Moves, TIMEOUT, US, Writers, finish, is_at, put, record};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_home_writes_the_first_record_and_the_other_follows() {
    let fixture = Fixture::new().await;
    fixture.start(EU);
    fixture.start(US);
    let first = fixture.leads(US).await;
    assert_eq!((first.epoch, first.home.as_str()), (1, "us"));
    assert_ne!(first.cluster_id, 0);
    fixture.write("a", "1").await;
    let at = fixture.assert_parity(US).await;
    let (there, _) = record(&fixture.sides[EU].cluster).await;
    assert_eq!(there, first);
    let is_standby =
        || matches!(&*fixture.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == first);
    fixture.eventually("eu is a standby", is_standby).await;
    let status = fixture.status(EU);
    assert_eq!(
        (status.stage, status.position),
        (Stage::Following, at.get())
    );
    assert_eq!(status.home.as_deref(), Some("us"));
    fixture
        .eventually("the lag is known", || fixture.status(EU).lag == Some(0))
        .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_and_back_loses_no_concurrent_write() {
    let fixture = Fixture::running().await;
    let fixture = Arc::new(fixture);
    let lease = LeaseId::new(4711);
    let us = &fixture.sides[US].cluster;
    us.lease_grant(lease, 900).await.unwrap();
    put(us, "leased", "x", lease).await;
    let writers = Writers::start(&fixture, 4);
    fixture
        .eventually("writes are made", || writers.acked() > 200)
        .await;
    let mut epoch = 1;
    for (from, to) in [(US, EU), (EU, US), (US, EU)] {
        let before = writers.acked();
        // A busy machine may need a long pause.
        let region = ["us", "eu"][to];
        let (_, outcome) =
            finish(fixture.site(from).switchover(region, false, Some(TIMEOUT))).await;
        let Progress::Done {
            epoch: began, base, ..
        } = &outcome
        else {
            panic!("{outcome:?}");
        };
        let steps = fixture.status(from).moving.unwrap().steps;
        let renewed = steps
            .iter()
            .any(|made| made.text.contains(" 1 leases renewed"));
        assert!(renewed, "{steps:?}");
        epoch += 1;
        assert_eq!(*began, Some(epoch));
        eprintln!("switchover in {outcome:?}");
        let now = fixture.leads(to).await;
        assert_eq!((now.epoch, Some(now.base)), (epoch, *base));
        let (there, at) = record(&fixture.sides[to].cluster).await;
        assert_eq!((there, at.get()), (now.clone(), now.base));
        fixture
            .eventually("writes continue", || writers.acked() > before + 200)
            .await;
        fixture.wait_caught_up(to).await;
    }
    let acked = writers.end(&fixture.sides[EU].cluster).await;
    fixture.assert_parity(EU).await;
    assert!(acked > 600, "{acked}");
    // The lease has its original TTL again.
    let leases = [US, EU].map(|at| fixture.sides[at].cluster.clone());
    let home = leases[EU].lease_time_to_live(lease, false).await.unwrap();
    assert_eq!(home.unwrap().granted_ttl, 900);
    assert!(
        leases[US]
            .lease_time_to_live(lease, false)
            .await
            .unwrap()
            .is_some()
    );
    assert!(promote::clear_completed(&leases[EU]).await.is_ok());
    Arc::into_inner(fixture).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_rolls_back_if_the_standby_does_not_catch_up() {
    let fixture = Fixture::running().await;
    fixture.sides[EU].hub.hides_position.send_replace(true);
    let pause = Some(Duration::from_millis(700));
    let lines = fixture.site(US).switchover("eu", false, pause);
    let (steps, outcome) = finish(lines).await;
    let Progress::Failed {
        why, what_to_do, ..
    } = &outcome
    else {
        panic!("{outcome:?}");
    };
    assert!(why.contains("eu reached only"), "{why}");
    assert!(what_to_do.contains("has not moved"), "{what_to_do}");
    assert!(
        steps.iter().any(|step| step.contains("writes paused")),
        "{steps:?}"
    );
    let again = fixture.leads(US).await;
    assert_eq!(
        (again.epoch, again.turn, &again.phase),
        (1, 2, &Phase::Open)
    );
    fixture.write("after", "1").await;
    fixture.assert_parity(US).await;
    let has_record =
        || matches!(&*fixture.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == again);
    fixture.eventually("eu sees the rollback", has_record).await;
    let moving = fixture.status(US).moving.unwrap();
    assert!(
        moving
            .steps
            .iter()
            .any(|made| made.step == MoveStep::Rollback),
        "{moving:?}"
    );
    // The next switchover succeeds.
    fixture.sides[EU].hub.hides_position.send_replace(false);
    fixture.write("after", "2").await;
    let outcome = fixture.switchover(US, EU).await;
    assert!(matches!(outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    fixture.assert_parity(EU).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_moves_and_dry_runs_change_nothing() {
    let fixture = Fixture::running().await;
    let at = fixture.revision(US).await;
    for (from, to, because) in [
        (US, "us", "already the home"),
        (US, "ap", "not a configured site"),
        (EU, "us", "eu is not the home"),
    ] {
        let (_, outcome) = finish(fixture.site(from).switchover(to, false, None)).await;
        let Progress::Failed { why, .. } = &outcome else {
            panic!("{outcome:?}");
        };
        assert!(why.contains(because), "{why}");
    }
    let (steps, outcome) = finish(fixture.site(US).switchover("eu", true, None)).await;
    assert!(
        matches!(outcome, Progress::Done { epoch: None, .. }),
        "{outcome:?}"
    );
    assert!(steps.len() >= 4, "{steps:?}");
    let (_, outcome) = finish(fixture.site(EU).failover(None, true)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("has a quorum")),
        "{outcome:?}"
    );
    fixture.kill(EU).await;
    let (_, outcome) = finish(fixture.site(US).switchover("eu", false, None)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("eu has not reported")),
        "{outcome:?}"
    );
    assert_eq!(fixture.revision(US).await, at);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_record_is_rewritten() {
    let fixture = Fixture::running().await;
    let us = &fixture.sides[US].cluster;
    let (first, at) = record(us).await;
    let delete = WriteOp::Delete { key: KEY.into() };
    us.transact(&[], std::slice::from_ref(&delete))
        .await
        .unwrap();
    let is_back = || {
        fixture
            .status(US)
            .record
            .is_some_and(|now| now.turn > first.turn)
    };
    fixture.eventually("it is written again", is_back).await;
    let (again, written) = record(us).await;
    assert_eq!((again.epoch, again.base), (first.epoch, first.base));
    assert!(written > at);
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    // Deleted while its hub is down.
    fixture.kill(US).await;
    us.transact(&[], &[delete]).await.unwrap();
    fixture.start(US);
    fixture.leads(US).await;
    fixture.write("a", "2").await;
    fixture.assert_parity(US).await;
    let outcome = fixture.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    fixture.assert_parity(EU).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_homes_leases_are_renewed_until_the_next_home_answers() {
    let fixture = Fixture::running().await;
    let (us, lease) = (&fixture.sides[US].cluster, LeaseId::new(4711));
    let granted = us.lease_grant(lease, 9).await.unwrap();
    put(us, "leased", "x", lease).await;
    fixture.wait_caught_up(US).await;
    // The target crashes before it can take over.
    fixture.sides[EU].hub.hides_position.send_replace(true);
    let _lines = fixture.site(US).switchover("eu", false, Some(TIMEOUT));
    fixture
        .eventually("the pause", || is_at(&fixture, US, Stage::Draining))
        .await;
    fixture.wait_caught_up(US).await;
    let at = fixture.site(EU).position();
    fixture.kill(EU).await;
    fixture.sides[US].hub.set_standby_position(at);
    fixture
        .eventually("it is handed over", || {
            is_at(&fixture, US, Stage::Following)
        })
        .await;
    // Its first renewal belongs to the hand-over itself.
    let (mut least, mut renewed) = (granted, 0);
    while renewed < 2 {
        let lease = us.lease_time_to_live(lease, false).await.unwrap().unwrap();
        renewed += u32::from(lease.remaining_ttl > least);
        least = lease.remaining_ttl;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    fixture.sides[EU].hub.hides_position.send_replace(false);
    fixture.start(EU);
    fixture.leads(EU).await;
    fixture.assert_parity(EU).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_site_is_recorded_when_the_home_restarts() {
    let fixture = Fixture::running().await;
    let (first, _) = record(&fixture.sides[US].cluster).await;
    fixture.sites.lock().push("ap");
    fixture.kill(US).await;
    fixture.start(US);
    let now = fixture.leads(US).await;
    assert_eq!((now.epoch, now.base), (first.epoch, first.base));
    assert!(now.sites.contains_key("ap"), "{now:?}");
    let has_record =
        || matches!(&*fixture.sides[EU].hub.role.borrow(), Role::Standby(r) if *r == now);
    fixture.eventually("eu has the record", has_record).await;
    let (_, refused) = finish(fixture.site(US).switchover("ap", true, None)).await;
    let Progress::Failed { why, .. } = &refused else {
        panic!("{refused:?}");
    };
    assert!(why.contains("ap has not reported"), "{why}");
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    // A new home writes the site list of its own configuration.
    let outcome = fixture.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    assert_eq!(fixture.leads(EU).await.sites, first.sites);
    fixture.assert_parity(EU).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hub_starts_as_a_standby_while_its_etcd_is_down() {
    let mut fixture = Fixture::running().await;
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    fixture.kill(EU).await;
    fixture.sides[EU].etcd.kill(0);
    fixture.start(EU);
    let is_standby =
        || matches!(&*fixture.sides[EU].hub.role.borrow(), Role::Standby(r) if r.home == "us");
    fixture.eventually("eu is a standby", is_standby).await;
    assert!(
        is_at(&fixture, EU, Stage::Reading),
        "{}",
        fixture.describe()
    );
    fixture.stop().await;
}
