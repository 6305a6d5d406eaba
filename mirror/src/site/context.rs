//! The configuration and the state that a site's tasks share.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use meridian_home::release::ReleasePolicy;
use meridian_home::{CallError, DirectWrite};
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Role, Topology, Trust};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    arbiter::{ArbiterClient, FailoverConfig},
    health::SiteHealth,
    lockout::Lockout,
    machine::{Event, Stage, WriteOutcome},
    progress::{Move, MoveStatus},
    record::{self, LocalState},
    state::{DiskSlot, StateFile},
    verification::LastVerification,
};
use crate::{
    Source, Standby,
    promote::PromotionReport,
    run::LeaseWriter,
    status::{MirrorStatus, State, StatusTracker},
};

/// The configuration of a site.
#[derive(Clone, Debug)]
pub struct SiteConfig {
    /// The name of its mirror.
    pub name: String,
    /// Its region.
    pub region: String,
    /// The home of a new installation.
    pub first_home: String,
    /// The hub addresses of all sites. Must include `region` and `first_home`.
    pub sites: BTreeMap<String, Vec<String>>,
    /// A directory that only this process uses.
    pub state_dir: PathBuf,
    /// How long a switchover may pause writes before it is rolled back.
    pub max_pause: Duration,
    /// How long to wait for the other sites before leading.
    pub peer_wait: Duration,
    /// Extra TTL of leases while the cluster is a standby.
    pub lease_hold: Duration,
    /// Whether to lock direct clients out while the site is not the home.
    pub lockout: bool,
    /// Automatic failover and synchronous mode.
    pub failover: FailoverConfig,
    /// Signs and verifies topology records.
    pub trust: Trust,
}

/// Pauses new writes at the hub until it is dropped.
#[async_trait]
pub trait WritePause: Send + Sync + 'static {
    /// Waits until no write is in flight. Returns false at `deadline`.
    async fn drained(&self, deadline: Instant) -> bool;
    /// Returns the number of writes in flight.
    fn in_flight(&self) -> usize;
    /// Returns the number of paused calls.
    fn waiting(&self) -> usize;
}

/// A site's access to its hub and links. It is a trait because this crate does not depend on `delegate`.
#[async_trait]
pub trait SiteHub: Send + Sync + 'static {
    /// Sets the hub's role.
    fn set_role(&self, role: &Role);
    /// Sends a record to all peers.
    fn broadcast(&self, record: &Topology);
    /// Sets the record that the hub sends to other sites while it has no role.
    fn advertise(&self, record: &Topology);
    /// Watches the newest record from any source.
    fn newest_record(&self) -> watch::Receiver<Option<Topology>>;
    /// Watches which sites have reported their own record. `newest_record` is updated first.
    fn responded_sites(&self) -> watch::Receiver<BTreeSet<String>>;
    /// Announces a switchover that may pause writes for this long.
    fn announce_pause(&self, pause: Duration);
    /// Pauses new writes.
    fn pause_writes(&self) -> Box<dyn WritePause>;
    /// Watches the position that another site's mirror reports.
    fn standby_position(&self, region: &str) -> watch::Receiver<Option<Revision>>;
    /// Queries another site for the health of its cluster.
    async fn site_health(&self, region: &str) -> Option<SiteHealth>;
    /// Recent revisions of this site's cluster that no call through the hub created, oldest first.
    async fn direct_writes(&self) -> Vec<DirectWrite>;
    /// Returns the connection to the home, for when another site is the home.
    fn source(&self) -> Source;
    /// Sends this site's new position to the home.
    fn report_position(&self);

    /// Whether this hub is the site's elected hub at this instant.
    fn is_elected(&self) -> bool;

    /// Limits what the hub releases to clients. Must not call back into the site.
    fn set_release_policy(&self, policy: ReleasePolicy);

    /// Sends a heartbeat to the elected hub of `region`, and returns its answer.
    async fn heartbeat(&self, region: &str, request: Bytes) -> Option<Bytes>;
}

/// The revisions that exist only in this site's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Divergence {
    /// The current home's epoch.
    pub epoch: u64,
    /// The first such revision.
    pub base: i64,
    /// The last one.
    pub last: i64,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revisions {} to {} exist only in this site's cluster. Save them with `meridian move lost-tail`, \
             then run `meridian move rebuild`",
            self.base, self.last
        )
    }
}

/// A message to the driver.
pub(super) enum Input {
    Event(Event),
    /// The result of [`Context::read_local`].
    Read(Result<LocalState, CallError>),
    WriteFinished(WriteOutcome, Option<CallError>),
    Promoted(PromotionReport),
    PersistFailed(String),
    /// An event of the drain task with this sequence number.
    Drain(u64, DrainEvent),
    /// A move has passed its checks.
    Start(Move),
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        Self::Event(event)
    }
}

pub(super) enum DrainEvent {
    /// No write is in flight at revision `at`, and `leases` leases were renewed.
    Drained {
        at: Revision,
        leases: usize,
    },
    /// The target has reached this revision.
    Mirrored(Revision),
    Failed(String),
}

