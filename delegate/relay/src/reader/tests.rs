//! Tests that a local reader of the log gets contiguous commits, whether they come from the relay's window, its cache or
//! older history.

use std::sync::atomic::{AtomicUsize, Ordering};

use meridian_link::testing::TIMEOUT;
use meridian_revlog::{Encoder, EncoderConfig, EpochStart, GroupId};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::*;
use crate::testing::log::{at, batches, commits, encoder, numbers, rev};

#[derive(Default)]
struct FakeOrigin {
    commits: Mutex<Vec<Commit>>,
    requests: AtomicUsize,
    relay: Mutex<Option<Arc<Relay>>>,
}

#[async_trait]
impl LogOrigin for Arc<FakeOrigin> {
    async fn history(&self, from: Revision) -> Result<Commits, LogError> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let mut commits = self.commits.lock().clone();
        commits.retain(|commit| commit.revision >= from);
        if commits.first().is_none_or(|first| first.revision != from) {
            return Err(LogError::Compacted {
                compacted: Revision::ZERO,
            });
        }
        let steps: Vec<_> = commits.chunks(3).map(|step| Ok(step.to_vec())).collect();
        Ok(stream::iter(steps).boxed())
    }

    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(LogError::Unavailable("none here".to_owned()))
    }

    fn start_at(&self, from: Revision, _epoch: Option<Epoch>) -> Result<(), LogError> {
        if let Some(relay) = &*self.relay.lock() {
            relay.start_if_empty(ClusterId(1), at(from.get() - 1));
        }
        Ok(())
    }
}

struct Fixture {
    relay: Arc<Relay>,
    origin: Arc<FakeOrigin>,
    log: RelayLog,
}

impl Fixture {
    fn new(window_bytes: usize) -> Self {
        let relay = Relay::new(window_bytes);
        let origin = Arc::<FakeOrigin>::default();
        let log = RelayLog::new(Arc::clone(&relay), Arc::new(Arc::clone(&origin)));
        Self { relay, origin, log }
    }

    fn fill(&self, group_bytes: usize, revisions: std::ops::RangeInclusive<i64>) {
        self.relay.reset_to(ClusterId(1), at(revisions.start() - 1));
        for batch in batches(&mut encoder(1, group_bytes), revisions) {
            self.relay.push(batch, None).unwrap();
        }
    }

    fn push(&self, group: u64, revisions: std::ops::RangeInclusive<i64>) {
        for batch in batches(&mut encoder(group << 8, 1), revisions) {
            self.relay.push(batch, None).unwrap();
        }
    }
}

async fn take(reader: &mut Commits, to: i64) -> Vec<i64> {
    let mut got = Vec::new();
    while got.last().is_none_or(|last| *last < to) {
        let commits = timeout(TIMEOUT, reader.next())
            .await
            .expect("commits arrive")
            .unwrap();
        got.extend(numbers(&commits.unwrap()));
    }
    got
}

async fn next_error(reader: &mut Commits) -> LogError {
    let next = timeout(TIMEOUT, reader.next())
        .await
        .expect("the stream ends");
    next.unwrap().unwrap_err()
}

fn all(range: std::ops::RangeInclusive<i64>) -> Vec<i64> {
    range.collect()
}

#[tokio::test]
async fn the_window_is_read_from_the_middle_of_a_group() {
    let fixture = Fixture::new(64 << 20);
    fixture.fill(4 << 20, 11..=60);
    let mut reader = fixture.log.follow(rev(37), None).await.unwrap();
    assert_eq!(take(&mut reader, 60).await, all(37..=60));
    fixture.push(2, 61..=65);
    assert_eq!(take(&mut reader, 65).await, all(61..=65));
}

#[tokio::test]
async fn reader_alternates_between_cached_and_decoded_batches() {
    let fixture = Fixture::new(64 << 20);
    fixture.relay.reset_to(ClusterId(1), at(10));
    let mut encoder = encoder(1, 4 << 20);
    for (n, commit) in commits(11..=40).into_iter().enumerate() {
        let batch = encoder.encode(std::slice::from_ref(&commit));
        // Only the middle batches are cached, so the decoder misses part of its group.
        let is_cached = (10..20).contains(&n);
        let cached = is_cached.then(|| Arc::from([commit]));
        fixture.relay.push(batch, cached).unwrap();
    }
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    assert_eq!(take(&mut reader, 40).await, all(11..=40));
}

#[tokio::test]
async fn reader_switches_from_history_to_the_window() {
    let fixture = Fixture::new(64 << 20);
    *fixture.origin.commits.lock() = commits(5..=55);
    fixture.fill(4 << 20, 31..=60);
    let mut reader = fixture.log.follow(rev(8), None).await.unwrap();
    assert_eq!(take(&mut reader, 60).await, all(8..=60));
    assert_eq!(fixture.origin.requests.load(Ordering::SeqCst), 1);
    let mut reader = fixture.log.follow(rev(2), None).await.unwrap();
    std::assert_matches!(next_error(&mut reader).await, LogError::Compacted { .. });
}

