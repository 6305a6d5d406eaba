//! A site: a region whose etcd cluster can be the home.
//!
//! `machine` decides the site's role, and `driver` performs its commands. `worker` runs the mirror on a
//! standby and the promotion on a new home. `monitor` observes etcd and the other sites. A move passes
//! `checks` before the driver starts it. See `docs/decisions/0010-moving-the-home.md`.
//!
//! A switchover writes two topology records at the old home. The *fence* pauses writes and can be rolled
//! back. The *hand-over* names the new home and is final.

mod arbiter;
mod automatic;
mod checks;
mod context;
mod drain;
mod driver;
mod election;
mod health;
mod lockout;
mod loss;
mod lost;
mod machine;
mod monitor;
pub(crate) mod progress;
mod promotion_cost;
pub(crate) mod record;
mod repair;
mod shared_state;
pub(crate) mod state;
mod verification;
mod worker;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_home::{cluster::Cluster, durability::LeaseChange};
use meridian_keyspace::Revision;
use meridian_revlog::{
    Position,
    topology::{Role, Topology},
};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};

use crate::{
    Source, Standby, leases,
    status::{MirrorStatus, Mode, State, StatusTracker},
};
use context::{Context, DriverState, Input, record_of};
use progress::{Move, Refusal};

pub use arbiter::{FailoverConfig, FailoverStatus};
pub use context::{Divergence, SiteConfig, SiteHub, WritePause};
pub use election::{Candidacy, Election, ElectionRole};
pub use health::SiteHealth;
pub use lockout::DIRECT_ROLE;
pub use loss::AcceptedLoss;
pub use lost::{
    LostTail,
    history::{Blob, LostKey, LostRevision, LostTailError},
};
pub use machine::Stage;
pub use progress::{MoveKind, MoveStatus, MoveStep, Progress, StepRecord, TAKEOVER_TIMEOUT};
pub use repair::{Repair, RepairError};
pub use shared_state::{StateCopy, StateDir};
pub use state::StateError;

const INPUTS_MAX: usize = 64;

/// A move that an operator requests.
#[derive(Clone, Debug)]
pub enum MoveRequest {
    /// Move the home from this site to another.
    Switchover {
        /// The target region.
        to: String,
        /// Overrides [`SiteConfig::max_pause`].
        max_pause: Option<Duration>,
        /// Proceed although clients have recently bypassed the hub.
        allow_direct_writes: bool,
    },
    /// Make this site the home.
    Failover {
        /// How much may be lost.
        accept_loss: Option<AcceptedLoss>,
        /// Proceed although the home responds.
        force: bool,
    },
}

/// The contents of `/move.json`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SiteStatus {
    /// The site's region.
    pub region: String,
    /// What it is doing.
    pub stage: Stage,
    /// The home region, if known.
    pub home: Option<String>,
    /// The highest epoch seen.
    pub epoch: u64,
    /// The record in the site's own cluster.
    pub record: Option<Topology>,
    /// See [`SiteHandle::position`].
    pub position: i64,
    /// The lag in revisions, while the home responds.
    pub lag: Option<u64>,
    /// Time since the standby was last known to be up to date.
    pub incomplete_seconds: Option<f64>,
    /// The mirror, if one is running.
    pub mirror: Option<MirrorStatus>,
    /// Set if the cluster has diverged and must be rebuilt.
    pub divergence: Option<Divergence>,
    /// The current or last move of this process.
    pub moving: Option<MoveStatus>,
    /// Automatic failover and synchronous mode.
    pub failover: FailoverStatus,
    /// What currently blocks the site.
    pub problem: Option<String>,
}

/// A running site.
#[derive(Clone)]
pub struct SiteHandle {
    cx: Arc<Context>,
}

