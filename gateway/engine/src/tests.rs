//! The engine over a scripted home: levels, faults, and what watchers are told.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use meridian_keyspace::{KeyRange, LeaseId, Revision, WindowLimits};
use meridian_revlog::{Epoch, Position};

use crate::{
    AdmitError, Admission, Engine, Level, Mode,
    scripted::{ScriptedHome, ready_engine, eventually, start_engine},
    watch::{Cancellation, Delivery, Wanted, WatchDeliveries, WatchId, WatchSpec},
};

mod moved;

fn rev(n: i64) -> Revision {
    Revision::new(n)
}

fn prefix(start: i64) -> WatchSpec {
    WatchSpec {
        id: None,
        range: KeyRange::from_wire(b"a", b"b"),
        start: rev(start),
        excluded: None,
        puts: Wanted::Yes,
        deletes: Wanted::Yes,
        progress: Wanted::No,
    }
}

fn at(epoch: u64, revision: Revision) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        revision,
    }
}

/// Collects events as `key@revision` until there are `count`.
async fn events(deliveries: &mut WatchDeliveries, count: usize) -> Vec<String> {
    let mut received = Vec::new();
    let mut out = Vec::new();
    while received.len() < count {
        out.clear();
        let next = tokio::time::timeout(Duration::from_secs(10), deliveries.next(&mut out)).await;
        assert!(
            next.is_ok(),
            "only {} of {count} events: {received:?}",
            received.len()
        );
        for delivery in &out {
            let Delivery::Events { changes, filter, .. } = delivery else {
                continue;
            };
            for change in changes {
                for event in change.events.iter().filter(|event| filter.matches(event)) {
                    let key = String::from_utf8_lossy(event.record.key()).into_owned();
                    received.push(format!("{key}@{}", change.revision));
                }
            }
        }
    }
    received
}

async fn next_delivery(deliveries: &mut WatchDeliveries) -> Vec<Delivery> {
    let mut out = Vec::new();
    let next = tokio::time::timeout(Duration::from_secs(10), deliveries.next(&mut out)).await;
    assert!(next.is_ok(), "no delivery came");
    out
}

async fn read(engine: &Arc<Engine>, level: Level) -> Result<Revision, AdmitError> {
    match engine.admit(level, Revision::ZERO, None).await? {
        Admission::Local(view) => Ok(view.header.revision),
        Admission::Forward => panic!("forwarded"),
    }
}

#[tokio::test]
async fn a_linearizable_read_sees_what_was_committed_before_it() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    for n in 0..50 {
        let written = home.commit(&[("a", &n.to_string())]);
        assert!(read(&engine, Level::Linearizable).await.unwrap() >= written);
    }
}

#[tokio::test]
async fn a_thousand_linearizable_reads_share_few_probes() {
    let home = ScriptedHome::slow(Duration::from_millis(40));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let before = home.probes.load(Ordering::SeqCst);
    let reads = (0..1000).map(|_| {
        let engine = Arc::clone(&engine);
        tokio::spawn(async move { read(&engine, Level::Linearizable).await.unwrap() })
    });
    for outcome in futures_util::future::join_all(reads).await {
        outcome.unwrap();
    }
    let probes = home.probes.load(Ordering::SeqCst) - before;
    assert!(probes <= 40, "{probes} probes");
}

