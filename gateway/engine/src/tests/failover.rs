//! Tests of the engine when the home moves: only lost revisions are rolled back, and only the affected watches end.

use meridian_revlog::topology;

use super::*;

fn watch_key(key: &str, start: i64) -> WatchSpec {
    WatchSpec {
        range: KeyRange::from_wire(key.as_bytes(), b""),
        ..prefix(start)
    }
}

/// Skips deliveries until a watch is canceled, and returns the reason.
async fn canceled(stream: &WatchStream) -> Cancellation {
    loop {
        for delivery in next_delivery(stream).await {
            if let Delivery {
                kind: Canceled(_, reason),
                ..
            } = delivery
            {
                return reason;
            }
        }
    }
}

/// A home of epoch 1 with keys `a` and `b`, and an engine that follows it.
async fn start_in_epoch_one(
    change: impl FnOnce(&mut crate::EngineConfig),
) -> (Arc<ScriptedHome>, Arc<Engine>, meridian_runtime::TaskGroup) {
    let home = ScriptedHome::new();
    home.commit_record(1);
    home.commit(&[("a", "1"), ("b", "1")]);
    let (engine, tasks) = ready_engine(&home, change).await;
    assert_eq!(engine.epoch(), Epoch::FIRST);
    (home, engine, tasks)
}

async fn open_watch(engine: &Arc<Engine>, spec: WatchSpec) -> WatchStream {
    let stream = engine.open_watch_stream(None);
    stream.create(spec, Position::default()).await;
    let first = next_delivery(&stream).await;
    assert!(matches!(first[0].kind, Created(..)), "{first:?}");
    stream
}

async fn wait_for_revision(engine: &Arc<Engine>, revision: Revision) {
    eventually("the replica catches up", || engine.revision() >= revision).await;
}

/// Waits until the replica has the record that was written at `base`.
async fn wait_for_topology(engine: &Arc<Engine>, base: Revision) {
    eventually("the replica has the record", || {
        engine.replica().is_some_and(|replica| {
            replica.read(|k| {
                let record = k.get(topology::KEY);
                record.is_some_and(|record| record.mod_revision() == base)
            })
        })
    })
    .await;
}

/// Announces an epoch before the log has it, as a link does.
fn announce_epoch(engine: &Engine, epoch: u64, base: Revision) {
    engine.observe_epochs([epoch_start(epoch, base)]);
}

#[tokio::test]
async fn failover_rolls_back_and_cancels_only_affected_watches() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let affected = open_watch(&engine, watch_key("a", 0)).await;
    let other = open_watch(&engine, watch_key("b", 0)).await;
    let kept = home.commit(&[("b", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    assert_eq!(events(&affected, 1).await, [format!("a@{lost}")]);
    assert_eq!(events(&other, 1).await, [format!("b@{kept}")]);

    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    assert_eq!(
        canceled(&affected).await,
        Cancellation::Lost(epoch_start(2, base))
    );
    let first = home.commit(&[("b", "3")]);
    assert_eq!(events(&other, 1).await, [format!("b@{first}")]);
    wait_for_revision(&engine, first).await;
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), first);
    let keyspace = engine.replica().unwrap();
    let value = keyspace.read(|k| k.get(b"a").unwrap().fields().value.to_vec());
    assert_eq!(value, b"1", "the lost value is gone");
    assert_eq!(engine.replacements(), 0, "nothing was rebuilt");
}

#[tokio::test]
async fn lost_revisions_are_not_read_before_their_rollback() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    wait_for_revision(&engine, lost).await;

    // The new home's read index equals the replica's revision, and arrives before its epoch is announced.
    let base = home.fail_over(2, kept);
    let admission = engine.admit_for(Reader::Anonymous, Level::Linearizable, kept, None);
    std::assert_matches!(admission.await, Ok(Admission::Forward));

    // No other task runs before these reads.
    announce_epoch(&engine, 2, base);
    for level in [
        Level::Serializable,
        Level::Session(base),
        Level::Bounded(Duration::MAX),
    ] {
        let view = engine.admit_now_for(Reader::Anonymous, &level, kept);
        assert!(view.is_none(), "{level:?}");
    }
}

