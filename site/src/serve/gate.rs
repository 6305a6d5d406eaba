//! Enforces the [`Authority`] on every call, from other nodes and from this process.
//!
//! A unary call passes these layers, in this order. Streams and read indexes skip those that do not apply.
//!
//! | layer | what it does |
//! |---|---|
//! | scope | For a node with a restricted certificate, the link has confined the call to its prefixes |
//! | quotas | The node's engine has checked a client's write against the quotas |
//! | administration | With managed etcd, rejects calls that would change the cluster's members, leader, alarms or storage |
//! | inspect | Scans the request once: does it write, does it touch a lease of the hub election, can a standby store it? |
//! | admit | Reads the authority. The call goes to the own cluster, is forwarded to the hub that serves, or waits |
//! | tokens | Rejects an auth token on which this cluster would block |
//! | load | Waits for the call's turn at etcd, or refuses a call that is too expensive. Then it is admitted again |
//! | space | With managed etcd, rejects a call that needs space while the database exceeds its quota |
//! | leases | Extends the TTL in a grant, and restores the original TTLs in the response |
//! | audit | Notes the revision that the call creates, so that writes which bypass the hub stand out |
//! | users | Replaces a former home's token, and notes logins and changes of users |
//! | etcd | Sends the call, unless the authority has ended by then |
//! | release | Holds the response until its revision is released, and reads the authority again. A standby's region gets a write's response ahead of that |
//! | identity | Puts the first home's cluster id and the epoch into the response |
//!
//! [`Gate::route`] is the only retry loop. It repeats a call that was not sent, and a read or lock request whose
//! hub has stopped serving. An interrupted write fails with an unknown outcome.

mod administration;
mod keepalive;
pub(crate) mod leases;
pub(crate) mod load;
pub(crate) mod permit;
mod space;
mod tokens;
pub(crate) mod users;
mod waiting;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream, stream::BoxStream};
use meridian_delegate::Host;
use meridian_etcd_api::etcdserverpb::{
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use meridian_home::{
    Call, CallClass, CallError, Durability, EtcdError, Floors, Home, HomeStatus, Inspection,
    Method, Outcome, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StampRequest,
    StampResponse, StreamCall, WatchError,
    audit::WriteAudit,
    authority::{Authority, Deadline, Writes},
    call::{RESERVED_PREFIX, decode},
    cluster::{AuthPolicy, MIRROR_MARGIN_BYTES, PolicyRequest},
    durability::{LeaseChange, revealed_revision},
    keepalive::{decode_response, encode_response},
    load::Admitted,
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_revlog::Position;
use meridian_runtime::TaskGroup;
use metrics::counter;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tonic::Code;

use self::{
    leases::Leases,
    load::ClusterLoad,
    permit::{Checks, Failure, Permit},
    space::SpaceAlarm,
    tokens::TokenChecker,
    waiting::WaitingCalls,
};
use crate::{
    config::SiteConfig,
    serve::{
        authority::Publisher,
        standbys::{Condition, Standbys},
    },
    status::metrics::CALLS_FORWARDED,
    users::state::{UserState, changes_users},
};

/// Limits the total size of held responses. One response counts as at most half of this.
const HELD_BYTES_MAX: usize = 512 << 20;

/// The `--max-request-bytes` that the docs recommend. It applies until the actual flags are known.
const ASSUMED_REQUEST_BYTES: usize = 1_577_000;

/// How much more the mirror's nesting of transactions can take than a client's, per operation.
const NESTED_OP_BYTES: usize = 2;

/// Maximum time that a call waits to be admitted, unless a switchover has announced a longer pause.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Added to an announced pause, for reaching the next home or rolling back.
const PAUSE_MARGIN: Duration = Duration::from_secs(25);

const UPLINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that a call waits for a lease or a standby, before it is sent and again afterwards. Long enough
/// for a failover, or for the site to replace a lost standby.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a request without a deadline. Shorter than the 4 s that a node waits for a read index.
const QUERY_TIMEOUT: Duration = Duration::from_millis(3500);

const RETRY_DELAY: Duration = Duration::from_millis(10);

/// When a lock request is cancelled, etcd deletes its key. This is the time allowed for that commit.
const LOCK_CLEANUP_DELAY: Duration = Duration::from_millis(100);

/// The way to the hub that serves, while that is another one.
pub(crate) struct Uplink {
    pub(crate) home: Arc<dyn Home>,
    pub(crate) is_connected: watch::Receiver<bool>,
}

/// A [`Home`] that uses this hub's own cluster as far as the authority allows.
pub(crate) struct Gate {
    this: std::sync::Weak<Self>,
    authority: Arc<Publisher>,
    etcd: Arc<dyn Home>,
    uplink: Uplink,
    standbys: Arc<Standbys>,
    audit: Arc<WriteAudit>,
    tokens: TokenChecker,
    users: Arc<UserState>,
    pub(crate) load: ClusterLoad,
    pub(crate) space_alarm: SpaceAlarm,
    /// `None` at a lone site, whose etcd expires its leases.
    pub(crate) leases: Option<Leases>,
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

/// What the admission of a call depends on.
#[derive(Clone, Copy)]
struct Request<'a> {
    class: CallClass,
    /// What must hold before it is sent. The call waits unsent until then, so that it can still go to another home.
    checks: Checks,
    /// The standbys that must be connected before it is sent.
    standbys: Option<Condition>,
    call: Option<&'a Call>,
    deadline: Option<Instant>,
}

impl Request<'_> {
    /// A request without a body or side effects.
    fn query(class: CallClass, deadline: Option<Instant>) -> Self {
        Self {
            class,
            checks: Checks {
                election: false,
                lease: false,
            },
            standbys: None,
            call: None,
            deadline,
        }
    }
}

/// Where an admitted call goes.
enum Route<'g> {
    /// To this hub's own cluster. A write comes with its count.
    Local(Permit, Option<WriteInFlight<'g>>),
    Forward,
}

/// Why a call waits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// The hub is closed, or writes are paused.
    Authority,
    Uplink,
    Validity(Failure),
    Standbys(Condition),
}

