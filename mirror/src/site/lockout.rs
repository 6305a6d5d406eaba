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
    CallError, Fate,
    cluster::{Access, Cluster, Permission},
};
use meridian_revlog::topology::{Phase, Posture, Topology};
use meridian_runtime::Backoff;
use tokio::{
    sync::watch,
    time::{timeout, timeout_at},
};
use tonic::Code;

/// The role.
pub const DIRECT: &str = "meridian-direct";

/// How long one call may take: etcd gives up on a proposal after 7 s.
const ANSWERED: Duration = Duration::from_secs(8);

/// How long a site that is about to lead waits for its direct clients to be let in, and one that is to
/// mirror for them to be out. It goes on without: what was not done is tried on.
const SOON: Duration = Duration::from_secs(2);

/// How often the role is looked at again: others may change it too.
const LOOKED_AT: Duration = Duration::from_secs(30);

/// How long a permission may be given after its caller was told nothing: twice what a member waits with a
/// proposal for a leader. One that reached a leader earlier is ordered before what is acknowledged since.
const IN_DOUBT: Duration = Duration::from_secs(15);

/// Between tries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));

/// What the role is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Want {
    /// As it is: nobody knows yet how the site stands.
    AsItIs,
    /// One that reads and writes everything.
    Open,
    /// One that writes nothing.
    Shut,
}

/// What was asked for last.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    number: u64,
    want: Want,
    /// Whether it may be opened, when what comes before is done.
    may_open: bool,
}

/// What came of it.
#[derive(Clone, Debug)]
struct Done {
    number: u64,
    want: Want,
    outcome: Result<(), String>,
}

/// The role of a site's direct clients; of a site without lockout, nothing at all.
pub(super) struct Lockout {
    cluster: Option<Cluster>,
    wanted: watch::Sender<Wanted>,
    done: watch::Sender<Done>,
}

impl Lockout {
    /// Of this cluster, or of none: then everything is as it is to be.
    pub(super) fn new(cluster: Option<Cluster>) -> Self {
        let (number, want) = (0, Want::AsItIs);
        Self {
            cluster,
            wanted: watch::Sender::new(Wanted {
                number,
                want,
                may_open: false,
            }),
            done: watch::Sender::new(Done {
                number,
                want,
                outcome: Ok(()),
            }),
        }
    }

    /// The site has become home, or is it again, as soon as something that is under way is done.
    pub(super) fn may_open(&self) {
        self.wanted.send_if_modified(|now| {
            now.may_open = true;
            false
        });
    }

    /// That is done: direct clients are let in, unless the driver has said something else since. Returns
    /// when they are, or are not soon.
    pub(super) async fn open(&self) {
        let number = self.want(Want::Open, |now| now.may_open);
        if let Some(number) = number.filter(|_| self.cluster.is_some()) {
            let _ = timeout(SOON, self.done(number)).await;
        }
    }

    /// The hub has been told how to stand.
    pub(super) fn stands(&self, posture: &Posture) {
        match posture {
            Posture::Leading(_) => self.want(Want::Open, |now| now.want != Want::Open),
            Posture::StandingBy(_) => self.want(Want::Shut, |now| now.want != Want::Shut),
            // It was not written otherwise; after a restart nobody has said so yet.
            Posture::Holding(record) if matches!(record.phase, Phase::Handed { .. }) => {
                self.want(Want::Shut, |now| now.want != Want::Shut)
            }
            Posture::Holding(_) | Posture::Unknown => None,
        };
    }

    /// Locks direct clients out, for a fence; when this returns, nothing that they write is taken.
    pub(super) async fn shut(&self, deadline: Instant) -> Result<(), String> {
        if self.cluster.is_none() {
            return Ok(());
        }
        let Some(number) = self.want(Want::Shut, |_| true) else {
            return Ok(());
        };
        let done = timeout_at(deadline.into(), self.done(number)).await;
        let done = done.map_err(|_| "no answer within the pause".to_owned())?;
        if done.want != Want::Shut {
            return Err("this site leads again".to_owned());
        }
        done.outcome
    }

    /// Returns when direct clients are locked out of a cluster that stands by, or are not soon.
    pub(super) async fn shut_soon(&self) {
        let number = self.wanted.borrow().number;
        if self.cluster.is_some() {
            let _ = timeout(SOON, self.done(number)).await;
        }
    }

    /// Whether direct clients could be locked out; what to say of it.
    pub(super) async fn check(&self) -> Result<Option<String>, String> {
        let Some(cluster) = &self.cluster else {
            return Ok(None);
        };
        is_enforced(cluster).await?;
        within(cluster.role(DIRECT)).await.map_err(told)?;
        Ok(Some(format!(
            "users of the role {DIRECT} will be locked out of this site's cluster"
        )))
    }

    /// What cannot be done at the moment, and why.
    pub(super) fn problem(&self) -> Option<String> {
        self.done.borrow().outcome.clone().err()
    }

