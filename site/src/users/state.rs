//! Tracks which sites have the home's current etcd users (decision 0020).
//!
//! Users are not in the revision log, so the home's hub sends them to each standby as an [`Update`]. The tasks in `tenure::users`
//! do the sending and copying, and record their progress here:
//!
//! - At the home, [`AtHome`] has the version that each standby has confirmed. A standby that lacks a change is not in sync
//!   (eligible for an automatic failover), and in synchronous mode a change is acknowledged only when the required standbys have
//!   it.
//! - At a standby, [`Received`] has the last update. The standby refuses an automatic failover until it has copied that update.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_home::{
    Method, Service,
    cluster::{AuthVersion, Cluster, KnownUsers, UserCache, Users},
};
use meridian_revlog::Epoch;
use meridian_standby::users::{UserStore, UsersError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::users::{logins::Logins, own::OwnUsers};

pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A standby stays in sync while it receives a change, if it had the latest users this recently. A problem with users appears in
/// the status after the same time.
const LAG_MAX: Duration = Duration::from_secs(2);

/// After receiving a version, a standby ignores earlier versions for this long, because they may come from a hub that was replaced.
const REORDERING_MAX: Duration = Duration::from_secs(10);

pub(crate) fn changes_users(method: Method) -> bool {
    method.service() == Service::Auth && method.is_write()
}

/// The home's current users.
#[derive(Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) epoch: Epoch,
    pub(crate) version: AuthVersion,
    /// The users. `None` if the standby has confirmed this version, or if the home is still reading them.
    pub(crate) users: Option<Users>,
}

/// The state of a hub while it serves.
#[derive(Default)]
pub(crate) struct AtHome {
    /// Whether the cached users have been compared with etcd since this hub began to serve.
    pub(crate) has_observed: bool,
    pub(crate) is_unsupported: bool,
    /// The users that each standby has confirmed, and the time when they were the home's latest.
    pub(crate) confirmed: BTreeMap<String, (KnownUsers, Instant)>,
    /// The last version that was acknowledged to a client as durable.
    acknowledged: AuthVersion,
}

impl AtHome {
    fn has(&self, region: &str, known: &KnownUsers) -> bool {
        self.confirmed.get(region).is_some_and(|(theirs, _)| {
            theirs.version >= known.version
                || (known.users.is_some() && theirs.users == known.users)
        })
    }
}

/// What the home has last sent to this standby.
pub(crate) struct Received {
    epoch: Epoch,
    pub(crate) version: AuthVersion,
    pub(crate) users: Option<Arc<Users>>,
    at: Instant,
    pub(crate) progress: CopyState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopyState {
    /// This hub has received only a version, and has no users to compare its cluster with.
    Unknown,
    Copying,
    Current,
    Lacking(String),
}

pub(crate) struct UserState {
    pub(crate) cache: Arc<UserCache>,
    /// Reads and writes the users of the site's own cluster.
    pub(crate) store: UserStore,
    pub(crate) logins: Logins,
    pub(crate) own: OwnUsers,
    pub(crate) home: watch::Sender<AtHome>,
    pub(crate) received: watch::Sender<Option<Received>>,
    /// Wakes the task that reads the home's users, or copies them.
    pub(crate) wake: Notify,
    /// The current problem, and since when there has been any problem without interruption.
    problem: Mutex<Option<(String, Instant)>>,
}

impl UserState {
    pub(crate) fn new(cluster: &Cluster) -> Arc<Self> {
        Arc::new(Self {
            cache: cluster.users().clone(),
            store: UserStore::new(cluster.clone()),
            logins: Logins::new(cluster.users().clone()),
            own: OwnUsers::new(cluster.clone()),
            home: watch::Sender::default(),
            received: watch::Sender::default(),
            wake: Notify::new(),
            problem: Mutex::default(),
        })
    }

    /// Drops what was known in the hub's previous role.
    pub(crate) fn restart(&self) {
        self.home.send_replace(AtHome::default());
        self.received.send_replace(None);
        self.set_problem(None);
    }

    pub(crate) fn set_problem(&self, text: Option<String>) {
        let problem = &mut *self.problem.lock();
        let since = problem
            .as_ref()
            .map_or_else(Instant::now, |(_, since)| *since);
        *problem = text.map(|text| (text, since));
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let (text, since) = self.problem.lock().clone()?;
        let has_lasted = since.elapsed() >= LAG_MAX;
        has_lasted.then_some(text)
    }

