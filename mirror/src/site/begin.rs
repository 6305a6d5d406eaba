//! The beginning: of a site, and of a move that an operator asks for.
//!
//! Invariant: a move is checked before the driver hears of it; a dry run is all but that.

use std::sync::Arc;

use crate::site::machine::{Event, Machine, MachineConfig, Stage};
use meridian_revlog::topology::Role;
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::sleep,
};

use super::{
    Context, SiteConfig, SiteHandle, SiteHub,
    checks::{self, Loss},
    driver::{Asked, Driver, Input, Work},
    fit::{self, Members, Proof},
    journal::{Reporter, Progress},
    lockout::Lockout,
    own, promotion_cost,
    role::{Job, MirrorView, Worker},
    state::{StateError, StateFile},
    status::Snapshot,
};
use crate::{Standby, leases};

/// Inputs that wait for the driver, which waits for nothing itself: one for each task of its own, and
/// positions of a mirror, which wait for room.
const INPUTS_MAX: usize = 64;

/// Between tries to read the record.
const PAUSE: (std::time::Duration, std::time::Duration) = (
    std::time::Duration::from_millis(50),
    std::time::Duration::from_secs(2),
);

/// Why a site cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    /// Its region is not among those that can be home.
    #[error("the region {0} is none of the sites that can be the home")]
    UnknownRegion(String),
    /// Nor is the first home.
    #[error("the first home, {0}, is none of the sites that can be the home")]
    UnknownFirstHome(String),
    /// Its state cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
}

pub(super) fn start(
    config: SiteConfig,
    hub: Arc<dyn SiteHub>,
    local: Standby,
    tasks: &TaskGroup,
) -> Result<SiteHandle, SiteError> {
    if !config.sites.contains_key(&config.region) {
        return Err(SiteError::UnknownRegion(config.region));
    }
    if !config.sites.contains_key(&config.first_home) {
        return Err(SiteError::UnknownFirstHome(config.first_home));
    }
    let state = StateFile::open(&config.state_dir)?;
    state.verify(&config.trust);
    // A hub that is told nothing leads.
    hub.set_role(&Role::Unknown);
    let tasks = tasks.child("site");
    let proof = Proof::open(&config.state_dir);
    let lockout = Lockout::new(config.lockout.then(|| local.cluster.clone()));
    let cx = Arc::new(Context {
        config,
        hub,
        local,
        state,
        mirror: MirrorView::default(),
        lockout,
        members: Members::default(),
        verification: proof,
    });
    let (inputs, received) = mpsc::channel(INPUTS_MAX);
    let first = Snapshot {
        stage: Stage::Reading,
        epoch: cx.state.epoch(),
        record: None,
        role: Role::Unknown,
        moving: None,
        problem: None,
    };
    let (forwarded, seen) = watch::channel(first);
    let (role, roles) = watch::channel(Job::Idle);
    let reads = Arc::new(Notify::new());
    spawn(
        &tasks,
        "read",
        read(cx.clone(), reads.clone(), inputs.clone()),
    );
    spawn(&tasks, "watch", watch_record(cx.clone(), reads.clone()));
    spawn(&tasks, "fit", fit::keep(cx.clone()));
    spawn(&tasks, "members", fit::monitor(cx.clone()));
    spawn(
        &tasks,
        "promotion-cost",
        promotion_cost::monitor(cx.clone()),
    );
    spawn(&tasks, "heard", forward_peer_records(cx.clone(), inputs.clone()));
    let of_role = cx.clone();
    spawn(&tasks, "lockout", async move {
        of_role.lockout.run().await;
    });
    let worker = Worker {
        cx: cx.clone(),
        job: roles,
        inputs: inputs.clone(),
        tasks: tasks.clone(),
        mirror: None,
        checked_against: None,
        saved_tail: None,
    };
    spawn(&tasks, "role", worker.run());
    let facts = MachineConfig {
        region: cx.config.region.clone(),
        configured_home: cx.config.first_home.clone(),
        cluster_id: 0,
        sites: cx.config.sites.clone(),
    };
    let driver = Driver {
        site: Machine::new(facts),
        cx: cx.clone(),
        inputs: received,
        send: inputs.clone(),
        seen: forwarded,
        role,
        reads,
        tasks: tasks.clone(),
        work: Work::new(),
    };
    spawn(&tasks, "driver", driver.run());
    Ok(SiteHandle {
        cx,
        inputs,
        snapshot: seen,
        tasks,
    })
}

/// Runs `work`, which does not end by itself, until `tasks` stop.
fn spawn(tasks: &TaskGroup, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let token = tasks.token();
    tasks.spawn_permanent(name, async move {
        token.run_until_cancelled(work).await;
    });
}

