//! Goal: whatever the home's log does, what enters the relay is contiguous, and the pump goes on.
//! Method: a scripted home; levels are waited for.

use std::sync::atomic::Ordering;

use meridian_revlog::{Batch, Decoder};
use meridian_runtime::TaskGroup;

use super::*;
use crate::{
    relay::Generation,
    testing::{
        TIMEOUT,
        home::{Fault, LogHome},
        log::{commit_of, numbers, rev},
        noise,
    },
};

struct Fixture {
    home: Arc<LogHome>,
    relay: Arc<Relay>,
    replaced: Arc<Notify>,
    _tasks: TaskGroup,
}

impl Fixture {
    /// A pump over a home at revision 10 whose log opens with these faults.
    fn new(faults: impl IntoIterator<Item = Fault>) -> Self {
        let (home, relay) = (LogHome::new(10), Relay::new(64 << 20));
        home.faults(faults);
        let (replaced, tasks) = (Arc::new(Notify::new()), TaskGroup::root("test"));
        let config = EncoderConfig::new(Epoch::ZERO);
        let as_home = Arc::clone(&home);
        let (_, gate) = tokio::sync::watch::channel(crate::serve::Gate::Open);
        let pump = Pump::new(
            as_home,
            Arc::clone(&relay),
            config,
            Arc::clone(&replaced),
            Arc::default(),
            gate,
        );
        tasks.spawn_permanent("pump", pump.run());
        Self {
            home,
            relay,
            replaced,
            _tasks: tasks,
        }
    }

    async fn reaches(&self, revision: i64) {
        let mut changes = self.relay.changes();
        let reached = async {
            while self.relay.at().is_none_or(|at| at.revision < rev(revision)) {
                changes.changed().await.unwrap();
            }
        };
        let reached = timeout(TIMEOUT, reached).await;
        assert!(reached.is_ok(), "{revision}: {:?}", self.relay.at());
    }

    /// What the relay holds from `from` on, decoded.
    fn revisions(&self, from: i64) -> Vec<i64> {
        let mut place = self.relay.seek(rev(from), None).unwrap();
        let (mut batches, mut decoder) = (Vec::<Batch>::new(), Decoder::new());
        self.relay
            .read(&mut place, usize::MAX, &mut batches)
            .unwrap();
        let decoded = batches.iter().map(|batch| decoder.decode(batch).unwrap());
        decoded.flat_map(|commits| numbers(&commits)).collect()
    }

    async fn assert_complete_to(&self, to: i64) {
        self.reaches(to).await;
        assert_eq!(self.revisions(11), (11..=to).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn commits_are_relayed_from_one_watch() {
    let fixture = Fixture::new([]);
    fixture.reaches(10).await;
    fixture.home.write(1);
    fixture.assert_complete_to(11).await;
    fixture.home.write(500);
    fixture.assert_complete_to(511).await;
    assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 1);
    let cached = fixture.relay.cached(fixture.relay.generation(), rev(12)).unwrap();
    assert_eq!(cached[0].revision, rev(12));
    assert_eq!(fixture.relay.cluster_id(), ClusterId(7));
}

#[tokio::test]
async fn gap_reopens_the_log() {
    let fixture = Fixture::new([Fault::Gap(13)]);
    fixture.reaches(10).await;
    fixture.home.write(5);
    fixture.assert_complete_to(15).await;
}

#[tokio::test]
async fn duplicates_are_dropped() {
    let fixture = Fixture::new([Fault::Duplicates]);
    fixture.reaches(10).await;
    for to in [11, 13, 19] {
        fixture
            .home
            .write(to - fixture.relay.at().unwrap().revision.get());
        fixture.assert_complete_to(to).await;
    }
    assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn pump_resumes_after_errors() {
    let fixture = Fixture::new([Fault::FailsAfter(12), Fault::EndsAfter(14), Fault::EndsAfter(16)]);
    fixture.reaches(10).await;
    for _ in 0..10 {
        fixture.home.write(1);
        tokio::task::yield_now().await;
    }
    fixture.assert_complete_to(20).await;
    assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 4);
}

#[tokio::test]
async fn a_log_that_is_silent_while_the_home_is_ahead_is_opened_anew() {
    let fixture = Fixture::new([Fault::Silent]);
    fixture.reaches(10).await;
    fixture.home.write(3);
    fixture.assert_complete_to(13).await;
    assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn compaction_resets_the_window() {
    let fixture = Fixture::new([Fault::FailsAfter(12)]);
    fixture.reaches(10).await;
    let before = fixture.relay.generation();
    fixture.home.write(10);
    fixture.home.compact(20);
    fixture.reaches(20).await;
    assert!(fixture.relay.seek(rev(13), None).is_err());
    fixture.home.write(1);
    fixture.reaches(21).await;
    assert_eq!(fixture.revisions(21), [21]);
    assert_ne!(fixture.relay.generation(), before);
    assert_eq!(fixture.relay.cluster_id(), ClusterId(7));
}

#[tokio::test]
async fn replaced_home_resets_the_window() {
    let fixture = Fixture::new([]);
    fixture.reaches(10).await;
    fixture.home.write(4);
    fixture.assert_complete_to(14).await;
    let before: Generation = fixture.relay.generation();
    fixture.home.replace(5);
    fixture.replaced.notify_one();
    let mut changes = fixture.relay.changes();
    let restarted = async {
        while fixture.relay.cluster_id() != ClusterId(8) || fixture.relay.at().is_none() {
            changes.changed().await.unwrap();
        }
    };
    timeout(TIMEOUT, restarted).await.unwrap();
    fixture.home.write(2);
    fixture.reaches(7).await;
    assert_eq!(fixture.revisions(6), [6, 7]);
    assert_ne!(fixture.relay.generation(), before);
}

#[tokio::test]
async fn oversized_revision_resets_the_window() {
    let fixture = Fixture::new([]);
    fixture.reaches(10).await;
    fixture.home.write(1);
    fixture.assert_complete_to(11).await;
    let gigantic = noise(1, READABLE_BYTES_MAX as usize);
    fixture.home.commit(commit_of(12, &gigantic));
    fixture.home.write(1);
    fixture.reaches(13).await;
    let before = fixture.relay.seek(rev(12), None).err();
    assert!(
        matches!(before, Some(meridian_revlog::SeekError::Before { .. })),
        "{before:?}"
    );
    fixture.home.write(1);
    fixture.reaches(14).await;
}
