//! Decides whether the replica may serve a read, and waits until it can.
//!
//! The replica lags behind the home, and it holds keys that not every client may read. So a frontend asks for an
//! [`Admission`] before each read. It gets a [`View`] of the replica only if all of the following hold:
//!
//! 1. The replica is complete, and contains no revision that a failover is known to have lost.
//! 2. The [`Reader`] may read the replica in the gateway's current mode.
//! 3. The replica has reached the `floor`, the newest revision that the client has seen. This keeps a client from
//!    going back in time.
//! 4. The replica is as fresh as the [`Level`] requires. For a linearizable read, a *probe* fetches the home's current
//!    revision (its *read index*) after the read has begun, and the replica must reach that revision.
//!
//! Otherwise the read fails, or the frontend forwards it to the home, which is always correct but slower.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use meridian_home::{EtcdError, ResponseHeader, is_after_epoch};
use meridian_keyspace::{Revision, SharedKeyspace};
use meridian_revlog::{Epoch, Position};
use meridian_runtime::trace::{Span, SpanKind};
use tokio::time::{Instant, timeout_at};

use crate::{
    auth::{Permissions, UserProbes},
    engine::Engine,
    error::{AdmitError, REQUEST_TIMEOUT, no_response},
    mode::Mode,
    probe::{Probe, ProbeResult, Probes},
    replica::FLOOR_TIMEOUT,
};

/// How long a linearizable read waits for the replica to reach its read index before it is forwarded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The read sees every write that was acknowledged before it began.
    Linearizable,
    /// The read sees at least this revision.
    Session(Revision),
    /// The read sees every write that was acknowledged more than this long ago.
    Bounded(Duration),
    /// The read sees a consistent state, which may be old.
    Serializable,
}

/// On whose behalf a read is made. This matters only while the home has authentication enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// An etcd client without credentials. It may not read the replica.
    Anonymous,
    /// A frontend with its own access control. It may read while the home accepts the node's login.
    Node,
    /// An etcd user whose [`Permissions`] the caller has checked.
    Authorized,
}

/// Where a read is served.
#[derive(Clone, Debug)]
pub enum Admission {
    /// The replica serves the read.
    Local(View),
    /// The home must serve the read, because the replica is incomplete or lags, or because this reader may not read it.
    Forward,
}

/// Access to the replica for one read.
#[derive(Clone, Debug)]
pub struct View {
    /// The replica, which continues to change.
    pub keyspace: Arc<SharedKeyspace>,
    /// The response header, with the replica's revision when the read was admitted.
    pub header: ResponseHeader,
    /// The value of [`Engine::state_epoch`] when the read was admitted.
    pub epoch: Epoch,
    /// The replica's staleness when the read was admitted, or `Duration::MAX` if it is unknown.
    pub staleness: Duration,
}

/// A read that is waiting for admission.
struct PendingRead<'a> {
    engine: &'a Engine,
    reader: Reader,
    floor: Revision,
    deadline: Option<Instant>,
}

impl Engine {
    /// Admits a read if it can be served without waiting. The view has at least revision `floor`.
    #[inline]
    pub fn admit_now_for(&self, reader: Reader, level: &Level, floor: Revision) -> Option<View> {
        match *level {
            Level::Serializable => self.view(reader, floor),
            Level::Session(revision) => self.view(reader, floor.max(revision)),
            Level::Bounded(age) => {
                self.probes.bounded_reads.note();
                if self.staleness()? <= age {
                    self.view(reader, floor)
                } else {
                    None
                }
            }
            Level::Linearizable => None,
        }
    }

