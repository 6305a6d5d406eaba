//! The state that handlers work with: the frontend, a connection and a call.

use std::net::IpAddr;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use meridian_engine::{Engine, Epoch, LostPosition, Mode, Position, View, auth::Credential};
use meridian_etcd_api::{EtcdError, Method};
use meridian_frontend::{Peer, Protector};
use meridian_keyspace::Revision;
use meridian_runtime::{
    accept::Server, audit::Author, browser::BrowserPolicy, limits::Account, telemetry::Metrics,
};
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::SemaphorePermit, time::Instant};
use tonic::metadata::MetadataMap;

use crate::{
    body::Frames,
    failure::Failure,
    metadata::{CallOptions, ServedBy, to_home},
    metrics::FrontendMetrics,
    wire,
};

/// What etcd adds to `--max-request-bytes` to get its limit for a gRPC message.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Metadata that marks a call of the JSON API. As in etcd, such a call is never authenticated by its
/// certificate: a browser would present one for any web page.
pub(crate) const VIA_JSON: &str = "meridian-via-json";

/// Settings of the etcd API.
pub struct ApiConfig {
    /// Returns the region's gateways. The list may include this one. Duplicate names are ignored.
    pub peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    /// The largest write that is passed to the home, which then applies its own limit.
    pub max_request_bytes: usize,
    /// What `/metrics` serves; without it the path does not exist.
    pub metrics: Option<Metrics>,
    /// Gives every client access to the reserved keys. Only for a port that emulates a plain etcd cluster.
    pub expose_reserved_keys: bool,
    /// The common names and IP addresses of the clients that count as `root` while authentication is off.
    pub operators: Vec<String>,
    /// Finds the data that only operators may get. `None` if no other protocol can have any.
    pub protector: Option<Protector>,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            peers: Arc::new(Vec::new),
            max_request_bytes: 1536 << 10,
            metrics: None,
            expose_reserved_keys: false,
            operators: Vec::new(),
            protector: None,
        }
    }
}

impl ApiConfig {
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }
}

/// State shared by all connections.
pub(crate) struct Frontend {
    pub(crate) engine: Arc<Engine>,
    pub(crate) server: Server,
    pub(crate) browsers: BrowserPolicy,
    pub(crate) advertise: Vec<String>,
    pub(crate) api: ApiConfig,
    pub(crate) compaction: CompactionChecks,
    pub(crate) metrics: FrontendMetrics,
}

/// State of the periodic check for compactions of the home.
#[derive(Default)]
pub(crate) struct CompactionChecks {
    /// Whether the home rejected the last anonymous check.
    pub(crate) needs_credentials: AtomicBool,
    /// When the periodic check last ran with a client's credentials.
    pub(crate) last_by_client: Mutex<Option<Instant>>,
    /// Held while the compacted revision is looked up, which takes a new connection to etcd.
    pub(crate) lookup: tokio::sync::Mutex<()>,
}

impl Frontend {
    /// Runs `work`, but fails as soon as the frontend starts to drain.
    pub(crate) async fn unless_draining<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = self.server.draining().run_until_cancelled(work).await;
        result.ok_or(EtcdError::STOPPED)?
    }
}

/// A client connection.
pub(crate) struct Connection {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) account: Arc<Account>,
    /// The common name of the verified client certificate.
    common_name: Option<String>,
    /// The highest revision in any response on this connection. Later reads must see at least this one.
    floor: AtomicI64,
    /// The newest epoch in which the floor was checked and found not to be lost.
    epoch: AtomicU64,
    /// [`Engine::replacements`] when the floor was set.
    replacements: AtomicU64,
    /// An accepted request for a WebSocket, which takes over the connection.
    pub(crate) upgrade: Mutex<Option<Box<http::request::Parts>>>,
}

impl Connection {
    pub(crate) fn new(
        frontend: Arc<Frontend>,
        account: Arc<Account>,
        common_name: Option<String>,
    ) -> Self {
        frontend.metrics.connections_opened.increment(1);
        Self {
            floor: AtomicI64::new(0),
            epoch: AtomicU64::new(frontend.engine.epoch().get()),
            replacements: AtomicU64::new(frontend.engine.replacements()),
            frontend,
            account,
            common_name,
            upgrade: Mutex::default(),
        }
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.frontend.engine
    }

