//! Tests of watches: live ones, those that read the replica's history, and those that read older history from the home.

use std::collections::{BTreeMap, BTreeSet};

use meridian_keyspace::Change;

use super::*;

#[tokio::test]
async fn watch_older_than_local_history_is_handed_over_without_gap_or_duplicate() {
    let home = ScriptedHome::new();
    for n in 0..300 {
        home.commit(&[("a", &n.to_string())]);
        home.commit(&[("z", "1")]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 2).await;
    for n in 0..300 {
        home.commit(&[("a", &n.to_string())]);
    }
    let received = events(&stream, 600).await;
    let expected: Vec<String> = (2..=901)
        .filter(|r| *r > 601 || r % 2 == 0)
        .map(|r| format!("a@{r}"))
        .collect();
    assert_eq!(received, expected);
}

#[tokio::test]
async fn stalled_stream_is_bounded_and_catches_up_from_history() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let slow = watch_from(&engine, 0).await;
    let quick = watch_from(&engine, 0).await;
    let value = "v".repeat(64 << 10);
    for _ in 0..200 {
        home.commit(&[("a", &value)]);
    }
    let expected: Vec<String> = (2..=201).map(|r| format!("a@{r}")).collect();
    assert_eq!(events(&quick, 200).await, expected);
    assert!(slow.queued_bytes() <= 5 << 20, "{}", slow.queued_bytes());
    assert_eq!(events(&slow, 200).await, expected);
}

/// Without a budget, the deletion would take 400 million visits, each with a search of the revision.
#[tokio::test]
async fn many_watchers_of_a_large_revision_delay_neither_the_replica_nor_other_watchers() {
    let home = ScriptedHome::new();
    let keys: Vec<_> = (0..20_000).map(|n| format!("a{n:05}")).collect();
    let all = |value| {
        keys.iter()
            .map(|key| (key.as_str(), value))
            .collect::<Vec<_>>()
    };
    home.commit(&all("1"));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let hostile = engine.open_watch_stream(None);
    let floor = at(0, Revision::ZERO);
    for n in 0..20_000 {
        let range = KeyRange::from_wire(b"a", format!("b{}", n / 2).as_bytes());
        hostile
            .create(
                WatchSpec {
                    range,
                    deletes: false,
                    ..prefix(0)
                },
                floor,
            )
            .await;
        next_delivery(&hostile).await;
    }
    // The dispatcher serves the early watcher within its budget, and reaches the late watcher only beyond the budget.
    let early = watch_from(&engine, 0).await;
    let late = engine.open_watch_stream(None);
    late.create(
        WatchSpec {
            range: KeyRange::single(b"a19999"),
            ..prefix(0)
        },
        floor,
    )
    .await;
    home.commit(&all(""));
    home.commit(&[("a19999", "2")]);
    assert_eq!(events(&late, 2).await, ["a19999@3", "a19999@4"]);
    assert_eq!(
        events(&early, 20_001).await[19_999..],
        ["a19999@3", "a19999@4"]
    );
    home.commit(&[("a19999", "3")]);
    assert_eq!(events(&late, 1).await, ["a19999@5"]);
    assert_eq!(events(&early, 1).await, ["a19999@5"]);
}

#[tokio::test]
async fn progress_comes_only_after_every_event_up_to_it() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 0).await;
    let mut newest = Revision::ZERO;
    for n in 0..200 {
        home.commit(&[("a", &n.to_string())]);
        stream.request_progress();
        for delivery in next_delivery(&stream).await {
            match delivery {
                Delivery {
                    kind: Events(_, _, changes),
                    ..
                } => {
                    for change in changes {
                        assert_eq!(change.revision.get(), newest.get().max(1) + 1);
                        newest = change.revision;
                    }
                }
                Delivery {
                    kind: Progress(None),
                    revision,
                } => {
                    assert!(revision <= newest.max(rev(1)), "{revision} before {newest}");
                }
                Delivery {
                    kind: Created(..), ..
                } => {}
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
    let stream = watch_from(&engine, 0).await;
    eventually("created", || engine.status().watchers == 1).await;
    home.set_up(false);
    for n in 0..20 {
        home.commit(&[("a", &n.to_string())]);
    }
    home.keyspace.compact(rev(15));
    home.set_up(true);
    eventually("rebuilt", || engine.revision() == rev(22)).await;
    let mut all = Vec::new();
    while all.len() < 2 {
        all.extend(next_delivery(&stream).await);
    }
    let Canceled(_, reason) = &all[1].kind else {
        panic!("{all:?}")
    };
    assert_eq!(*reason, Cancellation::Compacted(rev(15)));
}

#[tokio::test]
async fn log_is_reopened_after_a_gap() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 0).await;
    eventually("created", || engine.status().watchers == 1).await;
    home.commit(&[("a", "1")]);
    assert_eq!(events(&stream, 1).await, ["a@2"]);
    home.skip_once.store(2, Ordering::SeqCst);
    for n in 0..5 {
        home.commit(&[("a", &n.to_string())]);
    }
    assert_eq!(
        events(&stream, 5).await,
        ["a@3", "a@4", "a@5", "a@6", "a@7"]
    );
}

