//! Starts the tasks that run while a hub is elected, and lets the rest of the process make requests to them.
//!
//! Only one hub of a site, the elected hub, serves the site's etcd cluster or mirrors into it. When this hub wins the election,
//! `supervisor` creates a [`SiteHandle`]. That starts the driver (which decides whether the site is the home), the mirror, the
//! client of the arbiter, and the monitors. They all stop when the hub's tenure (its time as the elected hub) ends.
//!
//! Through the handle, operators start a switchover or a failover, and the hubs of other sites send their requests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use meridian_home::{authority::Deadline, cluster::Cluster};
use meridian_keyspace::Revision;
use meridian_relay::StandbyPosition;
use meridian_runtime::TaskGroup;
use meridian_standby::{Source, Standby, leases, status::StatusTracker};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::sleep_until,
};

use crate::{
    control::{driver, worker},
    maintenance,
    moves::{
        self,
        accepted_loss::AcceptedLoss,
        automatic, checks,
        lost::{LostTail, history::LostTailError},
        recovery, takeover,
    },
    parts::Parts,
    role::{
        arbiter,
        authority::TenureHandle,
        machine::Stage,
        peers::{self, PeerRequest},
        record,
        refusal::Refusal,
        state::{self, StateError},
        verification,
    },
    serve::lockout,
    status::SiteStatus,
    tenure::{
        absences,
        context::{Context, DriverState, Input},
        continuity, jwt, monitor,
        progress::{Move, MoveKind, MoveProgress},
        users,
    },
};

const INPUTS_MAX: usize = 64;

/// A move that an operator requests.
#[derive(Clone, Debug)]
pub enum MoveRequest {
    /// Move the home from this site to another.
    Switchover {
        /// The target region.
        to: String,
        /// Overrides [`Timeouts::max_pause`](crate::Timeouts::max_pause).
        max_pause: Option<Duration>,
        /// Proceed although clients have recently bypassed the hub.
        allow_direct_writes: bool,
    },
    /// Make this site the home.
    Failover {
        /// How much may be lost.
        accept_loss: Option<AcceptedLoss>,
    },
}

/// A handle to the tasks that run the site on its elected hub. It exists only while this hub is elected.
#[derive(Clone)]
pub struct SiteHandle {
    pub(crate) cx: Arc<Context>,
}

impl SiteHandle {
    /// Starts the tasks of a tenure. The site waits up to `peer_wait` for the other sites before it leads.
    pub(crate) fn start(
        parts: Arc<Parts>,
        tenure: TenureHandle,
        peer_wait: Duration,
        tasks: &TaskGroup,
    ) -> Result<Self, StateError> {
        let config = &parts.config;
        let arbiter = parts.arbiter.clone();
        let kept_lease = parts.kept_lease.lock().take();
        let state = state::StateFile::open(&config.state_dir)?;
        state.verify(&config.trust);
        // The hub's own writes must not be sent after its election has ended, just like the writes of clients.
        let elected = tenure.clone();
        let grace = config.timeouts.send_grace;
        let send_by: Arc<dyn Fn() -> Deadline + Send + Sync> =
            Arc::new(move || elected.read(|tenure| tenure.valid_until.extended_by(grace)));
        let limit = |cluster: &Cluster| cluster.with_send_by(send_by.clone());
        let [local, copy] =
            [&parts.clusters.authority, &parts.clusters.replication].map(|etcd| Standby {
                cluster: limit(&etcd.cluster),
                members: etcd.members.iter().map(limit).collect(),
            });
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let cx = Arc::new(Context {
            arbiter: arbiter::ArbiterClient::new(config, arbiter, kept_lease, tenure.clone()),
            failover_problem: Mutex::default(),
            tasks: tasks.clone(),
            copy_tasks: tasks.child_beside("copy", &parts.threads.replication),
            lockout: lockout::Lockout::new(if config.lockout {
                Some(local.cluster.with_users_of(&copy.cluster))
            } else {
                None
            }),
            verification: verification::LastVerification::open(&config.state_dir),
            read_requests: Notify::new(),
            driver_state: Mutex::new(DriverState {
                epoch: state.get().epoch,
                ..DriverState::default()
            }),
            mirror: Mutex::default(),
            health: Mutex::default(),
            observed: Mutex::default(),
            standby_health: Mutex::default(),
            continuity: Mutex::default(),
            stored: Mutex::default(),
            position_requests: Notify::new(),
            started_epoch: Mutex::default(),
            disk_check: state::DiskSlot::default(),

            parts,
            tenure,
            local,
            copy,
            state,
            inputs,
        });
        let (jobs, job) = watch::channel(worker::Job::Idle);
        let parts = cx.parts.clone();
        let driver = driver::Driver::new(cx.clone(), jobs);
        let shared = cx.clone();
        for (name, tasks, task) in [
            (
                "monitor",
                &cx.tasks,
                monitor::run(cx.clone(), peer_wait).boxed(),
            ),
            (
                "lockout",
                &cx.tasks,
                async move { shared.lockout.run().await }.boxed(),
            ),
            ("arbiter", &cx.tasks, automatic::run(cx.clone()).boxed()),
            (
                "takeover",
                &cx.copy_tasks,
                takeover::monitor(cx.clone()).boxed(),
            ),
            (
                "direct-writes",
                &cx.copy_tasks,
                checks::count_direct_writes(cx.clone()).boxed(),
            ),
            (
                "recovery",
                &cx.copy_tasks,
                recovery::take_over(cx.clone()).boxed(),
            ),
            ("users", &cx.copy_tasks, users::run(cx.clone()).boxed()),
            (
                "maintenance",
                &cx.copy_tasks,
                maintenance::run(cx.clone()).boxed(),
            ),
            ("driver", &cx.tasks, driver.run(receiver).boxed()),
            (
                "continuity",
                &cx.copy_tasks,
                continuity::run(cx.clone()).boxed(),
            ),
            (
                "position",
                &cx.copy_tasks,
                continuity::track_position(cx.clone()).boxed(),
            ),
            (
                "leases",
                &cx.copy_tasks,
                async move {
                    parts
                        .gate
                        .expire_leases(&parts.clusters.replication.cluster)
                        .await
                }
                .boxed(),
            ),
            (
                "worker",
                &cx.copy_tasks,
                worker::run(cx.clone(), job).boxed(),
            ),
        ] {
            tasks.spawn_until_stopped(name, task);
        }
        // A verification hashes all values. It runs on the clients' threads, so that it delays neither the election nor the mirror.
        let background = tasks.child_beside("verification", &cx.parts.threads.clients);
        background.spawn_until_stopped("verification", maintenance::verification::run(cx.clone()));
        Ok(Self { cx })
    }