    /// Admits a read, waiting at most until `deadline`. A view has at least revision `floor`,
    /// which is normally the highest revision that the client has seen.
    pub async fn admit_for(
        &self,
        reader: Reader,
        level: Level,
        floor: Revision,
        deadline: Option<Instant>,
    ) -> Result<Admission, AdmitError> {
        match (self.mode(), reader) {
            (Mode::Local, _) => {}
            (Mode::Authorizing, Reader::Node) if self.mode.login_accepted.load(SeqCst) => {}
            (Mode::Authorizing, Reader::Authorized) if self.is_readable_by(reader) => {}
            (Mode::Starting, _) if level == Level::Serializable => {
                return Err(AdmitError::Incomplete);
            }
            (Mode::Starting | Mode::Authorizing, _) => return Ok(Admission::Forward),
        }
        let read = PendingRead::new(self, reader, floor, deadline);
        match level {
            Level::Serializable => read.at_least(floor, FLOOR_TIMEOUT).await,
            Level::Session(revision) => read.at_least(floor.max(revision), REQUEST_TIMEOUT).await,
            Level::Bounded(age) => {
                self.probes.bounded_reads.note();
                read.bounded(age).await
            }
            Level::Linearizable => read.linearizable().await,
        }
    }

    /// Admits a read of an etcd user, whose permissions the caller has checked against the local copy.
    ///
    /// For a linearizable read, the probe carries the user's `token`, so that etcd confirms those permissions.
    pub async fn admit_with_token(
        self: &Arc<Self>,
        user: &Permissions,
        token: &[u8],
        level: Level,
        floor: Revision,
        deadline: Option<Instant>,
    ) -> Result<Admission, AdmitError> {
        let reader = Reader::Authorized;
        if level != Level::Linearizable || !self.is_readable_by(reader) {
            return self.admit_for(reader, level, floor, deadline).await;
        }
        let (probes, _) = user.probes.get_or_init(|| {
            let probes = Arc::new(UserProbes::new(user, token));
            let engine = Arc::clone(self);
            let running = Arc::clone(&probes);
            let stop = self.tasks.token().child_token();
            let stop_on_drop = stop.clone().drop_guard();
            self.tasks.spawn("user-probes", async move {
                let probing = running.run(&**engine.home(), |result| engine.record_probe(result));
                stop.run_until_cancelled(probing).await;
            });
            (probes, stop_on_drop)
        });
        let read = PendingRead::new(self, reader, floor, deadline);
        Ok(match read.join(probes.with_token(token)).await? {
            Ok(probe) => read.catch_up(probe).await,
            // The read has already waited for a failover. If it were forwarded, it would wait for the same home again.
            Err(error) if error.is_transient() => return Err(error.into()),
            // All reads of this user share the probe, so any other error may concern another token or range. etcd
            // itself returns the right result for this read.
            Err(_) => Admission::Forward,
        })
    }

    /// Waits until the gateway has reached `position.epoch`. Fails if a failover lost `position`.
    pub async fn check_position(
        &self,
        position: Position,
        deadline: Option<Instant>,
    ) -> Result<(), AdmitError> {
        let known = self
            .replica
            .epochs
            .wait_until(|| self.epoch() >= position.epoch);
        if timeout_at(cap_deadline(deadline), known).await.is_err() {
            let at = self.epoch();
            return Err(AdmitError::EpochUnknown { at, position });
        }
        self.find_lost(position)
            .map_or(Ok(()), |lost| Err(lost.into()))
    }

    /// Whether `reader` may read the replica now.
    #[inline]
    pub fn is_readable_by(&self, reader: Reader) -> bool {
        let is_allowed = match (self.mode(), reader) {
            (Mode::Local, _) => return true,
            (Mode::Starting, _) | (_, Reader::Anonymous) => false,
            (Mode::Authorizing, Reader::Node) => self.mode.login_accepted.load(SeqCst),
            // Response headers need the cluster id, which the first probe provides.
            (Mode::Authorizing, Reader::Authorized) => self.health.cluster_id.load(SeqCst) != 0,
        };
        is_allowed && self.replica.is_usable()
    }