#[tokio::test]
async fn replica_is_rebuilt_when_the_cluster_id_changes() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    for n in 0..20 {
        home.commit(&[("a", &n.to_string())]);
    }
    eventually("applied", || engine.revision() == rev(21)).await;
    let stream = watch_from(&engine, 0).await;
    std::assert_matches!(next_delivery(&stream).await[0].kind, Created(..));
    home.replace();
    eventually("rebuilt", || {
        engine.mode() == Mode::Local && engine.header().cluster_id == 8
    })
    .await;
    assert_eq!(engine.revision(), rev(1));
    let gone = next_delivery(&stream).await;
    let Canceled(_, reason) = &gone[0].kind else {
        panic!("{gone:?}")
    };
    assert_eq!(*reason, Cancellation::Compacted(rev(1)));
    for n in 0..30 {
        let written = home.commit(&[("a", &n.to_string())]);
        assert!(read(&engine, Level::Linearizable).await.unwrap() >= written);
    }
    assert_eq!(engine.replacements(), 1);
}

#[tokio::test]
async fn watch_without_a_start_revision_begins_after_the_floor() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.set_up(false);
    home.commit(&[("a", "1")]);
    let received = home.commit(&[("a", "2")]);
    let stream = engine.open_watch_stream(None);
    stream.create(prefix(0), at(0, received)).await;
    home.set_up(true);
    home.commit(&[("a", "3")]);
    assert_eq!(events(&stream, 1).await, ["a@4"]);
}

#[tokio::test]
async fn remote_watch_is_retried_with_backoff() {
    let home = ScriptedHome::new();
    for n in 0..5 {
        home.commit(&[("a", &n.to_string())]);
    }
    home.remote_watches_end.store(true, Ordering::SeqCst);
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 2).await;
    let started = Instant::now();
    let reading = tokio::spawn(async move { events(&stream, 5).await });
    eventually("retried", || {
        home.remote_watches.load(Ordering::SeqCst) >= 3
    })
    .await;
    // With jitter, the first two pauses are at least 25 ms and 50 ms.
    assert!(started.elapsed() >= Duration::from_millis(75));
    home.remote_watches_end.store(false, Ordering::SeqCst);
    assert_eq!(reading.await.unwrap()[4], "a@6");
}

