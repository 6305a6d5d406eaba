//! Applies the hub's authority to the log, the stream of etcd's revisions, as the gate does for calls.
//!
//! - [`ClusterLog`] is the log of the site's own cluster. The hub reads it, and distributes it to other nodes.
//! - [`SiteLog`] is the log that this process's own replica follows. It switches between this hub and the hub that serves.

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use meridian_home::{
    CallClass,
    audit::WriteAudit,
    authority::{Authority, HubState},
};
use meridian_keyspace::{Fingerprint, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use tokio::time::Instant;

use crate::{
    role::authority::Publisher,
    serve::{
        gate::permit::{Checks, Permit},
        standbys::Standbys,
    },
};

/// The log of the hub's own cluster.
///
/// While the hub serves, each batch waits until the hub's election is confirmed, and until the *history check* has shown that etcd
/// has lost no revisions (see `tenure::continuity`). While the hub does not serve, batches pass unchecked. They then only keep the
/// hub's buffer of recent revisions current, for when it serves again.
#[derive(Clone)]
pub(crate) struct ClusterLog {
    pub(crate) log: Arc<dyn Log>,
    pub(crate) authority: Arc<Publisher>,
    pub(crate) standbys: Arc<Standbys>,
    pub(crate) audit: Arc<WriteAudit>,
}

impl ClusterLog {
    /// Waits until what etcd has just returned may be used. It has no timeout, so a caller that needs a limit must apply its own.
    async fn confirm(&self) -> Result<(), LogError> {
        let permit = match &self.authority.state().authority {
            Authority::Serve { cluster, .. } => {
                Permit::new(&self.authority, *cluster, CallClass::Reads)
            }
            Authority::Closed | Authority::Forward => return Ok(()),
        };
        permit
            .unless_revoked(permit.confirm(Checks::REPLICATION, Instant::now()))
            .await
            .ok_or_else(moved)
    }
}

#[async_trait]
impl Log for ClusterLog {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let snapshot = self.log.snapshot().await?;
        self.confirm().await.map(|()| snapshot)
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let commits = self.log.follow(from, epoch).await?;
        self.audit.resume();
        let this = Arc::new(self.clone());
        let confirmed = commits.and_then(move |commits| {
            let this = this.clone();
            async move {
                this.confirm().await?;
                this.standbys.observe(&commits);
                this.audit.observe(&commits);
                Ok(commits)
            }
        });
        Ok(confirmed.boxed())
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        let has_lost = self.log.has_lost(write).await?;
        self.confirm().await.map(|()| has_lost)
    }
}

/// This hub's log while this hub serves, and otherwise the log of the hub that serves.
///
/// A standby's own log is never read, because it also contains the mirror's writes. Streams end with an error when the home moves.
pub(crate) struct SiteLog {
    pub(crate) own: Arc<dyn Log>,
    pub(crate) elsewhere: Arc<dyn Log>,
    pub(crate) authority: Arc<Publisher>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    Here,
    Elsewhere,
}

fn location(state: &HubState) -> Option<Location> {
    match &state.authority {
        Authority::Forward => Some(Location::Elsewhere),
        authority => authority.serves_log().then_some(Location::Here),
    }
}

impl SiteLog {
    /// Waits until there is a log to read. Returns that log, and a future that completes when the reader must switch to the other
    /// log.
    async fn current(&self) -> Result<(&dyn Log, BoxFuture<'static, ()>), LogError> {
        let mut states = self.authority.subscribe();
        let known = states
            .wait_for(|state| location(state).is_some())
            .await
            .map(|state| location(&state));
        let known = known.map_err(|_| moved())?;
        let log = if known == Some(Location::Here) {
            &self.own
        } else {
            &self.elsewhere
        };
        Ok((
            &**log,
            async move { drop(states.wait_for(|state| location(state) != known).await) }.boxed(),
        ))
    }
}

#[async_trait]
impl Log for SiteLog {
    /// A move cancels a snapshot only while it is being opened. Once open, it is read to the end: the reader
    /// determines its epoch from the topology record in it.
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let (log, outdated) = self.current().await?;
        tokio::select! {
            snapshot = log.snapshot() => snapshot,
            () = outdated => Err(moved()),
        }
    }

    async fn follow(&self, from: Revision, epoch: Option<Epoch>) -> Result<Commits, LogError> {
        let (log, mut outdated) = self.current().await?;
        let commits = tokio::select! {
            commits = log.follow(from, epoch) => commits?,
            () = &mut outdated => return Err(moved()),
        };
        Ok(commits
            .take_until(outdated)
            .chain(stream::iter([Err(moved())]))
            .boxed())
    }
}

fn moved() -> LogError {
    LogError::Unavailable("the home is moving".to_owned())
}