#[tokio::test]
async fn unreachable_home_fails_only_reads_that_need_it() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let written = home.commit(&[("a", "1")]);
    eventually("the write has arrived", || engine.revision() == written).await;
    assert!(engine.staleness().is_some());
    home.set_up(false);
    assert_eq!(read(&engine, Level::Serializable).await.unwrap(), written);
    assert_eq!(
        read(&engine, Level::Session(written)).await.unwrap(),
        written
    );
    assert!(
        read(&engine, Level::Bounded(Duration::from_secs(60)))
            .await
            .is_ok()
    );
    assert!(matches!(
        read(&engine, Level::Linearizable).await,
        Err(AdmitError::Home(_))
    ));
    let stale = read(&engine, Level::Bounded(Duration::ZERO)).await;
    assert!(
        matches!(stale, Err(AdmitError::TooStale { .. })),
        "{stale:?}"
    );
    let soon = Some(Instant::now() + Duration::from_millis(20));
    let short = engine
        .admit(Level::Session(written.next()), Revision::ZERO, soon)
        .await;
    assert!(
        matches!(short, Err(AdmitError::NotReached { .. })),
        "{short:?}"
    );
    home.set_up(true);
    let written = home.commit(&[("a", "2")]);
    assert!(read(&engine, Level::Linearizable).await.unwrap() >= written);
}

#[tokio::test]
async fn reads_are_monotonic_on_a_connection() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.set_up(false);
    assert!(engine.admit_now(&Level::Serializable, rev(2)).is_none());
    home.set_up(true);
    let floor = home.commit(&[("a", "1")]);
    let admitted = engine
        .admit(Level::Serializable, floor, None)
        .await
        .unwrap();
    let Admission::Local(view) = admitted else {
        panic!("forwarded")
    };
    assert!(view.header.revision >= floor);
}

#[tokio::test]
async fn anonymous_reads_are_forwarded_while_auth_is_enabled() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Authorizing).await;
    assert!(
        engine
            .admit_now(&Level::Serializable, Revision::ZERO)
            .is_none()
    );
    let admitted = engine
        .admit(Level::Serializable, Revision::ZERO, None)
        .await
        .unwrap();
    assert!(matches!(admitted, Admission::Forward));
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
            .admit_now(&Level::Serializable, Revision::ZERO)
            .is_none()
    );
}

#[tokio::test]
async fn a_watch_gets_each_matching_revision_once_from_its_start_on() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    for n in 0..10 {
        home.commit(&[("a", &n.to_string()), ("z", "1")]);
        home.commit(&[("z", "2")]);
    }
    eventually("applied", || engine.revision() == home.keyspace.revision()).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(8), Position::default())
        .await
        .unwrap();
    for n in 0..10 {
        home.commit(&[("a", &n.to_string())]);
    }
    let received = events(&mut deliveries, 17).await;
    let expected: Vec<String> = (8..=31)
        .filter(|r| *r > 21 || r % 2 == 0)
        .map(|r| format!("a@{r}"))
        .collect();
    assert_eq!(received, expected);
}

#[tokio::test]
async fn watch_can_start_at_a_future_revision() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(5), Position::default())
        .await
        .unwrap();
    for n in 0..6 {
        home.commit(&[("a", &n.to_string())]);
    }
    assert_eq!(events(&mut deliveries, 3).await, ["a@5", "a@6", "a@7"]);
}

#[tokio::test]
async fn a_watch_older_than_local_history_is_handed_over_without_gap_or_duplicate() {
    let home = ScriptedHome::new();
    for n in 0..300 {
        home.commit(&[("a", &n.to_string())]);
        home.commit(&[("z", "1")]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(2), Position::default())
        .await
        .unwrap();
    for n in 0..300 {
        home.commit(&[("a", &n.to_string())]);
    }
    let received = events(&mut deliveries, 600).await;
    let expected: Vec<String> = (2..=901)
        .filter(|r| *r > 601 || r % 2 == 0)
        .map(|r| format!("a@{r}"))
        .collect();
    assert_eq!(received, expected);
}

#[tokio::test]
async fn watch_at_a_compacted_revision_is_canceled() {
    let home = ScriptedHome::new();
    for n in 0..10 {
        home.commit(&[("a", &n.to_string())]);
    }
    home.keyspace.compact(rev(6));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(3), Position::default())
        .await
        .unwrap();
    let mut all = next_delivery(&mut deliveries).await;
    while all.len() < 2 {
        all.extend(next_delivery(&mut deliveries).await);
    }
    assert!(
        matches!(all[0], Delivery::Created { id: WatchId(0), .. }),
        "{all:?}"
    );
    let Delivery::Canceled { reason, .. } = &all[1] else {
        panic!("{all:?}")
    };
    assert_eq!(*reason, Cancellation::Compacted(rev(6)));
}

