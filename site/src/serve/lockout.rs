//! Takes write access away from *direct clients*, which use the site's etcd without a gateway, while the site is not the home.
//!
//! A direct write to a standby makes it diverge from the home, and the hub cannot intercept such a write. So with `move.lockout`,
//! direct clients get their write permission only from the etcd role [`DIRECT_ROLE`], and the elected hub edits that role:
//!
//! - It *locks* (revokes the permission) during a switchover, and whenever the site is a standby.
//! - It *unlocks* (grants the permission) when the site becomes the home, or rolls a switchover back.
//!
//! Callers only record a request. One task, [`Lockout::run`], applies the requests, so a grant and a revocation never race. A lock
//! counts as complete only if etcd has acknowledged it, authentication is enabled, and no earlier grant can still take effect.

use std::{collections::BTreeSet, time::Duration};

use meridian_home::{
    CallError,
    cluster::{Access, Cluster, DIRECT_ROLE, Permission},
};
use meridian_revlog::topology::Phase;
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};
use tonic::Code;

use crate::role::{
    machine::Role,
    record::{backoff, with_timeout},
};

/// How long a promotion or a mirror waits for a lock or unlock. After that, the change continues in the
/// background.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the lock or unlock is applied again, in case someone else has edited [`DIRECT_ROLE`].
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// How long a grant with an unknown outcome may still take effect. A member that has no leader can keep the
/// proposal queued for about half this time. A grant that did reach a leader is harmless: a later revocation
/// overrides it.
const LATE_GRANT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockState {
    /// The site's role is not determined yet.
    Unchanged,
    Unlocked,
    Locked,
}

#[derive(Clone, Copy, Debug)]
struct LockRequest {
    number: u64,
    target: LockState,
    /// Set by [`Lockout::allow_unlock`] and cleared by the next request.
    may_unlock: bool,
}

#[derive(Clone, Debug)]
struct RequestResult {
    number: u64,
    target: LockState,
    outcome: Result<(), String>,
}

pub(crate) struct Lockout {
    cluster: Option<Cluster>,
    requested: watch::Sender<LockRequest>,
    applied: watch::Sender<RequestResult>,
}

impl Lockout {
    /// Creates the lockout for the site's `cluster`. With `None`, lockout is disabled and every method succeeds at once.
    pub(crate) fn new(cluster: Option<Cluster>) -> Self {
        let number = 0;
        let target = LockState::Unchanged;
        Self {
            cluster,
            requested: watch::Sender::new(LockRequest {
                number,
                target,
                may_unlock: false,
            }),
            applied: watch::Sender::new(RequestResult {
                number,
                target,
                outcome: Ok(()),
            }),
        }
    }

    /// Permits the [`Lockout::unlock`] at the end of a promotion or rollback that is starting now.
    pub(crate) fn allow_unlock(&self) {
        self.requested.send_if_modified(|request| {
            request.may_unlock = true;
            false
        });
    }

    /// Unlocks direct clients, unless the site was demoted since [`Lockout::allow_unlock`].
    pub(crate) async fn unlock(&self) {
        let number = self.request_if(LockState::Unlocked, |request| request.may_unlock);
        if number.is_some() {
            self.wait_until_applied().await;
        }
    }

    /// Requests the lock or unlock that the site's new role needs.
    pub(crate) fn set_role(&self, role: &Role) {
        let target = match role {
            Role::Leading(_) => LockState::Unlocked,
            Role::Standby(_) => LockState::Locked,
            // A switchover normally locks before it writes the hand-over, so this case matters only after a restart.
            Role::Paused(record) if matches!(record.phase, Phase::HandedOver { .. }) => {
                LockState::Locked
            }
            Role::Paused(_) | Role::Unknown => return,
        };
        // If the site is demoted during its promotion, the target is already `Locked`. Send a new request
        // anyway: it clears `may_unlock`, so that the end of the promotion does not unlock direct clients.
        self.request_if(target, |request| {
            request.target != target || request.may_unlock
        });
    }

    /// Locks direct clients out. Once this succeeds, etcd rejects their writes.
    pub(crate) async fn lock(&self, deadline: Instant) -> Result<(), String> {
        if self.cluster.is_none() {
            return Ok(());
        }
        let Some(number) = self.request_if(LockState::Locked, |_| true) else {
            return Ok(());
        };
        let applied = timeout_at(deadline, self.wait_for_result(number)).await;
        let applied = applied.map_err(|_| "etcd did not respond within the pause".to_owned())?;
        if applied.target != LockState::Locked {
            return Err("this site leads again".to_owned());
        }
        applied.outcome
    }