#[tokio::test]
async fn slow_reader_falls_back_to_history() {
    let fixture = Fixture::new(2 << 10);
    *fixture.origin.commits.lock() = commits(11..=300);
    fixture.fill(1, 11..=14);
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    assert_eq!(take(&mut reader, 14).await, all(11..=14));
    fixture.push(2, 15..=300);
    assert_eq!(take(&mut reader, 300).await, all(15..=300));
    assert_eq!(fixture.origin.requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn empty_window_starts_at_its_first_reader() {
    let fixture = Fixture::new(64 << 20);
    *fixture.origin.relay.lock() = Some(Arc::clone(&fixture.relay));
    let mut reader = fixture.log.follow(rev(51), None).await.unwrap();
    let (got, ()) = tokio::join!(take(&mut reader, 53), async {
        while fixture.relay.at().is_none() {
            tokio::task::yield_now().await;
        }
        fixture.push(1, 51..=53);
    });
    assert_eq!(got, all(51..=53));
}

#[tokio::test]
async fn reader_continues_after_reset_within_the_same_cluster() {
    let fixture = Fixture::new(64 << 20);
    *fixture.origin.commits.lock() = commits(11..=30);
    fixture.fill(1, 11..=20);
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    assert_eq!(take(&mut reader, 20).await, all(11..=20));
    fixture.relay.reset();
    fixture.fill(1, 28..=40);
    assert_eq!(take(&mut reader, 40).await, all(21..=40));
}

#[tokio::test]
async fn reader_fails_when_the_cluster_changes() {
    let fixture = Fixture::new(64 << 20);
    fixture.fill(1, 11..=20);
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    assert_eq!(take(&mut reader, 20).await, all(11..=20));
    fixture.relay.reset_to(ClusterId(2), at(20));
    fixture.push(2, 21..=22);
    std::assert_matches!(next_error(&mut reader).await, LogError::Compacted { .. });
    assert!(reader.next().await.is_none());
}

fn position(epoch: u64, revision: i64) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        revision: rev(revision),
    }
}

impl Fixture {
    /// Starts in epoch 1, with the given first revisions of later epochs.
    fn with_epochs(bases: &[(u64, i64)], at: i64) -> Self {
        let fixture = Self::new(64 << 20);
        let bases = bases
            .iter()
            .map(|(epoch, base)| (Epoch::new(*epoch), rev(*base)));
        for start in EpochStart::succession(bases) {
            fixture.relay.add_epoch(start);
        }
        fixture.relay.reset_to(ClusterId(1), position(1, at));
        fixture
    }

    fn push_in_epoch(&self, epoch: u64, revisions: std::ops::RangeInclusive<i64>) {
        let config = EncoderConfig::new(Epoch::new(epoch));
        let mut encoder = Encoder::new(config, GroupId::new(epoch << 8));
        self.relay
            .push(encoder.encode(&commits(revisions)), None)
            .unwrap();
    }
}

#[tokio::test]
async fn reader_continues_across_epochs() {
    let fixture = Fixture::with_epochs(&[(2, 21), (3, 31)], 10);
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    fixture.push_in_epoch(1, 11..=20);
    fixture.push_in_epoch(2, 21..=30);
    assert_eq!(take(&mut reader, 30).await, all(11..=30));
    // The window is reset in epoch 3, which contains all of epoch 2.
    fixture.relay.reset_to(ClusterId(1), position(3, 30));
    fixture.push_in_epoch(3, 31..=33);
    assert_eq!(take(&mut reader, 33).await, all(31..=33));
}

#[tokio::test]
async fn reader_past_the_divergence_gets_an_error() {
    let fixture = Fixture::with_epochs(&[(2, 15)], 10);
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    fixture.push_in_epoch(1, 11..=20);
    assert_eq!(take(&mut reader, 20).await, all(11..=20));
    let mut behind = fixture.log.follow(rev(11), None).await.unwrap();
    fixture.relay.reset_to(ClusterId(1), position(2, 14));
    let diverged = LogError::Diverged {
        epoch: Epoch::new(2),
        base: rev(15),
    };
    fixture.push_in_epoch(2, 15..=16);
    assert_eq!(next_error(&mut reader).await, diverged);
    // A reader can resume before the divergence, but not after it.
    let mut reader = fixture
        .log
        .follow(rev(15), Some(Epoch::new(1)))
        .await
        .unwrap();
    assert_eq!(take(&mut reader, 16).await, all(15..=16));
    let mut reader = fixture
        .log
        .follow(rev(16), Some(Epoch::new(1)))
        .await
        .unwrap();
    assert_eq!(next_error(&mut reader).await, diverged);
    *fixture.origin.commits.lock() = commits(11..=14);
    assert_eq!(take(&mut behind, 16).await, all(11..=16));
}

#[tokio::test]
async fn reader_at_a_hub_continues_when_the_hub_leads_again() {
    let fixture = Fixture::with_epochs(&[(2, 15), (3, 21)], 10);
    fixture.relay.set_hub_identity(ClusterId(1), Epoch::new(1));
    let mut reader = fixture.log.follow(rev(11), None).await.unwrap();
    fixture.push_in_epoch(1, 11..=20);
    assert_eq!(take(&mut reader, 20).await, all(11..=20));
    fixture.relay.set_hub_identity(ClusterId(1), Epoch::new(3));
    fixture.push_in_epoch(3, 21..=22);
    assert_eq!(take(&mut reader, 22).await, all(21..=22));
}
