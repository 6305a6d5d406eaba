//! Enforces the [`Authority`] on every call, from other nodes and from this process.
//!
//! Before a call arrives here, the link has confined it to its node's prefixes, and the engine has checked the quotas.
//! The gate rejects calls that would administer a managed etcd, or touch the hub election. [`Gate::route`] then reads the
//! authority, checks the call's token, and waits for its turn at etcd. There, a unary call passes the [`LAYERS`].

mod administration;
mod keepalive;
mod layers;
pub(crate) mod leases;
pub(crate) mod pause;
pub(crate) mod permit;
mod release;
mod route;
mod space;
mod tokens;
pub(crate) mod users;
mod waiting;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Duration,
};

use meridian_advice::Advice;
use meridian_etcd_api::etcdserverpb::{
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use meridian_home::{
    Call, CallClass, CallError, Durability, EtcdError, Floors, Home, HomeStatus, Inspection,
    Method, Outcome, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StampRequest,
    StampResponse, StreamCall, WatchError,
    audit::WriteAudit,
    authority::Authority,
    call::{RESERVED_PREFIX, decode},
    cluster::{AuthPolicy, PolicyRequest},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::Position;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};
use tonic::Code;

use self::{
    layers::{Exchange, Layer},
    leases::Leases,
    permit::{Checks, Failure, Permit},
    release::release_each,
    route::{AdmissionRequest, Route},
    space::SpaceAlarm,
    tokens::TokenChecker,
    users::UserLayer,
    waiting::WaitingCalls,
};
use crate::{
    config::SiteConfig,
    load::ClusterLoad,
    role::authority::Publisher,
    serve::standbys::{Condition, Standbys},
    users::state::UserState,
};

/// A request passes these from first to last, and its response from last to first.
const LAYERS: [&dyn Layer; 8] = [
    &layers::RequestSize,
    &release::Release,
    &layers::Identity,
    &layers::UserChanges,
    &layers::Space,
    &layers::SendDeadline,
    &layers::LeaseTtls,
    &layers::Audit,
];

/// Limits the total size of held responses. One response counts as at most half of this.
const HELD_BYTES_MAX: usize = 512 << 20;

/// The `--max-request-bytes` that the docs recommend. It applies until the actual flags are known.
const ASSUMED_REQUEST_BYTES: usize = 1_577_000;

/// Maximum time that a call waits for a lease or a standby, before it is sent and again afterwards. Long enough
/// for a failover, or for the site to replace a lost standby.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a request without a deadline. Shorter than the 4 s that a node waits for a read index.
const QUERY_TIMEOUT: Duration = Duration::from_millis(3500);

/// The way to the hub that serves, while that is another one.
pub(crate) struct Uplink {
    pub(crate) home: Arc<dyn Home>,
    pub(crate) is_connected: watch::Receiver<bool>,
}

/// A [`Home`] that uses this hub's own cluster as far as the authority allows.
pub(crate) struct Gate {
    this: std::sync::Weak<Self>,
    authority: Arc<Publisher>,
    etcd: Arc<UserLayer>,
    uplink: Uplink,
    standbys: Arc<Standbys>,
    audit: Arc<WriteAudit>,
    tokens: TokenChecker,
    users: Arc<UserState>,
    pub(crate) load: Arc<ClusterLoad>,
    pub(crate) space_alarm: SpaceAlarm,
    pub(crate) leases: Leases,
    is_managed: bool,
    send_grace: Duration,
    failover_timeout: Duration,
    /// The lowest `--max-request-bytes` of any standby.
    pub(crate) standby_request_bytes: AtomicUsize,
    writes_in_flight: watch::Sender<usize>,
    /// Whether the current pause has cancelled a lock request.
    has_cancelled_lock: AtomicBool,
    /// When the pause of the last switchover ends at the latest.
    pause_ends: Mutex<Instant>,
    waiting: WaitingCalls,
    held_bytes: Semaphore,
    tasks: TaskGroup,
}

impl Gate {
    pub(crate) fn new(
        config: &SiteConfig,
        authority: Arc<Publisher>,
        (etcd, uplink): (Arc<UserLayer>, Uplink),
        standbys: Arc<Standbys>,
        audit: Arc<WriteAudit>,
        tasks: TaskGroup,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            authority,
            tokens: TokenChecker::new(etcd.clone(), etcd.users.clone()),
            users: etcd.users.clone(),
            load: etcd.load.clone(),
            space_alarm: SpaceAlarm::new(config.space_quota),
            leases: Leases::default(),
            etcd,
            uplink,
            standbys,
            audit,
            is_managed: config.is_managed,
            send_grace: config.timeouts.send_grace,
            failover_timeout: config.failover_timeout(),
            standby_request_bytes: AtomicUsize::new(ASSUMED_REQUEST_BYTES),
            writes_in_flight: watch::Sender::new(0),
            has_cancelled_lock: AtomicBool::new(false),
            pause_ends: Mutex::new(Instant::now()),
            waiting: WaitingCalls::default(),
            held_bytes: Semaphore::new(HELD_BYTES_MAX),
            tasks,
        })
    }

    fn this(&self) -> Arc<Self> {
        self.this.upgrade().expect("a gate exists only in an Arc")
    }

    /// The cluster that calls currently go to.
    fn target(&self) -> &dyn Home {
        if self.forwards() {
            &*self.uplink.home
        } else {
            &*self.etcd
        }
    }

    fn forwards(&self) -> bool {
        self.authority.state().authority == Authority::Forward
    }

    /// Makes a unary call. The response to a read waits for its release only if it `is_for_client`.
    async fn call(&self, call: Call, is_for_client: bool) -> Result<Reply, CallError> {
        let malformed = |error| {
            CallError::new(
                Code::InvalidArgument,
                format!("meridian: {error}"),
                Outcome::Rejected,
            )
        };
        let Inspection {
            class,
            changes_election,
            nested_ops,
            needs_space,
        } = Inspection::of(&call).map_err(malformed)?;
        // etcd has no permissions for leases, and the hub cannot rely on the gateways' own check.
        if changes_election {
            return Err(EtcdError::PERMISSION_DENIED.into());
        }
        let is_write = class.is_write() && call.method != Method::AuthAuthenticate;
        let checks = if !is_for_client && !is_write && class != CallClass::Maintenance {
            Checks::REPLICATION
        } else {
            Checks::of(call.method)
        };
        let request = AdmissionRequest {
            class,
            // A read is harmless until its response leaves.
            checks: Checks {
                election: class.is_write(),
                ..checks
            },
            standbys: match call.durability {
                Durability::Standby if self.standbys.exist() => Some(Condition::STANDBY),
                _ => (is_write && !call.is_unreplicated()).then_some(Condition::Writable),
            },
            call: Some(&call),
            deadline: call.deadline,
        };
        let local = |permit, turn| {
            let exchange = Exchange {
                gate: self,
                call: &call,
                class,
                checks,
                permit,
                is_write,
                nested_ops,
                needs_space: needs_space && is_for_client,
                needs_standby: call.durability == Durability::Standby && self.standbys.exist(),
                history: self.standbys.history(),
                audited: None,
            };
            exchange.execute(&LAYERS, turn)
        };
        self.route(request, local, || self.uplink.home.unary(call.clone()))
            .await
    }

    /// Enforces [`Call::spares_reserved_keys`]. The lookup need not wait for a release: no client sees its result.
    async fn check_unreserved(&self, call: &Call) -> Result<(), CallError> {
        let LeaseRevokeRequest { id } = decode(call.message.clone())?;
        let lookup = Call {
            method: Method::LeaseTimeToLive,
            message: LeaseTimeToLiveRequest { id, keys: true }
                .encode_to_vec()
                .into(),
            durability: Durability::Home,
            spares_reserved_keys: false,
            ..call.clone()
        };
        let lease: LeaseTimeToLiveResponse = match self.call(lookup, false).await {
            Ok(reply) => decode(reply.message)?,
            Err(error) if error.outcome == Outcome::NotSent => return Err(error),
            Err(_) => return Err(CallError::not_checked()),
        };
        if lease
            .keys
            .iter()
            .any(|key| key.starts_with(RESERVED_PREFIX))
        {
            Err(CallError::not_checked())
        } else {
            Ok(())
        }
    }

    /// Routes a request without a body, a deadline or side effects.
    async fn query<T, L, F>(
        &self,
        local: impl Fn(Permit) -> L,
        forward: impl Fn() -> F,
    ) -> Result<T, CallError>
    where
        L: Future<Output = Result<T, CallError>>,
        F: Future<Output = Result<T, CallError>>,
    {
        let request =
            AdmissionRequest::query(CallClass::Reads, Some(Instant::now() + QUERY_TIMEOUT));
        self.route(request, |permit, _| local(permit), forward)
            .await
            .map_err(query_error)
    }

    async fn admit_stream(&self, class: CallClass) -> Result<Route<'_>, CallError> {
        let request = AdmissionRequest::query(class, Some(Instant::now() + QUERY_TIMEOUT));
        self.admit(request).await.map_err(query_error)
    }
}

