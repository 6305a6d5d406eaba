//! Tests how a hub or delegate serves log subscriptions and snapshots over a real link, and when it rejects them.

use std::sync::atomic::Ordering;

use meridian_keyspace::{HistoryLimits, SharedKeyspace};
use meridian_link::{
    RecvStream, SendStream, StreamKind,
    testing::{LinkPair, TIMEOUT, noise},
};
use meridian_revlog::{BatchReader, ChunkDecoder, ChunkReader, Decoder, Epoch, Position};

use super::{
    history::{History, ROUNDS_MAX},
    log::serve_log,
    saved_log::SavedLog,
    snapshot::serve_snapshot,
    *,
};
use crate::{
    relay::ClusterId,
    testing::log::{
        FakeCluster, Fault, FixedReplica, at, batches, commit, commit_of, encoder, replica, rev,
    },
    wire::{
        LogReply, RejectReason, Rejection, ResumePoint, SnapshotHead, SnapshotReply,
        SnapshotRequest, SubscribeRequest,
    },
};

const LARGE: usize = 64 << 20;

struct Fixture {
    pair: LinkPair,
    relay: Arc<Relay>,
    term: watch::Sender<Option<Term>>,
    source: Arc<FixedReplica>,
    server: Arc<LogServer>,
}

impl Fixture {
    async fn new(home: Option<Arc<FakeCluster>>) -> Self {
        Self::with_window(home, LARGE).await
    }

    async fn with_window(home: Option<Arc<FakeCluster>>, window_bytes: usize) -> Self {
        let pair = LinkPair::new().await;
        let (term, access) = watch::channel(Some(Term::new(u64::MAX)));
        let server = Arc::new(LogServer::new(
            window_bytes,
            LogAccess::Delegate(access),
            home.map(|home| home as Arc<dyn Log>),
        ));
        let relay = server.relay.clone();
        let source = Arc::<FixedReplica>::default();
        server.replica.set(source.clone());
        let link = pair.accepted.clone();
        let tasks = pair.hub.tasks.clone();
        let serving = Arc::clone(&server);
        pair.hub.tasks.spawn("serve", async move {
            while let Some((kind, send, recv)) = link.accept().await {
                let server = Arc::clone(&serving);
                tasks.spawn("stream", async move {
                    match kind {
                        StreamKind::Log => {
                            let peer = meridian_link::NodeIdentity {
                                name: Default::default(),
                                is_hub: false,
                                scope: Default::default(),
                            };
                            drop(serve_log(&server, send, recv, "lan", &peer, &|_| None).await)
                        }
                        StreamKind::Snapshot => {
                            drop(serve_snapshot(&server, send, recv, &Default::default()).await)
                        }
                        unexpected => panic!("{unexpected:?}"),
                    }
                });
            }
        });
        Self {
            pair,
            relay,
            term,
            source,
            server,
        }
    }

    /// Resets the relay to these revisions, each in its own group.
    fn fill(&self, cluster_id: u64, revisions: std::ops::RangeInclusive<i64>) {
        self.relay
            .reset_to(ClusterId(cluster_id), at(revisions.start() - 1));
        for batch in batches(&mut encoder(cluster_id << 8, 1), revisions) {
            self.relay.push(batch, None).unwrap();
        }
    }

    fn push(&self, group: u64, revision: i64) {
        let mut batches = batches(&mut encoder(group << 8, 1), revision..=revision);
        self.relay.push(batches.remove(0), None).unwrap();
    }

    fn set_replica(&self, replica: &Arc<SharedKeyspace>) {
        *self.source.0.lock() = Some(Arc::clone(replica));
    }

    async fn subscribe(
        &self,
        from: i64,
        cluster_id: u64,
        term: u64,
    ) -> Result<Subscriber, Rejection> {
        let subscribe = SubscribeRequest {
            cluster_id,
            from,
            term,
            ..SubscribeRequest::default()
        };
        self.send_subscribe(subscribe).await
    }

    async fn subscribe_in(&self, epoch: u64, from: i64) -> Result<Subscriber, Rejection> {
        let subscribe = SubscribeRequest {
            epoch,
            from,
            ..SubscribeRequest::default()
        };
        self.send_subscribe(subscribe).await
    }

