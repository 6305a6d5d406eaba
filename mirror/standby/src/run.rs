//! [`Mirror`]: starts and stops the tasks that replicate the home into a standby cluster.
//!
//! A mirror consists of the replication itself (`parity` or `logical`), the keeper of the standby's leases, a task that follows the
//! home's compactions, and a probe of the home's revision for measuring the lag. All of them report to one [`StatusTracker`].

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use meridian_home::{cluster::Cluster, durability::LeaseChange};
use meridian_revlog::Position;
use meridian_runtime::{TaskGroup, ticker};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    clusters::{Source, Standby},
    compaction::track_compactions,
    leases::keeper::LeaseKeeper,
    logical::{
        LogicalConfig, {self},
    },
    parity,
    retry::call_within,
    status::tracker::{MirrorStatus, Mode, OPERATOR_POLL_INTERVAL, StatusTracker},
};

/// The home's revision is polled so that the lag is known even if the log stalls.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for transactions in flight. It exceeds their own timeout.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of a mirror.
#[derive(Clone, Debug)]
pub struct MirrorConfig {
    /// The name shown in the status.
    pub name: String,
    /// What to replicate.
    pub mode: MirrorMode,
    /// The time added to each lease's TTL on the standby, so that it survives a mirror outage.
    pub lease_hold: Duration,
}

/// What a mirror replicates.
#[derive(Clone, Debug)]
pub enum MirrorMode {
    /// All keys, at the same revisions.
    Parity,
    /// Selected prefixes, at the standby's own revisions.
    Logical(LogicalConfig),
}

/// A running mirror.
pub struct Mirror {
    tracker: StatusTracker,
    leases: Arc<LeaseKeeper>,
    drain: CancellationToken,
    drained: CancellationToken,
    tasks: TaskGroup,
}

/// Applies the home's lease grants and revocations to the standby while its mirror runs.
///
/// The log contains neither. In synchronous mode and during a switchover, the home sends them separately and waits for the result.
#[derive(Clone)]
pub struct LeaseWriter {
    tracker: StatusTracker,
    leases: Arc<LeaseKeeper>,
    drain: CancellationToken,
}

impl LeaseWriter {
    /// Gives the standby the leases that the home has now, and no others. Returns whether that has succeeded. An
    /// interrupted copy keeps its progress.
    pub async fn copy_all(&self) -> bool {
        let copy = self.leases.copy_all(self.tracker.position());
        let result = self.drain.run_until_cancelled(copy).await;
        if let Some(Err(error)) = &result {
            tracing::warn!(%error, "cannot copy the home's leases");
        }
        result.is_some_and(|result| result.is_ok())
    }

    /// Applies a change that the home made at or before `at`. A revocation first waits until the
    /// standby has reached `at`. Returns whether the standby has committed the change.
    pub async fn apply_change(&self, change: LeaseChange, at: Position) -> bool {
        let apply = async {
            if change.ttl.is_none() {
                let _ = self
                    .tracker
                    .position()
                    .wait_for(|applied| *applied >= at.revision)
                    .await;
            }
            self.tracker.standby_position().epoch == at.epoch
                && self.leases.apply_change(change).await.is_ok()
        };
        self.drain.run_until_cancelled(apply).await == Some(true) && !self.drain.is_cancelled()
    }
}

impl Mirror {
    /// Starts the mirror in the background.
    pub fn start(
        config: MirrorConfig,
        source: Source,
        standby: Standby,
        tasks: &TaskGroup,
    ) -> Self {
        let tasks = tasks.child("mirror");
        let home = source.home.clone();
        let copy = standby.cluster.clone();
        let (mode, logical_name) = match &config.mode {
            MirrorMode::Parity => (Mode::Parity, None),
            MirrorMode::Logical(logical) => (Mode::Logical, Some(logical.name.as_str())),
        };
        let leases = LeaseKeeper::start(logical_name, &home, &copy, config.lease_hold, &tasks);
        let tracker = StatusTracker::new(&config.name, mode);
        let mirror = Self {
            tracker: tracker.clone(),
            leases: leases.clone(),
            drain: CancellationToken::new(),
            drained: CancellationToken::new(),
            tasks: tasks.clone(),
        };
        mirror.spawn(
            "probe",
            probe(home.clone(), leases.clone(), tracker.clone()),
        );
        mirror.spawn("compaction", track_compactions(tracker.clone(), home, copy));
        let drain = mirror.drain.clone();
        let drained = mirror.drained.clone();
        match config.mode {
            MirrorMode::Parity => mirror.spawn("parity", async move {
                let _drained = drained.drop_guard();
                parity::run(parity::Context {
                    source,
                    standby,
                    leases,
                    tracker,
                    tasks,
                    drain,
                    peer_warning: Once::new(),
                })
                .await;
            }),
            MirrorMode::Logical(config) => {
                drained.cancel();
                mirror.spawn("logical", async move {
                    let run = || {
                        logical::run(
                            config.clone(),
                            source.clone(),
                            standby.clone(),
                            leases.clone(),
                            tracker.clone(),
                        )
                    };
                    while !run().await.is_final() {
                        sleep(OPERATOR_POLL_INTERVAL).await;
                    }
                });
            }
        }
        mirror
    }

    /// Starts another task that keeps the standby's users, passwords and roles equal to the home's.
    pub fn copy_users(&self, home: Cluster, standby: Cluster) {
        self.spawn(
            "users",
            crate::users::mirror(home, standby, self.tracker.clone()),
        );
    }

    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let token = self.tasks.token();
        self.tasks.spawn_permanent(name, async move {
            token.run_until_cancelled(work).await;
            token.cancelled().await;
        });
    }

    /// Stops the mirror after the transactions in flight have completed or timed out. A transaction that timed out can still be
    /// applied later, if its conditions still hold.
    pub async fn stop(self) {
        self.drain.cancel();
        let _ = timeout(DRAIN_TIMEOUT, self.drained.cancelled()).await;
        self.tasks.stop(STOP_TIMEOUT).await;
    }

    /// Returns the current status.
    pub fn status(&self) -> MirrorStatus {
        self.tracker.set_leases_held(self.leases.lease_count());
        self.tracker.status()
    }

    /// Returns a handle for lease changes that do not arrive in the log.
    pub fn lease_writer(&self) -> LeaseWriter {
        LeaseWriter {
            tracker: self.tracker.clone(),
            leases: self.leases.clone(),
            drain: self.drain.clone(),
        }
    }

    /// Returns the shared status.
    pub fn tracker(&self) -> &StatusTracker {
        &self.tracker
    }
}

async fn probe(home: Cluster, leases: Arc<LeaseKeeper>, tracker: StatusTracker) {
    let mut ticks = ticker(PROBE_INTERVAL);
    loop {
        ticks.tick().await;
        let sent = Instant::now();
        match call_within(PROBE_TIMEOUT, home.shared_read_index()).await {
            Ok(header) => {
                tracker.set_home_reachable(true);
                tracker.record_home_probe(header.revision, sent);
            }
            Err(error) => tracker.set_home_reachable(error.is_auth_required()),
        }
        tracker.set_leases_held(leases.lease_count());
    }
}