    /// Waits briefly for the last request to be applied.
    pub(crate) async fn wait_until_applied(&self) {
        let number = self.requested.borrow().number;
        if self.cluster.is_some() {
            let _ = timeout(APPLY_TIMEOUT, self.wait_for_result(number)).await;
        }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.applied.borrow().outcome.clone().err()
    }

    /// Applies requests and keeps them in effect. Never returns.
    pub(crate) async fn run(&self) {
        let Some(cluster) = &self.cluster else {
            return std::future::pending().await;
        };
        let mut requested = self.requested.subscribe();
        let mut backoff = backoff();
        // Set after a grant with an unknown outcome, which may still take effect.
        let mut grant_pending_until = None;
        loop {
            let LockRequest { number, target, .. } = *requested.borrow_and_update();
            let outcome = match target {
                LockState::Unchanged => Ok(()),
                LockState::Unlocked => grant_writes(cluster, &mut grant_pending_until).await,
                LockState::Locked => revoke_writes(cluster, grant_pending_until).await,
            };
            let delay = match &outcome {
                Ok(()) => {
                    backoff.reset();
                    RECHECK_INTERVAL
                }
                Err(_) => backoff.next(),
            };
            self.publish(RequestResult {
                number,
                target,
                outcome,
            });
            let _ = timeout(delay, requested.changed()).await;
        }
    }

    fn publish(&self, applied: RequestResult) {
        let before = self.applied.send_replace(applied.clone());
        if (before.target, &before.outcome) == (applied.target, &applied.outcome) {
            return;
        }
        match (applied.outcome, applied.target) {
            (Err(error), _) => tracing::error!(%error, "lockout failed"),
            (_, LockState::Unlocked) => tracing::info!("direct clients unlocked"),
            (_, LockState::Locked) => tracing::info!("direct clients locked out"),
            (_, LockState::Unchanged) => {}
        }
    }

    /// Replaces the current request if that request meets `condition`, and returns the new request's number.
    fn request_if(
        &self,
        target: LockState,
        condition: impl FnOnce(&LockRequest) -> bool,
    ) -> Option<u64> {
        let mut number = None;
        self.requested.send_if_modified(|request| {
            if !condition(request) {
                return false;
            }
            *request = LockRequest {
                number: request.number + 1,
                target,
                may_unlock: false,
            };
            number = Some(request.number);
            true
        });
        number
    }

    async fn wait_for_result(&self, number: u64) -> RequestResult {
        let mut applied = self.applied.subscribe();
        let found = applied.wait_for(|applied| applied.number >= number).await;
        found.expect("self owns the sender").clone()
    }
}

/// Checks that direct clients could be locked out.
pub(crate) async fn check(cluster: &Cluster) -> Result<(), String> {
    require_auth(cluster).await?;
    let role = with_timeout(cluster.role(DIRECT_ROLE)).await;
    role.map(drop).map_err(role_error)
}

async fn grant_writes(
    cluster: &Cluster,
    grant_pending_until: &mut Option<Instant>,
) -> Result<(), String> {
    require_auth(cluster).await?;
    let everything = Permission::all_keys();
    if ensure_role(cluster).await?.contains(&everything) {
        return Ok(());
    }
    let granted = with_timeout(cluster.role_grant(DIRECT_ROLE, &everything)).await;
    if granted.as_ref().is_err_and(|error| !error.is_final()) {
        *grant_pending_until = Some(Instant::now() + LATE_GRANT_TIMEOUT);
    }
    granted.map_err(role_error)
}

async fn revoke_writes(
    cluster: &Cluster,
    grant_pending_until: Option<Instant>,
) -> Result<(), String> {
    require_auth(cluster).await?;
    // Keep any read-only permissions that an operator has granted.
    let permissions = ensure_role(cluster).await?;
    for permission in permissions
        .iter()
        .filter(|granted| granted.access != Access::Read)
    {
        let revoked = with_timeout(cluster.role_revoke(DIRECT_ROLE, permission)).await;
        revoked.map_err(role_error)?;
    }
    let left = grant_pending_until.and_then(|until| until.checked_duration_since(Instant::now()));
    match left {
        None => Ok(()),
        Some(left) => Err(format!(
            "an unacknowledged grant to the role {DIRECT_ROLE} may still take effect for {} s",
            left.as_secs() + 1
        )),
    }
}