    /// Does what is asked for, and sees that it stays so.
    pub(super) async fn keep(&self) {
        let Some(cluster) = &self.cluster else {
            return std::future::pending().await;
        };
        let mut wanted = self.wanted.subscribe();
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        // Until when a permission may be given that nobody was told of.
        let mut in_doubt = None;
        loop {
            let Wanted { number, want, .. } = *wanted.borrow_and_update();
            let outcome = match want {
                Want::AsItIs => Ok(()),
                Want::Open => open(cluster, &mut in_doubt).await,
                Want::Shut => shut(cluster, in_doubt).await,
            };
            let again = match &outcome {
                Ok(()) => {
                    backoff.reset();
                    LOOKED_AT
                }
                Err(_) => backoff.next(),
            };
            self.tell(Done {
                number,
                want,
                outcome,
            });
            let _ = timeout(again, wanted.changed()).await;
        }
    }

    fn tell(&self, done: Done) {
        let before = self.done.send_replace(done.clone());
        match (&done.outcome, done.want) {
            (Err(why), _) if before.outcome.as_ref().err() != Some(why) => {
                tracing::error!("{why}");
            }
            (Ok(()), Want::Open) if before.want != Want::Open || before.outcome.is_err() => {
                tracing::info!("users of the role {DIRECT} may write to this site's cluster");
            }
            (Ok(()), Want::Shut) if before.want != Want::Shut || before.outcome.is_err() => {
                tracing::info!("users of the role {DIRECT} are locked out of this site's cluster");
            }
            _ => {}
        }
    }

    /// Asks for something if it is to be; its number.
    fn want(&self, want: Want, is_to_be: impl FnOnce(&Wanted) -> bool) -> Option<u64> {
        let mut number = None;
        self.wanted.send_if_modified(|now| {
            if !is_to_be(now) {
                return false;
            }
            *now = Wanted {
                number: now.number + 1,
                want,
                // What was said to be under way is done, or is of no account any more.
                may_open: false,
            };
            number = Some(now.number);
            true
        });
        number
    }

    async fn done(&self, number: u64) -> Done {
        let mut done = self.done.subscribe();
        let found = done.wait_for(|done| done.number >= number).await;
        // It is told by the same that waits.
        found.map_or_else(|_| self.done.borrow().clone(), |done| done.clone())
    }
}

/// Whether a record that is written makes a site home again which has been it before.
pub(super) fn reopens(record: &Topology, region: &str, takes: bool) -> bool {
    !takes && record.phase == Phase::Open && record.home == region
}

async fn open(cluster: &Cluster, in_doubt: &mut Option<Instant>) -> Result<(), String> {
    is_enforced(cluster).await?;
    let everything = Permission::of_everything();
    if role(cluster).await?.contains(&everything) {
        return Ok(());
    }
    let given = within(cluster.role_grant(DIRECT, &everything)).await;
    if given.as_ref().is_err_and(|error| !error.is_final()) {
        *in_doubt = Some(Instant::now() + IN_DOUBT);
    }
    given.map_err(told)
}

async fn shut(cluster: &Cluster, in_doubt: Option<Instant>) -> Result<(), String> {
    is_enforced(cluster).await?;
    // What an operator lets it read, it may read on.
    let permissions = role(cluster).await?;
    for permission in permissions.iter().filter(|one| one.access != Access::Read) {
        let revoked = within(cluster.role_revoke(DIRECT, permission)).await;
        revoked.map_err(told)?;
    }
    let left = in_doubt.and_then(|until| until.checked_duration_since(Instant::now()));
    match left {
        None => Ok(()),
        Some(left) => Err(format!(
            "the role {DIRECT} may be given a permission yet that this site's cluster did not \
             acknowledge; in {} s it cannot any more",
            left.as_secs() + 1
        )),
    }
}

async fn is_enforced(cluster: &Cluster) -> Result<(), String> {
    match within(cluster.home().auth_enabled()).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(
            "move.lockout is true, and this site's own cluster has authentication off: whoever \
             reaches it can write to it"
                .to_owned(),
        ),
        Err(error) => Err(told(error)),
    }
}

/// The role's permissions; it is made if it is missing.
async fn role(cluster: &Cluster) -> Result<BTreeSet<Permission>, String> {
    if let Some(permissions) = within(cluster.role(DIRECT)).await.map_err(told)? {
        return Ok(permissions);
    }
    within(cluster.role_add(DIRECT)).await.map_err(told)?;
    Ok(BTreeSet::new())
}

fn told(error: CallError) -> String {
    let error = match error.code {
        Code::PermissionDenied => {
            format!("{error}; move.lockout needs a user in [home] that has the role root")
        }
        _ => error.to_string(),
    };
    format!("the role {DIRECT} of this site's own cluster: {error}")
}

async fn within<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    timeout(ANSWERED, call)
        .await
        .unwrap_or_else(|_| Err(CallError::deadline_passed(Fate::Unknown)))
}

#[cfg(test)]
mod tests;
