//! Goal: when the home moves, exactly what is lost is taken back, and exactly those who saw it are told.
//! Method: a scripted home that fails over to an earlier revision, or hands over.

use std::sync::Arc;

use super::*;
use crate::Era;

fn era(epoch: u64, base: Revision) -> Era {
    Era {
        epoch: Epoch::new(epoch),
        base,
    }
}

fn on(key: &str, start: i64) -> WatchSpec {
    WatchSpec {
        range: KeyRange::from_wire(key.as_bytes(), b""),
        ..prefix(start)
    }
}

/// Waits until a watch is canceled, and says why; events before it are dropped.
async fn canceled(deliveries: &mut WatchDeliveries) -> Cancellation {
    loop {
        for delivery in next_delivery(deliveries).await {
            if let Delivery::Canceled { reason, .. } = delivery {
                return reason;
            }
        }
    }
}

/// A home of epoch 1 with keys `a` and `b`, and an engine that follows it.
async fn followed(
    change: impl FnOnce(&mut crate::EngineConfig),
) -> (Arc<ScriptedHome>, Arc<Engine>, meridian_runtime::TaskGroup) {
    let home = ScriptedHome::new();
    home.commit_record(1);
    home.commit(&[("a", "1"), ("b", "1")]);
    let (engine, tasks) = engine_over(&home, change).await;
    assert_eq!(engine.epoch(), Epoch::new(1));
    (home, engine, tasks)
}

async fn opened(engine: &Arc<Engine>, spec: WatchSpec) -> WatchDeliveries {
    let (control, mut deliveries) = engine.watches().open();
    control.create(spec, Position::default()).await.unwrap();
    let first = next_delivery(&mut deliveries).await;
    assert!(matches!(first[0], Delivery::Created { .. }), "{first:?}");
    deliveries
}

async fn reached(engine: &Arc<Engine>, revision: Revision) {
    eventually("the replica is there", || engine.revision() >= revision).await;
}

/// Waits until the replica has the record that was written at `base`.
async fn has_record(engine: &Arc<Engine>, base: Revision) {
    eventually("the replica has the record", || {
        engine.replica().is_some_and(|replica| {
            replica.read(|k| {
                let record = k.get(crate::epoch::record::KEY);
                record.is_some_and(|record| record.mod_revision() == base)
            })
        })
    })
    .await;
}

/// What a move is heard of through, before the log has it.
fn hear(engine: &Engine, epoch: u64, base: Revision) {
    engine.succession_is([era(epoch, base)]);
}

#[tokio::test]
async fn a_lost_tail_is_taken_back_and_only_who_saw_it_is_told() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let mut saw = opened(&engine, on("a", 0)).await;
    let mut other = opened(&engine, on("b", 0)).await;
    let kept = home.commit(&[("b", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    assert_eq!(events(&mut saw, 1).await, [format!("a@{lost}")]);
    assert_eq!(events(&mut other, 1).await, [format!("b@{kept}")]);

    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    assert_eq!(canceled(&mut saw).await, Cancellation::Lost(era(2, base)));
    let first = home.commit(&[("b", "3")]);
    assert_eq!(events(&mut other, 1).await, [format!("b@{first}")]);
    reached(&engine, first).await;
    eventually("the replica is shown", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), first);
    let keyspace = engine.replica().unwrap();
    let value = keyspace.read(|k| k.get(b"a").unwrap().fields().value.to_vec());
    assert_eq!(value, b"1", "the lost value is gone");
    assert_eq!(*engine.home_replaced().borrow(), 0, "nothing was rebuilt");
}

#[tokio::test]
async fn a_lost_tail_is_not_applied_again_from_an_outdated_source() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    reached(&engine, lost).await;
    let logs = home.logs.load(Ordering::SeqCst);
    hear(&engine, 2, lost);
    eventually("the source is retried", || {
        home.logs.load(Ordering::SeqCst) > logs + 1
    })
    .await;
    let mut watch = opened(&engine, on("a", 0)).await;
    eventually("the source is retried again", || {
        home.logs.load(Ordering::SeqCst) > logs + 4
    })
    .await;
    assert_eq!(engine.revision(), kept);
    home.fail_over(2, kept);
    let next = home.commit(&[("a", "3")]);
    assert_eq!(events(&mut watch, 1).await, [format!("a@{next}")]);
}

