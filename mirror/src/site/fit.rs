//! Whether the members of a site are fit to be the home, as far as they and the home tell.
//!
//! Owns what a site knows of its own members, and tells the others: looked at now and then, so that
//! telling it waits for nothing. Invariants: reads only, and each question ends; what is not told is said
//! to be so. What etcd tells nobody (its flags) is not known here either.

mod judge;
mod proof;

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::future::join_all;
use meridian_home::cluster::{Cluster, MemberStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Context;
use crate::status::VerifySummary;

pub(super) use judge::{Candidate, candidate, check_writable};
pub(super) use proof::Proof;

/// How long a member, and the home, may take to tell.
const ANSWERED: Duration = Duration::from_secs(3);

/// Between two checks of the members and the state directory.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);

/// Free space that the state file needs, with a wide margin.
const STATE_BYTES: u64 = 1 << 20;

/// Between two checks of authentication, and until the first answer of the home.
const LOOKED_AT: Duration = Duration::from_secs(10);
const SOON: Duration = Duration::from_millis(500);

/// What a site tells of its own cluster to whoever would make it the home.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fitness {
    /// Each member, or why it did not answer.
    pub members: Vec<Result<MemberHealth, String>>,
    /// The last proof that it equals the home; none since it was begun.
    pub verified: Option<VerifySummary>,
    /// Whether it has authentication on; none where that is not known.
    #[serde(default)]
    pub auth: Option<bool>,
    /// How long the cluster needs to restore one lease, if that was measured.
    #[serde(default)]
    pub per_lease: Option<Duration>,
    /// Why the site cannot write its state file.
    #[serde(default)]
    pub disk_problem: Option<String>,
}

/// One member, as it told itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHealth {
    /// The etcd version it runs.
    pub version: String,
    /// Bytes of its database file.
    pub db_bytes: u64,
    /// Bytes of that in use.
    pub db_in_use: u64,
    /// Its limit for that file; none where it does not tell (before 3.6).
    pub db_quota: Option<u64>,
    /// What is wrong with it, in its words.
    pub errors: Vec<String>,
}

impl From<MemberStatus> for MemberHealth {
    fn from(member: MemberStatus) -> Self {
        let MemberStatus {
            header: _,
            version,
            db_size,
            db_in_use,
            db_quota,
            leader: _,
            is_learner: _,
            raft_index: _,
            raft_applied: _,
            errors,
        } = member;
        Self {
            version,
            db_bytes: db_size.unsigned_abs(),
            db_in_use: db_in_use.unsigned_abs(),
            db_quota: db_quota.map(i64::unsigned_abs),
            errors,
        }
    }
}

/// The own members as they were last seen; nothing before the first look.
#[derive(Default)]
pub(super) struct Members(Mutex<Looked>);

#[derive(Default)]
struct Looked {
    members: Vec<Result<MemberHealth, String>>,
    auth: Option<bool>,
    /// Whether the home had authentication on when it last said so.
    home_auth: Option<bool>,
    per_lease: Option<Duration>,
    disk_problem: Option<String>,
}

impl Members {
    pub(super) fn per_lease(&self) -> Option<Duration> {
        self.0.lock().per_lease
    }

    pub(super) fn set_per_lease(&self, measured: Option<Duration>) {
        self.0.lock().per_lease = measured;
    }

    pub(super) fn disk_problem(&self) -> Option<String> {
        self.0.lock().disk_problem.clone()
    }

    pub(super) fn seen(&self) -> Vec<Result<MemberHealth, String>> {
        self.0.lock().members.clone()
    }

    /// Whether the own cluster has authentication on.
    pub(super) fn auth(&self) -> Option<bool> {
        self.0.lock().auth
    }
}

/// Refreshes the members' status and saves the last verification, until dropped.
pub(super) async fn monitor(cx: Arc<Context>) {
    loop {
        refresh(&cx).await;
        if cx.mirror.divergence().is_some() || cx.mismatch().is_some() {
            cx.verification.board().discard_verification();
        }
        cx.verification.keep().await;
        sleep(MONITOR_INTERVAL).await;
    }
}

/// Reads the status of the members and the state directory now.
pub(super) async fn refresh(cx: &Context) {
    let dir = cx.config.state_dir.clone();
    let disk = tokio::task::spawn_blocking(move || {
        let error = check_disk(&dir).err()?;
        Some(format!("{} (move.state_dir): {error}", dir.display()))
    });
    let (members, disk) = tokio::join!(local(cx), timeout(ANSWERED, disk));
    let mut looked = cx.members.0.lock();
    looked.members = members;
    looked.disk_problem = match disk {
        Ok(Ok(problem)) => problem,
        Ok(Err(_)) | Err(_) => Some("move.state_dir: the disk does not respond".to_owned()),
    };
}

fn check_disk(dir: &Path) -> std::io::Result<()> {
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?;
    let disk = rustix::fs::statvfs(dir)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < STATE_BYTES {
        return Err(std::io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

/// Tracks whether this cluster and the home have authentication enabled, until dropped.
pub(super) async fn keep(cx: Arc<Context>) {
    loop {
        let (auth, home_auth) = tokio::join!(auth(&cx), home_auth(&cx));
        {
            let mut looked = cx.members.0.lock();
            looked.auth = auth;
            looked.home_auth = home_auth.or(looked.home_auth);
        }
        // The home is asked as soon as it can be: it may be gone when its users matter.
        let asked = async {
            while cx.members.0.lock().home_auth.is_some() || cx.mirror.lag().is_none() {
                sleep(SOON).await;
            }
            sleep(SOON).await;
        };
        let _ = timeout(LOOKED_AT, asked).await;
    }
}

/// What there is to say of the own members before they become the home.
pub(super) async fn look(cx: &Context, is_home_there: bool) -> Vec<String> {
    let home = async {
        match is_home_there {
            true => asked(&cx.hub.source().home).await.ok(),
            false => None,
        }
    };
    let (own, home) = tokio::join!(local(cx), home);
    judge::lines(&cx.config.region, &own, home.as_ref())
}

/// What there is to say of who may use the own cluster before it becomes the home, as both were last seen.
pub(super) fn unguarded(cx: &Context) -> Option<String> {
    let looked = cx.members.0.lock();
    judge::auth_warning(&cx.config.region, looked.auth, looked.home_auth)
}

/// Whether the own cluster has authentication on; none if it does not say.
pub(super) async fn auth(cx: &Context) -> Option<bool> {
    auth_of(&cx.local.cluster).await
}

/// The same of the home, while it is another.
async fn home_auth(cx: &Context) -> Option<bool> {
    cx.mirror.lag()?;
    auth_of(&cx.hub.source().home).await
}

async fn auth_of(cluster: &Cluster) -> Option<bool> {
    let message = timeout(ANSWERED, cluster.home().auth_enabled()).await;
    message.ok()?.ok()
}

async fn local(cx: &Context) -> Vec<Result<MemberHealth, String>> {
    join_all(cx.local.members.iter().map(asked)).await
}

async fn asked(cluster: &Cluster) -> Result<MemberHealth, String> {
    match timeout(ANSWERED, cluster.status()).await {
        Ok(message) => message.map(MemberHealth::from).map_err(|error| error.to_string()),
        Err(_) => Err("no answer in time".to_owned()),
    }
}