#[tokio::test]
async fn a_stalled_stream_is_bounded_and_catches_up_from_history() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut slow) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    let (control, mut quick) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    let value = "v".repeat(64 << 10);
    for _ in 0..200 {
        home.commit(&[("a", &value)]);
    }
    let expected: Vec<String> = (2..=201).map(|r| format!("a@{r}")).collect();
    assert_eq!(events(&mut quick, 200).await, expected);
    assert!(slow.queued_bytes() <= 5 << 20, "{}", slow.queued_bytes());
    assert_eq!(events(&mut slow, 200).await, expected);
}

#[tokio::test]
async fn progress_comes_only_after_every_event_up_to_it() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    let mut newest = Revision::ZERO;
    for n in 0..200 {
        home.commit(&[("a", &n.to_string())]);
        control.progress();
        for delivery in next_delivery(&mut deliveries).await {
            match delivery {
                Delivery::Events { changes, .. } => {
                    for change in changes {
                        assert_eq!(change.revision.get(), newest.get().max(1) + 1);
                        newest = change.revision;
                    }
                }
                Delivery::Progress { id: None, revision } => {
                    assert!(revision <= newest.max(rev(1)), "{revision} before {newest}");
                }
                Delivery::Created { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn compaction_past_the_replica_rebuilds_it_and_cancels_watches() {
    let home = ScriptedHome::new();
    home.commit(&[("a", "1")]);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    eventually("created", || engine.watches().counts().0 == 1).await;
    home.set_up(false);
    for n in 0..20 {
        home.commit(&[("a", &n.to_string())]);
    }
    home.keyspace.compact(rev(15));
    home.set_up(true);
    eventually("rebuilt", || engine.revision() == rev(22)).await;
    let mut all = Vec::new();
    while all.len() < 2 {
        all.extend(next_delivery(&mut deliveries).await);
    }
    let Delivery::Canceled { reason, .. } = &all[1] else {
        panic!("{all:?}")
    };
    assert_eq!(*reason, Cancellation::Compacted(rev(15)));
}

#[tokio::test]
async fn history_is_bounded() {
    let home = ScriptedHome::new();
    let limits = WindowLimits {
        bytes: 1 << 20,
        revisions: 10,
    };
    let (engine, _tasks) = ready_engine(&home, |config| config.history = limits).await;
    for n in 0..100 {
        home.commit(&[("a", &n.to_string())]);
    }
    eventually("applied", || engine.revision() == rev(101)).await;
    let from = engine.status().history_from;
    assert!((80..=101).contains(&from), "{from}");
}

#[tokio::test]
async fn log_is_reopened_after_a_gap() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    eventually("created", || engine.watches().counts().0 == 1).await;
    home.commit(&[("a", "1")]);
    assert_eq!(events(&mut deliveries, 1).await, ["a@2"]);
    home.skip_once.store(2, Ordering::SeqCst);
    for n in 0..5 {
        home.commit(&[("a", &n.to_string())]);
    }
    assert_eq!(
        events(&mut deliveries, 5).await,
        ["a@3", "a@4", "a@5", "a@6", "a@7"]
    );
}

#[tokio::test]
async fn stalled_log_is_reopened() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    eventually("followed", || home.logs.load(Ordering::SeqCst) == 1).await;
    home.logs_stalled.store(1, Ordering::SeqCst);
    let written = home.commit(&[("a", "1")]);
    eventually("the write has arrived", || engine.revision() == written).await;
}

#[tokio::test]
async fn replica_is_rebuilt_when_the_cluster_id_changes() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    for n in 0..20 {
        home.commit(&[("a", &n.to_string())]);
    }
    eventually("applied", || engine.revision() == rev(21)).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    assert!(matches!(
        next_delivery(&mut deliveries).await[0],
        Delivery::Created { .. }
    ));
    home.replace();
    eventually("rebuilt", || {
        engine.mode() == Mode::Local && engine.header().cluster_id == 8
    })
    .await;
    assert_eq!(engine.revision(), rev(1));
    let gone = next_delivery(&mut deliveries).await;
    let Delivery::Canceled { reason, .. } = &gone[0] else {
        panic!("{gone:?}")
    };
    assert_eq!(*reason, Cancellation::Compacted(rev(1)));
    for n in 0..30 {
        let written = home.commit(&[("a", &n.to_string())]);
        assert!(read(&engine, Level::Linearizable).await.unwrap() >= written);
    }
    assert_eq!(*engine.home_replaced.borrow(), 1);
}

#[tokio::test]
async fn replica_serves_only_after_the_cluster_id_is_known() {
    let home = ScriptedHome::slow(Duration::from_millis(50));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    assert_eq!(engine.header().cluster_id, 7);
}

#[tokio::test]
async fn outdated_auth_status_is_ignored() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let generation = engine.auth_generation.load(Ordering::SeqCst);
    engine.note_auth_enabled();
    engine.auth_is(false, generation);
    assert_eq!(engine.mode(), Mode::Authorizing);
}

