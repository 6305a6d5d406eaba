//! The pump: the hub's task that watches the home cluster, and fills the relay (the hub's window of compressed log batches).
//!
//! 1. The pump starts when the hub becomes the home's elected hub.
//! 2. It checks that etcd still has the replica's last write. If not, the home was restored from a backup, and the replica
//!    and the window are discarded.
//! 3. It positions an empty window: after the log inherited from the previous hub if possible, and otherwise at etcd's
//!    current revision.
//! 4. It watches etcd, and compresses the commits into batches. Each batch contains what arrived while the previous batch
//!    was compressed, so an idle hub adds no delay.
//! 5. When the watch fails, the pump returns to step 2 and resumes at the next revision. It resets the window only if the
//!    log cannot continue there.
//! 6. The pump stops when the hub forwards calls to another hub. It keeps running while the hub only pauses serving (its
//!    authority is `Closed`), so that a short interruption does not empty the window.
//!
//! The window must never contain a gap, nor mix the revisions of two histories.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::FutureExt;
use meridian_home::{
    Follower, Home, ReadIndex, ResponseHeader, Watchdog,
    authority::{Authority, HubState},
};
use meridian_keyspace::{Commit, Revision};
use meridian_link::planted;
use meridian_revlog::{Batch, Encoder, Epoch, Log, LogError, Position, PushError, next_batch_len};
use meridian_runtime::Backoff;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use super::inherited::InheritedLog;
use crate::{
    metrics,
    relay::{ClusterId, READABLE_BYTES_MAX, Relay, new_encoder, unavailable},
    replica::ReplicaSlot,
    serve::{LogAccess, LogServer},
};

const MIN_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Longer than the etcd client's own timeouts of 3 s and 10 s, so that the client's more specific error is reported.
const HOME_TIMEOUT: Duration = Duration::from_secs(12);

/// Bounds of the interval at which the [`Watchdog`] checks for a stalled watch.
const MIN_STALL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_STALL_INTERVAL: Duration = Duration::from_secs(32);

/// With records of 1 KiB, this many commits take about 4 MiB, the size of one compression group.
const BATCH_COMMITS_MAX: usize = 4096;

/// The most revisions that the pump reads from etcd to continue an inherited log. Writes wait until the pump has caught up,
/// and etcd sends only this many revisions every 100 ms to a watch that is behind.
const INHERITED_LAG_MAX: i64 = 1000;

/// How long the window is kept after the hub has begun to forward calls, in case the hub serves the same epoch again.
const DRIVER_RESTART_MAX: Duration = Duration::from_secs(1);

/// The signals and data that the hub passes to its pump.
#[derive(Default)]
pub(super) struct PumpControl {
    /// Signals that the cluster was replaced, or restored from a backup.
    pub(super) replaced: Notify,
    /// What the window starts with when the hub next becomes the home.
    pub(super) inherited: Mutex<Option<InheritedLog>>,
}

pub(super) struct Pump {
    control: Arc<PumpControl>,
    home: Arc<dyn Home>,
    log: Arc<dyn Log>,
    relay: Arc<Relay>,
    encoder: Encoder,
    watchdog: Watchdog,
    replica: Arc<ReplicaSlot>,
    /// Shows whether the hub serves as the home. Only then is the replica compared with the hub's own cluster, which may
    /// otherwise be a standby.
    log_access: LogAccess,
}

enum Interruption {
    Resume(String),
    Reset(String),
}

impl From<LogError> for Interruption {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Compacted { .. } | LogError::Diverged { .. } => {
                Self::Reset(error.to_string())
            }
            LogError::Denied(_) | LogError::Unavailable(_) => Self::Resume(error.to_string()),
        }
    }
}

impl Pump {
    pub(super) fn new(
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        server: &LogServer,
        control: Arc<PumpControl>,
    ) -> Self {
        Self {
            control,
            home,
            log,
            relay: server.relay.clone(),
            encoder: new_encoder(Epoch::ZERO),
            watchdog: Watchdog::new(MIN_STALL_INTERVAL, MAX_STALL_INTERVAL),
            replica: server.replica.clone(),
            log_access: server.log_access.clone(),
        }
    }

    /// Fills the relay whenever `state` makes the hub the home. Never returns.
    pub(super) async fn run(mut self, mut state: watch::Receiver<HubState>) {
        loop {
            wait_for(&mut state, |authority| authority.epoch().is_some()).await;
            tokio::select! {
                () = self.follow_home() => {}
                () = wait_for_another_hub(&mut state) => {}
            }
            self.relay.reset();
            // Replace the encoder to free its buffers, which take several megabytes.
            self.encoder = new_encoder(Epoch::ZERO);
        }
    }

