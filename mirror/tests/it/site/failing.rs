//! Failovers, and a home that comes back.

use std::time::Duration;

use meridian_home::cluster::WriteOp;
use meridian_keyspace::{LeaseId, Revision};
use meridian_mirror::site::Stage;
use meridian_mirror::{
    site::{Loss, LostKey, LostRevision, LostTailError, MoveRequest, Progress},
    status::State,
};
use meridian_revlog::topology::Role;

use super::world::{EU, Moves, TIMEOUT, US, World, finish, is_at, put, record};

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

async fn tail(world: &World, at: usize) -> Vec<LostRevision> {
    let mut tail = world.site(at).lost_tail().await.unwrap();
    let mut all = Vec::new();
    while let Some(page) = tail.next().await.unwrap() {
        all.extend(page);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_steps_down_and_lists_its_lost_writes() {
    let world = World::running().await;
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        world.write(name, &format!("{at}")).await;
    }
    world.assert_parity(US).await;
    let caught_up = || world.status(EU).incomplete_seconds.is_some();
    world.eventually("eu has caught up", caught_up).await;
    world.link(false);
    // The home acknowledges these writes, but cannot replicate them.
    let us = &world.sides[US].cluster;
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
    world.kill(US).await;
    let (_, refused) = finish(world.site(EU).failover(None, false)).await;
    assert!(matches!(&refused, Progress::Failed { .. }), "{refused:?}");
    let little = Some(Loss::Age(Duration::from_nanos(1)));
    let (_, refused) = finish(world.site(EU).failover(little, false)).await;
    assert!(matches!(&refused, Progress::Failed { .. }), "{refused:?}");
    let (steps, outcome) = finish(
        world
            .site(EU)
            .failover(Some(Loss::Age(Duration::from_secs(60))), false),
    )
    .await;
    let Progress::Done { epoch, base, .. } = &outcome else {
        panic!("{outcome:?} {steps:?}");
    };
    assert_eq!(
        (*epoch, *base),
        (Some(FAILOVER_EPOCH[EU]), Some(first.get()))
    );
    let now = world.leads(EU).await;
    assert!(now.is_lossy());
    world.write("a", "here").await;
    put(&world.sides[EU].cluster, "b", "again", LeaseId::NONE).await;
    // The former home leads while it is cut off, and steps down when the link returns.
    world.start(US);
    world.leads(US).await;
    world.link(true);
    let is_standby = || matches!(&*world.sides[US].hub.role.borrow(), Role::Standby(r) if r.epoch == FAILOVER_EPOCH[EU]);
    world.eventually("us steps down", is_standby).await;
    world
        .eventually("us has diverged", || world.status(US).divergence.is_some())
        .await;
    let reported = tail(&world, US).await;
    assert_eq!(reported, expected(true));
    assert_eq!(world.status(US).position, 0);
    // After a restart it queries its peers first, and never leads if they respond.
    world.kill(US).await;
    world.link(false);
    world.sides[US].hub.clear_records();
    world.sides[US].hub.roles.lock().clear();
    let at = world.revision(US).await;
    std::fs::remove_file(world.sides[US].state.path().join("site.json")).unwrap();
    *world.peer_wait.lock() = TIMEOUT;
    world.start(US);
    world
        .eventually("us asks", || is_at(&world, US, Stage::Asking))
        .await;
    // The old record from a gateway of its own region does not count as a response.
    world.sides[US].hub.receive(&record(us).await.0);
    world.revision(US).await;
    assert!(is_at(&world, US, Stage::Asking), "{}", world.describe());
    world.link(true);
    world
        .eventually("us follows", || is_at(&world, US, Stage::Following))
        .await;
    world
        .eventually("us has diverged", || world.status(US).divergence.is_some())
        .await;
    let roles = world.sides[US].hub.roles.lock().clone();
    assert!(
        !roles
            .iter()
            .any(|p| matches!(p, Role::Leading(_) | Role::Paused(_))),
        "{roles:?}"
    );
    assert_eq!(
        world.revision(US).await,
        at,
        "nothing is written into a cluster that has diverged"
    );
    assert_eq!(tail(&world, US).await, expected(true));
    // The lost tail survives a compaction.
    let saved = format!("lost-tail-{first}.jsonl");
    let saved = world.sides[US].state.path().join(saved);
    let is_saved = || std::fs::read_to_string(&saved).is_ok_and(|text| text.lines().count() == 3);
    world.eventually("the tail is saved", is_saved).await;
    world.sides[US].cluster.compact(at, true).await.unwrap();
    assert_eq!(tail(&world, US).await, expected(true));
    assert!(matches!(
        world.site(EU).lost_tail().await,
        Err(LostTailError::NotDiverged)
    ));
    let (_, refused) = finish(world.site(US).failover(Some(Loss::Revisions(1000)), false)).await;
    assert!(
        matches!(&refused, Progress::Failed { why, .. } if why.contains("diverged")),
        "{refused:?}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_without_lost_writes_becomes_a_standby() {
    let world = World::running().await;
    world.write("a", "1").await;
    world.assert_parity(US).await;
    let caught_up = || world.status(EU).incomplete_seconds.is_some();
    world.eventually("eu has caught up", caught_up).await;
    world.kill(US).await;
    world.link(false);
    let no_known_loss = Some(Loss::Both(0, TIMEOUT));
    let (_, outcome) = finish(world.site(EU).failover(no_known_loss, false)).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    world.write("b", "2").await;
    world.link(true);
    world.start(US);
    world.assert_parity(EU).await;
    assert_eq!(world.status(US).divergence, None);
    let (now, _) = record(&world.sides[US].cluster).await;
    assert_eq!((now.epoch, now.home.as_str()), (FAILOVER_EPOCH[EU], "eu"));
    let outcome = world.switchover(EU, US).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(US).await;
    world.assert_parity(US).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_with_a_foreign_write_cannot_become_the_home() {
    let world = World::running().await;
    world.write("a", "1").await;
    world.assert_parity(US).await;
    let outcome = world.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    world.assert_parity(EU).await;
    // A client writes to the standby while its mirror is down.
    world.kill(US).await;
    put(&world.sides[US].cluster, "foreign", "x", LeaseId::NONE).await;
    world.write("b", "2").await;
    world.write("c", "3").await;
    world.start(US);
    world
        .eventually("the mirror stops", || {
            let mirror = world.status(US).mirror;
            mirror.is_some_and(|mirror| mirror.state.needs_operator())
        })
        .await;
    let at = world.revision(US).await;
    assert_eq!(world.status(US).position, 0);
    let (_, outcome) = finish(world.site(EU).switchover("us", false, None)).await;
    assert!(matches!(&outcome, Progress::Failed { .. }), "{outcome:?}");
    assert_eq!(world.revision(US).await, at);
    // A failover is refused too, even after a restart without a home to compare with.
    world.kill(EU).await;
    world.link(false);
    assert_failover_refused(&world).await;
    let state = world.sides[US].state.path().join("site.json");
    let is_kept =
        || std::fs::read_to_string(&state).is_ok_and(|saved| saved.contains(r#""no_copy":""#));
    world.eventually("us saves the mismatch", is_kept).await;
    world.kill(US).await;
    world.start(US);
    world
        .eventually("us follows", || is_at(&world, US, Stage::Following))
        .await;
    assert_failover_refused(&world).await;
    assert_eq!(world.revision(US).await, at);
    world.stop().await;
}

async fn assert_failover_refused(world: &World) {
    let (_, outcome) = finish(world.site(US).failover(Some(Loss::Any), false)).await;
    assert!(
        matches!(&outcome, Progress::Failed { why, .. } if why.contains("not a copy of the home")),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_right_after_a_switchover() {
    let world = World::running().await;
    world.write("a", "1").await;
    world.assert_parity(US).await;
    // The former home receives no revision of the new epoch.
    world.sides[EU].hub.blocks_data.send_replace(true);
    let outcome = world.switchover(US, EU).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    world.write("a", "2").await;
    let (own, _) = record(&world.sides[US].cluster).await;
    assert_eq!(own.epoch, 1);
    world.kill(EU).await;
    world.link(false);
    let all = Some(Loss::Revisions(u64::MAX));
    let (_, refused) = finish(world.site(US).failover(all, false)).await;
    assert!(
        matches!(&refused, Progress::Failed { why, .. } if why.contains("epoch 2")),
        "{refused:?}"
    );
    let (steps, outcome) = finish(world.site(US).failover(Some(Loss::Any), false)).await;
    assert!(
        matches!(&outcome, Progress::Done { .. }),
        "{outcome:?} {steps:?}"
    );
    let now = world.leads(US).await;
    assert_eq!(now.epoch, FAILOVER_EPOCH[US]);
    world.write("a", "3").await;
    // eu returns, steps down and lists its whole epoch as lost.
    world.sides[EU].hub.blocks_data.send_replace(false);
    world.start(EU);
    world.link(true);
    world
        .eventually("eu has diverged", || world.status(EU).divergence.is_some())
        .await;
    let reported = tail(&world, EU).await;
    let values: Vec<_> = reported.iter().flat_map(|lost| &lost.keys).collect();
    let of_a: Vec<_> = values.iter().filter(|one| one.key.0 == b"a").collect();
    assert_eq!(of_a.len(), 1, "{reported:?}");
    assert_eq!(of_a[0].new.as_ref().unwrap().0, b"2");
    assert_eq!(reported[0].revision, now.base);
    assert!(world.sides[EU].hub.leads().is_none());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_behind_the_compaction_can_take_over() {
    let world = World::running().await;
    world.write("a", "1").await;
    let had = world.assert_parity(US).await;
    world.kill(EU).await;
    for value in ["2", "3"] {
        world.write("a", value).await;
    }
    let at = world.revision(US).await;
    world.sides[US].cluster.compact(at, true).await.unwrap();
    world.start(EU);
    world
        .eventually("eu needs a bootstrap", || {
            let mirror = world.status(EU).mirror;
            mirror.is_some_and(|mirror| mirror.state == State::NeedsBootstrap)
        })
        .await;
    let all = Some(Loss::Any);
    let forced = MoveRequest::Failover {
        accept_loss: all,
        force: true,
    };
    let (_, could) = finish(world.site(EU).begin(forced, true)).await;
    assert!(matches!(&could, Progress::Done { .. }), "{could:?}");
    // The same holds after a restart without a home.
    world.kill(US).await;
    world.link(false);
    world.kill(EU).await;
    world.start(EU);
    world
        .eventually("eu follows", || is_at(&world, EU, Stage::Following))
        .await;
    let (steps, outcome) = finish(world.site(EU).failover(all, false)).await;
    assert!(
        matches!(&outcome, Progress::Done { .. }),
        "{outcome:?} {steps:?}"
    );
    assert_eq!(world.leads(EU).await.base, had.next().get());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_ahead_of_the_new_home_detects_divergence() {
    let world = World::running().await;
    for value in ["1", "2", "3"] {
        world.write("a", value).await;
    }
    let at = world.assert_parity(US).await;
    let (first, _) = record(&world.sides[EU].cluster).await;
    // A third site has taken over at a lower revision.
    let next = first.successor("ap", at.previous(), true);
    world.sides[EU].hub.receive(&next);
    world
        .eventually("eu has diverged", || world.status(EU).divergence.is_some())
        .await;
    let divergence = world.status(EU).divergence.unwrap();
    assert_eq!(
        (divergence.epoch, divergence.base, divergence.last),
        (next.epoch, next.base, at.get())
    );
    let saved = format!("lost-tail-{}.jsonl", next.base);
    let saved = world.sides[EU].state.path().join(saved);
    world
        .eventually("the tail is saved", || saved.exists())
        .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_does_not_count_as_overwriting_a_lost_key() {
    let world = World::running().await;
    let (us, lease) = (&world.sides[US].cluster, LeaseId::new(4711));
    us.lease_grant(lease, 900).await.unwrap();
    for name in ["idle", "busy"] {
        put(us, name, "x", lease).await;
    }
    world.assert_parity(US).await;
    world.link(false);
    for name in ["idle", "busy"] {
        put(us, name, "lost", lease).await;
    }
    world.kill(US).await;
    let (_, outcome) = finish(world.site(EU).failover(Some(Loss::Any), false)).await;
    assert!(matches!(&outcome, Progress::Done { .. }), "{outcome:?}");
    world.leads(EU).await;
    put(&world.sides[EU].cluster, "busy", "y", lease).await;
    world.link(true);
    world.start(US);
    world
        .eventually("us has diverged", || world.status(US).divergence.is_some())
        .await;
    let reported = tail(&world, US).await;
    let reported: Vec<_> = reported.into_iter().flat_map(|lost| lost.keys).collect();
    let change = (Some("x"), Some("lost"));
    assert_eq!(
        reported,
        [key("idle", change, false), key("busy", change, true)]
    );
    world.stop().await;
}