#[tokio::test]
async fn lost_tail_is_not_applied_again_from_an_outdated_source() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    wait_for_revision(&engine, lost).await;
    let logs = home.logs.load(Ordering::SeqCst);
    announce_epoch(&engine, 2, lost);
    eventually("the source is retried", || {
        home.logs.load(Ordering::SeqCst) > logs + 1
    })
    .await;
    let watch = open_watch(&engine, watch_key("a", 0)).await;
    eventually("the source is retried again", || {
        home.logs.load(Ordering::SeqCst) > logs + 4
    })
    .await;
    assert_eq!(engine.revision(), kept);
    home.fail_over(2, kept);
    let next = home.commit(&[("a", "3")]);
    assert_eq!(events(&watch, 1).await, [format!("a@{next}")]);
}

#[tokio::test]
async fn switchover_interrupts_no_watch() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let watch = open_watch(&engine, watch_key("a", 0)).await;
    let before = home.commit(&[("a", "2")]);
    assert_eq!(events(&watch, 1).await, [format!("a@{before}")]);
    let base = home.commit_record(2);
    let after = home.commit(&[("a", "3")]);
    wait_for_revision(&engine, after).await;
    announce_epoch(&engine, 2, base);
    let more = home.commit(&[("a", "4")]);
    let seen = events(&watch, 2).await;
    assert_eq!(seen, [format!("a@{after}"), format!("a@{more}")]);
    assert_eq!(engine.epoch(), Epoch::new(2));
    // Earlier positions stay valid. From the base on, those of the old epoch are lost.
    assert!(engine.check_position(at(1, before), None).await.is_ok());
    assert!(engine.find_lost(at(1, base)).is_some());
}

#[tokio::test]
async fn deleting_the_topology_record_keeps_the_epoch() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    home.commit_record(2);
    let watch = open_watch(&engine, watch_key("a", 0)).await;
    let key = std::str::from_utf8(topology::KEY).unwrap();
    let gone = home.commit(&[(key, "")]);
    wait_for_revision(&engine, gone).await;
    // A gap reopens the log while the replica has no topology record.
    let logs = home.logs.load(Ordering::SeqCst);
    home.skip_once.store(1, Ordering::SeqCst);
    let after = [home.commit(&[("a", "2")]), home.commit(&[("a", "3")])];
    let seen = events(&watch, 2).await;
    assert_eq!(seen, after.map(|revision| format!("a@{revision}")));
    assert!(home.logs.load(Ordering::SeqCst) > logs);
    let newest = engine.topology().borrow().clone();
    assert_eq!(newest.map(|record| record.epoch.get()), Some(2));
    assert_eq!(engine.replacements(), 0, "nothing was rebuilt");
}

#[tokio::test]
async fn only_topology_records_from_the_log_are_published() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let records = engine.topology();
    let first = records.borrow().clone().unwrap();
    assert_eq!((first.epoch.get(), first.home.as_str()), (1, "eu"));

    let base = home.keyspace.revision().next();
    let next = first.successor("ap", base, false);
    engine.observe_topology(&next);
    assert_eq!(engine.epoch(), Epoch::new(2));
    assert!(engine.find_lost(at(1, base)).is_some());
    assert_eq!(*records.borrow(), Some(first), "not in the log yet");

    assert_eq!(home.commit_record(2), base);
    wait_for_revision(&engine, base).await;
    eventually("the record is published", || {
        let newest = records.borrow();
        newest
            .as_ref()
            .is_some_and(|newest| newest.epoch == Epoch::new(2))
    })
    .await;
}

#[tokio::test]
async fn home_that_has_never_moved_has_no_record() {
    let home = ScriptedHome::new();
    home.commit(&[("a", "1")]);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let last = home.commit(&[("a", "2")]);
    wait_for_revision(&engine, last).await;
    assert_eq!(engine.epoch(), Epoch::ZERO);
    assert_eq!(*engine.topology().borrow(), None);
    assert_eq!(engine.find_lost(at(0, last)), None);
}

#[tokio::test]
async fn replica_is_rebuilt_if_history_is_too_short_to_roll_back() {
    let short = HistoryLimits {
        revisions: 2,
        ..HistoryLimits::UNLIMITED
    };
    let (home, engine, _tasks) = start_in_epoch_one(|config| config.history = short).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let affected = open_watch(&engine, watch_key("a", kept.get())).await;
    let other = open_watch(&engine, watch_key("b", 0)).await;
    let lost: Vec<_> = (0..5)
        .map(|n| home.commit(&[("a", &format!("{n}"))]))
        .collect();
    assert_eq!(events(&affected, 5).await.len(), 5);
    wait_for_revision(&engine, lost[4]).await;

    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    assert_eq!(
        canceled(&affected).await,
        Cancellation::Lost(epoch_start(2, base))
    );
    let first = home.commit(&[("b", "3")]);
    assert_eq!(events(&other, 1).await, [format!("b@{first}")]);
    wait_for_revision(&engine, first).await;
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), first);
}

