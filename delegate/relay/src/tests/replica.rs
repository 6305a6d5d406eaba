//! A minimal replica for tests. It loads a snapshot, follows a log, and panics on a gap or a duplicate revision.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt;
use meridian_keyspace::{
    HistoryLimits, KeySpan, Keyspace, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
};
use meridian_link::testing::TIMEOUT;
use meridian_revlog::{Continuity, Log, LogError, RevisionOrder};
use meridian_runtime::{Backoff, TaskGroup};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use crate::replica::ReplicaSource;

pub(crate) struct Replica {
    log: Arc<dyn Log>,
    limits: HistoryLimits,
    current: Mutex<Option<Arc<SharedKeyspace>>>,
    revision: watch::Sender<Revision>,
    snapshots: AtomicUsize,
    rebuilt: AtomicUsize,
}

impl Replica {
    pub(crate) fn start(log: Arc<dyn Log>, limits: HistoryLimits, tasks: &TaskGroup) -> Arc<Self> {
        let replica = Arc::new(Self {
            log,
            limits,
            current: Mutex::new(None),
            revision: watch::Sender::new(Revision::ZERO),
            snapshots: AtomicUsize::new(0),
            rebuilt: AtomicUsize::new(0),
        });
        let running = Arc::clone(&replica);
        let stop = tasks.token();
        tasks.spawn("replica", async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = running.run() => {}
            }
        });
        replica
    }

    pub(crate) fn rebuilt(&self) -> usize {
        self.rebuilt.load(Ordering::SeqCst)
    }

    pub(crate) fn snapshots(&self) -> usize {
        self.snapshots.load(Ordering::SeqCst)
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.current.lock().is_some()
    }

    pub(crate) async fn reaches(&self, revision: Revision) {
        let mut now = self.revision.subscribe();
        let reached = now.wait_for(|now| *now >= revision);
        let reached = timeout(TIMEOUT, reached).await;
        assert!(
            reached.is_ok(),
            "at {}, not at {revision}",
            *self.revision.borrow()
        );
    }

    async fn run(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(500));
        loop {
            if self.load_and_follow(&mut backoff).await.is_ok() {
                self.rebuilt.fetch_add(1, Ordering::SeqCst);
            }
            backoff.pause().await;
        }
    }

    /// Loads a snapshot and follows the log until another snapshot is needed.
    async fn load_and_follow(&self, backoff: &mut Backoff) -> Result<(), LogError> {
        let mut snapshot = self.log.snapshot().await?;
        self.snapshots.fetch_add(1, Ordering::SeqCst);
        let mut records = Vec::new();
        while let Some(page) = snapshot.pages.next().await {
            records.extend(page?);
        }
        assert_eq!(records.len() as u64, snapshot.keys_total);
        assert!(records.is_sorted_by(|a, b| a.key() < b.key()));
        let keyspace = Keyspace::restore(self.limits, snapshot.revision, records);
        let keyspace = Arc::new(SharedKeyspace::new(keyspace));
        *self.current.lock() = Some(Arc::clone(&keyspace));
        self.revision.send_replace(snapshot.revision);
        let mut continuity = Continuity::at(snapshot.revision);
        loop {
            match self.follow(&keyspace, &mut continuity, backoff).await {
                LogError::Compacted { .. } | LogError::Diverged { .. } => return Ok(()),
                LogError::Denied(_) | LogError::Unavailable(_) => backoff.pause().await,
            }
        }
    }

    async fn follow(
        &self,
        keyspace: &SharedKeyspace,
        continuity: &mut Continuity,
        backoff: &mut Backoff,
    ) -> LogError {
        let mut commits = match self.log.follow(continuity.expected(), None).await {
            Ok(commits) => commits,
            Err(error) => return error,
        };
        loop {
            let batch = match commits.next().await {
                Some(Ok(batch)) => batch,
                Some(Err(error)) => return error,
                None => return LogError::Unavailable("the log ended".to_owned()),
            };
            for commit in batch {
                assert_eq!(continuity.admit(commit.revision), Ok(RevisionOrder::Next));
                let revision = commit.revision;
                keyspace.apply(commit).unwrap();
                self.revision.send_replace(revision);
            }
            backoff.reset();
        }
    }
}

impl ReplicaSource for Replica {
    fn epoch(&self) -> Option<meridian_revlog::Epoch> {
        None
    }

    fn last_write(&self) -> Option<meridian_keyspace::Fingerprint> {
        None
    }

    fn discard(&self) {}

    fn replica(&self) -> Option<Arc<SharedKeyspace>> {
        self.current.lock().clone()
    }
}

pub(crate) fn records(keyspace: &Arc<SharedKeyspace>) -> Vec<Record> {
    let mut scan = keyspace.scan(RangeQuery::of(KeySpan::ALL)).unwrap();
    let mut records = Vec::new();
    while scan.step(&mut |record| records.push(record.clone())) == Step::More {}
    records
}