async fn require_auth(cluster: &Cluster) -> Result<(), String> {
    match with_timeout(cluster.home().auth_enabled()).await {
        Ok(true) => Ok(()),
        Ok(false) => Err("move.lockout is set, but etcd has authentication disabled".to_owned()),
        Err(error) => Err(role_error(error)),
    }
}

/// Creates the role if it is missing, and returns its permissions.
async fn ensure_role(cluster: &Cluster) -> Result<BTreeSet<Permission>, String> {
    if let Some(permissions) = with_timeout(cluster.role(DIRECT_ROLE))
        .await
        .map_err(role_error)?
    {
        return Ok(permissions);
    }
    with_timeout(cluster.role_add(DIRECT_ROLE))
        .await
        .map_err(role_error)?;
    Ok(BTreeSet::new())
}

fn role_error(error: CallError) -> String {
    let error = match error.code {
        Code::PermissionDenied => {
            format!("{error}; move.lockout needs the role root for the hubs' etcd user")
        }
        _ => error.to_string(),
    };
    format!("cannot manage the role {DIRECT_ROLE} in this site's etcd: {error}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_home::Outcome;
    use meridian_revlog::topology::Topology;

    use super::*;

    fn record(phase: Phase) -> Topology {
        let first = Topology::first(
            "us",
            meridian_keyspace::Revision::new(1),
            7,
            BTreeMap::new(),
        );
        first.with_phase(phase)
    }

    fn to_eu() -> (String, String) {
        ("eu".to_owned(), "1".to_owned())
    }

    fn fenced() -> Topology {
        let (to, id) = to_eu();
        record(Phase::Fenced { to, id })
    }

    fn handed() -> Topology {
        let (to, id) = to_eu();
        record(Phase::HandedOver { to, id })
    }

    fn requested(lockout: &Lockout) -> (u64, LockState) {
        let request = lockout.requested.borrow();
        (request.number, request.target)
    }

    #[test]
    fn grant_that_timed_out_may_still_take_effect() {
        let is_final = |code, outcome| CallError::new(code, "failed", outcome).is_final();
        assert!(is_final(Code::Unavailable, Outcome::NotSent));
        assert!(is_final(Code::PermissionDenied, Outcome::Rejected));
        assert!(!is_final(Code::Unavailable, Outcome::Rejected));
        assert!(!is_final(Code::Unavailable, Outcome::Unknown));
    }

    #[tokio::test]
    async fn late_unlock_is_ignored_after_demotion() {
        let lockout = Lockout::new(None);
        lockout.unlock().await;
        assert_eq!(requested(&lockout), (0, LockState::Unchanged));
        lockout.allow_unlock();
        lockout.unlock().await;
        assert_eq!(requested(&lockout), (1, LockState::Unlocked));
        lockout.allow_unlock();
        lockout.set_role(&Role::Standby(record(Phase::Open)));
        lockout.unlock().await;
        assert_eq!(requested(&lockout), (2, LockState::Locked));
        lockout.set_role(&Role::Standby(record(Phase::Open)));
        assert_eq!(requested(&lockout), (2, LockState::Locked));
        // Demoted during a promotion, while still locked.
        lockout.allow_unlock();
        lockout.set_role(&Role::Standby(record(Phase::Open)));
        lockout.unlock().await;
        assert_eq!(requested(&lockout), (3, LockState::Locked));
        lockout.set_role(&Role::Leading(record(Phase::Open)));
        assert_eq!(requested(&lockout), (4, LockState::Unlocked));
    }

    #[tokio::test]
    async fn hand_over_locks_after_a_restart_but_a_fence_does_not() {
        let lockout = Lockout::new(None);
        lockout.set_role(&Role::Unknown);
        lockout.set_role(&Role::Paused(fenced()));
        assert_eq!(requested(&lockout), (0, LockState::Unchanged));
        lockout.set_role(&Role::Paused(handed()));
        assert_eq!(requested(&lockout), (1, LockState::Locked));
    }
}
