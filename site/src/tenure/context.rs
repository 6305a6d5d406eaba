//! [`Context`]: the state that the tasks of an elected hub share.
//!
//! A hub creates a context when it wins its site's election, and drops it when that *tenure* ends. Most fields hold the latest
//! result of one task, for the other tasks and the status to read. Tasks change the site's role only by sending an [`Input`] to the
//! *driver*, the task that runs `role::machine`.

use std::{collections::BTreeMap, fmt, sync::Arc};

use meridian_advice::Advice;
use meridian_home::CallError;
use meridian_keyspace::Revision;
use meridian_problems::Problem;
use meridian_revlog::{Epoch, Position, topology::Topology};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    LeaseWriter, Standby,
    status::{MirrorStatus, StatusTracker},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::{
    parts::Parts,
    role::{
        arbiter::ArbiterClient,
        authority::TenureHandle,
        health::SiteHealth,
        machine::{Event, Role, Stage, WriteOutcome},
        record::{self, LocalState},
        refusal::rebuild_commands,
        state::{DiskSlot, StateFile},
        verification::LastVerification,
    },
    serve::{
        lockout::Lockout,
        trail::{Tail, Trail},
    },
    tenure::progress::{Move, MoveStatus},
};

/// The revisions that exist only in this site's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The current home's epoch.
    pub epoch: Epoch,
    /// The first revision that the home lacks.
    pub base: i64,
    /// The last revision that the home lacks.
    pub last: i64,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revisions {} to {} exist only in this site's cluster. Unless it repairs itself, save them with `{lost_writes}`, \
             then run {rebuild_commands}",
            self.base,
            self.last,
            lost_writes = Advice::LostWrites,
            rebuild_commands = rebuild_commands()
        )
    }
}

/// A message to the driver.
pub(crate) enum Input {
    Event(Event),
    /// The result of [`Context::read_local`].
    Read(Result<LocalState, CallError>),
    WriteFinished(WriteOutcome, Option<CallError>),
    /// The cluster is no longer marked as a standby.
    Promoted,
    PersistFailed(String),
    /// An event of the drain task with this sequence number.
    Drain(u64, DrainEvent),
    /// A move has passed its checks.
    Start(Move),
    /// The addresses of the hubs in the configuration have changed.
    HubsChanged,
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        Self::Event(event)
    }
}

pub(crate) enum DrainEvent {
    /// All writes in flight have finished, and the cluster is at this revision.
    Drained(Revision),
    /// The target of the switchover has reached this revision.
    Mirrored(Revision),
    Failed(String),
}

/// What the driver publishes after each input.
#[derive(Clone, Default)]
pub(crate) struct DriverState {
    pub(crate) stage: Stage,
    pub(crate) stage_since: Option<tokio::time::Instant>,
    pub(crate) epoch: Epoch,
    pub(crate) record: Option<Topology>,

    pub(crate) last_move: Option<MoveStatus>,
    pub(crate) problem: Option<String>,
}

/// The state of the mirror, as the worker task publishes it.
#[derive(Default)]
pub(crate) struct MirrorState {
    pub(crate) tracker: Option<StatusTracker>,
    pub(crate) leases: Option<LeaseWriter>,
    pub(crate) divergence: Option<Divergence>,
    pub(crate) problem: Option<String>,
}

/// The last results of the checks before a move, which also run in the background.
#[derive(Default)]
pub(crate) struct Observed {
    /// The result of the checks for a takeover. `None` unless the site is a standby.
    pub(crate) takeover: Option<Inspection>,
    /// Whether the checks of an automatic failover keep failing.
    pub(crate) cannot_take_over: bool,
    pub(crate) direct_writes: usize,
    /// For each recent delete that bypassed the hub, whether a client certainly made it. Otherwise it may be the expiry of an etcd
    /// lease.
    pub(crate) deletes: std::collections::BTreeMap<Revision, bool>,
}

/// The result of the last comparison with the standbys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// The standbys that have revisions which this cluster has lost.
    pub(crate) ahead: Vec<String>,
    /// A standby in `ahead` that may have confirmed those revisions to clients. The home does not serve while there is such a
    /// standby.
    pub(crate) blocking: Option<String>,
}

impl Findings {
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.ahead.iter().cloned().map(|standby| {
            if self.blocking.as_ref() == Some(&standby) {
                Problem::HomeBehindStandby { standby }
            } else {
                Problem::RevisionsLost { standby }
            }
        })
    }
}

/// The checksums of what a standby has received and stored.
#[derive(Default)]
pub(crate) struct Stored {
    /// The commits that the mirror has received. It may not have stored them yet.
    pub(crate) trail: Trail,
    /// The epoch and the last commits that were last read from the cluster itself.
    pub(crate) read: (Epoch, Tail),
}

impl Stored {
    /// Stores what was read from the cluster. If that has changed while no mirror has a position, the cluster may have been
    /// rebuilt, so the earlier checksums are discarded.
    pub(crate) fn set_read(&mut self, read: (Epoch, Tail), lacks_mirror: bool) {
        if lacks_mirror && self.read != read {
            self.trail = Trail::default();
        }
        self.trail.add_tail(&read.1);
        self.read = read;
    }
}

