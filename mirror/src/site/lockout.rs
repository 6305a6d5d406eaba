//! The role of clients that write to the site's own cluster themselves, past its hub: it may do
//! everything there while the site leads, and write nothing from a fence on.
//!
//! Owns every change of that role. Invariants: changes are made by one task, one after the other, the
//! last that was asked for last. Clients are said to be locked out only once the cluster has
//! acknowledged it, with authentication on, and no permission that this process has asked for can be
//! given later. Nothing is given before the driver says that it may be, and nothing after it says how
//! else the site stands. It knows no user, and no other cluster.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use meridian_home::{
    CallError, Outcome,
    cluster::{Access, Cluster, Permission},
};
use meridian_revlog::topology::{Phase, Role, Topology};
use meridian_runtime::Backoff;
use tokio::{
    sync::watch,
    time::{timeout, timeout_at},
};
use tonic::Code;

/// The role.
pub const DIRECT_ROLE: &str = "meridian-direct";

/// How long one call may take: etcd gives up on a proposal after 7 s.
const ANSWERED: Duration = Duration::from_secs(8);

/// How long a site that is about to lead waits for its direct clients to be let in, and one that is to
/// mirror for them to be out. It goes on without: what was not done is tried on.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the role is looked at again: others may change it too.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How long a permission may be given after its caller was told nothing: twice what a member waits with a
/// proposal for a leader. One that reached a leader earlier is ordered before what is acknowledged since.
const LATE_GRANT_TIMEOUT: Duration = Duration::from_secs(15);

/// Between tries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));

/// What the role is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// As it is: nobody knows yet how the site stands.
    Unchanged,
    /// One that reads and writes everything.
    Unlocked,
    /// One that writes nothing.
    Locked,
}

/// What was asked for last.
#[derive(Clone, Copy, Debug)]
struct Request {
    number: u64,
    target: Target,
    /// Whether it may be opened, when what comes before is done.
    may_unlock: bool,
}

/// What came of it.
#[derive(Clone, Debug)]
struct Applied {
    number: u64,
    target: Target,
    outcome: Result<(), String>,
}

/// The role of a site's direct clients; of a site without lockout, nothing at all.
pub(super) struct Lockout {
    cluster: Option<Cluster>,
    requested: watch::Sender<Request>,
    applied: watch::Sender<Applied>,
}

impl Lockout {
    /// Of this cluster, or of none: then everything is as it is to be.
    pub(super) fn new(cluster: Option<Cluster>) -> Self {
        let (number, target) = (0, Target::Unchanged);
        Self {
            cluster,
            requested: watch::Sender::new(Request {
                number,
                target,
                may_unlock: false,
            }),
            applied: watch::Sender::new(Applied {
                number,
                target,
                outcome: Ok(()),
            }),
        }
    }

    /// The site has become home, or is it again, as soon as something that is under way is done.
    pub(super) fn allow_unlock(&self) {
        self.requested.send_if_modified(|now| {
            now.may_unlock = true;
            false
        });
    }

    /// That is done: direct clients are let in, unless the driver has said something else since. Returns
    /// when they are, or are not soon.
    pub(super) async fn unlock(&self) {
        let number = self.request_if(Target::Unlocked, |now| now.may_unlock);
        if let Some(number) = number.filter(|_| self.cluster.is_some()) {
            let _ = timeout(APPLY_TIMEOUT, self.wait_applied(number)).await;
        }
    }

    /// The hub has been told how to stand.
    pub(super) fn set_role(&self, role: &Role) {
        match role {
            Role::Leading(_) => self.request_if(Target::Unlocked, |now| now.target != Target::Unlocked),
            Role::Standby(_) => self.request_if(Target::Locked, |now| now.target != Target::Locked),
            // It was not written otherwise; after a restart nobody has said so yet.
            Role::Paused(record) if matches!(record.phase, Phase::Handed { .. }) => {
                self.request_if(Target::Locked, |now| now.target != Target::Locked)
            }
            Role::Paused(_) | Role::Unknown => None,
        };
    }

    /// Locks direct clients out, for a fence; when this returns, nothing that they write is taken.
    pub(super) async fn lock(&self, deadline: Instant) -> Result<(), String> {
        if self.cluster.is_none() {
            return Ok(());
        }
        let Some(number) = self.request_if(Target::Locked, |_| true) else {
            return Ok(());
        };
        let applied = timeout_at(deadline.into(), self.wait_applied(number)).await;
        let applied = applied.map_err(|_| "no answer within the pause".to_owned())?;
        if applied.target != Target::Locked {
            return Err("this site leads again".to_owned());
        }
        applied.outcome
    }

    /// Returns when direct clients are locked out of a cluster that stands by, or are not soon.
    pub(super) async fn settle(&self) {
        let number = self.requested.borrow().number;
        if self.cluster.is_some() {
            let _ = timeout(APPLY_TIMEOUT, self.wait_applied(number)).await;
        }
    }

    /// Whether direct clients could be locked out; what to say of it.
    pub(super) async fn check(&self) -> Result<Option<String>, String> {
        let Some(cluster) = &self.cluster else {
            return Ok(None);
        };
        require_auth(cluster).await?;
        within(cluster.role(DIRECT_ROLE)).await.map_err(describe)?;
        Ok(Some(format!(
            "users of the role {DIRECT_ROLE} will be locked out of this site's cluster"
        )))
    }

