//! Failovers, and a home that comes back.

use std::time::Duration;

use meridian_home::cluster::WriteOp;
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::site::Stage;
use meridian_mirror::{
    site::{AcceptedLoss, LostKey, LostRevision, LostTailError, MoveRequest, Progress},
    status::State,
};
use meridian_revlog::topology::Role;

use super::fixture::{EU, Fixture, Moves, TIMEOUT, US, finish, is_at, put, record};

/// The epoch of the first failover to `us` and to `eu`.
const FAILOVER_EPOCH: [u64; 2] = [10_100, 10_000];

fn lost(revision: Revision, keys: Vec<LostKey>) -> LostRevision {
    LostRevision {
        revision: revision.get(),
        time_unix: None,
        keys,
    }
}

fn key(key: &str, (old, new): (Option<&str>, Option<&str>), overwritten: bool) -> LostKey {
    let bytes = |text: &str| meridian_mirror::site::Blob(text.into());
    LostKey {
        key: bytes(key),
        old: old.map(bytes),
        new: new.map(bytes),
        overwritten: Some(overwritten),
    }
}

async fn tail(fixture: &Fixture, at: usize) -> Vec<LostRevision> {
    let mut tail = fixture.site(at).lost_tail().await.unwrap();
    let mut all = Vec::new();
    while let Some(page) = tail.next().await.unwrap() {
        all.extend(page);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_steps_down_and_lists_its_lost_writes() {
    let fixture = Fixture::running().await;
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        fixture.write(name, &format!("{at}")).await;
    }
    fixture.assert_parity(US).await;
    let caught_up = || fixture.status(EU).incomplete_seconds.is_some();
    fixture.eventually("eu has caught up", caught_up).await;
    fixture.link(false);
    // The home acknowledges these writes, but cannot replicate them.
    let us = &fixture.sides[US].cluster;
    let first = put(us, "a", "lost", LeaseId::NONE).await;
    let both = [
        WriteOp::Put {
            key: "d".into(),
            value: "new".into(),
            lease: LeaseId::NONE,
        },
        WriteOp::Delete { key: "b".into() },
    ];
    let second = us.transact(&[], &both).await.unwrap().header.revision;
    let third = put(us, "c", "lost too", LeaseId::NONE).await;
    let expected = |a| {
        vec![
            lost(first, vec![key("a", (Some("0"), Some("lost")), a)]),
            lost(
                second,
                vec![
                    key("d", (None, Some("new")), false),
                    key("b", (Some("1"), None), true),
                ],
            ),
            lost(third, vec![key("c", (Some("2"), Some("lost too")), false)]),
        ]
    };
    fixture.kill(US).await;
    let (_, refused) = finish(fixture.site(EU).failover(None, false)).await;
    assert!(matches!(&refused, Progress::Failed { .. }), "{refused:?}");
    let little = Some(AcceptedLoss::Age(Duration::from_nanos(1)));
    let (_, refused) = finish(fixture.site(EU).failover(little, false)).await;
    assert!(matches!(&refused, Progress::Failed { .. }), "{refused:?}");
    let (steps, outcome) = finish(
        fixture
            .site(EU)
            .failover(Some(AcceptedLoss::Age(Duration::from_secs(60))), false),
    )
    .await;
    let Progress::Done { epoch, base, .. } = &outcome else {
        panic!("{outcome:?} {steps:?}");
    };
    assert_eq!(
        (*epoch, *base),
        (Some(FAILOVER_EPOCH[EU]), Some(first.get()))
    );
    let now = fixture.leads(EU).await;
    assert!(now.is_lossy());
    fixture.write("a", "here").await;
    put(&fixture.sides[EU].cluster, "b", "again", LeaseId::NONE).await;
    // The former home leads while it is cut off, and steps down when the link returns.
    fixture.start(US);
    fixture.leads(US).await;
    fixture.link(true);
    let is_standby = || matches!(&*fixture.sides[US].hub.role.borrow(), Role::Standby(r) if r.epoch == FAILOVER_EPOCH[EU]);
    fixture.eventually("us steps down", is_standby).await;
    fixture
        .eventually("us has diverged", || {
            fixture.status(US).divergence.is_some()
        })
        .await;
    let reported = tail(&fixture, US).await;
    assert_eq!(reported, expected(true));
    assert_eq!(fixture.status(US).position, 0);
    // After a restart it queries its peers first, and never leads if they respond.
    fixture.kill(US).await;
    fixture.link(false);
    fixture.sides[US].hub.clear_records();
    fixture.sides[US].hub.roles.lock().clear();
    let at = fixture.revision(US).await;
    std::fs::remove_file(fixture.sides[US].state.path().join("site.json")).unwrap();
    *fixture.peer_wait.lock() = TIMEOUT;
    fixture.start(US);
    fixture
        .eventually("us asks", || is_at(&fixture, US, Stage::QueryingPeers))
        .await;
    // The old record from a gateway of its own region does not count as a response.
    fixture.sides[US].hub.receive(&record(us).await.0);
    fixture.revision(US).await;
    assert!(
        is_at(&fixture, US, Stage::QueryingPeers),
        "{}",
        fixture.describe()
    );
    fixture.link(true);
    fixture
        .eventually("us follows", || is_at(&fixture, US, Stage::Following))
        .await;
    fixture
        .eventually("us has diverged", || {
            fixture.status(US).divergence.is_some()
        })
        .await;
    let roles = fixture.sides[US].hub.roles.lock().clone();
    assert!(
        !roles
            .iter()
            .any(|p| matches!(p, Role::Leading(_) | Role::Paused(_))),
        "{roles:?}"
    );
    assert_eq!(
        fixture.revision(US).await,
        at,
        "nothing is written into a cluster that has diverged"
    );
    assert_eq!(tail(&fixture, US).await, expected(true));
    // The lost tail survives a compaction.
    let saved = format!("lost-tail-{first}.jsonl");
    let saved = fixture.sides[US].state.path().join(saved);
    let is_saved = || std::fs::read_to_string(&saved).is_ok_and(|text| text.lines().count() == 3);
    fixture.eventually("the tail is saved", is_saved).await;
    fixture.sides[US].cluster.compact(at, true).await.unwrap();
    assert_eq!(tail(&fixture, US).await, expected(true));
    assert!(matches!(
        fixture.site(EU).lost_tail().await,
        Err(LostTailError::NotDiverged)
    ));
    let (_, refused) = finish(
        fixture
            .site(US)
            .failover(Some(AcceptedLoss::Revisions(1000)), false),
    )
    .await;
    assert!(
        matches!(&refused, Progress::Failed { why, .. } if why.contains("diverged")),
        "{refused:?}"
    );
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_without_lost_writes_becomes_a_standby() {
    let fixture = Fixture::running().await;
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    let caught_up = || fixture.status(EU).incomplete_seconds.is_some();
    fixture.eventually("eu has caught up", caught_up).await;
    fixture.kill(US).await;
    fixture.link(false);
    let no_known_loss = Some(AcceptedLoss::Both(0, TIMEOUT));
    let (_, outcome) = finish(fixture.site(EU).failover(no_known_loss, false)).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    fixture.write("b", "2").await;
    fixture.link(true);
    fixture.start(US);
    fixture.assert_parity(EU).await;
    assert_eq!(fixture.status(US).divergence, None);
    let (now, _) = record(&fixture.sides[US].cluster).await;
    assert_eq!((now.epoch, now.home.as_str()), (FAILOVER_EPOCH[EU], "eu"));
    let outcome = fixture.switchover(EU, US).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(US).await;
    fixture.assert_parity(US).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_with_a_foreign_write_cannot_become_the_home() {
    let fixture = Fixture::running().await;
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    let outcome = fixture.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    fixture.assert_parity(EU).await;
    // A client writes to the standby while its mirror is down.
    fixture.kill(US).await;
    put(&fixture.sides[US].cluster, "foreign", "x", LeaseId::NONE).await;
    fixture.write("b", "2").await;
    fixture.write("c", "3").await;
    fixture.start(US);
    fixture
        .eventually("the mirror stops", || {
            let mirror = fixture.status(US).mirror;
            mirror.is_some_and(|mirror| mirror.state.needs_operator())
        })
        .await;
    let at = fixture.revision(US).await;
    assert_eq!(fixture.status(US).position, 0);
    let (_, outcome) = finish(fixture.site(EU).switchover("us", false, None)).await;
    assert!(matches!(&outcome, Progress::Failed { .. }), "{outcome:?}");
    assert_eq!(fixture.revision(US).await, at);
    // A failover is refused too, even after a restart without a home to compare with.
    fixture.kill(EU).await;
    fixture.link(false);
    assert_failover_refused(&fixture).await;
    let state = fixture.sides[US].state.path().join("site.json");
    let is_kept =
        || std::fs::read_to_string(&state).is_ok_and(|saved| saved.contains(r#""no_copy":""#));
    fixture.eventually("us saves the mismatch", is_kept).await;
    fixture.kill(US).await;
    fixture.start(US);
    fixture
        .eventually("us follows", || is_at(&fixture, US, Stage::Following))
        .await;
    assert_failover_refused(&fixture).await;
    assert_eq!(fixture.revision(US).await, at);
    fixture.stop().await;
}

async fn assert_failover_refused(fixture: &Fixture) {
    let (_, outcome) = finish(fixture.site(US).failover(Some(AcceptedLoss::Any), false)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("not a copy of the home")),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_right_after_a_switchover() {
    let fixture = Fixture::running().await;
    fixture.write("a", "1").await;
    fixture.assert_parity(US).await;
    // The former home receives no revision of the new epoch.
    fixture.sides[EU].hub.blocks_data.send_replace(true);
    let outcome = fixture.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    fixture.write("a", "2").await;
    let (own, _) = record(&fixture.sides[US].cluster).await;
    assert_eq!(own.epoch, 1);
    fixture.kill(EU).await;
    fixture.link(false);
    let all = Some(AcceptedLoss::Revisions(u64::MAX));
    let (_, refused) = finish(fixture.site(US).failover(all, false)).await;
    assert!(
        matches!(&refused, Progress::Failed { why, .. } if why.contains("epoch 2")),
        "{refused:?}"
    );
    let (steps, outcome) = finish(fixture.site(US).failover(Some(AcceptedLoss::Any), false)).await;
    assert!(
        matches!(&outcome, Progress::Done { .. }),
        "{outcome:?} {steps:?}"
    );
    let now = fixture.leads(US).await;
    assert_eq!(now.epoch, FAILOVER_EPOCH[US]);
    fixture.write("a", "3").await;
    // eu returns, steps down and lists its whole epoch as lost.
    fixture.sides[EU].hub.blocks_data.send_replace(false);
    fixture.start(EU);
    fixture.link(true);
    fixture
        .eventually("eu has diverged", || {
            fixture.status(EU).divergence.is_some()
        })
        .await;
    let reported = tail(&fixture, EU).await;
    let values: Vec<_> = reported.iter().flat_map(|lost| &lost.keys).collect();
    let of_a: Vec<_> = values.iter().filter(|one| one.key.0 == b"a").collect();
    assert_eq!(of_a.len(), 1, "{reported:?}");
    assert_eq!(of_a[0].new.as_ref().unwrap().0, b"2");
    assert_eq!(reported[0].revision, now.base);
    assert!(fixture.sides[EU].hub.leads().is_none());
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_behind_the_compaction_can_take_over() {
    let fixture = Fixture::running().await;
    fixture.write("a", "1").await;
    let had = fixture.assert_parity(US).await;
    fixture.kill(EU).await;
    for value in ["2", "3"] {
        fixture.write("a", value).await;
    }
    let at = fixture.revision(US).await;
    fixture.sides[US].cluster.compact(at, true).await.unwrap();
    fixture.start(EU);
    fixture
        .eventually("eu needs a bootstrap", || {
            let mirror = fixture.status(EU).mirror;
            mirror.is_some_and(|mirror| mirror.state == State::NeedsBootstrap)
        })
        .await;
    let all = Some(AcceptedLoss::Any);
    let forced = MoveRequest::Failover {
        accept_loss: all,
        force: true,
    };
    let (_, could) = finish(fixture.site(EU).start_move(forced, true)).await;
    assert!(matches!(&could, Progress::Done { .. }), "{could:?}");
    // The same holds after a restart without a home.
    fixture.kill(US).await;
    fixture.link(false);
    fixture.kill(EU).await;
    fixture.start(EU);
    fixture
        .eventually("eu follows", || is_at(&fixture, EU, Stage::Following))
        .await;
    let (steps, outcome) = finish(fixture.site(EU).failover(all, false)).await;
    assert!(
        matches!(&outcome, Progress::Done { .. }),
        "{outcome:?} {steps:?}"
    );
    assert_eq!(fixture.leads(EU).await.base, had.next().get());
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_ahead_of_the_new_home_detects_divergence() {
    let fixture = Fixture::running().await;
    for value in ["1", "2", "3"] {
        fixture.write("a", value).await;
    }
    let at = fixture.assert_parity(US).await;
    let (first, _) = record(&fixture.sides[EU].cluster).await;
    // A third site has taken over at a lower revision.
    let next = first.successor("ap", at.previous(), true);
    fixture.sides[EU].hub.receive(&next);
    fixture
        .eventually("eu has diverged", || {
            fixture.status(EU).divergence.is_some()
        })
        .await;
    let divergence = fixture.status(EU).divergence.unwrap();
    assert_eq!(
        (divergence.epoch, divergence.base, divergence.last),
        (next.epoch, next.base, at.get())
    );
    let saved = format!("lost-tail-{}.jsonl", next.base);
    let saved = fixture.sides[EU].state.path().join(saved);
    fixture
        .eventually("the tail is saved", || saved.exists())
        .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_does_not_count_as_overwriting_a_lost_key() {
    let fixture = Fixture::running().await;
    let (us, lease) = (&fixture.sides[US].cluster, LeaseId::new(4711));
    us.lease_grant(lease, 900).await.unwrap();
    for name in ["idle", "busy"] {
        put(us, name, "x", lease).await;
    }
    fixture.assert_parity(US).await;
    fixture.link(false);
    for name in ["idle", "busy"] {
        put(us, name, "lost", lease).await;
    }
    fixture.kill(US).await;
    let (_, outcome) = finish(fixture.site(EU).failover(Some(AcceptedLoss::Any), false)).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    fixture.leads(EU).await;
    put(&fixture.sides[EU].cluster, "busy", "y", lease).await;
    fixture.link(true);
    fixture.start(US);
    fixture
        .eventually("us has diverged", || {
            fixture.status(US).divergence.is_some()
        })
        .await;
    let reported = tail(&fixture, US).await;
    let reported: Vec<_> = reported.into_iter().flat_map(|lost| lost.keys).collect();
    let change = (Some("x"), Some("lost"));
    assert_eq!(
        reported,
        [key("idle", change, false), key("busy", change, true)]
    );
    fixture.stop().await;
}
