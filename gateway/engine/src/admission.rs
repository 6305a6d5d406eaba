//! Admission: where a read is answered, and the wait until it may be.
//!
//! A read gets a view only if the replica is complete, its [`Reader`] may see the replica, and the
//! guarantee of its level holds.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;

use crate::{AdmitError, Admission, Engine, Level, Mode, View, auth::Permissions};

/// How long a read waits in all, when its client sets no deadline: etcd's own request time-out
/// with default flags (5 s + 2 election time-outs of 1 s).
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// How long a read waits for the replica to reach a revision that the home has confirmed, before
/// it is carried home instead: far above the log's lag, far below a client's patience.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a read that must not go back waits for the replica to reach what its connection has
/// seen: the log delivers it within milliseconds, or the home is cut off.
const FLOOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Whose permission a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// The home's: its users are the readers.
    Anonymous,
    /// The door's own: it has asked for a token, and shows what this node may read.
    Node,
    /// None: the caller has checked the client's [`Permissions`].
    Authorized,
}

impl Engine {
    /// Admits a read that need not wait: none if it has to, or is to be carried home. `floor` is
    /// the highest revision that the client's connection has seen.
    #[inline]
    pub fn admit_now(&self, level: &Level, floor: Revision) -> Option<View> {
        self.admit_now_for(Reader::Anonymous, level, floor)
    }

    /// The same for a reader of this kind.
    #[inline]
    pub fn admit_now_for(&self, reader: Reader, level: &Level, floor: Revision) -> Option<View> {
        let required = match level {
            Level::Serializable => floor,
            Level::Session(revision) => floor.max(*revision),
            Level::Bounded(age) => {
                let since = Instant::now().checked_sub(*age)?;
                self.fresh_since(since).then_some(floor)?
            }
            Level::Linearizable => return None,
        };
        let view = self.view(reader)?;
        (view.header.revision >= required).then_some(view)
    }

    /// Admits a read, waiting as its level needs, at most until `deadline`.
    ///
    /// # Errors
    /// [`AdmitError`]: what the client is told.
    pub async fn admit(
        &self,
        level: Level,
        floor: Revision,
        deadline: Option<Instant>,
    ) -> Result<Admission, AdmitError> {
        self.admit_for(Reader::Anonymous, level, floor, deadline).await
    }

    /// The same for a reader of this kind.
    ///
    /// # Errors
    /// [`AdmitError`]: what the client is told.
    pub async fn admit_for(
        &self,
        reader: Reader,
        level: Level,
        floor: Revision,
        deadline: Option<Instant>,
    ) -> Result<Admission, AdmitError> {
        let started = Instant::now();
        let limit = deadline.map_or(started + READ_TIMEOUT, |d| d.min(started + READ_TIMEOUT));
        match self.mode() {
            Mode::Local => {}
            Mode::Authorizing if reader == Reader::Node && self.own.is_open() => {}
            Mode::Authorizing if reader == Reader::Authorized && self.is_readable_by(reader) => {}
            Mode::Authorizing => return Ok(Admission::Forward),
            Mode::Starting if level == Level::Serializable => return Err(AdmitError::Incomplete),
            Mode::Starting => return Ok(Admission::Forward),
        }
        match level {
            Level::Serializable => self.wait_for_revision(reader, floor, limit, FLOOR_TIMEOUT).await,
            Level::Session(revision) => {
                self.wait_for_revision(reader, floor.max(revision), limit, READ_TIMEOUT)
                    .await
            }
            Level::Bounded(age) => self.bounded(reader, age, (floor, started), limit).await,
            Level::Linearizable => self.linearizable(reader, floor, limit).await,
        }
    }