    /// What cannot be done at the moment, and why.
    pub(super) fn problem(&self) -> Option<String> {
        self.applied.borrow().outcome.clone().err()
    }

    /// Does what is asked for, and sees that it stays so.
    pub(super) async fn run(&self) {
        let Some(cluster) = &self.cluster else {
            return std::future::pending().await;
        };
        let mut requested = self.requested.subscribe();
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        // Until when a permission may be given that nobody was told of.
        let mut in_doubt = None;
        loop {
            let Request { number, target, .. } = *requested.borrow_and_update();
            let outcome = match target {
                Target::Unchanged => Ok(()),
                Target::Unlocked => grant_writes(cluster, &mut in_doubt).await,
                Target::Locked => revoke_writes(cluster, in_doubt).await,
            };
            let delay = match &outcome {
                Ok(()) => {
                    backoff.reset();
                    RECHECK_INTERVAL
                }
                Err(_) => backoff.next(),
            };
            self.publish(Applied {
                number,
                target,
                outcome,
            });
            let _ = timeout(delay, requested.changed()).await;
        }
    }

    fn publish(&self, applied: Applied) {
        let before = self.applied.send_replace(applied.clone());
        match (&applied.outcome, applied.target) {
            (Err(reason), _) if before.outcome.as_ref().err() != Some(reason) => {
                tracing::error!("{reason}");
            }
            (Ok(()), Target::Unlocked) if before.target != Target::Unlocked || before.outcome.is_err() => {
                tracing::info!("users of the role {DIRECT_ROLE} may write to this site's cluster");
            }
            (Ok(()), Target::Locked) if before.target != Target::Locked || before.outcome.is_err() => {
                tracing::info!("users of the role {DIRECT_ROLE} are locked out of this site's cluster");
            }
            _ => {}
        }
    }

    /// Asks for something if it is to be; its number.
    fn request_if(&self, request_if: Target, condition: impl FnOnce(&Request) -> bool) -> Option<u64> {
        let mut number = None;
        self.requested.send_if_modified(|now| {
            if !condition(now) {
                return false;
            }
            *now = Request {
                number: now.number + 1,
                target: request_if,
                // What was said to be under way is done, or is of no account any more.
                may_unlock: false,
            };
            number = Some(now.number);
            true
        });
        number
    }

    async fn wait_applied(&self, number: u64) -> Applied {
        let mut applied = self.applied.subscribe();
        let found = applied.wait_for(|applied| applied.number >= number).await;
        // It is told by the same that waits.
        found.map_or_else(|_| self.applied.borrow().clone(), |applied| applied.clone())
    }
}

/// Whether a record that is written makes a site home again which has been it before.
pub(super) fn reopens(record: &Topology, region: &str, takes: bool) -> bool {
    !takes && record.phase == Phase::Open && record.home == region
}

async fn grant_writes(cluster: &Cluster, in_doubt: &mut Option<Instant>) -> Result<(), String> {
    require_auth(cluster).await?;
    let everything = Permission::all_keys();
    if ensure_role(cluster).await?.contains(&everything) {
        return Ok(());
    }
    let granted = within(cluster.role_grant(DIRECT_ROLE, &everything)).await;
    if granted.as_ref().is_err_and(|error| !error.is_final()) {
        *in_doubt = Some(Instant::now() + LATE_GRANT_TIMEOUT);
    }
    granted.map_err(describe)
}

async fn revoke_writes(cluster: &Cluster, in_doubt: Option<Instant>) -> Result<(), String> {
    require_auth(cluster).await?;
    // What an operator lets it read, it may read on.
    let permissions = ensure_role(cluster).await?;
    for permission in permissions.iter().filter(|one| one.access != Access::Read) {
        let revoked = within(cluster.role_revoke(DIRECT_ROLE, permission)).await;
        revoked.map_err(describe)?;
    }
    let left = in_doubt.and_then(|until| until.checked_duration_since(Instant::now()));
    match left {
        None => Ok(()),
        Some(left) => Err(format!(
            "the role {DIRECT_ROLE} may be given a permission yet that this site's cluster did not \
             acknowledge; in {} s it cannot any more",
            left.as_secs() + 1
        )),
    }
}

async fn require_auth(cluster: &Cluster) -> Result<(), String> {
    match within(cluster.home().auth_enabled()).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(
            "move.lockout is true, and this site's own cluster has authentication off: whoever \
             reaches it can write to it"
                .to_owned(),
        ),
        Err(error) => Err(describe(error)),
    }
}

/// The role's permissions; it is made if it is missing.
async fn ensure_role(cluster: &Cluster) -> Result<BTreeSet<Permission>, String> {
    if let Some(permissions) = within(cluster.role(DIRECT_ROLE)).await.map_err(describe)? {
        return Ok(permissions);
    }
    within(cluster.role_add(DIRECT_ROLE)).await.map_err(describe)?;
    Ok(BTreeSet::new())
}

fn describe(error: CallError) -> String {
    let error = match error.code {
        Code::PermissionDenied => {
            format!("{error}; move.lockout needs a user in [home] that has the role root")
        }
        _ => error.to_string(),
    };
    format!("the role {DIRECT_ROLE} of this site's own cluster: {error}")
}

async fn within<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    timeout(ANSWERED, call)
        .await
        .unwrap_or_else(|_| Err(CallError::deadline_exceeded(Outcome::Unknown)))
}

#[cfg(test)]
mod tests;