#[async_trait]
impl Home for Gate {
    fn generation(&self) -> u64 {
        self.target().generation()
    }

    fn failover_timeout(&self) -> Duration {
        self.failover_timeout
    }

    fn describe(&self) -> HomeStatus {
        let mut status = self.target().describe();
        // Clients ask for the version before their first call, also while a new home has not described itself yet.
        status.version = status.version.or_else(|| self.etcd.describe().version);
        status
    }

    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        if self.is_managed {
            administration::restrict(&mut call)?;
        }
        if call.spares_reserved_keys && call.method == Method::LeaseRevoke && !self.forwards() {
            Box::pin(self.check_unreserved(&call)).await?;
            call.spares_reserved_keys = false;
        }
        let is_for_client = !call.is_ungated;
        self.call(call, is_for_client).await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        if self.is_managed {
            administration::check_method(call.method)?;
        }
        if call.method == Method::LeaseKeepAlive {
            return Ok(keepalive::start(self.this(), call));
        }
        match self.admit_stream(CallClass::of_method(call.method)).await? {
            Route::Local(permit, _) => self.open_stream(permit, call).await,
            Route::Forward => self.uplink.home.stream(call).await,
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        // A hub has no delegate to share the request with.
        let kind = match kind {
            ReadIndex::Shared => ReadIndex::Anonymous,
            kind => kind,
        };
        let local = |permit: Permit| async move {
            let header = self.etcd.read_index(kind).await?;
            self.release_query(&permit, header.revision, QUERY_TIMEOUT)
                .await?;
            Ok(permit.cluster.rewrite_header(header))
        };
        self.query(local, || self.uplink.home.read_index(kind))
            .await
    }