#[tokio::test]
async fn canceled_remote_watch_sends_nothing_to_a_reused_id() {
    let home = ScriptedHome::new();
    // These revisions exceed the queue's size, so the read is still in progress when it is canceled.
    for _ in 0..300 {
        home.commit(&[("a", &"v".repeat(32 << 10))]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = engine.open_watch_stream(None);
    let id = Some(WatchId(5));
    let old = WatchSpec { id, ..prefix(2) };
    stream.create(old, Position::default()).await;
    // Reading the `Created` delivery also starts the remote watch.
    next_delivery(&stream).await;
    let opened = || home.remote_watches.load(Ordering::SeqCst) == 1;
    eventually("served by the home", opened).await;
    stream.cancel(WatchId(5)).await;
    let new = WatchSpec { id, ..prefix(0) };
    stream.create(new, Position::default()).await;
    // Events that were queued before the cancellation precede the new watcher's confirmation.
    let mut received = Vec::new();
    while !received
        .iter()
        .any(|delivery: &Delivery| matches!(delivery.kind, Created(..)))
    {
        stream.next(&mut received).await;
    }
    std::assert_matches!(
        received[..],
        [
            ..,
            Delivery {
                kind: Canceled(..),
                ..
            },
            Delivery {
                kind: Created(..),
                ..
            }
        ]
    );
    home.commit(&[("a", "new")]);
    assert_eq!(events(&stream, 1).await, ["a@302"]);
}

#[tokio::test]
async fn remote_watch_yields_while_its_queue_is_full() {
    let home = ScriptedHome::new();
    for size in [3 << 19, 3 << 20, 3 << 20, 3 << 20] {
        home.commit(&[("a", &"v".repeat(size))]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 2).await;
    next_delivery(&stream).await;
    eventually("queued", || stream.queued_bytes() >= 3 << 19).await;
    assert_eq!(events(&stream, 4).await, ["a@2", "a@3", "a@4", "a@5"]);
}

#[tokio::test]
async fn stalled_remote_watches_release_their_permits() {
    let home = ScriptedHome::new();
    for _ in 0..3 {
        home.commit(&[("a", &"v".repeat(3 << 20))]);
    }
    // Without room to share the history, each watch reads it by itself.
    let (engine, _tasks) = ready_engine(&home, |config| config.history.bytes = 1000).await;
    let mut stalled = Vec::new();
    for _ in 0..64 {
        let stream = watch_from(&engine, 2).await;
        // Reading the `Created` delivery also starts the remote watch.
        next_delivery(&stream).await;
        stalled.push(stream);
    }
    let stream = watch_from(&engine, 2).await;
    let expected = ["a@2", "a@3", "a@4"];
    assert_eq!(events(&stream, 3).await, expected);
    for stream in stalled {
        assert_eq!(events(&stream, 3).await, expected);
    }
}

#[tokio::test]
async fn progress_is_sent_when_a_remote_watch_catches_up() {
    let home = ScriptedHome::new();
    for n in 0..5 {
        home.commit(&[("z", &n.to_string())]);
    }
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 2).await;
    stream.request_progress();
    next_delivery(&stream).await;
    let progress = next_delivery(&stream).await;
    assert!(
        matches!(progress[0], Delivery { kind: Progress(None), revision } if revision == rev(6)),
        "{progress:?}"
    );
}

#[tokio::test]
async fn progress_follows_queued_events() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = watch_from(&engine, 0).await;
    next_delivery(&stream).await;
    let written = home.commit(&[("a", "1")]);
    eventually("applied", || engine.revision() == written).await;
    stream.request_progress();
    let received = next_delivery(&stream).await;
    assert!(
        matches!(
            received[..],
            [
                Delivery { kind: Events(..), .. },
                Delivery { kind: Progress(None), revision }
            ] if revision == written
        ),
        "{received:?}"
    );
}

#[tokio::test]
async fn watch_whose_history_exceeds_the_limits_is_canceled() {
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
    let stream =
        engine.open_watch_stream(Some(&limiter.account(std::net::Ipv4Addr::LOCALHOST.into())));
    stream
        .create(prefix(start.get()), at(0, Revision::ZERO))
        .await;
    loop {
        if let Some(Delivery {
            kind: Canceled(_, reason),
            ..
        }) = next_delivery(&stream).await.pop()
        {
            std::assert_matches!(reason, Cancellation::Failed(text) if text.contains("response_bytes"));
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_watchers_of_a_stream_get_progress_together_every_five_seconds() {
    const WATCHERS: usize = 20;
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = engine.open_watch_stream(None);
    let started = Instant::now();
    for _ in 0..WATCHERS {
        let spec = WatchSpec {
            progress: true,
            ..prefix(0)
        };
        stream.create(spec, Position::default()).await;
        next_delivery(&stream).await;
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    for seconds in [5, 10] {
        let received = next_delivery(&stream).await;
        assert!(
            received
                .iter()
                .all(|delivery| matches!(delivery.kind, Progress(Some(_))))
        );
        assert_eq!(
            (received.len(), started.elapsed().as_secs()),
            (WATCHERS, seconds)
        );
    }
}

/// Writes `keys` keys twice, beside another key with the value `bulk`. Returns a watch of each that starts after its first write.
fn write_keys_twice(home: &ScriptedHome, keys: usize, bulk: &str) -> Vec<WatchSpec> {
    let key = |n: usize| format!("key/{n:05}");
    let watch = |n| WatchSpec {
        range: KeyRange::single(key(n).as_bytes()),
        ..prefix(home.commit(&[(&key(n), "1"), ("bulk", bulk)]).get() + 1)
    };
    let watches: Vec<_> = (0..keys).map(watch).collect();
    // Most keys are quiet. The others are changed or deleted.
    for n in (0..keys).step_by(10) {
        home.commit(&[
            (&key(n), if n % 20 == 0 { "2" } else { "" }),
            ("bulk", bulk),
        ]);
    }
    watches
}

/// Checks that the watchers get exactly the home's events, in order, and then those of a new revision.
async fn assert_resumed(home: &ScriptedHome, engine: &Engine, watches: &[WatchSpec]) {
    let streams = watches.chunks(100).map(|watches| async move {
        let stream = engine.open_watch_stream(None);
        for watch in watches {
            stream.create(watch.clone(), Position::default()).await;
        }
        (stream, watches)
    });
    let streams = futures_util::future::join_all(streams).await;
    let keys = watches.iter().map(|watch| watch.range.span().start);
    let keys: BTreeSet<_> = keys.map(|key| str::from_utf8(key).unwrap()).collect();
    home.commit(&keys.into_iter().map(|key| (key, "new")).collect::<Vec<_>>());
    let checks = streams.iter().map(|(stream, watches)| async move {
        let mut expected = BTreeMap::<i64, Vec<Revision>>::new();
        for (id, watch) in (0..).zip(*watches) {
            let changes = home
                .keyspace
                .read(|keyspace| keyspace.changes(watch.start).cloned().collect::<Vec<_>>());
            let matches =
                |change: &&Arc<Change>| change.events.iter().any(|event| watch.matches(event));
            let revisions = changes.iter().filter(matches).map(|change| change.revision);
            expected.insert(id, revisions.collect());
        }
        let count = |all: &BTreeMap<_, Vec<_>>| all.values().map(Vec::len).sum::<usize>();
        let mut received = BTreeMap::<i64, Vec<Revision>>::new();
        while count(&received) < count(&expected) {
            for delivery in next_delivery(stream).await {
                if let Events(id, _, changes) = delivery.kind {
                    let revisions = changes.iter().map(|change| change.revision);
                    received.entry(id.0).or_default().extend(revisions);
                }
            }
        }
        assert_eq!(received, expected);
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test(start_paused = true)]
async fn watches_that_resume_after_a_restart_share_the_reads_of_history() {
    let home = ScriptedHome::new();
    let mut watches = write_keys_twice(&home, 500, "old");
    watches.push(WatchSpec {
        range: KeyRange::prefix(b"key/"),
        ..prefix(1)
    });
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    assert_resumed(&home, &engine, &watches).await;
    // The 550 revisions make three segments, and the oldest watchers may come after the first of those.
    let reads = home.remote_watches.load(Ordering::SeqCst);
    assert!((3..=4).contains(&reads), "{reads}");

    // Clients that come later need no read at all.
    assert_resumed(&home, &engine, &watches[..3]).await;
    assert_eq!(home.remote_watches.load(Ordering::SeqCst), reads);
    assert_eq!(engine.oldest_revision(), Some(rev(2)));
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(engine.oldest_revision(), Some(rev(551)));
}

#[tokio::test(start_paused = true)]
async fn watches_resume_whatever_part_of_the_history_fits_into_memory() {
    // Almost nothing fits; the index of one segment; the whole index and a few values.
    for (history_bytes, reads_max) in [(1000, 1010), (100_000, 420), (400_000, 60)] {
        let home = ScriptedHome::new();
        let watches = write_keys_twice(&home, 500, &"v".repeat(10_000));
        let (engine, _tasks) =
            ready_engine(&home, |config| config.history.bytes = history_bytes).await;
        assert_resumed(&home, &engine, &watches).await;
        let reads = home.remote_watches.load(Ordering::SeqCst);
        assert!(reads <= reads_max, "{history_bytes}: {reads}");
    }
}

#[tokio::test(start_paused = true)]
async fn watches_that_resume_before_a_compaction_are_canceled_together() {
    let home = ScriptedHome::new();
    let watches = write_keys_twice(&home, 100, "old");
    home.keyspace.compact(rev(53));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let stream = engine.open_watch_stream(None);
    for watch in &watches {
        stream.create(watch.clone(), Position::default()).await;
    }
    stream.request_progress();
    let mut canceled = BTreeSet::new();
    'receiving: loop {
        for delivery in next_delivery(&stream).await {
            match delivery.kind {
                Canceled(id, reason) => {
                    assert_eq!(reason, Cancellation::Compacted(rev(53)));
                    canceled.insert(id.0);
                }
                Progress(None) => break 'receiving,
                _ => {}
            }
        }
    }
    assert_eq!(canceled, (0..50).collect::<BTreeSet<_>>());
    assert_eq!(home.remote_watches.load(Ordering::SeqCst), 2);
}