    /// Whether [`ApiConfig::operators`] has the client. An address never matches a certificate's name.
    pub(crate) fn is_listed_operator(&self) -> bool {
        let operators = &self.frontend.api.operators;
        operators.iter().any(|entry| match entry.parse::<IpAddr>() {
            Ok(address) => address.to_canonical() == self.account.peer.to_canonical(),
            Err(_) => self.common_name.as_ref() == Some(entry),
        })
    }

    /// Returns the floor, or an error if that revision was lost in a failover.
    #[inline]
    pub(crate) fn floor(&self) -> Result<Revision, LostPosition> {
        let replacements = self.engine().replacements();
        if self.replacements.load(Ordering::Relaxed) < replacements
            && self.replacements.fetch_max(replacements, Ordering::Relaxed) < replacements
        {
            // A restored home may never reach the old floor.
            self.floor.store(0, Ordering::Relaxed);
        }
        let revision = Revision::new(self.floor.load(Ordering::Relaxed));
        let current = self.engine().epoch();
        let epoch = Epoch::new(self.epoch.load(Ordering::Acquire));
        if epoch != current {
            if let Some(lost) = self.engine().find_lost(Position { epoch, revision }) {
                return Err(lost);
            }
            self.epoch.fetch_max(current.get(), Ordering::AcqRel);
        }
        Ok(revision)
    }

    /// Raises the floor to the position of a response, or to the last revision before it that no failover has lost.
    /// If the floor itself was lost, it stays unchanged until a read has reported the loss to the client.
    pub(crate) fn raise_floor(&self, epoch: Epoch, revision: Revision) {
        let revision = self
            .engine()
            .surviving_revision(Position { epoch, revision });
        if self.floor().is_ok_and(|floor| floor < revision) {
            self.floor.fetch_max(revision.get(), Ordering::Relaxed);
        }
    }

    /// Lowers a lost floor to the last revision that survived.
    pub(crate) fn reset_floor(&self, lost: &LostPosition) {
        let from = lost.position.revision;
        let to = lost.diverged_at.base.previous();
        // A concurrent call may already have reset the floor and raised it again.
        let _ =
            self.floor
                .compare_exchange(from.get(), to.get(), Ordering::AcqRel, Ordering::Relaxed);
        self.epoch
            .fetch_max(lost.diverged_at.epoch.get(), Ordering::AcqRel);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.frontend.metrics.connections_closed.increment(1);
    }
}

/// A gRPC or JSON call in progress.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) connection: &'a Arc<Connection>,
    pub(crate) method: Method,
    pub(crate) options: &'a CallOptions,
    pub(crate) headers: &'a HeaderMap,
}

impl<'a> Call<'a> {
    /// Returns another call with the same credentials and deadline.
    pub(crate) fn with_method(&self, method: Method) -> Self {
        Self { method, ..*self }
    }