    async fn send_subscribe(&self, subscribe: SubscribeRequest) -> Result<Subscriber, Rejection> {
        let from = subscribe.from;
        let link = &self.pair.link;
        let (mut send, mut recv) = link.open(StreamKind::Log).await.unwrap();
        send.message(&subscribe).await.unwrap();
        let reply: LogReply = recv.message_within(TIMEOUT).await.unwrap();
        reply.into_result()?;
        Ok(Subscriber {
            recv,
            _send: send,
            frames: BatchReader::default(),
            decoder: Decoder::new(),
            next: from,
        })
    }

    async fn refused(&self, from: i64, cluster_id: u64, term: u64) -> RejectReason {
        let subscriber = self.subscribe(from, cluster_id, term).await;
        subscriber
            .err()
            .expect("the subscription is rejected")
            .reason()
    }

    async fn request_snapshot(
        &self,
        resume: Option<i64>,
    ) -> (Result<SnapshotHead, Rejection>, SendStream, RecvStream) {
        let (mut send, mut recv) = self.pair.link.open(StreamKind::Snapshot).await.unwrap();
        let resume = resume.map(|revision| ResumePoint {
            revision,
            ..ResumePoint::default()
        });
        let request = SnapshotRequest {
            resume,
            ..SnapshotRequest::default()
        };
        send.message(&request).await.unwrap();
        let reply: SnapshotReply = recv.message_within(TIMEOUT).await.unwrap();
        (reply.into_result(), send, recv)
    }
}

struct Subscriber {
    recv: RecvStream,
    _send: SendStream,
    frames: BatchReader,
    decoder: Decoder,
    next: i64,
}

impl Subscriber {
    async fn reads_to(&mut self, revision: i64) {
        let subscriber = async {
            while self.next <= revision {
                let ended = self.step().await;
                assert!(ended.is_none(), "{ended:?} at {}", self.next);
            }
        };
        let subscriber = timeout(TIMEOUT, subscriber).await;
        assert!(subscriber.is_ok(), "stalled at {}", self.next);
        assert_eq!(self.next, revision + 1);
    }

    /// Asserts that the stream ends without further revisions.
    async fn ends(&mut self) -> String {
        let next = self.next;
        let ending = async {
            loop {
                if let Some(ended) = self.step().await {
                    return ended;
                }
            }
        };
        let ended = timeout(TIMEOUT, ending).await.expect("the stream ends");
        assert_eq!(self.next, next, "unexpected revisions");
        ended
    }

    async fn step(&mut self) -> Option<String> {
        match self.recv.chunk().await {
            Ok(Some(chunk)) => self.frames.push(chunk),
            Ok(None) => return Some("ended".to_owned()),
            Err(error) => return Some(error.to_string()),
        }
        while let Some(batch) = self.frames.next().unwrap() {
            for commit in self.decoder.decode(&batch).unwrap() {
                if commit.revision.get() >= self.next {
                    assert_eq!(commit.revision.get(), self.next);
                    self.next += 1;
                }
            }
        }
        None
    }
}

#[tokio::test]
async fn subscription_starts_at_any_revision() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=40);
    let mut all = fixture.subscribe(11, 1, 0).await.unwrap();
    let mut late = fixture.subscribe(33, 0, 0).await.unwrap();
    let mut next = fixture.subscribe(41, 1, 0).await.unwrap();
    for subscriber in [&mut all, &mut late] {
        subscriber.reads_to(40).await;
    }
    fixture.push(9, 41);
    for subscriber in [&mut all, &mut late, &mut next] {
        subscriber.reads_to(41).await;
    }
    assert_eq!(fixture.server.subscribers.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn subscription_ends_when_the_cluster_changes() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=12);
    let mut subscriber = fixture.subscribe(11, 1, 0).await.unwrap();
    subscriber.reads_to(12).await;
    // Another cluster, at the same revision.
    fixture.relay.reset_to(ClusterId(2), at(12));
    fixture.push(2, 13);
    subscriber.ends().await;
    assert_eq!(fixture.refused(13, 1, 0).await, RejectReason::OtherCluster);
    let mut second = fixture.subscribe(13, 2, 0).await.unwrap();
    second.reads_to(13).await;
}