#[tokio::test]
async fn a_switchover_disturbs_nobody() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let mut watch = opened(&engine, on("a", 0)).await;
    let before = home.commit(&[("a", "2")]);
    assert_eq!(events(&mut watch, 1).await, [format!("a@{before}")]);
    let base = home.commit_record(2);
    let after = home.commit(&[("a", "3")]);
    reached(&engine, after).await;
    hear(&engine, 2, base);
    let more = home.commit(&[("a", "4")]);
    let seen = events(&mut watch, 2).await;
    assert_eq!(seen, [format!("a@{after}"), format!("a@{more}")]);
    assert_eq!(engine.epoch(), Epoch::new(2));
    // A position from before is still good, one that the old home alone can have given is not.
    assert!(engine.holds(at(1, before), None).await.is_ok());
    assert!(engine.parted(at(1, base)).is_some());
}

#[tokio::test]
async fn a_record_that_a_client_deletes_ends_no_epoch() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    home.commit_record(2);
    let mut watch = opened(&engine, on("a", 0)).await;
    let key = std::str::from_utf8(crate::epoch::record::KEY).unwrap();
    let gone = home.commit(&[(key, "")]);
    reached(&engine, gone).await;
    // A gap: the log is opened anew, and the replica has no record to go by.
    let logs = home.logs.load(Ordering::SeqCst);
    home.skip_once.store(1, Ordering::SeqCst);
    let after = [home.commit(&[("a", "2")]), home.commit(&[("a", "3")])];
    let seen = events(&mut watch, 2).await;
    assert_eq!(seen, after.map(|revision| format!("a@{revision}")));
    assert!(home.logs.load(Ordering::SeqCst) > logs);
    let newest = engine.records().borrow().clone();
    assert_eq!(newest.map(|record| record.epoch), Some(2));
    assert_eq!(*engine.home_replaced().borrow(), 0, "nothing was rebuilt");
}

#[tokio::test]
async fn the_record_in_the_log_is_told_and_a_heard_one_is_not_taken_for_it() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let records = engine.records();
    let first = records.borrow().clone().expect("it has one");
    assert_eq!((first.epoch, first.home.as_str()), (1, "eu"));

    let base = home.keyspace.revision().next();
    let next = first.succeeded("ap", base, false);
    engine.hear(&next);
    assert_eq!(engine.epoch(), Epoch::new(2));
    assert!(engine.parted(at(1, base)).is_some());
    assert_eq!(*records.borrow(), Some(first), "no log says so yet");

    assert_eq!(home.commit_record(2), base);
    reached(&engine, base).await;
    eventually("the record is told", || {
        let newest = records.borrow();
        newest.as_ref().is_some_and(|newest| newest.epoch == 2)
    })
    .await;
}

#[tokio::test]
async fn a_home_that_has_never_moved_has_no_record() {
    let home = ScriptedHome::new();
    home.commit(&[("a", "1")]);
    let (engine, _tasks) = engine_over(&home, |_| {}).await;
    let last = home.commit(&[("a", "2")]);
    reached(&engine, last).await;
    assert_eq!(engine.epoch(), Epoch::ZERO);
    assert_eq!(*engine.records().borrow(), None);
    assert_eq!(engine.parted(at(0, last)), None);
}