    pub(crate) fn frontend(&self) -> &'a Arc<Frontend> {
        &self.connection.frontend
    }

    pub(crate) fn engine(&self) -> &'a Arc<Engine> {
        self.connection.engine()
    }

    /// Returns the credential, in etcd's order of precedence; `None` while authentication is off.
    pub(crate) fn credential(&self) -> Option<Credential<'a>> {
        if self.engine().requires_auth() {
            self.presented_credential()
        } else {
            None
        }
    }

    fn presented_credential(&self) -> Option<Credential<'a>> {
        let header = |name| self.headers.get(name);
        if let Some(token) = header("token").or_else(|| header("authorization")) {
            return Some(Credential::Token(token.as_bytes()));
        }
        let name = self.certificate_user().filter(|name| !name.is_empty());
        name.map(Credential::CommonName)
    }

    /// The common name in the client's certificate, if that counts as a login. It may be empty.
    pub(crate) fn certificate_user(&self) -> Option<&'a str> {
        let header = |name| self.headers.get(name);
        let name = self.connection.common_name.as_deref()?;
        let is_json = header(VIA_JSON).is_some() || header("grpcgateway-accept").is_some();
        let is_user = self.engine().auth().config().client_cert_auth && !is_json;
        is_user.then_some(name)
    }

    /// Returns the metadata for the home: the client's, and the user that its certificate names.
    pub(crate) fn home_metadata(&self) -> MetadataMap {
        let mut metadata = to_home(self.headers);
        // Without authentication there are no permissions, and asking etcd for them would slow every call.
        // A gateway that is starting does not know yet whether it is enabled.
        if self.engine().mode() != Mode::Local
            && let Some(Credential::CommonName(name)) = self.presented_credential()
        {
            meridian_home::certificate_user::set(&mut metadata, name);
        }
        metadata
    }

    /// Returns who makes the call, as far as that is known without asking the home.
    pub(crate) fn author(&self) -> Author {
        let engine = self.engine();
        let user = self.credential().and_then(|credential| match credential {
            Credential::Token(token) => {
                (engine.auth().user_name(credential)).or_else(|| engine.auth().issued_to(token))
            }
            Credential::CommonName(name) => Some(name.into()),
        });
        let address = Some(self.connection.account.peer);
        Author::new(
            user.as_deref().unwrap_or_default(),
            address,
            engine.region(),
            "etcd",
        )
    }

    /// Limits a client's concurrent calls with an unverified token. Hold the permit while calling the home.
    ///
    /// A simple token ends with a raft index, and etcd waits until it has applied that index. Without this
    /// limit, a client could forge tokens with a future index and block every stream of the link to the home.
    pub(crate) async fn throttle(&self) -> Option<SemaphorePermit<'a>> {
        let auth = self.engine().auth();
        let credential = self.credential()?;
        if !matches!(credential, Credential::Token(token) if !auth.is_issued_token(token)) {
            return None;
        }
        let slots = self.connection.account.unverified_calls();
        if slots.available_permits() == 0 {
            // This starts verifying the token. If it is valid, later calls with it need no slot.
            auth.permissions(credential);
        }
        slots.acquire().await.ok()
    }

    pub(crate) fn check_deadline(&self) -> Result<(), Failure> {
        match self.options.deadline {
            Some(deadline) if deadline <= Instant::now() => Err(Failure::deadline()),
            _ => Ok(()),
        }
    }

    /// Runs `work` until the client's deadline.
    pub(crate) async fn with_deadline<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let Some(deadline) = self.options.deadline else {
            return Ok(work.await);
        };
        let result = tokio::time::timeout_at(deadline, work).await;
        result.map_err(|_| Failure::deadline())
    }

    /// Resolves when a stream must end: the frontend drains, or a required leader is lost. Both errors
    /// are `UNAVAILABLE`, so that clients reconnect.
    pub(crate) fn interrupted(&self) -> impl Future<Output = Failure> + use<> {
        let engine = Arc::clone(self.engine());
        let require_leader = self.options.require_leader;
        let draining = self.frontend().server.draining();
        async move {
            tokio::select! {
                () = draining.cancelled() => EtcdError::STOPPED.into(),
                () = engine.leader_lost(), if require_leader => EtcdError::NO_LEADER.into(),
            }
        }
    }

    /// Completes a read of `view` at `revision`. Returns `None` if the replica was rolled back or entered
    /// another epoch after the read was admitted.
    pub(crate) fn local_reply<B>(
        &self,
        view: &View,
        revision: Revision,
        body: B,
    ) -> Option<Reply<B>> {
        if revision < view.header.revision || view.epoch != self.engine().state_epoch() {
            return None;
        }
        self.connection.raise_floor(view.epoch, revision);
        let staleness = Some(view.staleness).filter(|age| *age != Duration::MAX);
        let served_by = ServedBy::Local(staleness, view.epoch);
        Some(Reply { body, served_by })
    }
}

/// A successful response. The body of a unary call is one gRPC frame.
pub(crate) struct Reply<B = Bytes> {
    pub(crate) body: B,
    pub(crate) served_by: ServedBy,
}

pub(crate) type UnaryResult = Result<Reply, Failure>;
pub(crate) type StreamResult = Result<Reply<Frames>, Failure>;

impl<B> Reply<B> {
    /// A reply that has no single position, such as a stream that can outlast an epoch.
    pub(crate) fn local(engine: &Engine, body: B) -> Self {
        let served_by = ServedBy::Local(engine.staleness(), Epoch::ZERO);
        Self { body, served_by }
    }

    pub(crate) fn map<T>(self, convert: impl FnOnce(B) -> T) -> Reply<T> {
        Reply {
            body: convert(self.body),
            served_by: self.served_by,
        }
    }
}

impl Reply {
    pub(crate) fn decode<M: Message + Default>(&self) -> Result<M, Failure> {
        M::decode(self.body.slice(wire::PREFIX_BYTES..)).map_err(|_| Failure::malformed_response())
    }

    pub(crate) fn with_message(self, message: &impl Message) -> Self {
        self.map(|_| wire::frame(message))
    }
}