impl Gate {
    pub(crate) fn new(
        config: &SiteConfig,
        authority: Arc<Publisher>,
        (etcd, uplink, users): (Arc<dyn Home>, Uplink, Arc<UserState>),
        host: Arc<Host>,
        standbys: Arc<Standbys>,
        audit: Arc<WriteAudit>,
        tasks: TaskGroup,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            authority,
            tokens: TokenChecker::new(etcd.clone(), users.clone()),
            users,
            load: ClusterLoad::new(&config.timeouts, host, &tasks),
            space_alarm: SpaceAlarm::new(config.space_quota),
            leases: (!config.is_alone()).then(Leases::default),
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

    /// Makes new writes wait until the returned guard is dropped.
    pub(crate) fn pause_writes(&self) -> WritePause {
        self.authority.update(|facts| {
            self.has_cancelled_lock
                .fetch_and(facts.pauses > 0, Ordering::Relaxed);
            facts.pauses += 1;
        });
        WritePause {
            gate: self.this(),
            is_drained: AtomicBool::new(false),
        }
    }

    /// Announces that a switchover may pause writes for up to `pause`, so that calls wait longer than that.
    pub(crate) fn expect_pause(&self, pause: Duration) {
        *self.pause_ends.lock() = Instant::now() + pause;
    }

    /// The cluster that calls currently go to.
    fn target(&self) -> &dyn Home {
        match self.forwards() {
            true => &*self.uplink.home,
            false => &*self.etcd,
        }
    }

    fn forwards(&self) -> bool {
        self.authority.state().authority == Authority::Forward
    }

    /// Runs a call where the authority allows it.
    async fn route<'g, T, L, F>(
        &'g self,
        request: Request<'_>,
        local: impl Fn(Permit, Option<Admitted<'g>>) -> L,
        forward: impl Fn() -> F,
    ) -> Result<T, CallError>
    where
        L: Future<Output = Result<T, CallError>>,
        F: Future<Output = Result<T, CallError>>,
    {
        let (started, mut unchecked) = (Instant::now(), request.call);
        let has_time = || {
            request
                .deadline
                .is_none_or(|deadline| Instant::now() < deadline)
        };
        let mut next_turn = None;
        loop {
            // A call gives up its turn if it has to wait again, or goes elsewhere.
            let (route, turn) = match next_turn
                .take()
                .and_then(|turn| Some((self.try_admit(request).ok()?, turn)))
            {
                Some((route, turn)) => {
                    let turn = matches!(route, Route::Local(..)).then_some(turn);
                    (route, turn)
                }
                None => (self.admit(request).await?, None),
            };
            let (permit, write) = match route {
                Route::Local(permit, write) => (permit, write),
                Route::Forward => match forward().await {
                    // This hub may have been promoted meanwhile.
                    Err(error)
                        if error.outcome == Outcome::NotSent && !self.forwards() && has_time() =>
                    {
                        continue;
                    }
                    result => return result,
                },
            };
            let epoch = permit.cluster.epoch;
            if let Some(call) = unchecked.take_if(|call| self.tokens.may_block(epoch, call)) {
                // A switchover must not wait for this check.
                drop(write);
                Box::pin(self.tokens.check(epoch, call, request.class)).await?;
                continue;
            }
            // Mirrors do not wait behind clients.
            if let Some(call) = request
                .call
                .filter(|call| turn.is_none() && !call.is_ungated)
            {
                drop(write);
                next_turn = permit
                    .unless_revoked(self.load.admit(call))
                    .await
                    .transpose()?;
                continue;
            }
            match permit.unless_revoked(local(permit.clone(), turn)).await {
                // etcd was not connected before the authority had to be read again.
                Some(Err(error))
                    if error.is_no_connection()
                        && started.elapsed() < RELEASE_TIMEOUT
                        && has_time() =>
                {
                    drop(write);
                    sleep(RETRY_DELAY).await;
                }
                Some(result) => return result,
                None => match request.class {
                    CallClass::Reads | CallClass::LeaseReads => {}
                    CallClass::Waits => self.has_cancelled_lock.store(true, Ordering::Relaxed),
                    CallClass::Writes | CallClass::Maintenance => {
                        return Err(CallError::connection_lost());
                    }
                },
            }
        }
    }

    /// Waits until a call has a route. On error, the call was not sent.
    async fn admit(&self, request: Request<'_>) -> Result<Route<'_>, CallError> {
        match self.try_admit(request) {
            Ok(route) => Ok(route),
            Err(obstacle) => Box::pin(self.wait_for_route(request, obstacle)).await,
        }
    }

    fn try_admit(&self, request: Request<'_>) -> Result<Route<'_>, Obstacle> {
        let (state, is_write) = (self.authority.state(), request.class.is_write());
        let (cluster, mut validity, writes) = match &state.authority {
            Authority::Closed => return Err(Obstacle::Authority),
            Authority::Forward if !*self.uplink.is_connected.borrow() => {
                return Err(Obstacle::Uplink);
            }
            Authority::Forward => {
                counter!(CALLS_FORWARDED).increment(1);
                return Ok(Route::Forward);
            }
            Authority::Serve {
                cluster,
                validity,
                writes,
                ..
            } => (*cluster, *validity, *writes),
        };
        let is_paused = match writes {
            Writes::Open => false,
            Writes::Paused => is_write,
            // A switchover waits for the mirror, which needs lease lookups.
            Writes::Drained => request.class != CallClass::LeaseReads,
        };
        planted!(
            WritesDuringPause,
            return Ok(Route::Local(
                Permit::new(&self.authority, cluster, request.class),
                None
            ))
        );
        if is_paused {
            return Err(Obstacle::Authority);
        }
        validity.election = validity.election.extended_by(self.send_grace);
        if let Some(failure) =
            request
                .checks
                .first_failure(validity, &self.authority, Instant::now())
        {
            return Err(Obstacle::Validity(failure));
        }
        // Counted while the state is borrowed, so that a pause either prevents this write or waits for it.
        let write = is_write.then(|| WriteInFlight::begin(self));
        drop(state);
        match request
            .standbys
            .filter(|condition| !self.standbys.allows(*condition))
        {
            Some(condition) => Err(Obstacle::Standbys(condition)),
            None => Ok(Route::Local(
                Permit::new(&self.authority, cluster, request.class),
                write,
            )),
        }
    }

    async fn wait_for_route(
        &self,
        request: Request<'_>,
        mut obstacle: Obstacle,
    ) -> Result<Route<'_>, CallError> {
        let _waiting = self.waiting.add(request.call)?;
        let (mut states, mut uplink) =
            (self.authority.subscribe(), self.uplink.is_connected.clone());
        let (started, mut since) = (Instant::now(), Instant::now());
        loop {
            states.mark_unchanged();
            uplink.mark_unchanged();
            match self.try_admit(request) {
                Ok(route) => return Ok(route),
                // The node then sends the call to the next hub.
                Err(_) if self.authority.read(|facts| facts.is_stopping) => {
                    return Err(CallError::no_connection());
                }
                Err(next) if std::mem::replace(&mut obstacle, next) != next => {
                    since = Instant::now()
                }
                Err(_) => {}
            }
            let longest = (started + WAIT_TIMEOUT).max(*self.pause_ends.lock() + PAUSE_MARGIN);
            let limit = match obstacle {
                Obstacle::Authority => longest,
                // The call waits here and not in the uplink, because this hub may be promoted first.
                Obstacle::Uplink => longest.min(since + UPLINK_TIMEOUT),
                Obstacle::Validity(_) | Obstacle::Standbys(_) => {
                    longest.min(since + RELEASE_TIMEOUT)
                }
            };
            let deadline = request.deadline.filter(|deadline| *deadline <= limit);
            let standbys = async {
                match obstacle {
                    Obstacle::Standbys(condition) => self.standbys.wait(condition).await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = states.changed() => {}
                Ok(()) = uplink.changed(), if obstacle == Obstacle::Uplink => {}
                () = standbys => {}
                () = sleep_until(deadline.unwrap_or(limit)) => {
                    return Err(match (obstacle, deadline) {
                        (Obstacle::Validity(failure), _) => not_released(Some(failure), Outcome::NotSent),
                        (Obstacle::Standbys(_), _) => not_released(None, Outcome::NotSent),
                        (_, Some(_)) => CallError::deadline_exceeded(Outcome::NotSent),
                        (_, None) => CallError::no_connection(),
                    });
                }
            }
        }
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
        let checks = match !is_for_client && !is_write && class != CallClass::Maintenance {
            true => Checks::REPLICATION,
            false => Checks::of(call.method),
        };
        let request = Request {
            class,
            // A read is harmless until its response leaves.
            checks: Checks {
                election: class.is_write(),
                ..checks
            },
            standbys: match call.durability {
                Durability::Standby if self.standbys.exist() => Some(Condition::STANDBY),
                _ => is_write.then_some(Condition::Writable),
            },
            call: Some(&call),
            deadline: call.deadline,
        };
        let mirrored_bytes =
            call.message.len() + nested_ops * NESTED_OP_BYTES + MIRROR_MARGIN_BYTES;
        let call = &call;
        let local = |permit, turn| async move {
            if is_write
                && self.standbys.exist()
                && mirrored_bytes > self.standby_request_bytes.load(Ordering::Relaxed)
            {
                return Err(EtcdError::REQUEST_TOO_LARGE.into());
            }
            if needs_space && is_for_client && self.space_alarm.is_raised() {
                return Err(EtcdError::NO_SPACE.into());
            }
            self.execute((permit, turn), call, request, checks).await
        };

        self.route(request, local, || self.uplink.home.unary(call.clone()))
            .await
    }

    /// Sends an admitted call to this hub's own cluster, and releases the response.
    async fn execute(
        &self,
        (permit, turn): (Permit, Option<Admitted<'_>>),
        call: &Call,
        request: Request<'_>,
        checks: Checks,
    ) -> Result<Reply, CallError> {
        let (method, mut sent, history) = (call.method, call.clone(), self.standbys.history());
        // Without standbys the durability stays, so that etcd's client rejects the call.
        let needs_standby = call.durability == Durability::Standby && self.standbys.exist();
        if needs_standby {
            sent.durability = Durability::Home;
        }
        if request.class.is_write() {
            sent.send_by = match self.send_deadline() {
                Deadline::Expired => return Err(CallError::no_connection()),
                Deadline::At(end) => Some(end),
                Deadline::Never => None,
            };
            planted!(WriteHasNoDeadline, sent.send_by = None);
        }
        if let Some(leases) = &self.leases {
            leases.rewrite_request(&mut sent)?;
        }
        let audited = request
            .class
            .is_write()
            .then(|| self.audit.begin(method))
            .flatten();
        let mut result = match turn {
            Some(turn) => turn.send(call, self.etcd.unary(sent)).await,
            None => self.etcd.unary(sent).await,
        };
        audited.into_iter().for_each(|write| write.finish(&result));
        if let Ok(reply) = &mut result {
            self.space_alarm.handle_response(call, &mut reply.message)?;
        }
        if let Some(leases) = &self.leases {
            leases.note_result(call, &result);
            if let Ok(reply) = &mut result {
                leases.rewrite_response(call, &mut reply.message).await;
            }
        }

        // "User not found" can also be the response to a repeated deletion. Other errors must have no effect here,
        // because any client can cause them.
        let is_answered = |error: &CallError| error.code == Code::FailedPrecondition;
        let has_changed_users =
            changes_users(method) && result.as_ref().err().is_none_or(is_answered);
        let users_known = match has_changed_users {
            true => Box::pin(self.announce_users(result.is_ok())).await,
            false => None,
        };
        if has_changed_users && (needs_standby || self.standbys.is_synchronous()) {
            let enough =
                |regions: &[String]| self.standbys.include_required(regions, needs_standby);
            let storing = Box::pin(self.users.wait_until_stored(enough, needs_standby));
            timeout(RELEASE_TIMEOUT, storing)
                .await
                .map_err(|_| not_released(None, Outcome::Unknown))?;
        }

        if let Some(until) = users_known {
            sleep_until(until).await;
        }

        let responded = Instant::now();
        let (revealed, lease) = match &result {
            Err(error) if error.outcome != Outcome::Rejected || error.is_transient() => {
                return result;
            }
            _ if checks == Checks::REPLICATION || !(needs_standby || self.standbys.is_gated()) => {
                (Some(Revision::ZERO), None)
            }
            Ok(reply) => (
                revealed_revision(method, &reply.message),
                LeaseChange::of(method, &call.message, &reply.message),
            ),
            Err(error) if error.is_auth_required() => (Some(Revision::ZERO), None),
            // "Key not found", for example, can reveal a deletion.
            Err(_) => (None, None),
        };
        planted!(
            HoldsOnlyWrites,
            if !request.class.is_write() {
                return Ok(permit.cluster.rewrite_reply(method, result?));
            }
        );
        let revision = self.revision_or_read_index(revealed).await?;
        if let Some(change) = lease.filter(|_| needs_standby || self.standbys.is_synchronous()) {
            let storing = Box::pin(self.standbys.store_lease(
                change,
                permit.cluster.epoch,
                revision,
                needs_standby,
            ));
            timeout(RELEASE_TIMEOUT, storing)
                .await
                .map_err(|_| not_released(None, Outcome::Unknown))?;
        }
        let condition = match needs_standby {
            true => Condition::Durable(revision),
            false => Condition::Released(revision),
        };
        let bytes = call.message.len() + result.as_ref().map_or(0, |reply| reply.message.len());
        let result = result.map(|reply| permit.cluster.rewrite_reply(method, reply));
        if let (Some(early), Ok(reply)) = (&call.early_reply, &result)
            // These are never sent again, so the call cannot end with another response.
            && request.class == CallClass::Writes
            && !needs_standby
            && early.history == self.standbys.history()
            && self.standbys.relies_on(&early.region)
            && permit.failure(checks, responded).is_none()
            && !self.standbys.allows(condition)
        {
            let _ = early.sender.try_send((reply.clone(), revision));
        }
        self.release(
            &permit,
            (checks, responded),
            condition,
            bytes,
            RELEASE_TIMEOUT,
        )
        .await?;
        // If etcd has lost the revision meanwhile, another commit with its number was released.
        let has_waited = checks.lease && revision > Revision::ZERO;
        planted!(ReleasesAnotherHistory, return result);
        match has_waited && history != self.standbys.history() {
            true => Err(CallError::connection_lost()),
            false => result,
        }
    }

    /// Tells the gateways with local reads of a change of users. Returns when it may be acknowledged.
    ///
    /// Unless the change `is_certain`, the policy shows whether there was one. A deleted user who still has a JWT
    /// gets "user not found" for any call, and must not suspend local reads with it.
    async fn announce_users(&self, is_certain: bool) -> Option<Instant> {
        let request = PolicyRequest {
            known_version: self.standbys.holds(|holds| holds.policy_version)?,
            max_age_ms: 0,
        };
        let version = match is_certain {
            true => 0,
            false => (self.etcd.auth_policy(request).await).map_or(0, |policy| policy.version),
        };
        self.standbys.change_users(version)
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
        match lease
            .keys
            .iter()
            .any(|key| key.starts_with(RESERVED_PREFIX))
        {
            true => Err(CallError::not_checked()),
            false => Ok(()),
        }
    }

    /// Waits up to `limit` until a response of `bytes` bytes may leave. The `checks` must cover the time at which
    /// etcd has `responded`.
    async fn release(
        &self,
        permit: &Permit,
        (checks, responded): (Checks, Instant),
        condition: Condition,
        bytes: usize,
        limit: Duration,
    ) -> Result<(), CallError> {
        planted!(RespondsAtOnce, return Ok(()));
        if permit.failure(checks, responded).is_none() && self.standbys.allows(condition) {
            return Ok(());
        }
        let held = self
            .held_bytes
            .try_acquire_many(bytes.min(HELD_BYTES_MAX / 2) as u32);
        let released = async {
            // In this order, the positions are those of the history that has responded.
            permit.confirm(checks, responded).await;
            self.standbys.wait(condition).await;
        };
        match held.is_ok() && timeout(limit, Box::pin(released)).await.is_ok() {
            true => Ok(()),
            false => Err(not_released(
                permit.failure(checks, responded),
                Outcome::Unknown,
            )),
        }
    }

    /// Releases a response without a body that shows `revision`.
    async fn release_query(
        &self,
        permit: &Permit,
        revision: Revision,
        limit: Duration,
    ) -> Result<(), CallError> {
        self.release(
            permit,
            (Checks::ALL, Instant::now()),
            Condition::Released(revision),
            0,
            limit,
        )
        .await
    }

    /// Returns the highest revision that a response may depend on: `revealed` if it is known, and otherwise
    /// etcd's current revision.
    async fn revision_or_read_index(
        &self,
        revealed: Option<Revision>,
    ) -> Result<Revision, CallError> {
        match revealed {
            Some(revision) => Ok(revision),
            None => match self.etcd.read_index(ReadIndex::Node).await {
                Ok(header) => Ok(header.revision),
                Err(_) => Err(CallError::connection_lost()),
            },
        }
    }

    /// Opens a stream to this hub's own cluster, and releases each of its messages.
    async fn open_stream(&self, permit: Permit, call: StreamCall) -> Result<Replies, CallError> {
        let (method, gate) = (call.method, self.this());
        let Replies {
            mut metadata,
            messages,
        } = self.etcd.stream(call).await?;
        permit.cluster.add_epoch(&mut metadata);
        let messages = release_each(permit, messages, move |permit, message, is_first| {
            let gate = gate.clone();
            async move {
                gate.release_message(&permit, method, message, is_first)
                    .await
            }
        });
        Ok(Replies { metadata, messages })
    }

    async fn release_message(
        &self,
        permit: &Permit,
        method: Method,
        mut message: Bytes,
        is_first: bool,
    ) -> Result<Bytes, CallError> {
        let responded = Instant::now();
        let mut renewal = None;
        if let (Method::LeaseKeepAlive, Some(leases)) = (method, &self.leases) {
            let renewal = renewal.insert(decode_response(&message)?);
            leases.rewrite_renewal(renewal).await;
            if self.standbys.is_gated() {
                renewal.header.revision = renewal.header.revision.min(self.standbys.released());
            }
            message = encode_response(renewal);
        }
        let revealed = match method {
            _ if !self.standbys.is_gated() => Some(Revision::ZERO),
            // All messages of a download have the revision of the first, which was already released.
            Method::KvRangeStream | Method::MaintenanceSnapshot if !is_first => {
                Some(Revision::ZERO)
            }
            // A move restarts all TTLs, so only a response that reports an expired lease has to wait.
            Method::LeaseKeepAlive => renewal
                .filter(|renewal| renewal.ttl > 0)
                .map(|_| Revision::ZERO),
            _ => revealed_revision(method, &message),
        };
        let condition = Condition::Released(self.revision_or_read_index(revealed).await?);
        self.release(
            permit,
            (Checks::of(method), responded),
            condition,
            message.len(),
            RELEASE_TIMEOUT,
        )
        .await?;
        Ok(permit.cluster.rewrite_message(method, message))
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
        let request = Request::query(CallClass::Reads, Some(Instant::now() + QUERY_TIMEOUT));
        self.route(request, |permit, _| local(permit), forward)
            .await
            .map_err(query_error)
    }

    async fn admit_stream(&self, class: CallClass) -> Result<Route<'_>, CallError> {
        let request = Request::query(class, Some(Instant::now() + QUERY_TIMEOUT));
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
        self.target().describe()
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
            let (started, epoch) = (Instant::now(), permit.cluster.epoch);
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
        let (changes, gate) = (self.etcd.watch_range(range, from).await?, self.this());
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

/// Passes each item through `release`, with whether it is the first. Ends with an error when the permit is revoked.
fn release_each<T, E, F>(
    permit: Permit,
    items: BoxStream<'static, Result<T, E>>,
    release: impl Fn(Permit, T, bool) -> F + Send + Sync + 'static,
) -> BoxStream<'static, Result<T, E>>
where
    T: Send + 'static,
    E: From<CallError> + Send + 'static,
    F: Future<Output = Result<T, CallError>> + Send,
{
    let released = stream::try_unfold(
        (permit, items, release, true),
        |(permit, mut items, release, is_first)| async move {
            let next = async {
                match items.next().await.transpose()? {
                    Some(item) => Ok::<_, E>(Some(release(permit.clone(), item, is_first).await?)),
                    None => Ok(None),
                }
            };
            let item = permit
                .unless_revoked(next)
                .await
                .ok_or_else(home_moving)??;
            Ok(item.map(|item| (item, (permit, items, release, false))))
        },
    );
    released.boxed()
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
    let text = format!("meridian: {problem}; {effect}. Check `meridian status`");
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

/// Makes new writes wait at the hub until it is dropped.
pub(crate) struct WritePause {
    gate: Arc<Gate>,
    is_drained: AtomicBool,
}

impl WritePause {
    /// Waits for the writes in flight to finish. Returns `false` if `deadline` passes first.
    ///
    /// After success, reads wait too.
    pub(crate) async fn drained(&self, deadline: Instant) -> bool {
        let mut writes = self.gate.writes_in_flight.subscribe();
        let draining = async {
            let _ = writes.wait_for(|count| *count == 0).await;
            if self.gate.has_cancelled_lock.load(Ordering::Relaxed) {
                sleep(LOCK_CLEANUP_DELAY).await;
            }
        };
        let is_drained = timeout_at(deadline, draining).await.is_ok();
        if is_drained && !self.is_drained.swap(true, Ordering::Relaxed) {
            self.gate
                .authority
                .update(|facts| facts.drained_pauses += 1);
        }
        is_drained
    }

    /// The number of writes in flight.
    pub(crate) fn in_flight(&self) -> usize {
        *self.gate.writes_in_flight.borrow()
    }

    /// The number of waiting calls.
    pub(crate) fn waiting(&self) -> usize {
        self.gate.waiting.count()
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        self.gate.authority.update(|facts| {
            facts.pauses -= 1;
            facts.drained_pauses -= usize::from(*self.is_drained.get_mut());
        });
    }
}

/// Counts a write until it is dropped.
struct WriteInFlight<'g>(&'g Gate);

impl<'g> WriteInFlight<'g> {
    fn begin(gate: &'g Gate) -> Self {
        gate.writes_in_flight.send_if_modified(|count| {
            *count += 1;
            false
        });
        Self(gate)
    }
}

impl Drop for WriteInFlight<'_> {
    fn drop(&mut self) {
        self.0.writes_in_flight.send_if_modified(|count| {
            *count -= 1;
            *count == 0
        });
    }
}
