//! The beginning: of a site, and of a move that an operator asks for.
//!
//! Invariant: a move is checked before the driver hears of it; a dry run is all but that.

use std::sync::Arc;

use crate::site::machine::{Event, Site, SiteFacts, Stage};
use meridian_revlog::topology::Posture;
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::sleep,
};

use super::{
    Parts, SiteConfig, SiteHandle, SiteHub,
    checks::{self, Loss},
    driver::{Asked, Driver, Input, Work},
    fit::{self, Members, Proof},
    journal::{Lines, Progress},
    lockout::Lockout,
    own, promotion_cost,
    role::{Role, Running, Worker},
    state::{StateError, StateFile},
    status::Seen,
};
use crate::{Standby, leases};

/// Inputs that wait for the driver, which waits for nothing itself: one for each task of its own, and
/// positions of a mirror, which wait for room.
const INPUTS: usize = 64;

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
    NoSite(String),
    /// Nor is the first home.
    #[error("the first home, {0}, is none of the sites that can be the home")]
    NoHome(String),
    /// Its state cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
}

pub(super) fn start(
    config: SiteConfig,
    hub: Arc<dyn SiteHub>,
    own: Standby,
    tasks: &TaskGroup,
) -> Result<SiteHandle, SiteError> {
    if !config.sites.contains_key(&config.region) {
        return Err(SiteError::NoSite(config.region));
    }
    if !config.sites.contains_key(&config.first_home) {
        return Err(SiteError::NoHome(config.first_home));
    }
    let state = StateFile::open(&config.state_dir)?;
    state.verify(&config.trust);
    // A hub that is told nothing leads.
    hub.stand(&Posture::Unknown);
    let tasks = tasks.child("site");
    let proof = Proof::open(&config.state_dir);
    let lockout = Lockout::new(config.lockout.then(|| own.cluster.clone()));
    let parts = Arc::new(Parts {
        config,
        hub,
        own,
        state,
        mirror: Running::default(),
        lockout,
        members: Members::default(),
        proof,
    });
    let (inputs, received) = mpsc::channel(INPUTS);
    let first = Seen {
        stage: Stage::Reading,
        epoch: parts.state.epoch(),
        record: None,
        posture: Posture::Unknown,
        moving: None,
        problem: None,
    };
    let (told, seen) = watch::channel(first);
    let (role, roles) = watch::channel(Role::Nothing);
    let reads = Arc::new(Notify::new());
    spawn(
        &tasks,
        "read",
        read(parts.clone(), reads.clone(), inputs.clone()),
    );
    spawn(&tasks, "watch", watch_record(parts.clone(), reads.clone()));
    spawn(&tasks, "fit", fit::keep(parts.clone()));
    spawn(&tasks, "members", fit::monitor(parts.clone()));
    spawn(
        &tasks,
        "promotion-cost",
        promotion_cost::monitor(parts.clone()),
    );
    spawn(&tasks, "heard", hear(parts.clone(), inputs.clone()));
    let of_role = parts.clone();
    spawn(&tasks, "lockout", async move {
        of_role.lockout.keep().await;
    });
    let worker = Worker {
        parts: parts.clone(),
        role: roles,
        inputs: inputs.clone(),
        tasks: tasks.clone(),
        mirror: None,
        admitted: None,
        saved_tail: None,
    };
    spawn(&tasks, "role", worker.run());
    let facts = SiteFacts {
        region: parts.config.region.clone(),
        configured_home: parts.config.first_home.clone(),
        cluster_id: 0,
        sites: parts.config.sites.clone(),
    };
    let driver = Driver {
        site: Site::new(facts),
        parts: parts.clone(),
        inputs: received,
        send: inputs.clone(),
        seen: told,
        role,
        reads,
        tasks: tasks.clone(),
        work: Work::new(),
    };
    spawn(&tasks, "driver", driver.run());
    Ok(SiteHandle {
        parts,
        inputs,
        seen,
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
async fn read(parts: Arc<Parts>, wanted: Arc<Notify>, inputs: mpsc::Sender<Input>) {
    loop {
        wanted.notified().await;
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        loop {
            let read = parts.read_own().await;
            if let Ok(own) = &read
                && let Some(handed) = parts.overwritten_hand_over(own).await
            {
                let _ = inputs.send(Input::Event(Event::Heard(handed))).await;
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

async fn watch_record(parts: Arc<Parts>, reads: Arc<Notify>) {
    own::watch(&parts.own.cluster, || reads.notify_one()).await;
}

/// Tells the driver each record that is heard, and when the other sites have answered, or were waited
/// for long enough. A record alone is no answer: this region's own nodes tell the one that was.
async fn hear(parts: Arc<Parts>, inputs: mpsc::Sender<Input>) {
    let (mut heard, mut answered) = (parts.hub.heard(), parts.hub.answered());
    let sites = parts.config.sites.keys();
    let others: Vec<&String> = sites.filter(|of| **of != parts.config.region).collect();
    let (mut is_asked, mut is_over, mut told) = (false, false, None);
    let mut waited = std::pin::pin!(sleep(parts.config.peer_wait));
    loop {
        // Read first: what they have said was heard before they count.
        let has_all = {
            let answered = answered.borrow_and_update();
            others.iter().all(|other| answered.contains(*other))
        };
        let record = heard.borrow_and_update().clone();
        if let Some(record) = record.filter(|record| told.as_ref() != Some(record)) {
            told = Some(record.clone());
            let _ = inputs.send(Input::Event(Event::Heard(record))).await;
        }
        if !is_asked && (has_all || is_over) {
            is_asked = true;
            let _ = inputs.send(Input::Event(Event::PeersAsked)).await;
        }
        tokio::select! {
            Ok(()) = heard.changed() => {}
            Ok(()) = answered.changed() => {}
            () = &mut waited, if !is_over => is_over = true,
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
    let (lines, read) = Lines::new();
    let (parts, seen) = (site.parts.clone(), site.seen.clone());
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
                    let max_pause = max_pause.unwrap_or(parts.config.max_pause);
                    checks::switchover(&parts, &seen, (&to, max_pause), allow_direct_writes, &lines)
                        .await
                        .map(|cost| Asked::Switchover {
                            to,
                            id,
                            max_pause,
                            cost,
                        })
                }
                MoveRequest::Failover { accept_loss, force } => {
                    checks::failover(&parts, &seen, (accept_loss, dry_run), force, &lines)
                        .await
                        .map(|()| Asked::Failover { id })
                }
            };
            match checked {
                Err(refused) => {
                    lines.failed(refused.why, refused.what_to_do);
                }
                Ok(_) if dry_run => {
                    lines.done("all checks passed; nothing was changed", None, None);
                }
                Ok(asked) => {
                    if let Asked::Switchover { max_pause, .. } = &asked {
                        // If the cluster does not answer, the fence fails and reports it.
                        let _ = own::within(leases::revoke_forged_marker(&parts.own.cluster)).await;
                        parts.hub.may_pause(*max_pause);
                    }
                    let _ = inputs.send(Input::Begin(asked, lines)).await;
                }
            }
        };
        token.run_until_cancelled(work).await;
    });
    read
}