    /// Unlike a read index, this does not wait for a release: the gateway waits for its replica instead.
    async fn floors(&self, kind: ReadIndex) -> Result<Floors, CallError> {
        let local = |permit: Permit| async move {
            if !self.standbys.offers_floors() {
                return Ok(Floors::default());
            }
            let started = Instant::now();
            let epoch = permit.cluster.epoch;
            let revision = self.etcd.read_index(kind).await?.revision;
            let floors = self.standbys.floors(started, Position { epoch, revision });
            let floors = timeout(QUERY_TIMEOUT, floors).await;
            self.release_query(&permit, Revision::ZERO, QUERY_TIMEOUT)
                .await?;
            floors.map_err(|_| CallError::connection_lost())
        };
        self.query(local, || self.uplink.home.floors(kind)).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let Route::Local(permit, _) = self.admit_stream(CallClass::Reads).await? else {
            return self.uplink.home.watch_range(range, from).await;
        };
        let changes = self.etcd.watch_range(range, from).await?;
        let gate = self.this();
        Ok(release_each(permit, changes, move |permit, progress, _| {
            let gate = gate.clone();
            async move {
                gate.release_query(&permit, progress.complete_to, RELEASE_TIMEOUT)
                    .await?;
                Ok(progress)
            }
        }))
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let local = |permit: Permit| async move {
            let policy = self.etcd.auth_policy(request).await?;
            self.release_query(&permit, Revision::ZERO, QUERY_TIMEOUT)
                .await?;
            // With `move.lockout`, a switchover revokes permissions on this cluster. Do not return that policy:
            // gateways would cancel their clients' watches.
            let leads = self.authority.state().authority.leads();
            leads.then_some(policy).ok_or_else(home_moving)
        };
        self.query(local, || self.uplink.home.auth_policy(request))
            .await
    }

    async fn stamps(&self, request: &StampRequest) -> StampResponse {
        self.target().stamps(request).await
    }

    /// Not held back: mirrors need it, and a gateway confirms a `false` result with a read index.
    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.query(
            |_| self.etcd.auth_enabled(),
            || self.uplink.home.auth_enabled(),
        )
        .await
    }
}

/// The error for a call that a check has held back for too long, or else a standby.
fn not_released(failure: Option<Failure>, outcome: Outcome) -> CallError {
    let problem = match (failure, outcome) {
        (Some(Failure::Election), Outcome::Unknown) => return CallError::connection_lost(),
        (Some(Failure::Election), _) => return CallError::no_connection(),
        (Some(Failure::Lease), _) => "the home has no lease",
        (Some(Failure::History), _) => {
            "no standby has confirmed that the home's etcd has all revisions"
        }
        (None, _) => "no standby has confirmed the home's latest revisions",
    };
    let effect = match outcome {
        Outcome::NotSent | Outcome::Rejected => "the request was not executed",
        Outcome::Unknown => "the outcome of the request is unknown",
    };
    let text = format!("meridian: {problem}; {effect}. Check `{}`", Advice::Status);
    CallError::new(Code::Unavailable, text, outcome)
}

/// A query's deadline is this hub's and not the client's, so it ends with etcd's own timeout.
fn query_error(error: CallError) -> CallError {
    match (error.code, error.outcome) {
        (Code::DeadlineExceeded, Outcome::NotSent) => {
            CallError::etcd(EtcdError::TIMEOUT, Outcome::NotSent)
        }
        _ => error,
    }
}

fn home_moving() -> CallError {
    let text = "the home is moving to another region; try again";
    CallError::new(Code::Unavailable, text, Outcome::Unknown)
}
