//! The gate: the one place where a hub checks that it may serve a call, from another node or from its own process.
//!
//! etcd executes whatever it receives, even after this hub has lost its election or the site has stopped being the home. The
//! [`Authority`] states what the hub may do right now, and the gate enforces it. A call takes these steps:
//!
//! 1. The gate rejects a call that would administer a managed etcd, or touch the etcd leases of the hub election.
//! 2. [`Gate::route`] reads the authority. The call then goes to this hub's cluster, is forwarded to the hub that serves, or waits.
//! 3. A call for this hub's cluster has its auth token checked, and waits for its turn at etcd.
//! 4. A unary call passes the [`LAYERS`] on its way to etcd, and the response passes them on its way back.
//! 5. The gate reads the authority again, and holds the response until its revision is *released*. In synchronous mode, that means
//!    that the required standbys have stored the revision.
//!
//! Before a call arrives here, the link has confined it to its node's key prefixes, and the engine has checked the quotas.
//!
//! These things must never happen:
//!
//! - A client gets a response that etcd produced at a time that the hub's authority does not cover. `permit::Checks` lists the
//!   exceptions.
//! - A client sees a revision that is not released.
//! - A write that may have reached etcd is sent again. Only a lock or campaign request that was cancelled is repeated.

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
    AlarmType, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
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
    config::CurrentConfig,
    load::ClusterLoad,
    role::authority::Publisher,
    serve::standbys::{Condition, Standbys},
    users::state::UserState,
};

/// The steps of a unary call to this hub's cluster. A request passes them from first to last, and its response from last to first.
///
/// An error in a layer skips all remaining layers, and a layer can delay the response. The order follows from that:
///
/// 1. `RequestSize` is first, so that it measures the request as the client sent it.
/// 2. `Release` is the last layer that acts on the response. It checks the authority after every other wait. It may also send an
///    early copy of the response to a node in the standby's region, which withholds the copy from its client until that standby has
///    stored the revision. So all changes to the response must have been made before `Release`.
/// 3. `Identity` changes the response's header, so it must see the response before `Release` does.
/// 4. `UserChanges` can wait for standbys, so it must also see the response before `Release` checks the authority.
/// 5. `Space` can reject a request, so it precedes `Audit`. It can change or fail a response, so it sees the response after
///    `LeaseTtls` and before `Release`.
/// 6. `SendDeadline` gives a write a deadline, so that the write is not sent after the hub's authority has ended. It can reject the
///    write, so it precedes `Audit`.
/// 7. `LeaseTtls` must record each grant and revocation of an etcd lease, so it sees the response before any layer that can fail.
/// 8. `Audit` is next to etcd. It counts a write only when no layer can reject it any more, and records the write's revision before
///    any layer can delay the response.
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

/// The limit for the total size of the responses that wait for their release. One response counts as at most half of this.
const HELD_BYTES_MAX: usize = 512 << 20;

/// The `--max-request-bytes` that the docs recommend. It applies until the standbys' actual limits are known.
const ASSUMED_REQUEST_BYTES: usize = 1_577_000;

/// The longest time that a call waits for the home's lease (the home's time-limited right to serve, not an etcd lease) or for a
/// standby. The limit applies once before the call is sent to etcd, and again to the response. It is long enough for a failover, or
/// for the site to replace a lost standby.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Like [`RELEASE_TIMEOUT`], for a request without a deadline of its own. Shorter than the 4 s that a node waits for a read index.
const QUERY_TIMEOUT: Duration = Duration::from_millis(3500);

/// The connection to the hub that serves, while that is another hub.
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
    /// The current configuration, not a copy, because the failover timeout changes when the arbiter does.
    config: CurrentConfig,
    /// The lowest `--max-request-bytes` of any standby.
    pub(crate) standby_request_bytes: AtomicUsize,
    writes_in_flight: watch::Sender<usize>,
    /// Whether the current pause of writes has cancelled a lock request.
    has_cancelled_lock: AtomicBool,
    /// The deadline of the last switchover's pause of writes.
    pause_ends: Mutex<Instant>,
    waiting: WaitingCalls,
    held_bytes: Semaphore,
    tasks: TaskGroup,
}

impl Gate {
    pub(crate) fn new(
        config: &CurrentConfig,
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
            config: config.clone(),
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

    /// Makes a unary call. A read that is not `is_for_client`, such as a mirror's, waits neither for a release nor for the home's
    /// lease.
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
        // Clients must not touch the leases of the hub election. etcd has no permissions for leases, and the hub cannot rely on the
        // gateways' own check.
        if changes_election {
            return Err(EtcdError::PERMISSION_DENIED.into());
        }
        // A login belongs to the class of writes, so a pause of writes applies to it. But it creates no revision, so `is_write`
        // excludes it, and it does not wait until a standby can store writes.
        let is_write = class.is_write() && call.method != Method::AuthAuthenticate;
        let checks = if !is_for_client && !is_write && class != CallClass::Maintenance {
            Checks::REPLICATION
        } else {
            Checks::of(call.method)
        };
        let request = AdmissionRequest {
            class,
            // Only a write needs a valid election before it is sent. For a read, the check before the response leaves is enough.
            checks: Checks {
                election: class.is_write(),
                ..checks
            },
            standbys: match call.durability {
                Durability::Standby if self.standbys.exist() => Some(Condition::STANDBY),
                _ if is_write && !call.is_unreplicated() => Some(Condition::Writable),
                _ => None,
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

    /// Fails if the etcd lease that `call` revokes has reserved keys, or if the lookup of its keys fails. See
    /// [`Call::spares_reserved_keys`]. The lookup need not wait for a release, because no client sees its result.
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
        self.config.failover_timeout()
    }

    fn describe(&self) -> HomeStatus {
        let mut status = self.target().describe();
        // Clients ask for the version before their first call, also while a new home has not described itself yet.
        status.version = status.version.or_else(|| self.etcd.describe().version);
        if !self.forwards() && self.space_alarm.is_raised() {
            status.alarms.push(AlarmType::Nospace);
        }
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
        // `Shared` lets a region's delegate (the node that relays the log to its region) combine the requests of several nodes. A
        // hub has no delegate, so it makes the request itself.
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

    /// For each prefix that gateways may read without asking the home (*local reads*, see `serve::holds`), returns the revision of
    /// its last change. Unlike a read index, the result does not wait until those revisions are released: the gateway waits until
    /// its replica has them instead.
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
            // Revision zero is always released, so this only confirms the hub's authority.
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
            // Revision zero is always released, so this only confirms the hub's authority.
            self.release_query(&permit, Revision::ZERO, QUERY_TIMEOUT)
                .await?;
            // With `move.lockout`, a switchover revokes permissions on this cluster. Do not return the policy in that state,
            // because gateways would cancel their clients' watches.
            let leads = self.authority.state().authority.leads();
            if leads {
                Ok(policy)
            } else {
                Err(home_moving())
            }
        };
        self.query(local, || self.uplink.home.auth_policy(request))
            .await
    }

    async fn stamps(&self, request: &StampRequest) -> StampResponse {
        self.target().stamps(request).await
    }

    /// The result does not wait for a release. Mirrors need it in order to start, and a gateway confirms a `false` result with a
    /// read index.
    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.query(
            |_| self.etcd.auth_enabled(),
            || self.uplink.home.auth_enabled(),
        )
        .await
    }
}

/// Returns the error for a call that has waited too long: for the check that `failure` names, or for a standby if `failure` is
/// `None`.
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

/// Reports an expired deadline of a query as etcd's own timeout error, because this hub has set that deadline and the client has
/// not.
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