    async fn follow_home(&mut self) {
        let control = self.control.clone();
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut logged = None;
        loop {
            let interruption = tokio::select! {
                biased;
                () = control.replaced.notified() => Interruption::Reset("the home was replaced".to_owned()),
                Err(interruption) = self.pump(&mut backoff) => interruption,
            };
            // Start a new compression group, because the encoder's context may include a batch that was never pushed.
            self.encoder.restart();
            let revision = self.relay.revision();
            match interruption {
                Interruption::Resume(reason) => {
                    if logged.replace(revision) != Some(revision) {
                        tracing::info!(%reason, %revision, "home watch ended; resuming");
                    }
                }
                Interruption::Reset(reason) => {
                    tracing::warn!(%reason, %revision, "log reset");
                    metrics::count(metrics::LOG_RESETS);
                    self.relay.reset();
                    *control.inherited.lock() = None;
                }
            }
            backoff.pause().await;
        }
    }

    async fn pump(&mut self, backoff: &mut Backoff) -> Result<Infallible, Interruption> {
        self.check_history().await?;
        let from = self.next_revision().await?;
        let mut follower = Follower::open(&*self.log, from, None, HOME_TIMEOUT).await?;
        loop {
            let home = &*self.home;
            let home_revision = || async { Some(read_index(home).await.ok()?.revision) };
            let mut commits = self.watchdog.next(&mut follower, home_revision).await?;
            backoff.reset();
            let mut result = Ok(());
            while result.is_ok()
                && commits.len() < BATCH_COMMITS_MAX
                && let Some(more) = follower.next().now_or_never()
            {
                result = more.map(|more| commits.extend(more));
            }
            self.push(&commits)?;
            result?;
        }
    }

    /// Checks that the home was not restored from a backup while the watch was down.
    ///
    /// The hub checks each subscriber's history against its replica, so the replica must pass this check first. An empty relay gets its
    /// position only afterwards, or else the hub could accept subscribers whose history matches an outdated replica.
    ///
    /// The check also runs while the hub is already the home but does not accept subscribers yet.
    async fn check_history(&self) -> Result<(), Interruption> {
        planted!(
            TrustsReplicaUntilServing,
            if !self.log_access.admits(0) {
                return Ok(());
            }
        );
        if self.log_access.is_home()
            && let Some(write) = self.replica.last_write(self.relay.epoch())
            && self.log.has_lost(&write).await.map_err(unavailable)?
        {
            self.replica.discard();
            let reason = format!("the home has lost revision {}", write.revision);
            return Err(Interruption::Reset(reason));
        }
        Ok(())
    }

    /// Returns the revision at which the watch starts. An empty relay continues the inherited log if it can, and otherwise
    /// starts after the home's current revision.
    async fn next_revision(&self) -> Result<Revision, LogError> {
        if let Some(position) = self.relay.at() {
            return Ok(position.revision.next());
        }
        let header = read_index(&*self.home).await?;
        let without_record = (ClusterId(header.cluster_id), Epoch::ZERO);
        let cluster_id = self.relay.hub_identity().unwrap_or(without_record).0;
        let batches = self.take_inherited(cluster_id).await?;
        // Read the identity again, because it may have changed during the await.
        let (cluster_id, epoch) = self.relay.hub_identity().unwrap_or(without_record);
        let end = Position {
            epoch,
            revision: header.revision,
        };
        self.relay
            .reset_to_batches(cluster_id, batches, end, INHERITED_LAG_MAX);
        let revision = self.relay.revision();
        tracing::info!(%revision, cluster = format!("{:x}", cluster_id.0), "log started");
        Ok(revision.next())
    }

    /// Returns the inherited batches, unless they belong to another cluster or to a history that the home has lost.
    async fn take_inherited(&self, cluster_id: ClusterId) -> Result<Vec<Batch>, LogError> {
        let Some(inherited) = self.control.inherited.lock().take() else {
            return Ok(Vec::new());
        };
        let is_lost = match &inherited.last_write {
            Some(write) => self.log.has_lost(write).await?,
            None => false,
        };
        // An unknown cluster id matches any id. The batches come from the *uplink*, the node through which this process has followed the
        // previous hub. If the process has started as the home, its uplink has loaded no snapshot and so has no cluster id.
        if is_lost || !inherited.cluster_id.matches(cluster_id) {
            return Ok(Vec::new());
        }
        Ok(inherited.batches)
    }