#[tokio::test]
async fn failover_discovered_in_a_snapshot_cancels_affected_watches() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let affected = open_watch(&engine, watch_key("a", kept.get())).await;
    let other = open_watch(&engine, watch_key("b", 0)).await;
    let lost = home.commit(&[("a", "lost")]);
    assert_eq!(events(&affected, 1).await, [format!("a@{lost}")]);
    home.set_up(false);
    let base = home.fail_over(2, kept);
    let first = home.commit(&[("b", "3")]);
    for n in 0..5 {
        home.commit(&[("c", &format!("{n}"))]);
    }
    home.keyspace.compact(home.keyspace.revision());
    home.set_up(true);
    assert_eq!(
        canceled(&affected).await,
        Cancellation::Lost(epoch_start(2, base))
    );
    // The other watch missed revisions that are compacted by now.
    match canceled(&other).await {
        Cancellation::Compacted(at) => assert!(at > first),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn queued_lost_events_are_discarded() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let watch = open_watch(&engine, watch_key("a", 0)).await;
    let kept = home.commit(&[("a", "2")]);
    home.commit(&[("a", "lost")]);
    // The new epoch reuses this revision number.
    let lost = home.commit(&[("a", "lost too")]);
    wait_for_revision(&engine, lost).await;
    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    wait_for_topology(&engine, base).await;
    let first = home.commit(&[("a", "3")]);
    assert_eq!(first, lost);
    let seen = events(&watch, 2).await;
    assert_eq!(seen, [format!("a@{kept}"), format!("a@{first}")]);
}

#[tokio::test]
async fn watch_started_after_a_lost_revision_is_canceled() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let lost = home.commit(&[("b", "lost")]);
    wait_for_revision(&engine, lost).await;
    // One client listed at the lost revision and watches from the next; another from the last surviving one.
    let after_lost = open_watch(&engine, watch_key("a", lost.next().get())).await;
    let after_kept = open_watch(&engine, watch_key("a", kept.next().get())).await;
    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    let reason = canceled(&after_lost).await;
    assert_eq!(reason, Cancellation::Lost(epoch_start(2, base)));
    let first = home.commit(&[("a", "2")]);
    assert_eq!(events(&after_kept, 1).await, [format!("a@{first}")]);
}

#[tokio::test]
async fn watch_with_progress_at_a_lost_revision_is_canceled() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let lost = home.commit(&[("b", "lost")]);
    wait_for_revision(&engine, lost).await;
    let stream = engine.open_watch_stream(None);
    stream.create(watch_key("a", 0), Position::default()).await;
    stream.request_progress();
    let mut seen = Vec::new();
    while !seen
        .iter()
        .any(|delivery: &Delivery| matches!(delivery.kind, Progress(..)))
    {
        seen.extend(next_delivery(&stream).await);
    }
    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    let reason = canceled(&stream).await;
    assert_eq!(reason, Cancellation::Lost(epoch_start(2, base)));
}

#[tokio::test]
async fn lagging_stream_gets_exactly_the_surviving_events() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let watch = open_watch(&engine, watch_key("a", 0)).await;
    let large = "x".repeat(1 << 20);
    let kept: Vec<_> = (0..6).map(|_| home.commit(&[("a", &large)])).collect();
    let lost: Vec<_> = (0..3).map(|_| home.commit(&[("a", &large)])).collect();
    wait_for_revision(&engine, lost[2]).await;
    let base = home.fail_over(2, kept[5]);
    announce_epoch(&engine, 2, base);
    let after: Vec<_> = (0..3).map(|_| home.commit(&[("a", "small")])).collect();
    wait_for_topology(&engine, base).await;
    let expected = kept
        .iter()
        .chain(&after)
        .map(|revision| format!("a@{revision}"));
    let seen = events(&watch, 9).await;
    assert_eq!(seen, expected.collect::<Vec<_>>());
}

