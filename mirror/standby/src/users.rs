//! Reads a cluster's etcd users with their password hashes, and copies them to a standby (decision 0020).
//!
//! Users, roles and permissions are not in the revision log, and only a snapshot contains the hashes of passwords. So a
//! [`UserStore`] caches the users, polls etcd's auth revision, and downloads a snapshot only after a change that the cache has not
//! seen. To copy, it compares the standby's users with the home's, and applies the difference through etcd's API.

use std::{sync::Arc, time::Duration};

use meridian_home::{
    CallError,
    cluster::{AuthVersion, Cluster, KnownUsers, UserChange, Users},
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};
use tonic::Code;

use crate::{
    bootstrap::bolt::{Database, DatabaseError, PagesWithoutKeys},
    status::tracker::{State, StatusTracker},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a snapshot, as a multiple of the snapshot's duration. etcd then spends at most a fifth of its time on snapshots.
const SNAPSHOT_PAUSE_FACTOR: u32 = 4;
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Adding and deleting this role raises a standby's auth revision.
pub const TEMPORARY_ROLE: &str = "meridian-revision";
const TEMPORARY_ROLES_MAX: u64 = 500;

/// Why users cannot be read or copied.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UsersError {
    #[error("etcd 3.4 can neither report changes of users nor store a password's hash. Upgrade it")]
    Unsupported,
    #[error("{0}. The node's etcd user needs the role root")]
    Denied(CallError),
    #[error("{0}")]
    Call(CallError),
    #[error("{0}")]
    Snapshot(#[from] DatabaseError),
    #[error("the users changed while they were read")]
    Changed,
    #[error("the cluster is not a standby of the home")]
    NotStandby,
    #[error(
        "with the home's users, this node could not log in at the standby. Set its user and password_file to a \
         user of the home that has the role root"
    )]
    LocksOut,
}

impl From<CallError> for UsersError {
    fn from(error: CallError) -> Self {
        match error.code {
            Code::Unimplemented => Self::Unsupported,
            _ if error.is_auth_required() => Self::Denied(error),
            _ => Self::Call(error),
        }
    }
}

/// The users of one cluster.
pub struct UserStore {
    cluster: Cluster,
    /// The earliest time for the next snapshot. Locked while a snapshot is being read.
    next_snapshot: Mutex<Instant>,
}