    fn push(&mut self, mut commits: &[Commit]) -> Result<(), Interruption> {
        while !commits.is_empty() {
            let (next, rest) = commits.split_at(next_batch_len(commits));
            let epoch = self.relay.epoch();
            if epoch != self.encoder.config().epoch {
                self.encoder = new_encoder(epoch);
            }
            if self.relay.take_group_request() {
                self.encoder.restart();
            }
            let batch = self.encoder.encode(next);
            let revision = batch.first();
            let bytes = batch.raw_len();
            if bytes > READABLE_BYTES_MAX {
                return Err(Interruption::Reset(format!(
                    "revision {revision} is too large for the log ({bytes} bytes); nodes need a snapshot"
                )));
            }
            let counters = &*metrics::LOG;
            counters.encoded_events.increment(batch.events().into());
            counters.raw_bytes.increment(bytes);
            counters.encoded_bytes.increment(batch.frame().len() as u64);
            // A hub ignores the argument, which is a delegate's term.
            let is_serving = self.log_access.admits(0);
            let _span = is_serving.then(|| metrics::batch_span(&batch, None));
            match self.relay.push(batch, Some(next.into())) {
                Ok(_) => commits = rest,
                // The epoch has just changed. Encode the commits again.
                Err(PushError::OlderEpoch { .. }) => {}
                Err(error) => return Err(Interruption::Resume(error.to_string())),
            }
        }
        Ok(())
    }
}

/// Waits until another hub has replaced this hub.
///
/// A hub also forwards calls for a moment when the site restarts its driver, the task that moves the home. So a hub that
/// quickly returns to the same epoch does not count as replaced.
async fn wait_for_another_hub(state: &mut watch::Receiver<HubState>) {
    let epoch = state.borrow().authority.epoch();
    loop {
        wait_for(state, |authority| *authority == Authority::Forward).await;
        let serves = wait_for(state, |authority| authority.epoch().is_some());
        let has_returned = timeout(DRIVER_RESTART_MAX, serves).await.is_ok();
        if !has_returned || state.borrow().authority.epoch() != epoch {
            return;
        }
    }
}

/// Waits until the hub's authority meets `condition`. Never returns if the site has stopped.
async fn wait_for(state: &mut watch::Receiver<HubState>, condition: impl Fn(&Authority) -> bool) {
    let is_met = |state: &HubState| condition(&state.authority);
    if state.wait_for(is_met).await.is_err() {
        std::future::pending().await
    }
}