/// Reads the record whenever it is wanted; says so when it cannot, and tries on.
async fn read(cx: Arc<Context>, requests: Arc<Notify>, inputs: mpsc::Sender<Input>) {
    loop {
        requests.notified().await;
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        loop {
            let read = cx.read_local().await;
            if let Ok(local) = &read
                && let Some(handed) = cx.overwritten_hand_over(local).await
            {
                let _ = inputs.send(Input::Event(Event::PeerRecord(handed))).await;
            }
            let is_read = read.is_ok();
            if inputs.send(Input::Read(read)).await.is_err() {
                return;
            }
            if is_read {
                break;
            }
            backoff.pause().await;
        }
    }
}

async fn watch_record(cx: Arc<Context>, reads: Arc<Notify>) {
    own::watch(&cx.local.cluster, || reads.notify_one()).await;
}

/// Tells the driver each record that is heard, and when the other sites have answered, or were waited
/// for long enough. A record alone is no answer: this region's own nodes tell the one that was.
async fn forward_peer_records(cx: Arc<Context>, inputs: mpsc::Sender<Input>) {
    let (mut records, mut responded) = (cx.hub.newest_record(), cx.hub.responded_sites());
    let sites = cx.config.sites.keys();
    let others: Vec<&String> = sites.filter(|of| **of != cx.config.region).collect();
    let (mut is_reported, mut timed_out, mut forwarded) = (false, false, None);
    let mut peer_timeout = std::pin::pin!(sleep(cx.config.peer_wait));
    loop {
        // Read first: what they have said was heard before they count.
        let has_all = {
            let responded = responded.borrow_and_update();
            others.iter().all(|other| responded.contains(*other))
        };
        let record = records.borrow_and_update().clone();
        if let Some(record) = record.filter(|record| forwarded.as_ref() != Some(record)) {
            forwarded = Some(record.clone());
            let _ = inputs.send(Input::Event(Event::PeerRecord(record))).await;
        }
        if !is_reported && (has_all || timed_out) {
            is_reported = true;
            let _ = inputs.send(Input::Event(Event::PeersQueried)).await;
        }
        tokio::select! {
            Ok(()) = records.changed() => {}
            Ok(()) = responded.changed() => {}
            () = &mut peer_timeout, if !timed_out => timed_out = true,
            else => std::future::pending().await,
        }
    }
}

/// A move that an operator requests.
#[derive(Clone, Debug)]
pub enum MoveRequest {
    /// Move the home from this site to another.
    Switchover {
        /// The target region.
        to: String,
        /// Overrides [`SiteConfig::max_pause`].
        max_pause: Option<std::time::Duration>,
        /// Proceed although clients have recently bypassed the hub.
        allow_direct_writes: bool,
    },
    /// Make this site the home.
    Failover {
        /// How much may be lost.
        accept_loss: Option<Loss>,
        /// Proceed although the home responds.
        force: bool,
    },
}

pub(super) fn begin(
    site: &SiteHandle,
    begin: MoveRequest,
    dry_run: bool,
) -> mpsc::Receiver<Progress> {
    let (lines, read) = Reporter::new();
    let (cx, seen) = (site.cx.clone(), site.snapshot.clone());
    let inputs = site.inputs.clone();
    let tasks = site.tasks.clone();
    let token = tasks.token();
    tasks.spawn("move", async move {
        let work = async {
            let id = format!("{:016x}", fastrand::u64(..));
            let checked = match begin {
                MoveRequest::Switchover {
                    to,
                    max_pause,
                    allow_direct_writes,
                } => {
                    let max_pause = max_pause.unwrap_or(cx.config.max_pause);
                    checks::switchover(&cx, &seen, (&to, max_pause), allow_direct_writes, &lines)
                        .await
                        .map(|cost| Asked::Switchover {
                            to,
                            id,
                            max_pause,
                            cost,
                        })
                }
                MoveRequest::Failover { accept_loss, force } => {
                    checks::failover(&cx, &seen, (accept_loss, dry_run), force, &lines)
                        .await
                        .map(|()| Asked::Failover { id })
                }
            };
            match checked {
                Err(refused) => {
                    lines.failed(refused.reason, refused.fix);
                }
                Ok(_) if dry_run => {
                    lines.done("all checks passed; nothing was changed", None, None);
                }
                Ok(asked) => {
                    if let Asked::Switchover { max_pause, .. } = &asked {
                        // If the cluster does not answer, the fence fails and reports it.
                        let _ = own::with_timeout(leases::revoke_forged_marker(&cx.local.cluster)).await;
                        cx.hub.announce_pause(*max_pause);
                    }
                    let _ = inputs.send(Input::Begin(asked, lines)).await;
                }
            }
        };
        token.run_until_cancelled(work).await;
    });
    read
}