#[tokio::test]
async fn without_history_that_far_back_the_replica_is_built_anew_and_others_go_on() {
    let short = WindowLimits {
        revisions: 2,
        ..WindowLimits::UNLIMITED
    };
    let (home, engine, _tasks) = followed(|config| config.history = short).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let mut saw = opened(&engine, on("a", kept.get())).await;
    let mut other = opened(&engine, on("b", 0)).await;
    let lost: Vec<_> = (0..5)
        .map(|n| home.commit(&[("a", &format!("{n}"))]))
        .collect();
    assert_eq!(events(&mut saw, 5).await.len(), 5);
    reached(&engine, lost[4]).await;

    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    assert_eq!(canceled(&mut saw).await, Cancellation::Lost(era(2, base)));
    let first = home.commit(&[("b", "3")]);
    assert_eq!(events(&mut other, 1).await, [format!("b@{first}")]);
    reached(&engine, first).await;
    eventually("the replica is shown", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), first);
}

#[tokio::test]
async fn a_replica_that_first_hears_of_the_move_by_its_new_snapshot_loses_the_tail_too() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let mut saw = opened(&engine, on("a", kept.get())).await;
    let mut other = opened(&engine, on("b", 0)).await;
    let lost = home.commit(&[("a", "lost")]);
    assert_eq!(events(&mut saw, 1).await, [format!("a@{lost}")]);
    home.set_up(false);
    let base = home.fail_over(2, kept);
    let first = home.commit(&[("b", "3")]);
    for n in 0..5 {
        home.commit(&[("c", &format!("{n}"))]);
    }
    home.keyspace.compact(home.keyspace.revision());
    home.set_up(true);
    assert_eq!(canceled(&mut saw).await, Cancellation::Lost(era(2, base)));
    // What the other missed is compacted at the home: it is told so, not left with a gap.
    match canceled(&mut other).await {
        Cancellation::Compacted(at) => assert!(at > first),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn what_was_still_on_its_way_is_taken_back_unseen() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let mut watch = opened(&engine, on("a", 0)).await;
    let kept = home.commit(&[("a", "2")]);
    home.commit(&[("a", "lost")]);
    // Its number will come again.
    let lost = home.commit(&[("a", "lost too")]);
    reached(&engine, lost).await;
    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    has_record(&engine, base).await;
    let first = home.commit(&[("a", "3")]);
    assert_eq!(first, lost);
    let seen = events(&mut watch, 2).await;
    assert_eq!(seen, [format!("a@{kept}"), format!("a@{first}")]);
}

#[tokio::test]
async fn a_watch_whose_start_only_a_lost_revision_can_have_named_is_told() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let lost = home.commit(&[("b", "lost")]);
    reached(&engine, lost).await;
    // One client listed at the lost revision and watches from the next; another from the last kept.
    let mut after_lost = opened(&engine, on("a", lost.next().get())).await;
    let mut after_kept = opened(&engine, on("a", kept.next().get())).await;
    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    let told = canceled(&mut after_lost).await;
    assert_eq!(told, Cancellation::Lost(era(2, base)));
    let first = home.commit(&[("a", "2")]);
    assert_eq!(events(&mut after_kept, 1).await, [format!("a@{first}")]);
}

#[tokio::test]
async fn who_was_told_progress_of_a_lost_revision_is_told() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let lost = home.commit(&[("b", "lost")]);
    reached(&engine, lost).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(on("a", 0), Position::default())
        .await
        .unwrap();
    control.progress();
    let mut seen = Vec::new();
    while !seen
        .iter()
        .any(|delivery| matches!(delivery, Delivery::Progress { .. }))
    {
        seen.extend(next_delivery(&mut deliveries).await);
    }
    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    let told = canceled(&mut deliveries).await;
    assert_eq!(told, Cancellation::Lost(era(2, base)));
}