async fn read_index(home: &dyn Home) -> Result<ResponseHeader, LogError> {
    let header = timeout(HOME_TIMEOUT, home.read_index(ReadIndex::Node)).await;
    Ok(header.map_err(|_| unavailable("the read index timed out"))??)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use meridian_link::testing::{TIMEOUT, noise};
    use meridian_revlog::Decoder;
    use meridian_runtime::TaskGroup;

    use super::*;
    use crate::{
        relay::Generation,
        testing::{
            log::{FakeCluster, Fault, batches, commit_of, encoder, numbers, rev},
            serving,
        },
    };

    struct Fixture {
        home: Arc<FakeCluster>,
        relay: Arc<Relay>,
        control: Arc<PumpControl>,
        state: watch::Sender<HubState>,
        _tasks: TaskGroup,
    }

    impl Fixture {
        /// Starts a pump at revision 10. Each fault affects one opening of the log.
        fn new(faults: impl IntoIterator<Item = Fault>) -> Self {
            let home = FakeCluster::new(7, 10);
            let state = watch::Sender::new(serving());
            let server = LogServer::new(64 << 20, LogAccess::Hub(state.subscribe()), None);
            home.faults(faults);
            let control = Arc::<PumpControl>::default();
            let tasks = TaskGroup::root("test");
            tasks.spawn_permanent(
                "pump",
                Pump::new(home.clone(), home.clone(), &server, control.clone())
                    .run(state.subscribe()),
            );
            let relay = server.relay;
            Self {
                home,
                relay,
                control,
                state,
                _tasks: tasks,
            }
        }

        async fn reaches(&self, revision: i64) {
            let reached = timeout(TIMEOUT, self.relay.wait_for(rev(revision))).await;
            assert!(reached.is_ok(), "{revision}: {:?}", self.relay.at());
        }

        fn revisions(&self, from: i64) -> Vec<i64> {
            let mut cursor = self.relay.seek(rev(from), None).unwrap();
            let mut batches = Vec::<Batch>::new();
            let mut decoder = Decoder::new();
            self.relay
                .read(&mut cursor, usize::MAX, &mut batches)
                .unwrap();
            let decoded = batches.iter().map(|batch| decoder.decode(batch).unwrap());
            decoded.flat_map(|commits| numbers(&commits)).collect()
        }

        async fn assert_complete_to(&self, to: i64) {
            self.reaches(to).await;
            assert_eq!(self.revisions(11), (11..=to).collect::<Vec<_>>());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commits_are_relayed_from_one_watch() {
        let fixture = Fixture::new([]);
        fixture.reaches(10).await;
        fixture.home.write(1);
        fixture.assert_complete_to(11).await;
        fixture.home.write(500);
        fixture.assert_complete_to(511).await;
        assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 1);
        let cached = fixture
            .relay
            .cached(fixture.relay.generation(), rev(12))
            .unwrap();
        assert_eq!(cached[0].revision, rev(12));
        assert_eq!(fixture.relay.cluster_id(), ClusterId(7));
    }

    #[tokio::test(start_paused = true)]
    async fn pump_runs_through_a_doubt_or_a_restart_and_stops_when_the_hub_forwards() {
        let fixture = Fixture::new([]);
        let set = |authority| {
            fixture
                .state
                .send_modify(|state| state.authority = authority)
        };
        fixture.reaches(10).await;
        set(Authority::Closed);
        fixture.home.write(2);
        fixture.assert_complete_to(12).await;
        set(Authority::Forward);
        tokio::time::sleep(DRIVER_RESTART_MAX / 2).await;
        set(serving().authority);
        tokio::time::sleep(DRIVER_RESTART_MAX).await;
        fixture.assert_complete_to(12).await;
        set(Authority::Forward);
        tokio::time::sleep(DRIVER_RESTART_MAX * 2).await;
        fixture.home.write(2);
        assert!(
            timeout(TIMEOUT, fixture.relay.wait_for(rev(14)))
                .await
                .is_err()
        );
        assert_eq!(fixture.relay.at(), None);
        assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 1);
        set(serving().authority);
        fixture.reaches(14).await;
    }

    #[tokio::test(start_paused = true)]
    async fn window_continues_an_inherited_log_that_is_recent_and_of_its_cluster() {
        for (cluster_id, later_writes, is_continued) in [
            (7, 3, true),
            (0, 3, true),
            (8, 3, false),
            (7, INHERITED_LAG_MAX + 1, false),
        ] {
            let fixture = Fixture::new([]);
            *fixture.control.inherited.lock() = Some(InheritedLog {
                cluster_id: ClusterId(cluster_id),
                batches: batches(&mut encoder(1, 4 << 20), 5..=10),
                last_write: None,
            });
            fixture.home.write(later_writes);
            let end = 10 + later_writes;
            fixture.reaches(end).await;
            if is_continued {
                assert_eq!(fixture.revisions(5), (5..=end).collect::<Vec<_>>());
            } else {
                assert_eq!(fixture.relay.stats().first, Some(rev(end + 1)));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn gap_reopens_the_log() {
        let fixture = Fixture::new([Fault::Gap(13)]);
        fixture.reaches(10).await;
        fixture.home.write(5);
        fixture.assert_complete_to(15).await;
    }

    #[tokio::test(start_paused = true)]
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

    #[tokio::test(start_paused = true)]
    async fn pump_resumes_after_errors() {
        let fixture = Fixture::new([
            Fault::FailsAfter(12),
            Fault::EndsAfter(14),
            Fault::EndsAfter(16),
        ]);
        fixture.reaches(10).await;
        for _ in 0..10 {
            fixture.home.write(1);
            tokio::task::yield_now().await;
        }
        fixture.assert_complete_to(20).await;
        assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_log_is_reopened() {
        let fixture = Fixture::new([Fault::Silent]);
        fixture.reaches(10).await;
        fixture.home.write(3);
        fixture.assert_complete_to(13).await;
        assert_eq!(fixture.home.opened.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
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

    #[tokio::test(start_paused = true)]
    async fn replaced_home_resets_the_window() {
        let fixture = Fixture::new([]);
        fixture.reaches(10).await;
        fixture.home.write(4);
        fixture.assert_complete_to(14).await;
        let before: Generation = fixture.relay.generation();
        fixture.home.replace(8, 5);
        fixture.control.replaced.notify_one();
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

    #[tokio::test(start_paused = true)]
    async fn oversized_revision_resets_the_window() {
        let fixture = Fixture::new([]);
        fixture.reaches(10).await;
        fixture.home.write(1);
        fixture.assert_complete_to(11).await;
        let oversized = noise(1, READABLE_BYTES_MAX as usize);
        fixture
            .home
            .append(|revision| commit_of(revision, &oversized));
        fixture.home.write(1);
        fixture.reaches(13).await;
        let before = fixture.relay.seek(rev(12), None).err();
        std::assert_matches!(before, Some(meridian_revlog::SeekError::Before { .. }));
        fixture.home.write(1);
        fixture.reaches(14).await;
    }
}