/// The result of the checks for a takeover that need I/O.
#[derive(Clone)]
pub(crate) struct Inspection {
    pub(crate) revision: Result<Revision, String>,
    pub(crate) needs_operator: Option<String>,
}

pub(crate) struct Context {
    pub(crate) parts: Arc<Parts>,
    pub(crate) tenure: TenureHandle,
    /// The connections to the site's own cluster on the authority's threads. `tasks` runs on the same threads.
    pub(crate) local: Standby,
    pub(crate) tasks: TaskGroup,
    /// The connections to the same cluster on the replication threads, for work that grows with the data. `copy_tasks` runs on
    /// those threads.
    pub(crate) copy: Standby,
    pub(crate) copy_tasks: TaskGroup,
    pub(crate) continuity: Mutex<Findings>,
    pub(crate) stored: Mutex<Stored>,
    /// Wakes the task that reads `stored` from the cluster.
    pub(crate) position_requests: Notify,
    /// The epoch whose first record this tenure has written.
    pub(crate) started_epoch: Mutex<Option<Epoch>>,
    pub(crate) state: StateFile,
    pub(crate) disk_check: DiskSlot,
    pub(crate) lockout: Lockout,
    pub(crate) arbiter: ArbiterClient,
    /// Why an automatic failover that is due cannot start.
    pub(crate) failover_problem: Mutex<Option<Problem>>,
    pub(crate) verification: LastVerification,
    pub(crate) inputs: mpsc::Sender<Input>,
    /// Wakes the task that reads the topology record.
    pub(crate) read_requests: Notify,
    pub(crate) driver_state: Mutex<DriverState>,
    pub(crate) mirror: Mutex<MirrorState>,
    pub(crate) health: Mutex<SiteHealth>,
    pub(crate) observed: Mutex<Observed>,
    /// The health that each other site has last reported.
    pub(crate) standby_health: Mutex<BTreeMap<String, SiteHealth>>,
}

impl Context {
    pub(crate) async fn send(&self, input: impl Into<Input>) {
        // The send fails only while the driver is stopping.
        let _ = self.inputs.send(input.into()).await;
    }

    pub(crate) fn role(&self) -> Role {
        self.tenure.read(|tenure| tenure.role.clone())
    }

    /// Gives the hub its role, and sends the role's record to all peers.
    pub(crate) fn set_role(&self, role: Role) {
        // The log must carry the record's epoch before the hub serves it.
        if let Some(record) = role.record() {
            self.parts.host.observe_topology(record);
            self.parts.hub.label_log(record);
        }
        match &role {
            Role::Leading(record) | Role::Paused(record) => {
                self.parts.hub.inherit_log(&self.parts.node, record.epoch());
            }
            _ => self.parts.hub.drop_inherited_log(),
        }
        self.tenure.update(|tenure| {
            tenure.has_read_record |= role.record().is_some();
            tenure.role = role;
        });
    }

    /// Runs `task` on the threads of the replication, until the site stops or the returned token is cancelled.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> CancellationToken {
        let token = self.tasks.token().child_token();
        let task = token.clone().run_until_cancelled_owned(task);
        self.copy_tasks
            .spawn(name, async { task.await.unwrap_or(()) });
        token
    }

    /// Returns the last observed health of the site's cluster.
    pub(crate) fn health(&self) -> SiteHealth {
        SiteHealth {
            verified: self.verification.last(),
            users_problem: self.parts.users.problem(),
            ..self.health.lock().clone()
        }
    }

    pub(crate) fn tracker(&self) -> Option<StatusTracker> {
        self.mirror.lock().tracker.clone()
    }

    pub(crate) fn mirror_status(&self) -> Option<MirrorStatus> {
        Some(self.tracker()?.status())
    }

    pub(crate) fn position(&self) -> Revision {
        self.mirror_position().revision
    }

    /// The position up to which the mirror has found the standby equal to the home. Zero if unknown.
    pub(crate) fn mirror_position(&self) -> Position {
        self.tracker()
            .map(|tracker| tracker.standby_position())
            .unwrap_or_default()
    }

    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.mirror.lock().divergence
    }

    /// Returns why the cluster is not a copy of the home. Uses the state file until the mirror has
    /// compared the two.
    pub(crate) fn mismatch(&self) -> Option<String> {
        match self.tracker().and_then(|tracker| tracker.mismatch_reason()) {
            None if self.position() == Revision::ZERO => self.state.mismatch(),
            found => found,
        }
    }

    pub(crate) async fn read_local(&self) -> Result<LocalState, CallError> {
        record::read(
            &self.local.cluster,
            &self.parts.config.trust,
            &self.parts.config.region,
        )
        .await
    }

    /// Reads the site's cluster, and finds the revisions that it does not share with the home that the record `newest` names.
    pub(crate) async fn find_divergence(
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