#[tokio::test]
async fn history_is_read_from_the_home_until_the_window_is_reached() {
    let home = FakeCluster::new(7, 10);
    home.write(30);
    let fixture = Fixture::new(Some(Arc::clone(&home))).await;
    fixture.fill(7, 31..=40);
    let mut subscriber = fixture.subscribe(15, 7, 0).await.unwrap();
    subscriber.reads_to(40).await;
    fixture.push(9, 41);
    subscriber.reads_to(41).await;
    home.compact(25);
    let refused = fixture.subscribe(15, 7, 0).await.err().unwrap();
    assert_eq!(
        (refused.reason(), refused.compacted),
        (RejectReason::Compacted, 30)
    );
}

#[tokio::test]
async fn saved_log_serves_what_the_window_and_the_home_have_lost() {
    let home = FakeCluster::new(7, 10);
    home.compact(999);
    let fixture = Fixture::with_window(Some(home), 16 << 10).await;
    fixture.fill(7, 11..=20);
    let relay = fixture.relay.clone();
    let (log, cursor) = SavedLog::new(tempfile::tempfile().unwrap(), 1 << 20, &relay).unwrap();
    let log = Arc::new(log);
    *fixture.server.saved_log.lock() = Arc::downgrade(&log);
    let writing = async {
        let mut encoder = encoder(9 << 8, 1 << 10);
        for last in (40..=300).step_by(20) {
            for batch in batches(&mut encoder, last - 19..=last) {
                relay.push(batch, None).unwrap();
            }
            while log.open(rev(last), &relay).is_none() {
                tokio::task::yield_now().await;
            }
        }
        assert!(relay.seek(rev(100), None).is_err());
        for from in [11, 15, 33, 100] {
            let mut subscriber = fixture.subscribe(from, 7, 0).await.unwrap();
            subscriber.reads_to(300).await;
        }
        assert_eq!(fixture.refused(10, 7, 0).await, RejectReason::Compacted);
    };
    tokio::select! {
        ended = log.record(&relay, cursor) => panic!("{ended:?}"),
        written = timeout(TIMEOUT, writing) => written.unwrap(),
    }
    // After a reset, the same revision numbers can belong to other commits.
    fixture.fill(7, 301..=310);
    assert_eq!(fixture.refused(15, 7, 0).await, RejectReason::Compacted);
}

#[tokio::test]
async fn saved_log_ends_at_its_size_limit() {
    let fixture = Fixture::new(None).await;
    fixture.fill(7, 11..=40);
    let file = tempfile::tempfile().unwrap();
    let (log, cursor) = SavedLog::new(file, 100, &fixture.relay).unwrap();
    let log = Arc::new(log);
    let error = log.record(&fixture.relay, cursor).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    assert!(!log.is_recording());
}

#[tokio::test]
async fn history_is_read_from_the_replica_first() {
    let home = FakeCluster::new(7, 10);
    home.compact(99);
    let fixture = Fixture::new(Some(Arc::clone(&home))).await;
    fixture.set_replica(&replica(HistoryLimits::UNLIMITED, 11..=35));
    fixture.fill(7, 31..=40);
    let mut subscriber = fixture.subscribe(15, 7, 0).await.unwrap();
    subscriber.reads_to(40).await;
    assert_eq!(fixture.refused(5, 7, 0).await, RejectReason::Compacted);
}

#[tokio::test]
async fn delegate_without_history_does_not_report_compaction() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 101..=110);
    assert_eq!(fixture.refused(50, 1, 0).await, RejectReason::Behind);
}

#[tokio::test]
async fn subscriber_is_accepted_while_the_history_is_slow() {
    let home = FakeCluster::new(7, 10);
    home.write(30);
    home.faults([Fault::Hangs]);
    let fixture = Fixture::new(Some(home)).await;
    fixture.fill(7, 31..=40);
    let mut subscriber = fixture.subscribe(15, 7, 0).await.unwrap();
    subscriber.reads_to(40).await;
}