    /// Returns a view if `reader` may read the replica now, and the replica has revision `required`.
    #[inline]
    pub(crate) fn view(&self, reader: Reader, required: Revision) -> Option<View> {
        // The epoch is read before the keyspace, so that it is never later than the keyspace's epoch.
        let epoch = self.state_epoch();
        if !self.is_readable_by(reader) {
            return None;
        }
        let keyspace = self.replica()?;
        let revision = keyspace.revision();
        // Between a failover and its rollback, the replica has the former home's changes under revision numbers that
        // the new home uses for other changes.
        let is_lost =
            epoch < self.epoch() && self.find_lost(Position { epoch, revision }).is_some();
        if revision < required || is_lost {
            return None;
        }
        Some(View {
            keyspace,
            header: self.header_at(revision),
            epoch,
            staleness: self.staleness().unwrap_or(Duration::MAX),
        })
    }
}

fn cap_deadline(deadline: Option<Instant>) -> Instant {
    let latest = Instant::now() + REQUEST_TIMEOUT;
    deadline.map_or(latest, |deadline| deadline.min(latest))
}

impl<'a> PendingRead<'a> {
    fn new(engine: &'a Engine, reader: Reader, floor: Revision, deadline: Option<Instant>) -> Self {
        Self {
            engine,
            reader,
            floor,
            deadline,
        }
    }

    async fn at_least(&self, required: Revision, wait: Duration) -> Result<Admission, AdmitError> {
        let _span =
            Span::child("wait for replica", SpanKind::Internal).with("meridian.revision", required);
        let until = cap_deadline(self.deadline).min(Instant::now() + wait);
        if !self.engine.replica.wait_for(required, until).await {
            let at = self.engine.revision();
            return Err(AdmitError::NotReached { at, required });
        }
        // During the wait, the reader may have lost access or the replica may have been replaced.
        let view = self.engine.view(self.reader, required);
        Ok(view.map_or(Admission::Forward, Admission::Local))
    }

    async fn bounded(&self, allowed: Duration) -> Result<Admission, AdmitError> {
        if self.engine.staleness().is_some_and(|age| age <= allowed) {
            return self.at_least(self.floor, FLOOR_TIMEOUT).await;
        }
        match self.linearizable().await {
            Err(AdmitError::Home(error)) => Err(AdmitError::TooStale {
                staleness_ms: self.engine.staleness().unwrap_or(Duration::MAX).as_millis(),
                allowed_ms: allowed.as_millis(),
                cause: error.message,
            }),
            result => result,
        }
    }

    async fn linearizable(&self) -> Result<Admission, AdmitError> {
        let probes = match (self.engine.mode(), self.reader) {
            (Mode::Authorizing, Reader::Node) => &self.engine.probes.node,
            (Mode::Authorizing, Reader::Authorized) => &self.engine.probes.authorized,
            _ => &self.engine.probes.anonymous,
        };
        match self.join(probes).await? {
            Err(error) if error.is_auth_required() => Ok(Admission::Forward),
            result => Ok(self.catch_up(result?).await),
        }
    }

    /// Waits for the next probe. While an automatic failover can replace the home, a failed probe is repeated.
    async fn join(&self, probes: &Probes) -> Result<ProbeResult, AdmitError> {
        let _span = Span::child("read index", SpanKind::Internal);
        let engine = self.engine;
        let started = Instant::now();
        loop {
            let result = timeout_at(cap_deadline(self.deadline), probes.join()).await;
            let is_settled = result
                .as_ref()
                .is_ok_and(|probe| !probe.as_ref().is_err_and(|error| error.is_transient()));
            if is_settled
                || !engine
                    .health
                    .pause_for_failover(&**engine.home(), started, self.deadline)
                    .await
            {
                return result.map_err(|_| no_response(EtcdError::TIMEOUT).into());
            }
        }
    }

    /// Waits until the replica has the probe's revision. A replica that lags too far leaves the read to the home.
    async fn catch_up(&self, probe: Probe) -> Admission {
        let admission = self.at_least(probe.header.revision.max(self.floor), CATCH_UP_TIMEOUT);
        match admission.await {
            // A probe can come from a new home before this gateway has learned of the move. Its revision then belongs
            // to another history, and does not prove that this replica is current.
            Ok(Admission::Local(view)) if !is_after_epoch(&probe.header, view.epoch) => {
                Admission::Local(view)
            }
            Ok(_) | Err(_) => Admission::Forward,
        }
    }
}