#[tokio::test]
async fn auth_status_of_a_lagging_member_is_ignored() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth_hidden.store(true, Ordering::SeqCst);
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Authorizing).await;
    let changes = engine.mode.subscribe();
    // Long enough for the engine to reconsider its mode three times.
    let probes = home.probes.load(Ordering::SeqCst);
    eventually("more probes were refused", || {
        home.probes.load(Ordering::SeqCst) >= probes + 16
    })
    .await;
    assert!(!changes.has_changed().unwrap());
}

#[tokio::test]
async fn status_reports_no_leader_before_the_first_probe() {
    let home = ScriptedHome::new();
    home.set_up(false);
    let (engine, _tasks) = start_engine(&home, |_| {});
    assert!(engine.has_leader());
    assert!(!engine.status().home_has_leader);
    home.set_up(true);
    eventually("confirmed", || engine.status().home_has_leader).await;
}

#[tokio::test]
async fn concurrent_reads_send_exactly_one_probe() {
    let home = ScriptedHome::new();
    let long = Duration::from_secs(3600);
    let (engine, _tasks) = ready_engine(&home, |config| config.probe_interval = long).await;
    let before = home.probes.load(Ordering::SeqCst);
    for _ in 0..20 {
        let (one, other) = tokio::join!(
            read(&engine, Level::Linearizable),
            read(&engine, Level::Linearizable)
        );
        assert!(one.is_ok() && other.is_ok());
    }
    assert_eq!(home.probes.load(Ordering::SeqCst) - before, 20);
}

#[tokio::test]
async fn compaction_ahead_of_the_replica_is_applied_later() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    engine.note_compaction(rev(10));
    for n in 0..12 {
        home.commit(&[("a", &n.to_string())]);
    }
    eventually("applied", || engine.revision() == rev(13)).await;
    let replica = engine.replica.load_full().unwrap();
    assert_eq!(replica.read(|k| k.compacted()), rev(10));
}

#[tokio::test]
async fn watch_without_a_start_revision_begins_after_the_floor() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.set_up(false);
    home.commit(&[("a", "1")]);
    let received = home.commit(&[("a", "2")]);
    let (control, mut deliveries) = engine.watches().open();
    control.create(prefix(0), at(0, received)).await.unwrap();
    home.set_up(true);
    home.commit(&[("a", "3")]);
    assert_eq!(events(&mut deliveries, 1).await, ["a@4"]);
}