    /// Admits a read that `user` permits. For a linearizable read, etcd confirms the permissions.
    ///
    /// # Errors
    /// As [`Engine::admit`].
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
        let limit = Instant::now() + READ_TIMEOUT;
        let limit = deadline.map_or(limit, |deadline| deadline.min(limit));
        match tokio::time::timeout_at(limit.into(), self.join_user_probe(user, token)).await {
            Ok(Ok(probe)) => {
                self.catch_up_or_forward(reader, probe.header.revision.max(floor), limit)
                    .await
            }
            // The refusal may be about another token or another range of this user.
            Ok(Err(_)) => Ok(Admission::Forward),
            Err(_) => Err(out_of_time().into()),
        }
    }

    async fn wait_for_revision(
        &self,
        reader: Reader,
        required: Revision,
        limit: Instant,
        timeout: Duration,
    ) -> Result<Admission, AdmitError> {
        let until = limit.min(Instant::now() + timeout);
        match self.reached.load_full().reached(required.get(), until).await {
            Ok(_) => self.admitted(reader, required),
            Err(short) => Err(AdmitError::NotReached {
                at: Revision::new(short.reached),
                required,
            }),
        }
    }

    /// A read no staler than `age` when it arrived: the replica is known to be, or a probe that
    /// left after the arrival is waited for.
    async fn bounded(
        &self,
        reader: Reader,
        age: Duration,
        (floor, started): (Revision, Instant),
        limit: Instant,
    ) -> Result<Admission, AdmitError> {
        let fresh = started
            .checked_sub(age)
            .is_some_and(|since| self.fresh_since(since));
        if fresh {
            return self.wait_for_revision(reader, floor, limit, FLOOR_TIMEOUT).await;
        }
        match self.linearizable(reader, floor, limit).await {
            Err(AdmitError::Home(error)) => Err(AdmitError::TooStale {
                staleness_ms: self.staleness().unwrap_or(Duration::MAX).as_millis(),
                allowed_ms: age.as_millis(),
                cause: error.message,
            }),
            other => other,
        }
    }

    async fn linearizable(
        &self,
        reader: Reader,
        floor: Revision,
        limit: Instant,
    ) -> Result<Admission, AdmitError> {
        let probes = match reader {
            Reader::Node if !self.serves_locally() => self.own.probes(),
            Reader::Authorized if self.requires_auth() => &self.auth.probes,
            Reader::Node | Reader::Anonymous | Reader::Authorized => &self.probes,
        };
        let probe = match tokio::time::timeout_at(limit.into(), probes.join()).await {
            Ok(Ok(probe)) => probe,
            Ok(Err(error)) if error.is_auth_required() => return Ok(Admission::Forward),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => return Err(out_of_time().into()),
        };
        self.catch_up_or_forward(reader, probe.header.revision.max(floor), limit)
            .await
    }

    /// Waits for the replica to reach a revision that the home has confirmed.
    async fn catch_up_or_forward(
        &self,
        reader: Reader,
        required: Revision,
        limit: Instant,
    ) -> Result<Admission, AdmitError> {
        let until = limit.min(Instant::now() + CATCH_UP_TIMEOUT);
        match self.reached.load_full().reached(required.get(), until).await {
            Ok(_) => self.admitted(reader, required),
            Err(_) => Ok(Admission::Forward),
        }
    }

    /// The replica, unless it was closed or replaced by another home's since it had `wanted`.
    fn admitted(&self, reader: Reader, required: Revision) -> Result<Admission, AdmitError> {
        let view = self
            .view(reader)
            .filter(|view| view.header.revision >= required);
        Ok(view.map_or(Admission::Forward, Admission::Local))
    }

    /// Whether such a reader may be shown the replica, if there is one.
    #[inline]
    pub fn is_readable_by(&self, reader: Reader) -> bool {
        if self.serves_locally() {
            return true;
        }
        let may_read = match reader {
            Reader::Anonymous => false,
            Reader::Node => self.own.is_open(),
            // Response headers need the cluster id, which the first probe provides.
            Reader::Authorized => self.requires_auth() && self.header().cluster_id != 0,
        };
        may_read && !self.rewinding.load(Ordering::SeqCst) && self.replica.load().is_some()
    }

    /// The replica as it may be shown now.
    #[inline]
    fn view(&self, reader: Reader) -> Option<View> {
        if !self.is_readable_by(reader) {
            return None;
        }
        let keyspace = self.replica.load();
        let keyspace = Arc::clone(keyspace.as_ref()?);
        let mut header = self.header();
        header.revision = keyspace.revision();
        let staleness = self.staleness().unwrap_or(Duration::MAX);
        Some(View {
            keyspace,
            header,
            staleness,
        })
    }
}

/// What etcd's server answers when a request's time is up.
fn out_of_time() -> CallError {
    CallError::new(
        tonic::Code::Unavailable,
        "etcdserver: request timed out",
        Outcome::Unknown,
    )
}