impl SiteHandle {
    /// Starts the site of the cluster `local`. The hub rejects requests until its role is determined.
    ///
    /// `arbiter` has one client per member. It must not be empty if [`FailoverConfig::home_lease`] is set.
    pub fn start(
        config: SiteConfig,
        hub: Arc<dyn SiteHub>,
        local: Standby,
        arbiter: Vec<Cluster>,
        tasks: &TaskGroup,
    ) -> Result<Self, StateError> {
        let state = state::StateFile::open(&config.state_dir)?;
        state.verify(&config.trust);
        // Without a role from the site, the hub would serve its cluster as the home.
        hub.set_role(&Role::Unknown);
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let policy_hub = hub.clone();
        let apply_policy = move |policy| policy_hub.set_release_policy(policy);
        let cx = Arc::new(Context {
            arbiter: arbiter::ArbiterClient::new(
                config.failover,
                arbiter,
                &config.region,
                config.sites.keys(),
                apply_policy,
            ),
            failover_problem: Mutex::default(),
            tasks: tasks.child("site"),
            lockout: lockout::Lockout::new(config.lockout.then(|| local.cluster.clone())),
            verification: verification::LastVerification::open(&config.state_dir),
            read_requests: Notify::new(),
            driver_state: Mutex::new(DriverState {
                stage: Stage::Reading,
                epoch: state.get().epoch,
                record: None,
                role: Role::Unknown,
                last_move: None,
                problem: None,
            }),
            mirror: Mutex::default(),
            health: Mutex::default(),
            disk_check: state::DiskSlot::default(),
            home_auth: Mutex::default(),
            config,
            hub,
            local,
            state,
            inputs,
        });
        let (jobs, job) = watch::channel(worker::Job::Idle);
        let (driver, shared) = (driver::Driver::new(cx.clone(), jobs), cx.clone());
        for (name, task) in [
            ("monitor", monitor::run(cx.clone()).boxed()),
            ("lockout", async move { shared.lockout.run().await }.boxed()),
            ("arbiter", automatic::run(cx.clone()).boxed()),
            ("worker", worker::run(cx.clone(), job).boxed()),
            ("driver", driver.run(receiver).boxed()),
        ] {
            let task = cx.tasks.token().run_until_cancelled_owned(task);
            cx.tasks.spawn_permanent(name, task.map(drop));
        }
        Ok(Self { cx })
    }

    /// Checks a move and, unless `dry_run` is set, starts it. The last message reports the outcome. The
    /// move continues if the receiver is dropped.
    pub fn start_move(&self, request: MoveRequest, dry_run: bool) -> mpsc::Receiver<Progress> {
        let cx = self.cx.clone();
        let (mut report, progress) = match &request {
            MoveRequest::Switchover { to, .. } => Move::new(MoveKind::Switchover, to),
            MoveRequest::Failover { .. } => Move::new(MoveKind::Failover, &cx.config.region),
        };
        self.cx.spawn("move", async move {
            let (mut pause, epoch) = (None, cx.arbiter.highest_epoch());
            let checked = match request {
                MoveRequest::Switchover {
                    max_pause,
                    allow_direct_writes,
                    ..
                } => {
                    let max_pause = *pause.insert(max_pause.unwrap_or(cx.config.max_pause));
                    checks::switchover(&cx, &mut report, max_pause, allow_direct_writes).await
                }
                MoveRequest::Failover { accept_loss, force } => {
                    checks::failover(&cx, &mut report, accept_loss, force, dry_run).await
                }
            };
            if let Err(Refusal { reason, fix }) = checked {
                return report.fail(format!("refused: {reason}"), fix);
            }
            if dry_run {
                return report.succeed(None);
            }
            // `pause` is set only for a switchover.
            if let Some(pause) = pause {
                // An error is ignored here: if etcd does not respond, writing the fence fails too.
                let _ = record::with_timeout(leases::revoke_forged_marker(&cx.local.cluster)).await;
                cx.hub.announce_pause(pause);
            } else if cx.config.failover.home_lease.is_some() {
                report.report_claim("waiting for the arbiter, and for the home's lease to expire");
                if let Err(Refusal { reason, fix }) =
                    automatic::claim(&cx, &mut report, arbiter::Claim::Operator(epoch)).await
                {
                    return report.fail(reason, fix);
                }
            }
            report.start_timers(pause.unwrap_or(Duration::ZERO));
            cx.send(Input::Start(report)).await;
        });
        progress
    }

    /// Answers a heartbeat from a hub of `region`. `None` declines it.
    pub fn answer_heartbeat(&self, region: &str, request: &[u8]) -> Option<Bytes> {
        self.cx.config.sites.get(region)?;
        self.cx
            .arbiter
            .answer_heartbeat(request)
            .filter(|_| self.cx.hub.is_elected())
    }

    /// Opens the list of revisions that exist only in this site's cluster.
    pub async fn lost_tail(&self) -> Result<LostTail, LostTailError> {
        LostTail::open(&self.cx).await
    }

    /// Returns the revision up to which the standby equals the home. Zero if unknown, and on the home.
    pub fn position(&self) -> Revision {
        self.cx.position()
    }