#[tokio::test]
async fn remote_watch_is_retried_with_backoff() {
    let home = ScriptedHome::new();
    for n in 0..5 {
        home.commit(&[("a", &n.to_string())]);
    }
    home.remote_watches_end.store(true, Ordering::SeqCst);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(2), Position::default())
        .await
        .unwrap();
    let started = Instant::now();
    let reading = tokio::spawn(async move { events(&mut deliveries, 5).await });
    eventually("taken up", || home.remote_watches.load(Ordering::SeqCst) >= 3).await;
    // Half of 50 ms and half of 100 ms are the shortest pauses.
    assert!(started.elapsed() >= Duration::from_millis(75));
    home.remote_watches_end.store(false, Ordering::SeqCst);
    assert_eq!(reading.await.unwrap()[4], "a@6");
}

#[tokio::test]
async fn canceled_remote_watch_sends_nothing_to_a_reused_id() {
    let home = ScriptedHome::new();
    // More than the queue holds, so the read is still in progress when it is canceled.
    for _ in 0..300 {
        home.commit(&[("a", &"v".repeat(32 << 10))]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    let id = Some(WatchId(5));
    let old = WatchSpec { id, ..prefix(2) };
    control.create(old, Position::default()).await.unwrap();
    // The created answer, and the hand-over to the home.
    next_delivery(&mut deliveries).await;
    let opened = || home.remote_watches.load(Ordering::SeqCst) == 1;
    eventually("served by the home", opened).await;
    control.cancel(WatchId(5)).await.unwrap();
    let new = WatchSpec { id, ..prefix(0) };
    control.create(new, Position::default()).await.unwrap();
    // Events that were queued before the cancellation precede the new watcher's confirmation.
    let mut received = Vec::new();
    while !received
        .iter()
        .any(|delivery| matches!(delivery, Delivery::Created { .. }))
    {
        deliveries.next(&mut received).await;
    }
    assert!(matches!(
        received[..],
        [.., Delivery::Canceled { .. }, Delivery::Created { .. }]
    ));
    home.commit(&[("a", "new")]);
    assert_eq!(events(&mut deliveries, 1).await, ["a@302"]);
}

#[tokio::test]
async fn remote_watch_yields_while_its_queue_is_full() {
    let home = ScriptedHome::new();
    for size in [3 << 19, 3 << 20, 3 << 20, 3 << 20] {
        home.commit(&[("a", &"v".repeat(size))]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(2), Position::default())
        .await
        .unwrap();
    next_delivery(&mut deliveries).await;
    eventually("queued", || deliveries.queued_bytes() >= 3 << 19).await;
    assert_eq!(
        events(&mut deliveries, 4).await,
        ["a@2", "a@3", "a@4", "a@5"]
    );
}

#[tokio::test]
async fn stalled_remote_watches_release_their_permits() {
    let home = ScriptedHome::new();
    for _ in 0..3 {
        home.commit(&[("a", &"v".repeat(3 << 20))]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let mut stalled = Vec::new();
    for _ in 0..64 {
        let (control, mut deliveries) = engine.watches().open();
        control
            .create(prefix(2), Position::default())
            .await
            .unwrap();
        // The created answer, and the hand-over to the home.
        next_delivery(&mut deliveries).await;
        stalled.push((control, deliveries));
    }
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(2), Position::default())
        .await
        .unwrap();
    let expected = ["a@2", "a@3", "a@4"];
    assert_eq!(events(&mut deliveries, 3).await, expected);
    for (_, mut deliveries) in stalled {
        assert_eq!(events(&mut deliveries, 3).await, expected);
    }
}

#[tokio::test]
async fn progress_is_sent_when_a_remote_watch_catches_up() {
    let home = ScriptedHome::new();
    for n in 0..5 {
        home.commit(&[("z", &n.to_string())]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(2), Position::default())
        .await
        .unwrap();
    control.progress();
    next_delivery(&mut deliveries).await;
    let progress = next_delivery(&mut deliveries).await;
    assert!(
        matches!(progress[0], Delivery::Progress { id: None, revision } if revision == rev(6)),
        "{progress:?}"
    );
}

#[tokio::test]
async fn progress_follows_queued_events() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let (control, mut deliveries) = engine.watches().open();
    control
        .create(prefix(0), Position::default())
        .await
        .unwrap();
    next_delivery(&mut deliveries).await;
    let written = home.commit(&[("a", "1")]);
    eventually("applied", || engine.revision() == written).await;
    control.progress();
    let received = next_delivery(&mut deliveries).await;
    assert!(
        matches!(
            received[..],
            [
                Delivery::Events { .. },
                Delivery::Progress { id: None, revision }
            ] if revision == written
        ),
        "{received:?}"
    );
}

#[tokio::test]
async fn abandoned_renewal_is_not_sent() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let lease = LeaseId::new(5);
    let mut abandoned = Box::pin(engine.keepalives().renew(lease));
    assert!(futures_util::poll!(&mut abandoned).is_pending());
    drop(abandoned);
    assert_eq!(engine.keepalives().renew(lease).await.unwrap().ttl, 5);
    assert_eq!(home.renewals.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn renewals_share_a_few_streams() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let renewals = (1..=500).map(|lease| {
        let engine = Arc::clone(&engine);
        async move {
            (
                lease,
                engine
                    .keepalives()
                    .renew(LeaseId::new(lease))
                    .await
                    .unwrap()
                    .ttl,
            )
        }
    });
    for (lease, ttl) in futures_util::future::join_all(renewals).await {
        assert_eq!(ttl, lease);
    }
    assert!(home.streams.load(Ordering::SeqCst) <= 4);
}

#[tokio::test]
async fn renewal_fails_while_the_home_is_down() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let lease = LeaseId::new(5);
    assert_eq!(engine.keepalives().renew(lease).await.unwrap().ttl, 5);
    home.set_up(false);
    assert!(engine.keepalives().renew(lease).await.is_err());
    home.set_up(true);
    assert_eq!(engine.keepalives().renew(lease).await.unwrap().ttl, 5);
}

#[tokio::test]
async fn writes_wait_for_the_replica_again_once_it_has_the_overdue_write() {
    use futures_util::FutureExt;
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let overdue = engine.revision().next();
    let waits = |revision| engine.acknowledge(revision, None).now_or_never().is_none();
    engine.acknowledge(overdue, Some(Instant::now())).await;
    assert!(!waits(overdue.next()));
    home.commit(&[("a", "1")]);
    eventually("the write has arrived", || engine.revision() == overdue).await;
    assert!(waits(overdue.next().next()));
}

#[tokio::test]
async fn a_watch_whose_history_cannot_fit_the_limits_is_cancelled() {
    use meridian_runtime::limits::{ClientLimits, Limit, Limiter, Resource};
    let home = ScriptedHome::new();
    let start = home.commit(&[("a", &"x".repeat(1 << 20))]);
    home.commit(&[("a", "small")]);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let limit = Limit {
        per_client: 5 << 20,
        total: 5 << 20,
    };
    let limiter = Limiter::new(ClientLimits::default().with(Resource::ResponseBytes, limit));
    let (control, mut deliveries) = engine.watches().open();
    control.charge_to(&limiter.account(std::net::Ipv4Addr::LOCALHOST.into()));
    control
        .create(prefix(start.get()), at(0, Revision::ZERO))
        .await
        .unwrap();
    loop {
        if let Some(Delivery::Canceled { reason, .. }) = next_delivery(&mut deliveries).await.pop()
        {
            assert!(matches!(reason, Cancellation::Failed(text) if text.contains("response_bytes")));
            return;
        }
    }
}