#[tokio::test]
async fn compaction_that_is_found_late_rejects_the_next_attempt() {
    let home = FakeCluster::new(7, 10);
    home.write(30);
    home.compact(20);
    home.faults([Fault::Hangs]);
    let fixture = Fixture::new(Some(home.clone())).await;
    fixture.fill(7, 31..=40);
    fixture.subscribe(15, 7, 0).await.unwrap().ends().await;
    home.faults([Fault::Hangs]);
    assert_eq!(fixture.refused(15, 7, 0).await, RejectReason::Compacted);
}

#[tokio::test]
async fn oversized_revision_is_reported_as_compacted() {
    let home = FakeCluster::new(7, 10);
    home.write(2);
    let gigantic = noise(1, crate::relay::READABLE_BYTES_MAX as usize);
    home.append(|revision| commit_of(revision, &gigantic));
    home.write(2);
    let fixture = Fixture::new(Some(home)).await;
    fixture.fill(7, 15..=15);
    let mut subscriber = fixture.subscribe(11, 7, 0).await.unwrap();
    subscriber.reads_to(12).await;
    subscriber.ends().await;
    let refused = fixture.subscribe(13, 7, 0).await.err().unwrap();
    assert_eq!(
        (refused.reason(), refused.compacted),
        (RejectReason::Compacted, 14)
    );
}

#[tokio::test]
async fn rejections_state_the_reason() {
    let fixture = Fixture::new(None).await;
    assert_eq!(fixture.refused(11, 1, 0).await, RejectReason::Behind);
    fixture.fill(1, 11..=20);
    assert_eq!(fixture.refused(22, 1, 0).await, RejectReason::Behind);
    assert_eq!(fixture.refused(11, 2, 0).await, RejectReason::OtherCluster);
    for nonsense in [0, -1, i64::MIN] {
        assert_eq!(
            fixture.refused(nonsense, 1, 0).await,
            RejectReason::Compacted
        );
    }
    assert_eq!(fixture.refused(i64::MAX, 1, 0).await, RejectReason::Behind);
}

#[tokio::test]
async fn newer_epoch_wins() {
    let fixture = Fixture::new(None).await;
    let position = Position {
        epoch: Epoch::new(2),
        ..at(20)
    };
    fixture.relay.reset_to(ClusterId(1), position);
    let refused = async |epoch| {
        let subscriber = fixture.subscribe_in(epoch, 21).await;
        subscriber.err().map(|refused| refused.reason())
    };
    assert_eq!(refused(1).await, Some(RejectReason::OtherEpoch));
    assert_eq!(refused(2).await, None);
    // The subscriber has a newer epoch, so it must keep its log.
    assert_eq!(refused(3).await, Some(RejectReason::Behind));
}

#[tokio::test]
async fn reader_that_cannot_catch_up_switches_to_the_window() {
    let fixture = Fixture::new(Some(FakeCluster::new(7, 10))).await;
    let replica = replica(HistoryLimits::UNLIMITED, 11..=20);
    fixture.set_replica(&replica);
    fixture.fill(1, 11..=21);
    let mut history = History::new(&fixture.server, rev(15));
    let mut rounds = 0;
    for revision in 21.. {
        // The window always stays one revision ahead of the replica.
        let last = history.next().await.unwrap().last().unwrap().last();
        assert_eq!(last.get(), revision - 1);
        rounds += 1;
        if history.should_give_up(last.next()) {
            break;
        }
        fixture.push(revision as u64, revision + 1);
        replica.apply(commit(revision)).unwrap();
    }
    assert_eq!(rounds, ROUNDS_MAX);
    // The limit does not apply to revisions before the window.
    let mut history = History::new(&fixture.server, rev(15));
    assert!((0..rounds * 2).all(|_| !history.should_give_up(rev(5))));
}