#[tokio::test]
async fn lost_position_fails_and_unknown_epoch_waits() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    wait_for_revision(&engine, lost).await;
    let soon = Some(Instant::now() + Duration::from_millis(20));
    std::assert_matches!(
        engine.check_position(at(2, lost), soon).await,
        Err(AdmitError::EpochUnknown { .. })
    );
    let base = home.fail_over(2, kept);
    let waiting = engine.check_position(at(2, base), None);
    let (result, ()) = tokio::join!(waiting, async { announce_epoch(&engine, 2, base) });
    assert!(result.is_ok());
    assert!(engine.check_position(at(1, kept), None).await.is_ok());
    match engine.check_position(at(1, lost), None).await {
        Err(AdmitError::Lost(reason)) => {
            assert_eq!(
                (reason.position, reason.diverged_at),
                (at(1, lost), epoch_start(2, base))
            );
            let text = reason.to_string();
            assert!(
                text.contains(&lost.to_string()) && text.contains("epoch 2"),
                "{text}"
            );
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn open_scan_forces_a_rebuild_instead_of_a_rollback() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("a", "2")]);
    let lost = home.commit(&[("a", "lost")]);
    wait_for_revision(&engine, lost).await;
    let keyspace = engine.replica().unwrap();
    let all = meridian_keyspace::RangeQuery::of(meridian_keyspace::KeySpan::ALL);
    let mut scan = keyspace.scan(all).unwrap();
    let base = home.fail_over(2, kept);
    announce_epoch(&engine, 2, base);
    let is_old = || {
        engine
            .replica()
            .is_some_and(|other| Arc::ptr_eq(&other, &keyspace))
    };
    eventually("the rollback starts", || {
        engine.mode() != Mode::Local || !is_old()
    })
    .await;
    eventually("the replica is rebuilt", || {
        assert!(
            engine.mode() != Mode::Local || !is_old(),
            "the lost revision is readable"
        );
        engine.replica().is_some() && !is_old()
    })
    .await;
    let mut values = Vec::new();
    while let meridian_keyspace::shared::Step::More =
        scan.step(&mut |record| values.push(record.fields().value.to_vec()))
    {}
    assert!(values.contains(&b"lost".to_vec()), "the scan is consistent");
    wait_for_revision(&engine, base).await;
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    assert_eq!(read(&engine, Level::Linearizable).await.unwrap(), base);
}

/// Opens a watch that starts after `floor`, which the replica has not reached.
async fn watch_after(engine: &Arc<Engine>, floor: Position) -> WatchStream {
    let stream = engine.open_watch_stream(None);
    stream.create(watch_key("a", 0), floor).await;
    stream
}

#[tokio::test]
async fn watch_waiting_for_a_lost_revision_gets_all_new_events() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let lost = at(1, rev(kept.get() + 10));
    let waits = watch_after(&engine, lost);
    let (watch, ()) = tokio::join!(waits, async {
        let base = home.fail_over(2, kept);
        announce_epoch(&engine, 2, base);
    });
    let first = home.commit(&[("a", "2")]);
    assert!(first < lost.revision);
    assert_eq!(events(&watch, 1).await, [format!("a@{first}")]);
}

#[tokio::test]
async fn watch_created_after_a_lost_revision_gets_all_new_events() {
    let (home, engine, _tasks) = start_in_epoch_one(|_| {}).await;
    let kept = home.commit(&[("b", "2")]);
    wait_for_revision(&engine, kept).await;
    let lost = at(1, rev(kept.get() + 10));
    let watch = watch_after(&engine, lost).await;
    home.fail_over(2, kept);
    let first = home.commit(&[("a", "2")]);
    assert!(first < lost.revision);
    assert_eq!(events(&watch, 1).await, [format!("a@{first}")]);
}

#[tokio::test]
async fn watch_served_by_the_home_never_gets_ahead_of_the_replica() {
    let home = ScriptedHome::new();
    home.logs_stalled.store(u64::MAX, Ordering::SeqCst);
    home.commit_record(1);
    let kept = home.commit(&[("a", "1")]);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.commit(&[("a", "lost")]);
    home.commit(&[("a", "lost too")]);
    let watch = watch_from(&engine, kept.previous().get()).await;
    assert_eq!(events(&watch, 1).await, [format!("a@{kept}")]);
    home.fail_over(2, kept);
    let first = home.commit(&[("a", "2")]);
    home.logs_stalled.store(0, Ordering::SeqCst);
    assert_eq!(events(&watch, 1).await, [format!("a@{first}")]);
}
