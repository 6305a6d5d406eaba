//! Tests of read levels, acknowledged writes, lease renewals and derived state.

use std::sync::atomic::{AtomicI64, AtomicU64};

use meridian_keyspace::{Change, SharedKeyspace};

use super::{scripted::start_with_derived, *};
use crate::{DerivedState, EngineConfig};

#[tokio::test]
async fn thousand_linearizable_reads_share_few_probes() {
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

#[tokio::test(start_paused = true)]
async fn probes_are_frequent_only_after_a_read_with_bounded_staleness() {
    let home = ScriptedHome::new();
    let idle = |config: &mut EngineConfig| config.probe_interval = Duration::from_millis(250);
    let (engine, _tasks) = ready_engine(&home, idle).await;
    let probes_per_second = async |seconds| {
        let before = home.probes.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        ((home.probes.load(Ordering::SeqCst) - before) as f64 / seconds as f64).round()
    };
    assert_eq!(probes_per_second(60).await, 4.0);
    read(&engine, Level::Bounded(Duration::from_secs(1)))
        .await
        .unwrap();
    assert_eq!(probes_per_second(60).await, 10.0);
    assert_eq!(probes_per_second(60).await, 4.0);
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
    std::assert_matches!(
        read(&engine, Level::Linearizable).await,
        Err(AdmitError::Home(_))
    );
    let stale = read(&engine, Level::Bounded(Duration::ZERO)).await;
    std::assert_matches!(stale, Err(AdmitError::TooStale { .. }));
    let soon = Some(Instant::now() + Duration::from_millis(20));
    let short = engine
        .admit_for(
            Reader::Anonymous,
            Level::Session(written.next()),
            Revision::ZERO,
            soon,
        )
        .await;
    std::assert_matches!(short, Err(AdmitError::NotReached { .. }));
    home.set_up(true);
    let written = home.commit(&[("a", "2")]);
    assert!(read(&engine, Level::Linearizable).await.unwrap() >= written);
}

#[tokio::test]
async fn reads_are_monotonic_on_a_connection() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.set_up(false);
    assert!(
        engine
            .admit_now_for(Reader::Anonymous, &Level::Serializable, rev(2))
            .is_none()
    );
    home.set_up(true);
    let floor = home.commit(&[("a", "1")]);
    let admitted = engine
        .admit_for(Reader::Anonymous, Level::Serializable, floor, None)
        .await
        .unwrap();
    let Admission::Local(view) = admitted else {
        panic!("forwarded")
    };
    assert!(view.header.revision >= floor);
}

#[tokio::test]
async fn history_is_bounded() {
    let home = ScriptedHome::new();
    let limits = HistoryLimits {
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
async fn stalled_log_is_reopened() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    eventually("followed", || home.logs.load(Ordering::SeqCst) == 1).await;
    home.logs_stalled.store(1, Ordering::SeqCst);
    let written = home.commit(&[("a", "1")]);
    eventually("the write has arrived", || engine.revision() == written).await;
}

#[tokio::test]
async fn replica_serves_only_after_the_cluster_id_is_known() {
    let home = ScriptedHome::slow(Duration::from_millis(50));
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    assert_eq!(engine.header().cluster_id, 7);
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
        let (first, second) = tokio::join!(
            read(&engine, Level::Linearizable),
            read(&engine, Level::Linearizable)
        );
        assert!(first.is_ok() && second.is_ok());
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
    let replica = engine.replica().unwrap();
    assert_eq!(replica.read(|k| k.compacted()), rev(10));
}

#[tokio::test]
async fn abandoned_renewal_is_not_sent() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    let lease = LeaseId::new(5);
    let mut abandoned = Box::pin(engine.keepalives().renew(lease, Default::default()));
    assert!(futures_util::poll!(&mut abandoned).is_pending());
    drop(abandoned);
    assert_eq!(
        engine
            .keepalives()
            .renew(lease, Default::default())
            .await
            .unwrap()
            .ttl,
        5
    );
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
                    .renew(LeaseId::new(lease), Default::default())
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
    assert_eq!(
        engine
            .keepalives()
            .renew(lease, Default::default())
            .await
            .unwrap()
            .ttl,
        5
    );
    home.set_up(false);
    assert!(
        engine
            .keepalives()
            .renew(lease, Default::default())
            .await
            .is_err()
    );
    home.set_up(true);
    assert_eq!(
        engine
            .keepalives()
            .renew(lease, Default::default())
            .await
            .unwrap()
            .ttl,
        5
    );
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

#[derive(Default)]
struct CountingIndex {
    at: AtomicI64,
    rebuilds: AtomicU64,
}

impl DerivedState for CountingIndex {
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>) {
        self.rebuilds.fetch_add(1, Ordering::SeqCst);
        self.at.store(keyspace.revision().get(), Ordering::SeqCst);
    }

    fn apply(&self, change: &Arc<Change>) {
        let before = self.at.swap(change.revision.get(), Ordering::SeqCst);
        assert_eq!(
            before + 1,
            change.revision.get(),
            "each revision once, in order"
        );
    }
}

#[tokio::test]
async fn derived_state_is_never_behind_an_admitted_read() {
    let home = ScriptedHome::new();
    let index = Arc::new(CountingIndex::default());
    let (engine, tasks) =
        start_with_derived(&home, EngineConfig::new("n", "r"), vec![index.clone()]);
    let admitted = async |level| match engine
        .admit_for(Reader::Anonymous, level, Revision::ZERO, None)
        .await
    {
        Ok(Admission::Local(view)) => Some(view.header.revision.get()),
        Ok(Admission::Forward) | Err(_) => None,
    };
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    for n in 0..100 {
        let written = home.commit(&[("a", &n.to_string())]).get();
        let seen = admitted(Level::Linearizable).await;
        assert!(seen.is_none_or(|seen| seen >= written));
        assert!(index.at.load(Ordering::SeqCst) >= written);
    }
    home.replace();
    eventually("it is rebuilt", || {
        index.rebuilds.load(Ordering::SeqCst) >= 2
    })
    .await;
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test]
async fn derived_state_is_rebuilt_after_a_rollback() {
    let home = ScriptedHome::new();
    home.commit_record(1);
    let index = Arc::new(CountingIndex::default());
    let config = EngineConfig {
        trust: crate::Trust::insecure(),
        ..EngineConfig::new("n", "r")
    };
    let (engine, tasks) = start_with_derived(&home, config, vec![index.clone()]);
    let at = || index.at.load(Ordering::SeqCst);
    eventually("the replica serves", || engine.mode() == Mode::Local).await;
    let rebuilds = index.rebuilds.load(Ordering::SeqCst);
    let kept = home.commit(&[("a", "kept")]);
    home.commit(&[("a", "lost")]);
    let lost = home.commit(&[("a", "lost too")]);
    eventually("the tail is derived", || at() == lost.get()).await;

    let base = home.fail_over(2, kept);
    let epoch = Epoch::new(2);
    engine.observe_epochs([EpochBase { epoch, base }]);
    eventually("the new log is derived", || at() == base.get()).await;
    let last = home.commit(&[("a", "new")]);
    eventually("the next write is derived", || at() == last.get()).await;
    assert_eq!(index.rebuilds.load(Ordering::SeqCst), rebuilds + 1);
    assert_eq!(engine.replacements(), 0);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}