#[tokio::test]
async fn subscriber_slightly_ahead_is_accepted() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=20);
    let (subscriber, ()) = tokio::join!(fixture.subscribe(22, 1, 0), async {
        tokio::task::yield_now().await;
        fixture.push(8, 21);
    });
    fixture.push(9, 22);
    subscriber.unwrap().reads_to(22).await;
}

#[tokio::test]
async fn subscriptions_need_a_known_term_and_end_with_the_delegate_role() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=20);
    fixture.term.send_replace(Some(Term::new(5)));
    assert_eq!(fixture.refused(11, 1, 6).await, RejectReason::NotServing);
    let mut subscriber = fixture.subscribe(11, 1, 5).await.unwrap();
    subscriber.reads_to(20).await;
    fixture.term.send_replace(None);
    subscriber.ends().await;
    assert_eq!(fixture.refused(11, 1, 5).await, RejectReason::NotServing);
}

#[tokio::test]
async fn snapshot_resumes_at_a_slightly_lagging_node() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=20);
    let replica = replica(HistoryLimits::UNLIMITED, 11..=20);
    fixture.set_replica(&replica);
    let (head, ..) = fixture.request_snapshot(Some(21)).await;
    assert_eq!(head.err().unwrap().reason(), RejectReason::Behind);
    let ((head, ..), ()) = tokio::join!(fixture.request_snapshot(Some(21)), async {
        tokio::task::yield_now().await;
        replica.apply(commit(21)).unwrap();
        fixture.push(9, 21);
    });
    assert_eq!(head.unwrap().revision, 21);
    replica.compact(rev(18));
    let (head, ..) = fixture.request_snapshot(Some(15)).await;
    assert_eq!(head.err().unwrap().reason(), RejectReason::Compacted);
}

#[tokio::test]
async fn snapshot_is_rejected_when_the_cluster_changes() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=15);
    // The server waits for the log to reach the replica. Meanwhile the log is reset.
    fixture.set_replica(&replica(HistoryLimits::UNLIMITED, 11..=20));
    let ((head, ..), ()) = tokio::join!(fixture.request_snapshot(None), async {
        tokio::task::yield_now().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        fixture.fill(2, 31..=40);
    });
    assert_eq!(
        head.err().map(|refused| refused.reason()),
        Some(RejectReason::Behind)
    );
    fixture.server.replica.invalidate(None);
    let (head, ..) = fixture.request_snapshot(None).await;
    assert_eq!(head.err().unwrap().reason(), RejectReason::Behind);
}

#[tokio::test]
async fn resumed_snapshot_has_the_remaining_keys_of_its_revision() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=30);
    fixture.set_replica(&replica(HistoryLimits::UNLIMITED, 11..=30));
    let resume = Some(ResumePoint {
        revision: 20,
        after_key: "key/000017".into(),
        keys_done: 7,
    });
    let request = SnapshotRequest {
        resume,
        ..SnapshotRequest::default()
    };
    let (reply, mut recv) = fixture
        .pair
        .link
        .request(StreamKind::Snapshot, &request, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(SnapshotReply::into_result(reply).unwrap().keys_total, 10);
    let mut frames = ChunkReader::default();
    while let Some(chunk) = recv.chunk().await.unwrap() {
        frames.push(chunk);
    }
    let records = ChunkDecoder::new()
        .decode(&frames.next().unwrap().unwrap())
        .unwrap();
    let revisions: Vec<_> = records
        .iter()
        .map(|record| record.mod_revision().get())
        .collect();
    assert_eq!(revisions, [18, 19, 20]);
}

#[tokio::test]
async fn concurrent_snapshots_are_limited() {
    let fixture = Fixture::new(None).await;
    fixture.fill(1, 11..=20);
    fixture.set_replica(&replica(HistoryLimits::UNLIMITED, 11..=20));
    let others = fixture
        .server
        .snapshots
        .try_acquire_many(SNAPSHOTS_MAX as u32)
        .unwrap();
    let mut next = Box::pin(fixture.request_snapshot(None));
    let waited = timeout(Duration::from_millis(200), &mut next).await;
    assert!(waited.is_err(), "the request waits for a slot");
    drop(others);
    let (head, ..) = next.await;
    assert_eq!(head.unwrap().revision, 20);
}