/// What the driver publishes after each input.
#[derive(Clone)]
pub(super) struct DriverState {
    pub(super) stage: Stage,
    pub(super) epoch: u64,
    pub(super) record: Option<Topology>,
    pub(super) role: Role,
    pub(super) last_move: Option<MoveStatus>,
    pub(super) problem: Option<String>,
}

/// What the worker publishes.
#[derive(Default)]
pub(super) struct MirrorState {
    pub(super) tracker: Option<StatusTracker>,
    pub(super) leases: Option<LeaseWriter>,
    pub(super) divergence: Option<Divergence>,
    pub(super) problem: Option<String>,
}

pub(super) struct Context {
    pub(super) config: SiteConfig,
    pub(super) hub: Arc<dyn SiteHub>,
    /// The site's own cluster.
    pub(super) local: Standby,
    pub(super) tasks: TaskGroup,
    pub(super) state: StateFile,
    pub(super) disk_check: DiskSlot,
    pub(super) lockout: Lockout,
    pub(super) arbiter: ArbiterClient,
    /// Why an automatic failover that is due cannot start.
    pub(super) failover_problem: Mutex<Option<String>>,
    pub(super) verification: LastVerification,
    pub(super) inputs: mpsc::Sender<Input>,
    /// Wakes the task that reads the record.
    pub(super) read_requests: Notify,
    pub(super) driver_state: Mutex<DriverState>,
    pub(super) mirror: Mutex<MirrorState>,
    pub(super) health: Mutex<SiteHealth>,
    /// Whether the home had authentication enabled when it last responded.
    pub(super) home_auth: Mutex<Option<bool>>,
}

impl Context {
    pub(super) async fn send(&self, input: impl Into<Input>) {
        // Fails only during shutdown.
        let _ = self.inputs.send(input.into()).await;
    }

    /// Runs `task` until the site stops or the returned token is cancelled.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> CancellationToken {
        let token = self.tasks.token().child_token();
        let task = token.clone().run_until_cancelled_owned(task);
        self.tasks.spawn(name, async { task.await.unwrap_or(()) });
        token
    }

    pub(super) fn tracker(&self) -> Option<StatusTracker> {
        self.mirror.lock().tracker.clone()
    }

    pub(super) fn mirror_status(&self) -> Option<MirrorStatus> {
        Some(self.tracker()?.status())
    }

    pub(super) fn position(&self) -> Revision {
        let position = self.tracker().map(|tracker| *tracker.position().borrow());
        position.unwrap_or(Revision::ZERO)
    }

    /// Returns the lag in revisions while the mirror is following the home.
    pub(super) fn lag(&self) -> Option<u64> {
        let status = self.mirror_status()?;
        let is_known = status.state == State::Following && status.home_revision > 0;
        is_known.then(|| status.lag_revisions.unsigned_abs())
    }

    pub(super) fn divergence(&self) -> Option<Divergence> {
        self.mirror.lock().divergence
    }

    /// Returns why the cluster is not a copy of the home. Uses the state file until the mirror has
    /// compared the two.
    pub(super) fn mismatch(&self) -> Option<String> {
        match self.tracker().and_then(|tracker| tracker.mismatch_reason()) {
            None if self.position() == Revision::ZERO => self.state.mismatch(),
            found => found,
        }
    }

    pub(super) async fn read_local(&self) -> Result<LocalState, CallError> {
        record::read(&self.local.cluster, &self.config.trust, &self.config.region).await
    }

    /// Reads the cluster and compares its history with that of the home in `newest`.
    pub(super) async fn find_divergence(
        &self,
        newest: Option<&Topology>,
    ) -> Result<(LocalState, Option<Divergence>), CallError> {
        let local = self.read_local().await?;
        let Some(newest) = newest else {
            return Ok((local, None));
        };
        let mut own = local.record.clone().map(|(record, _)| record);
        // If a former home's record was deleted or forged, reconstruct it from the last epoch in which this
        // site was promoted. Otherwise its lost writes would go undetected.
        let promoted_epoch = self.state.get().promoted_epoch;
        if own.is_none()
            && newest
                .succession
                .iter()
                .any(|entry| entry.epoch == promoted_epoch)
            && !record::is_standby(&self.local.cluster).await?
        {
            let own = own.insert(newest.unsigned());
            own.succession.retain(|entry| entry.epoch <= promoted_epoch);
            (own.epoch, own.base) = (
                promoted_epoch,
                own.succession[own.succession.len() - 1].base,
            );
        }
        let base = own.and_then(|own| newest.divergence(&own));
        let divergence = base
            .filter(|base| local.revision >= *base)
            .map(|base| Divergence {
                epoch: newest.epoch,
                base: base.get(),
                last: local.revision.get(),
            });
        Ok((local, divergence))
    }
}

pub(super) fn record_of(role: &Role) -> Option<&Topology> {
    match role {
        Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => Some(record),
        Role::Unknown => None,
    }
}