impl UserStore {
    /// Creates the store of `cluster`. It caches the users in [`Cluster::users`].
    pub fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            next_snapshot: Mutex::new(Instant::now()),
        }
    }

    /// Returns the current version, and the users if they are known without a snapshot.
    pub async fn observe(&self) -> Result<KnownUsers, UsersError> {
        Ok(self.cluster.users().observe(&self.cluster).await?)
    }

    /// Returns the current users. Reads a snapshot if somebody else has changed them.
    pub async fn read(&self) -> Result<(AuthVersion, Arc<Users>), UsersError> {
        let mut known = self.observe().await?;
        if known.users.is_none() {
            let mut next = self.next_snapshot.lock().await;
            sleep_until(*next).await;
            let _held = self.cluster.users().hold_changes().await;
            let started = Instant::now();
            let stored = download(&self.cluster).await;
            let pause = started.elapsed() * SNAPSHOT_PAUSE_FACTOR;
            let is_outage = matches!(stored, Err(UsersError::Call(_)));
            *next = Instant::now()
                + pause.min(if is_outage {
                    POLL_INTERVAL
                } else {
                    SNAPSHOT_PAUSE_MAX
                });
            let (revision, users) = stored?;
            self.cluster.users().insert(revision, users).await;
            known = self.cluster.users().known();
        }
        Ok((known.version, known.users.ok_or(UsersError::Changed)?))
    }

    /// Gives the cluster the home's users. Stops as soon as `is_standby` returns false.
    ///
    /// A change that etcd rejects as invalid, or that would lock this node out, is skipped and reported as an error. The other
    /// changes are still made.
    pub async fn copy(
        &self,
        (version, home): (AuthVersion, &Users),
        is_standby: impl Fn() -> bool,
    ) -> Result<(), UsersError> {
        let cluster = &self.cluster;
        let mut problem = None;
        let mut changes = self.read().await?.1.changes_to(home);
        let is_risky = |change: &UserChange| change.can_lock_out(cluster.user());
        if version.enabled && changes.iter().any(is_risky) && !cluster.is_root_among(home).await {
            changes.retain(|change| !is_risky(change));
            problem = Some(UsersError::LocksOut);
        }
        // Raise the standby's auth revision to the home's, by adding and deleting a role. etcd rejects a JWT that is older than its
        // auth revision, so with a lower revision the standby would accept a JWT that a change has invalidated.
        if version.enabled && !changes.is_empty() {
            let reached = cluster.users().known().version.revision + changes.len() as u64;
            let added = changes.iter();
            let second_calls =
                added.filter(|change| matches!(change, UserChange::AddUser(_, Some(_))));
            let reached = reached + second_calls.count() as u64
                - u64::from(changes.contains(&UserChange::Enable));
            let missing = version.revision.saturating_sub(reached).div_ceil(2);
            for _ in 0..missing.min(TEMPORARY_ROLES_MAX) {
                let pair = [UserChange::AddRole, UserChange::DeleteRole];
                changes.extend(pair.map(|change| change(TEMPORARY_ROLE.to_owned())));
            }
        }
        for change in &changes {
            if !is_standby() {
                return Err(UsersError::NotStandby);
            }
            if *change == UserChange::Enable && problem.is_some() {
                break;
            }
            match cluster.change_users(change).await {
                Ok(()) => {}
                Err(error) if error.code == Code::InvalidArgument => {
                    problem = problem.or(Some(error.into()))
                }
                Err(error) => {
                    // "Exists" or "not found" means that the cached users are wrong, so read them again.
                    if error.code == Code::FailedPrecondition {
                        cluster.users().discard();
                    }
                    return Err(error.into());
                }
            }
        }
        if problem.is_none() && !changes.is_empty() {
            tracing::info!(changes = changes.len(), "users copied from the home");
        }
        problem.map_or(Ok(()), Err)
    }
}

/// Returns the auth revision and the users in a snapshot. Nothing is written to disk.
pub async fn download(cluster: &Cluster) -> Result<(u64, Users), UsersError> {
    let mut parts = cluster.snapshot().await?;
    let mut pages = PagesWithoutKeys::default();
    while let Some(part) = parts.next().await? {
        pages.push(&part.bytes)?;
    }
    let database = Database::open(&pages)?;
    let malformed = || DatabaseError::Invalid("its users are malformed");
    let values = |name: &[u8]| {
        let mut values = Vec::new();
        database.for_each(&database.bucket(name)?.ok_or_else(malformed)?, |entry| {
            values.push(entry.value);
            Ok(())
        })?;
        Ok::<_, DatabaseError>(values)
    };
    let settings = database.bucket(b"auth")?.ok_or_else(malformed)?;
    let enabled = database.get(&settings, b"authEnabled")?;
    let enabled = enabled.is_some_and(|entry| entry.value == [1]);
    let revision = database.get(&settings, b"authRevision")?;
    let revision = revision.and_then(|entry| entry.value.try_into().ok());
    let users = Users::from_stored(enabled, &values(b"authUsers")?, &values(b"authRoles")?);
    Ok(revision
        .map(u64::from_be_bytes)
        .zip(users)
        .ok_or_else(malformed)?)
}

/// Keeps the users of a mirror's standby equal to the home's, while the mirror follows. Never returns.
pub(crate) async fn mirror(home: Cluster, standby: Cluster, tracker: StatusTracker) {
    let home = UserStore::new(home);
    let standby = UserStore::new(standby);
    let follows = || tracker.status().state == State::Following;
    loop {
        if follows() {
            let copied = match home.read().await {
                Ok((version, users)) => standby.copy((version, &users), follows).await,
                Err(error) => Err(error),
            };
            let problem = |error| format!("the standby lacks the home's users: {error}");
            tracker.set_users_problem(copied.err().map(problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}
