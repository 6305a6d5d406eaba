//! One call, whatever carried it: gRPC or JSON.
//!
//! Owns what handlers see of a call and of its connection. Invariant: a connection's floor is at
//! least every revision that an answer on it has shown, so a serializable read never goes back.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::HeaderMap;
use meridian_engine::{Engine, Epoch, LostPosition, Position};
use meridian_etcd_api::{EtcdError, Method};
use meridian_home::ResponseHeader;
use meridian_keyspace::Revision;
use meridian_runtime::{TaskGroup, browser::BrowserPolicy, limits::Account};
use tokio_util::sync::CancellationToken;

use crate::{
    ApiConfig, compaction,
    failure::Failure,
    metadata::{LeaderWanted, ReadOptions, CallOptions},
    metrics::FrontendMetrics,
    wire,
};

/// One call in so many is timed: a clock read and a histogram cost more than a cached get does.
const LATENCY_SAMPLE_RATE: u32 = 64;

/// What all connections of a door share.
pub(crate) struct Frontend {
    pub(crate) engine: Arc<Engine>,
    pub(crate) browsers: BrowserPolicy,
    /// The client URLs that member lists show.
    pub(crate) advertise: Vec<String>,
    pub(crate) api: ApiConfig,
    pub(crate) compaction: compaction::CompactionChecks,
    pub(crate) metrics: FrontendMetrics,
    pub(crate) tasks: TaskGroup,
    /// Cancelled when the door drains: streams end then.
    pub(crate) draining: CancellationToken,
}

impl Frontend {
    /// Waits for `work`, though not once the door drains.
    ///
    /// # Errors
    /// Those of `work`, or that the server stops.
    pub(crate) async fn unless_draining<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            () = self.draining.cancelled() => Err(EtcdError::STOPPED.into()),
            done = work => done,
        }
    }
}

/// One client connection.
pub(crate) struct Connection {
    pub(crate) frontend: Arc<Frontend>,
    /// The common name of the verified client certificate.
    pub(crate) common_name: Option<String>,
    pub(crate) account: Arc<Account>,
    floor: AtomicI64,
    /// The newest epoch in which the floor is known to be good.
    epoch: AtomicU64,
    /// [`Engine::replacements`] when the floor was set.
    replacements: AtomicU64,
    calls: AtomicU32,
}

/// What a connection must not go behind.
pub(crate) enum Floor {
    /// This revision.
    At(Revision),
    /// It has seen what was lost; its client has not been told so.
    Lost(LostPosition),
}

impl Connection {
    pub(crate) fn new(frontend: Arc<Frontend>, account: Arc<Account>) -> Self {
        frontend.metrics.connection_opened();
        Self {
            common_name: None,
            floor: AtomicI64::new(0),
            replacements: AtomicU64::new(frontend.engine.replacements()),
            epoch: AtomicU64::new(frontend.engine.epoch().get()),
            frontend,
            account,
            calls: AtomicU32::new(0),
        }
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.frontend.engine
    }

    /// A restored home may never reach the old floor, and reads would wait for it in vain.
    fn reset_floor_after_restore(&self) {
        let now = self.engine().replacements();
        if self.replacements.load(Ordering::Relaxed) < now
            && self.replacements.fetch_max(now, Ordering::Relaxed) < now
        {
            self.floor.store(0, Ordering::Relaxed);
        }
    }

    /// The highest revision shown on it, unless that was lost.
    pub(crate) fn floor(&self) -> Floor {
        self.reset_floor_after_restore();
        let revision = Revision::new(self.floor.load(Ordering::Relaxed));
        let now = self.engine().epoch();
        let epoch = Epoch::new(self.epoch.load(Ordering::Acquire));
        if epoch == now {
            return Floor::At(revision);
        }
        match self.engine().find_lost(Position { epoch, revision }) {
            Some(lost) => Floor::Lost(lost),
            None => {
                self.epoch.fetch_max(now.get(), Ordering::AcqRel);
                Floor::At(revision)
            }
        }
    }

    /// Its client is told what was lost: from here on it sees the log that goes on.
    pub(crate) fn reset_floor_after_loss(&self, lost: &LostPosition) {
        let surviving = lost.diverged_at.base.previous();
        let seen = lost.position.revision.get();
        // Another call may have told it already, and shown more.
        let _ = self
            .floor
            .compare_exchange(seen, surviving.get(), Ordering::AcqRel, Ordering::Relaxed);
        self.epoch
            .fetch_max(lost.diverged_at.epoch.get(), Ordering::AcqRel);
    }