    /// Like [`SiteHandle::position`], with the epoch of the cluster's topology record.
    ///
    /// Also zero while the cluster cannot commit, so that the home stops counting this standby as in sync.
    /// Otherwise a home that only grants leases would see no lag, because grants create no revision. In
    /// synchronous mode, those grants would wait for this standby forever.
    pub fn stored_position(&self) -> Position {
        if self.cx.health.lock().cannot_commit() {
            return Position::default();
        }
        self.cx
            .tracker()
            .map(|tracker| tracker.standby_position())
            .unwrap_or_default()
    }

    /// Applies a lease change that the home made at or before position `at`. Returns whether the cluster has
    /// committed it. The caller sets the timeout.
    pub async fn store_lease(&self, change: LeaseChange, at: Position) -> bool {
        let Some(leases) = self.cx.mirror.lock().leases.clone() else {
            return false;
        };
        leases.apply_change(change, at).await
    }

    /// Returns the last observed health of the site's cluster.
    pub fn health(&self) -> SiteHealth {
        SiteHealth {
            verified: self.cx.verification.last(),
            ..self.cx.health.lock().clone()
        }
    }

    /// Returns the two sides of a verification and the tracker for its result, if a mirror is running.
    pub fn verification_inputs(&self) -> Option<(Source, Standby, StatusTracker)> {
        self.cx.tracker()?;
        let tracker = self.cx.verification.tracker.clone();
        Some((self.cx.hub.source(), self.cx.local.clone(), tracker))
    }

    /// Returns the site's status, without I/O.
    pub fn status(&self) -> SiteStatus {
        let cx = &self.cx;
        let driver_state = cx.driver_state.lock().clone();
        let problem = driver_state.problem.or(cx.mirror.lock().problem.clone());
        let incomplete_for = cx.tracker().and_then(|mirror| mirror.incomplete_for());
        SiteStatus {
            region: cx.config.region.clone(),
            stage: driver_state.stage,
            home: record_of(&driver_state.role).map(|record| record.home.clone()),
            epoch: driver_state.epoch,
            record: driver_state.record,
            position: cx.position().get(),
            lag: cx.lag(),
            incomplete_seconds: incomplete_for.map(|time| time.as_secs_f64()),
            mirror: cx.mirror_status().map(|mirror| MirrorStatus {
                last_verify: cx.verification.last(),
                ..mirror
            }),
            divergence: cx.divergence(),
            moving: driver_state.last_move,
            failover: cx.arbiter.status(),
            problem: problem.or(cx.lockout.problem()),
        }
    }

    /// The state of this site's cluster as a standby, even while no mirror runs. `None` on the home.
    pub fn standby_status(&self) -> Option<MirrorStatus> {
        let site = self.status();
        if site.home.as_ref() == Some(&site.region) {
            return None;
        }
        let mut status = site.mirror.unwrap_or_else(|| MirrorStatus {
            last_verify: self.cx.verification.last(),
            ..StatusTracker::new(&self.cx.config.name, Mode::Parity).status()
        });
        if let Some(diverged) = site.divergence {
            status.state = State::Diverged;
            status.reason = diverged.to_string();
            status.mirrored_revision = diverged.base - 1;
            status.standby_revision = diverged.last;
        } else if let Some(reason) = self.cx.mismatch()
            && !status.state.needs_operator()
        {
            // Found before a restart; the mirror cannot check it again while the home is down.
            status.state = State::Diverged;
            status.reason = reason;
        }
        Some(status)
    }

    /// What is wrong with this site, apart from the state of its mirror.
    pub fn problems(&self) -> Vec<String> {
        let site = self.status();
        let mut problems = Vec::from_iter(site.problem);
        problems.extend(self.cx.failover_problem.lock().clone());
        problems.extend(self.cx.arbiter.problems());
        let is_outdated = site.record.is_none_or(|record| record.epoch < site.epoch);
        if is_outdated && site.stage == Stage::Following && site.home.as_ref() == Some(&site.region)
        {
            problems.push(
                "this site should be the home, but its etcd is older than its last move. Restore a newer backup, or \
                 run `meridian move failover` at another site".to_owned(),
            );
        }
        if site.stage != Stage::Leading {
            return problems;
        }
        let standbys = self.cx.config.sites.keys();
        for region in standbys.filter(|region| **region != site.region) {
            let problem = match *self.cx.hub.standby_position(region).borrow() {
                None => "is not connected",
                Some(Revision::ZERO) => "has no usable copy",
                Some(_) => continue,
            };
            problems.push(format!(
                "standby site {region} {problem}: run `meridian status` on its hub"
            ));
        }
        problems
    }
}