    /// Whether the standby in `region` may be recorded as in sync.
    pub(crate) fn is_in_sync(&self, region: &str) -> bool {
        let known = self.cache.known();
        let home = self.home.borrow();
        let keeps_up = home.confirmed.get(region).is_some_and(|(theirs, at)| {
            theirs.version >= home.acknowledged && at.elapsed() < LAG_MAX
        });
        home.is_unsupported
            || home.has_observed
                && (known.version.is_initial() || keeps_up || home.has(region, &known))
    }

    /// Waits until `enough` accepts the list of regions that have the cluster's current users. The caller sets the timeout.
    ///
    /// If this version of etcd does not allow copying users, the function returns at once, unless the call demands a standby
    /// (`is_demanded`).
    pub(crate) async fn wait_until_stored(
        &self,
        enough: impl Fn(&[String]) -> bool,
        is_demanded: bool,
    ) {
        let known = loop {
            match self.store.observe().await {
                Ok(known) if known.version.is_initial() => return,
                Ok(known) => break known,
                Err(UsersError::Unsupported) if !is_demanded => return,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        self.wake.notify_one();
        let mut changes = self.home.subscribe();
        let mut is_stored = false;
        loop {
            // Check and update under one lock, so that no other standby can count as in sync without this version in between.
            self.home.send_if_modified(|home| {
                let regions = home
                    .confirmed
                    .keys()
                    .filter(|region| home.has(region, &known));
                is_stored = enough(&regions.cloned().collect::<Vec<_>>());
                if is_stored {
                    home.acknowledged = home.acknowledged.max(known.version);
                }
                false
            });
            if is_stored {
                return;
            }
            // Check again periodically, because the set of required standbys may change too.
            let _ = timeout(RETRY_DELAY, changes.changed()).await;
        }
    }

    /// Handles an update from the home. Returns whether this site's cluster has those users.
    pub(crate) async fn receive(&self, update: Update) -> bool {
        let Update {
            epoch,
            version,
            users,
        } = update;
        let mut is_outdated = false;
        self.received.send_modify(|received| {
            let last = received.as_mut().filter(|last| last.epoch == epoch);
            let (users, progress) = match (last, users.map(Arc::new)) {
                (Some(last), _) if version < last.version && last.at.elapsed() < REORDERING_MAX => {
                    is_outdated = true;
                    return;
                }
                (Some(last), None) if version == last.version => {
                    (last.users.take(), last.progress.clone())
                }
                (Some(last), Some(users)) if last.users.as_ref() == Some(&users) => {
                    (last.users.take(), last.progress.clone())
                }
                (_, Some(users)) => {
                    self.wake.notify_one();
                    (Some(users), CopyState::Copying)
                }
                (Some(_), None) => {
                    let reason = "their last change has not arrived";
                    (None, CopyState::Lacking(reason.to_owned()))
                }
                (None, None) => (None, CopyState::Unknown),
            };
            let at = Instant::now();
            *received = Some(Received {
                epoch,
                version,
                users,
                at,
                progress,
            });
        });
        let mut states = self.received.subscribe();
        let is_copying = |received: &Received| received.progress == CopyState::Copying;
        let settled =
            states.wait_for(|received| is_outdated || !received.as_ref().is_some_and(is_copying));
        settled.await.is_ok_and(|received| {
            received.as_ref().is_some_and(|received| {
                (received.version, &received.progress) == (version, &CopyState::Current)
            })
        })
    }

    /// Returns the home's users with their version, if this hub serves as the home or receives them from the home. The users are
    /// `None` while the home is still reading them.
    pub(crate) fn of_home(&self) -> Option<(AuthVersion, Option<Users>)> {
        let (version, users) = match (&*self.received.borrow(), self.cache.known()) {
            (Some(received), _) => (received.version, received.users.clone()),
            (None, known) if self.home.borrow().has_observed => (known.version, known.users),
            (None, _) => return None,
        };
        Some((version, users.map(Arc::unwrap_or_clone)))
    }

    /// Whether this standby has the users that the home has last announced.
    pub(crate) fn is_current(&self) -> bool {
        let received = self.received.borrow();
        received
            .as_ref()
            .is_some_and(|received| received.progress == CopyState::Current)
    }

    /// Returns why this standby, in `region`, lacks users that the home has announced.
    pub(crate) fn lacking(&self, region: &str) -> Option<String> {
        let reason = match &self.received.borrow().as_ref()?.progress {
            CopyState::Unknown | CopyState::Current => return None,
            CopyState::Copying => "they are being copied".to_owned(),
            CopyState::Lacking(reason) => reason.clone(),
        };
        Some(format!(
            "{region} lacks the home's latest users, passwords or roles: {reason}"
        ))
    }
}