    /// An answer shows `revision`.
    pub(crate) fn raise_floor(&self, revision: Revision) {
        self.reset_floor_after_restore();
        let known = self.epoch.load(Ordering::Acquire) == self.engine().epoch().get();
        if !known && matches!(self.floor(), Floor::Lost(_)) {
            // What it has seen stays what its client has yet to be told of.
            return;
        }
        // Most answers show what the one before did: look before writing.
        if self.floor.load(Ordering::Relaxed) < revision.get() {
            self.floor.fetch_max(revision.get(), Ordering::Relaxed);
        }
    }

    /// The time, if this call is one of those that are timed.
    pub(crate) fn sample_time(&self) -> Option<Instant> {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        call.is_multiple_of(LATENCY_SAMPLE_RATE).then(Instant::now)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.frontend.metrics.connection_closed();
    }
}

/// One call being answered.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) connection: &'a Arc<Connection>,
    pub(crate) method: Method,
    pub(crate) options: &'a CallOptions,
    pub(crate) headers: &'a HeaderMap,
}

impl Call<'_> {
    /// Another request on behalf of the same client, with the same credentials and deadline.
    pub(crate) fn with_method(&self, method: Method) -> Self {
        Self { method, ..*self }
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        self.connection.engine()
    }

    /// The terms of a read whose message says `serializable`.
    pub(crate) fn read_options(&self, serializable: bool) -> ReadOptions {
        match self.connection.floor() {
            Floor::At(floor) => ReadOptions {
                replica_is_late: self.engine().misses_acknowledged_write(),
                ..self.options.of_read(serializable, floor)
            },
            Floor::Lost(lost) => ReadOptions {
                lost: Some(lost),
                ..self.options.of_read(serializable, Revision::ZERO)
            },
        }
    }

    /// Refuses a call that is late already, or that wants a leader while the home has none.
    ///
    /// # Errors
    /// `context deadline exceeded`, `etcdserver: no leader`.
    pub(crate) fn check_options(&self) -> Result<(), Failure> {
        if self.is_past_deadline() {
            return Err(Failure::deadline());
        }
        match self.options.leader {
            LeaderWanted::Yes if !self.engine().has_leader() => Err(EtcdError::NO_LEADER.into()),
            LeaderWanted::Yes | LeaderWanted::No => Ok(()),
        }
    }

    /// Denies a request for keys that this node's certificate does not allow. The hub enforces the
    /// same rule; without this check the replica would report such keys as missing.
    pub(crate) fn check_scope(&self, message: &Bytes) -> Result<(), Failure> {
        let scope = self.engine().scope();
        if scope.is_restricted()
            && meridian_home::scoped::confine(scope, self.method, message.clone()).is_none()
        {
            return Err(EtcdError::PERMISSION_DENIED.into());
        }
        Ok(())
    }

    /// Whether the client's deadline has passed.
    pub(crate) fn is_past_deadline(&self) -> bool {
        self.options
            .deadline
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits for `work`, though not beyond the client's deadline.
    ///
    /// # Errors
    /// Those of `work`, or that the deadline has passed.
    pub(crate) async fn with_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        match self.options.deadline {
            None => work.await,
            Some(deadline) => tokio::time::timeout_at(deadline.into(), work)
                .await
                .unwrap_or_else(|_| Err(Failure::deadline())),
        }
    }
}

/// The answer to a unary call.
#[derive(Debug)]
pub(crate) struct ForwardedReply {
    /// The message with its gRPC prefix.
    pub(crate) frame: Bytes,
    pub(crate) served_by: ServedBy,
}

impl ForwardedReply {
    /// Decodes the response.
    pub(crate) fn decode<M: prost::Message + Default>(&self) -> Result<M, Failure> {
        M::decode(self.frame.slice(wire::PREFIX_BYTES..)).map_err(|_| Failure::malformed_response())
    }

    /// Replaces the response.
    pub(crate) fn with_message(self, message: &impl prost::Message) -> Self {
        Self {
            frame: wire::framed(message),
            ..self
        }
    }
}

/// Who answered.
#[derive(Debug)]
pub(crate) enum ServedBy {
    /// This gateway, from a replica so old.
    Local {
        /// None while it is not known.
        staleness: Option<Duration>,
    },
    /// The home, with its response metadata.
    Home {
        /// Without what belongs to the hop between us.
        metadata: HeaderMap,
    },
}

/// A header's facts for an answer that does not meet the keyspace.
pub(crate) fn without_revision(header: ResponseHeader) -> ResponseHeader {
    ResponseHeader {
        revision: Revision::ZERO,
        ..header
    }
}