    /// Checks a move and, unless `dry_run` is set, starts it. The last message reports the outcome. The
    /// move continues if the receiver is dropped.
    pub fn start_move(&self, request: MoveRequest, dry_run: bool) -> mpsc::Receiver<MoveProgress> {
        let cx = self.cx.clone();
        let (mut report, progress) = match &request {
            MoveRequest::Switchover { to, .. } => Move::new(MoveKind::Switchover, to),
            MoveRequest::Failover { .. } => Move::new(MoveKind::Failover, &cx.parts.config.region),
        };
        self.cx.spawn("move", async move {
            let mut pause = None;
            let epoch = cx.arbiter.highest_epoch();
            let checked = match request {
                MoveRequest::Switchover {
                    max_pause,
                    allow_direct_writes,
                    ..
                } => {
                    let max_pause =
                        *pause.insert(max_pause.unwrap_or(cx.parts.config.timeouts.max_pause));
                    checks::switchover(&cx, &mut report, max_pause, allow_direct_writes).await
                }
                MoveRequest::Failover { accept_loss } => {
                    checks::failover(&cx, &mut report, accept_loss, dry_run).await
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
                // The previous elected hub may still send a write, and this hub cannot wait for that write when it drains.
                sleep_until(cx.tenure.started + cx.parts.config.timeouts.late_write()).await;
                // Remove a standby's marker lease that a client may have granted here. An error is ignored: if etcd does not
                // respond, the switchover fails at its first write anyway.
                let _ = record::with_timeout(leases::revoke_forged_marker(&cx.local.cluster)).await;
                let to = report.status.to.clone();
                let (leases, compacted) = tokio::join!(
                    moves::leases::prepare(&cx, &mut report),
                    moves::compaction::prepare(&cx, &to),
                );
                if let Err(Refusal { reason, fix }) = leases {
                    return report.fail(format!("refused: {reason}"), fix);
                }
                report.compacted = compacted;
                cx.parts.gate.expect_pause(pause);
            } else if cx.parts.config.failover.has_arbiter() {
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

    /// Moves the home from this site to the region `to`. The error explains why the home has not moved.
    pub async fn switch_over(&self, to: &str) -> Result<(), String> {
        self.switch_over_within(to, None).await
    }

    /// Like [`Self::switch_over`], but `max_pause` overrides how long writes may be paused.
    pub(crate) async fn switch_over_within(
        &self,
        to: &str,
        max_pause: Option<Duration>,
    ) -> Result<(), String> {
        let request = MoveRequest::Switchover {
            to: to.to_owned(),
            max_pause,
            allow_direct_writes: false,
        };
        let mut lines = self.start_move(request, false);
        loop {
            match lines.recv().await {
                Some(MoveProgress::Step(_)) => {}
                Some(MoveProgress::Done { .. }) => return Ok(()),
                Some(MoveProgress::Failed { why, .. }) => return Err(why),
                None => return Err("this hub is no longer elected".to_owned()),
            }
        }
    }

    /// Responds to a request from a hub of the site in `region`. `None` declines the request.
    pub(crate) async fn respond(&self, region: &str, request: PeerRequest) -> Option<Bytes> {
        let cx = &self.cx;
        match request {
            PeerRequest::Heartbeat(heartbeat) => {
                cx.parts.config.sites.get(region)?;
                let promise = cx.arbiter.answer_heartbeat(heartbeat)?;
                // The promise not to take over, which renews the home's lease, binds the whole site, so only a hub that is still
                // elected may give it.
                if !cx.tenure.is_exclusive() {
                    return None;
                }
                Some(peers::encode(&promise))
            }
            PeerRequest::Lease {
                id,
                ttl,
                epoch,
                revision,
            } => {
                let (change, at) = PeerRequest::lease(id, ttl, epoch, revision);
                let leases = cx.mirror.lock().leases.clone()?;
                let is_stored = leases.apply_change(change, at).await;
                is_stored.then(|| peers::encode(&()))
            }
            PeerRequest::CopyLeases => {
                cx.role().record().filter(|record| record.home == region)?;
                let leases = cx.mirror.lock().leases.clone()?;
                let is_copied = leases.copy_all().await;
                is_copied.then(|| peers::encode(&()))
            }
            PeerRequest::Compact { epoch, revision } if users::is_from_home(cx, region, epoch) => {
                let is_compacted = moves::compaction::apply(cx, Revision::new(revision)).await;
                is_compacted.then(|| peers::encode(&()))
            }
            PeerRequest::Pause(setting) => {
                cx.parts.config.sites.get(region)?;
                let later = cx.parts.pause.merge(setting);
                cx.parts.pause.confirmed.notify_waiters();
                cx.parts.pause.save().await.ok()?;
                Some(peers::encode(&later))
            }
            PeerRequest::Health => Some(peers::encode(&cx.health())),
            PeerRequest::Checksums { revision } => {
                cx.parts.config.sites.get(region)?;
                let checksums = absences::read_checksums(cx, Revision::new(revision)).await?;
                Some(peers::encode(&checksums))
            }
            PeerRequest::Users(update) if users::is_from_home(cx, region, update.epoch) => {
                Some(peers::encode(&cx.parts.users.receive(update).await))
            }
            PeerRequest::Logins {
                epoch,
                batch,
                after,
            } if users::is_from_home(cx, region, epoch) => {
                let own = cx.parts.users.logins.changes(after);
                cx.parts.users.logins.merge(batch, true);
                Some(peers::encode(&own))
            }
            PeerRequest::CheckToken { epoch, token } if users::is_from_home(cx, region, epoch) => {
                Some(peers::encode(&jwt::check(cx, &token).await?))
            }
            PeerRequest::Compact { .. }
            | PeerRequest::Users(_)
            | PeerRequest::Logins { .. }
            | PeerRequest::CheckToken { .. } => None,
        }
    }

    /// Opens the list of revisions that exist only in this site's cluster.
    pub async fn lost_tail(&self) -> Result<LostTail, LostTailError> {
        LostTail::open(&self.cx).await
    }

    pub(crate) fn position(&self) -> StandbyPosition {
        continuity::position(&self.cx)
    }

    pub(crate) fn stage(&self) -> Stage {
        self.cx.driver_state.lock().stage
    }

    /// Whether this hub is certainly the site's only elected hub at this instant. The result is false while etcd is down, although
    /// the hub's tasks keep running.
    pub fn is_exclusive(&self) -> bool {
        self.cx.tenure.is_exclusive()
    }

    /// Returns what a verification needs: the home, this site's cluster, and the tracker for the result. Returns `None` unless a
    /// mirror is running.
    pub fn verification_inputs(&self) -> Option<(Source, Standby, StatusTracker)> {
        self.cx.tracker()?;
        let tracker = self.cx.verification.tracker.clone();
        Some((self.cx.parts.source(), self.cx.copy.clone(), tracker))
    }

    /// Returns the site's status, without I/O.
    pub fn status(&self) -> SiteStatus {
        SiteStatus::of(&self.cx)
    }
}