#[tokio::test]
async fn a_lagging_stream_crosses_the_move_without_gap_or_lost_event() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let mut watch = opened(&engine, on("a", 0)).await;
    let large = "x".repeat(1 << 20);
    let kept: Vec<_> = (0..6).map(|_| home.commit(&[("a", &large)])).collect();
    let lost: Vec<_> = (0..3).map(|_| home.commit(&[("a", &large)])).collect();
    reached(&engine, lost[2]).await;
    let base = home.fail_over(2, kept[5]);
    hear(&engine, 2, base);
    let after: Vec<_> = (0..3).map(|_| home.commit(&[("a", "small")])).collect();
    has_record(&engine, base).await;
    let expected = kept
        .iter()
        .chain(&after)
        .map(|revision| format!("a@{revision}"));
    let seen = events(&mut watch, 9).await;
    assert_eq!(seen, expected.collect::<Vec<_>>());
}

#[tokio::test]
async fn a_position_in_a_lost_tail_is_refused_and_one_of_an_unknown_epoch_waited_for() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    reached(&engine, lost).await;
    let soon = Some(Instant::now() + Duration::from_millis(20));
    assert!(matches!(
        engine.holds(at(2, lost), soon).await,
        Err(AdmitError::EpochUnknown { .. })
    ));
    let base = home.fail_over(2, kept);
    let waiting = engine.holds(at(2, base), None);
    let (held, ()) = tokio::join!(waiting, async { hear(&engine, 2, base) });
    assert!(held.is_ok());
    assert!(engine.holds(at(1, kept), None).await.is_ok());
    match engine.holds(at(1, lost), None).await {
        Err(AdmitError::Lost(told)) => {
            assert_eq!((told.held, told.parted), (at(1, lost), era(2, base)));
            let text = told.to_string();
            assert!(
                text.contains(&lost.to_string()) && text.contains("epoch 2"),
                "{text}"
            );
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_reader_of_the_lost_tail_keeps_its_revision_and_the_replica_is_built_anew() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    reached(&engine, lost).await;
    let keyspace = engine.replica().unwrap();
    let all = meridian_keyspace::RangeQuery::of(meridian_keyspace::KeySpan::ALL);
    let mut scan = keyspace.scan(all).unwrap();
    let base = home.fail_over(2, kept);
    hear(&engine, 2, base);
    eventually("another replica is there", || {
        let replica = engine.replica();
        replica.is_some_and(|other| !Arc::ptr_eq(&other, &keyspace))
    })
    .await;
    let mut values = Vec::new();
    while let meridian_keyspace::shared::Step::More =
        scan.step(&mut |record| values.push(record.fields().value.to_vec()))
    {}
    assert!(values.contains(&b"lost".to_vec()), "its revision is whole");
    reached(&engine, base).await;
    eventually("the replica is shown", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), base);
}

/// Asks for a watch of what comes after `floor`, a position that the home alone had.
async fn begun_after(engine: &Arc<Engine>, floor: Position) -> WatchDeliveries {
    let (control, deliveries) = engine.watches().open();
    control.create(on("a", 0), floor).await.unwrap();
    deliveries
}

#[tokio::test]
async fn a_watch_that_waits_for_a_lost_revision_misses_nothing_of_the_new_log() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let lost = at(1, rev(kept.get() + 10));
    let waits = begun_after(&engine, lost);
    let (mut watch, ()) = tokio::join!(waits, async {
        let base = home.fail_over(2, kept);
        hear(&engine, 2, base);
    });
    let first = home.commit(&[("a", "2")]);
    assert!(first < lost.revision);
    assert_eq!(events(&mut watch, 1).await, [format!("a@{first}")]);
}

#[tokio::test]
async fn a_watch_that_was_created_after_a_lost_revision_misses_nothing_of_the_new_log() {
    let (home, engine, _tasks) = followed(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    reached(&engine, kept).await;
    let lost = at(1, rev(kept.get() + 10));
    let mut watch = begun_after(&engine, lost).await;
    home.fail_over(2, kept);
    let first = home.commit(&[("a", "2")]);
    assert!(first < lost.revision);
    assert_eq!(events(&mut watch, 1).await, [format!("a@{first}")]);
}
