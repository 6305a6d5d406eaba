//! Limits the work that is at etcd at one time, and shares it fairly between nodes and clients.
//!
//! etcd starts every request at once, so its memory and its latency grow with what it is sent. Here calls wait
//! instead, in one of four [`FairQueue`]s, so that a cheap call never waits for an expensive one to end.

mod lease_checks;

use std::{
    collections::HashSet,
    hash::{BuildHasher, Hash, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use meridian_etcd_api::Latency;
use meridian_keyspace::{Revision, SharedKeyspace};
use meridian_runtime::{
    TaskGroup,
    limits::{FairQueue, Origin, Turn},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::lease_checks::{LeasedPuts, PendingPuts, SentPuts};
use crate::{
    Call, CallClass, CallError, Home, Method, Outcome, ReadIndex, Reply,
    operations::{self, bytes, number},
};

/// The cost of the smallest call, in the unit of [`operations`], and of the largest one that counts as light.
const CALL_COST: u64 = 8 << 10;
const LIGHT_COST_MAX: u64 = 64 << 10;

/// The cost of the light calls in flight, and of the heavy ones: 512 small writes, or four of the largest. That
/// keeps etcd busy, and it finishes them in some tens of milliseconds. A larger call runs alone.
const WINDOW_COST: u64 = 4 << 20;

/// The keys of a lease and the list of leases cost at least this, because the replica cannot show their size.
const LEASE_LIST_COST: u64 = 128 << 10;
/// Besides its write, a lock or campaign makes etcd read, watch, delete the key if it is cancelled, and wake the next one.
const LOCK_COST: u64 = 4 * CALL_COST;
/// A lock or campaign without a lease. etcd grants one that outlives a cancelled call, and each standby must copy it
/// before it stores any later write. About 130 such calls can begin to wait per second.
const IMPLICIT_LEASE_COST: u64 = 448 << 10;
/// bcrypt at etcd's default cost.
const PASSWORD_COST: u64 = 6 << 20;
/// A compaction, hash or defragmentation.
const MAINTENANCE_COST: u64 = 256 << 20;

/// Writes may run ahead of the replica by one to two steps of this cost: 1,024 small writes, or eight of a megabyte.
const BACKLOG_STEP_COST: u64 = 2 * WINDOW_COST;

/// How long writes wait for the replica before the count starts again. It may have stopped, or been rolled back.
const BACKLOG_DELAY_MAX: Duration = Duration::from_secs(1);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A gateway keeps this many times more in flight towards a hub, to cover the round trip.
const LINK_FACTOR: u64 = 4;

/// etcd continues a cancelled call. Its turn lasts at least this time plus twice its expected duration.
const LINGER_MIN: Duration = Duration::from_millis(50);

/// The turn of a write then waits for the [`Barrier`], but no longer than this.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

/// A call that runs alone explains a slow etcd for this many times its expected duration, up to the limit.
const SLOWNESS_MAX: u32 = 16;
const EXPLAINED_MAX: Duration = Duration::from_secs(30);

/// A login goes first if its password has the same fingerprint as the last correct one of that user and address.
/// The order of the responses reveals that, so the fingerprint is short: it speeds up guessing by at most this factor.
const FINGERPRINTS: u64 = 32;

const SLOTS: usize = 4096;

/// Where the calls go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Destination {
    /// Directly to etcd.
    #[default]
    Etcd,
    /// To a hub, which has its own [`Load`].
    Hub,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Light,
    Heavy,
    Passwords,
    Maintenance,
}

/// The logins of one address have a share for each of these.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum LoginClass {
    /// The password resembles the last correct one.
    Likely,
    Unknown,
    /// The connection tries several passwords, or has another login waiting.
    Repeated,
}

/// Marks a connection as having a login that waits, until it is dropped.
struct FirstLogin<'a> {
    load: &'a Load,
    origin: Origin,
}

/// Divides the admitted writes into steps. A cancelled write counts too, once another response shows its revision.
#[derive(Default)]
struct Backlog {
    /// The revision in the last response to a write or to the [`Barrier`].
    written: Revision,
    /// The revisions at which the previous step and the current one began.
    starts: (Revision, Revision),
    /// The cost of the current step so far.
    cost: u64,
}

/// Shows when etcd is done with writes that get no response. By the clock alone, a client that cancels its writes
/// could send them faster than etcd applies them.
struct Barrier {
    etcd: Arc<dyn Home>,
    backlog: Arc<Mutex<Backlog>>,
    /// When the last read index was requested. It is locked until the response, so that the waiting writes share the next.
    requested: tokio::sync::Mutex<Instant>,
}

impl Barrier {
    /// Waits for a read index from after `sent`. etcd responds to one when it has applied all that it has committed.
    async fn wait(&self, sent: Instant) {
        let mut requested = self.requested.lock().await;
        if *requested <= sent {
            let now = Instant::now();
            if let Ok(header) = self.etcd.read_index(ReadIndex::Node).await {
                self.backlog.lock().written = header.revision;
            }
            *requested = now;
        }
    }
}

/// The calls that one node has at the home.
pub struct Load {
    lanes: [Arc<FairQueue>; 4],
    capacities: [u64; 4],
    backlog: Arc<Mutex<Backlog>>,
    /// `None` towards a hub, which has its own.
    barrier: Option<Arc<Barrier>>,
    /// [`LINK_FACTOR`] towards a hub, or else one.
    factor: u64,
    /// For each lane, until when its call explains a slow etcd.
    explained: Mutex<[Option<Instant>; 4]>,
    /// The longest time that a recent login took. It depends on etcd's `--bcrypt-cost` and on its machine.
    login_latency: Mutex<Duration>,
    /// The connections that have a [`FirstLogin`].
    logging_in: Mutex<HashSet<Origin>>,
    hasher: RandomState,
    /// Hash tables in which a collision replaces the entry, so that clients cannot make them grow.
    fingerprints: Box<[AtomicU64]>,
    unsuccessful_logins: Box<[AtomicU64]>,
    lease_costs: Box<[AtomicU64]>,
    pending_puts: Arc<Mutex<PendingPuts>>,
    tasks: TaskGroup,
}

/// The permission to send one call.
pub struct Admitted<'a> {
    load: &'a Load,
    turn: Option<Turn>,
    lane: Lane,
    cost: u64,
    /// Set while etcd may be working on the call.
    sent: Option<Instant>,
    may_write: bool,
    puts: Option<SentPuts>,
}

/// While this exists, only a few light calls and one login at a time reach etcd.
pub struct Shedding<'a>(&'a Load);

/// Roughly how long etcd works on a call.
fn duration(cost: u64) -> Duration {
    Duration::from_nanos(cost.saturating_mul(10))
}

/// How long etcd is likely to work on a call at most.
fn linger(cost: u64) -> Duration {
    LINGER_MIN + 2 * duration(cost)
}

impl Load {
    /// Creates the queues for the calls to `home`.
    pub fn new(destination: Destination, home: Arc<dyn Home>, tasks: TaskGroup) -> Self {
        // etcd's machine is assumed to be like this one. Passwords may take half of it.
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        let factor = if destination == Destination::Hub {
            LINK_FACTOR
        } else {
            1
        };
        let capacities = [
            WINDOW_COST,
            WINDOW_COST,
            (cores / 2).max(1) * PASSWORD_COST,
            MAINTENANCE_COST,
        ]
        .map(|cost| cost * factor);
        let names = ["light_calls", "heavy_calls", "logins", "maintenance"];
        let table = || (0..SLOTS).map(|_| AtomicU64::new(0)).collect();
        let backlog = Arc::default();
        let barrier = Barrier {
            etcd: home,
            backlog: Arc::clone(&backlog),
            requested: Instant::now().into(),
        };
        Self {
            lanes: std::array::from_fn(|lane| FairQueue::new(names[lane], capacities[lane])),
            capacities,
            backlog,
            barrier: (destination == Destination::Etcd).then(|| Arc::new(barrier)),
            factor,
            explained: Mutex::default(),
            login_latency: Mutex::default(),
            logging_in: Mutex::default(),
            hasher: RandomState::new(),
            fingerprints: table(),
            unsuccessful_logins: table(),
            lease_costs: table(),
            pending_puts: Arc::default(),
            tasks,
        }
    }

    /// Waits until `call` may be sent. `replica` shows how much it will read. `is_restricted` says whether it has the
    /// token of a user who may lack the role `root`.
    ///
    /// # Errors
    /// The call is too expensive, its deadline has passed, or etcd responds to nobody. It must not be sent.
    pub async fn admit(
        &self,
        call: &Call,
        replica: Option<Arc<SharedKeyspace>>,
        is_restricted: impl FnOnce() -> bool,
    ) -> Result<Admitted<'_>, CallError> {
        // Checks take etcd's time but nothing of a link, so they are left to the hub.
        let checked = (self.barrier.as_ref().and(replica.as_deref()))
            .map(|replica| (LeasedPuts::of(call), replica))
            .filter(|(puts, _)| !puts.is_empty() && is_restricted());
        let lease_cost = || {
            let checks = match &checked {
                Some((puts, replica)) => self.pending_puts.lock().cost(puts, replica)?,
                None => 0,
            };
            Ok::<_, CallError>(self.lease_cost(call) + checks)
        };
        let mut assumed = lease_cost()?;
        let mut admitted = loop {
            let admitted = self.wait_for_turn(call, replica.clone(), assumed).await?;
            // The lease may meanwhile have many more keys. Each round at least doubles the cost, so there are few.
            let current = lease_cost()?;
            if current <= 2 * assumed + LIGHT_COST_MAX {
                break admitted;
            }
            assumed = current;
        };
        admitted.puts = checked.map(|(puts, _)| SentPuts::new(self.pending_puts.clone(), puts));
        if let Some(replica) = replica
            && admitted.lane != Lane::Passwords
            && CallClass::of(call) == CallClass::Writes
        {
            // The write keeps its turn, so that those after it wait in a fair queue.
            self.wait_for_replica(&replica, admitted.cost).await;
        }
        Ok(admitted)
    }

    /// Delays a write while the replica is far behind. etcd commits large values faster than it sends them to a
    /// watcher, and than a synchronous standby stores them. Watches and linearizable reads wait for that backlog.
    async fn wait_for_replica(&self, replica: &SharedKeyspace, cost: u64) {
        let required = {
            let backlog = &mut *self.backlog.lock();
            if backlog.cost >= BACKLOG_STEP_COST * self.factor {
                (backlog.starts, backlog.cost) = ((backlog.starts.1, backlog.written), 0);
            }
            backlog.cost = backlog.cost.saturating_add(cost);
            backlog.starts.0
        };
        let deadline = Instant::now() + BACKLOG_DELAY_MAX;
        while replica.revision() < required {
            if Instant::now() >= deadline {
                *self.backlog.lock() = Backlog::default();
                break;
            }
            sleep(BACKLOG_POLL_INTERVAL).await;
        }
    }

    async fn wait_for_turn(
        &self,
        call: &Call,
        replica: Option<Arc<SharedKeyspace>>,
        lease_cost: u64,
    ) -> Result<Admitted<'_>, CallError> {
        let (lane, cost) = match call.method {
            Method::AuthAuthenticate | Method::AuthUserAdd | Method::AuthUserChangePassword => {
                (Lane::Passwords, PASSWORD_COST)
            }
            Method::KvCompact
            | Method::MaintenanceDefragment
            | Method::MaintenanceHash
            | Method::MaintenanceHashKv => (Lane::Maintenance, MAINTENANCE_COST),
            _ => {
                let loaded = operations::cost(operations::list(call)?, replica).await?;
                let cost = CALL_COST + call.message.len() as u64 + loaded + lease_cost;
                (
                    if cost <= LIGHT_COST_MAX {
                        Lane::Light
                    } else {
                        Lane::Heavy
                    },
                    cost,
                )
            }
        };
        let first_login;
        let (origin, share) = if lane == Lane::Passwords {
            first_login = self.first_login(call.origin);
            self.rank_login(call, first_login.is_some())
        } else {
            (call.origin, cost)
        };
        let last_start = call
            .deadline
            .map(|deadline| self.last_start(deadline, lane, cost));
        let queue = &self.lanes[lane as usize];
        let turn = queue.acquire(origin, cost, share, last_start).await;
        if let Some(deadline) = call.deadline
            && turn.is_err()
        {
            sleep_until(deadline).await;
        }
        Ok(Admitted {
            load: self,
            turn: Some(turn?),
            lane,
            cost,
            sent: None,
            may_write: call.method.is_write(),
            puts: None,
        })
    }

    /// Returns when a call leaves its queue because etcd could no longer finish it. Otherwise a long queue would
    /// give every turn to a call that is about to expire, and no client would get a response.
    fn last_start(&self, deadline: Instant, lane: Lane, cost: u64) -> Instant {
        let mut needed = linger(cost) * self.factor as u32;
        if lane == Lane::Passwords {
            needed = needed.max(2 * *self.login_latency.lock());
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        deadline - needed.min(remaining / 2)
    }

    /// Holds back calls until the result is dropped, so that etcd can finish what it has.
    pub fn shed(&self) -> Shedding<'_> {
        self.set_capacities([WINDOW_COST / 16, 0, PASSWORD_COST, 0]);
        Shedding(self)
    }

    /// Whether etcd has a call that is so large that it may be blocked by it.
    pub fn explains_slowness(&self) -> bool {
        self.explained
            .lock()
            .iter()
            .flatten()
            .any(|until| Instant::now() < *until)
    }

    fn set_capacities(&self, capacities: [u64; 4]) {
        self.lanes
            .iter()
            .zip(capacities)
            .for_each(|(lane, capacity)| lane.set_capacity(capacity));
    }

    fn slot<'a>(&self, table: &'a [AtomicU64], key: impl Hash) -> &'a AtomicU64 {
        &table[self.hasher.hash_one(key) as usize % SLOTS]
    }

    /// Returns the entry for a call whose cost depends on the keys of a lease, or on the number of leases.
    fn lease_slot(&self, call: &Call) -> Option<&AtomicU64> {
        let lease = match call.method {
            Method::LeaseTimeToLive if number(&call.message, 2) != 0 => number(&call.message, 1),
            Method::LeaseRevoke => number(&call.message, 1),
            Method::LeaseLeases => 0,
            _ => return None,
        };
        Some(self.slot(&self.lease_costs, lease))
    }

    /// Estimates from the last response. A gateway lists the keys of a lease before it revokes it.
    fn lease_cost(&self, call: &Call) -> u64 {
        if matches!(call.method, Method::LockLock | Method::ElectionCampaign) {
            return match number(&call.message, 2) {
                0 => IMPLICIT_LEASE_COST,
                _ => LOCK_COST,
            };
        }
        let least = if call.method.is_write() {
            0
        } else {
            LEASE_LIST_COST
        };
        self.lease_slot(call)
            .map_or(0, |last| last.load(Relaxed).max(least))
    }

    /// Returns the entry and the value of a login's fingerprint.
    fn fingerprint(&self, call: &Call) -> (&AtomicU64, u64) {
        let account = (call.origin.address, bytes(&call.message, 1));
        let fingerprint = self.hasher.hash_one((account, bytes(&call.message, 2))) % FINGERPRINTS;
        (self.slot(&self.fingerprints, account), 1 + fingerprint)
    }

    fn unsuccessful_login(&self, call: &Call) -> &AtomicU64 {
        self.slot(
            &self.unsuccessful_logins,
            (call.origin.node, call.origin.connection),
        )
    }

    fn first_login(&self, origin: Origin) -> Option<FirstLogin<'_>> {
        let is_first = self.logging_in.lock().insert(origin);
        is_first.then(|| FirstLogin { load: self, origin })
    }

    /// Returns the origin and cost with which a login waits. The share of its address and class is divided between
    /// user names and then passwords, or for repeated logins between connections.
    fn rank_login(&self, call: &Call, is_first: bool) -> (Origin, u64) {
        let Origin {
            node,
            address,
            connection,
            ..
        } = call.origin;
        let name = bytes(&call.message, 1);
        let credentials = self.hasher.hash_one((name, bytes(&call.message, 2))) as u32;
        let attempt = u64::from(connection) << 32 | u64::from(credentials);
        let keep_first = |first: u64| (first >> 32 != u64::from(connection)).then_some(attempt);
        let first = self
            .unsuccessful_login(call)
            .try_update(Relaxed, Relaxed, keep_first)
            .err();
        let is_guessing = first.is_some_and(|first| first != attempt);
        let (last_correct, fingerprint) = self.fingerprint(call);
        let class = if connection != 0 && (is_guessing || !is_first) {
            LoginClass::Repeated
        } else if last_correct.load(Relaxed) == fingerprint {
            LoginClass::Likely
        } else {
            LoginClass::Unknown
        };
        let mut origin = Origin {
            node,
            user: self.hasher.hash_one((address, class)) as u32,
            address: 0,
            connection,
        };
        if class != LoginClass::Repeated {
            origin.address = self.hasher.hash_one(name) as u32;
            origin.connection = credentials;
        }
        (origin, if class == LoginClass::Likely { 1 } else { 8 })
    }

    fn record_success(&self, call: &Call, reply: &Reply) {
        if call.method.is_write() {
            let header = bytes(&reply.message, 1);
            self.backlog.lock().written = Revision::new(number(header, 3));
        }
        if call.method == Method::AuthAuthenticate {
            let (last_correct, fingerprint) = self.fingerprint(call);
            last_correct.store(fingerprint, Relaxed);
            self.unsuccessful_login(call).store(0, Relaxed);
            // Only a success lowers the estimate, because etcd refuses an unknown user at once.
            let latency = &mut *self.login_latency.lock();
            *latency -= *latency / 4;
        } else if let Some(cost) = self.lease_slot(call) {
            // Names are short, and etcd needs much longer for each than for its bytes.
            cost.store(16 * reply.message.len() as u64, Relaxed);
        }
    }
}

impl Admitted<'_> {
    /// Awaits the response to `call`, and then lets the next call go.
    pub async fn send(
        mut self,
        call: &Call,
        response: impl Future<Output = Result<Reply, CallError>>,
    ) -> Result<Reply, CallError> {
        let load = self.load;
        let now = Instant::now();
        let expected = duration(self.cost);
        self.sent = Some(now);
        if self.runs_alone() {
            load.explained.lock()[self.lane as usize] =
                Some(now + EXPLAINED_MAX.min(expected * SLOWNESS_MAX));
        }
        if call.method.latency() == Latency::Blocking {
            // Nothing shows when etcd stops working on a lock and starts to wait.
            let mut response = std::pin::pin!(response);
            tokio::select! {
                result = &mut response => {
                    self.finish();
                    return result;
                }
                () = sleep(linger(self.cost)) => self.stop_explaining(),
            }
            drop(self);
            return response.await;
        }
        let result = response.await;
        let is_served = !result.as_ref().is_err_and(CallError::is_transient);
        if let Some(turn) = self.turn.as_ref()
            && is_served
        {
            turn.note_served();
        }
        match &result {
            Ok(reply) => load.record_success(call, reply),
            Err(error) if error.is_final() => {}
            Err(error) => {
                self.may_write &= error.outcome != Outcome::NotSent;
                return result;
            }
        }
        self.finish();
        result
    }

    fn runs_alone(&self) -> bool {
        self.lane != Lane::Passwords && self.cost > WINDOW_COST
    }

    fn record_latency(&self) {
        if let Some(sent) = self.sent
            && self.lane == Lane::Passwords
        {
            let latency = &mut *self.load.login_latency.lock();
            *latency = sent.elapsed().max(*latency);
        }
    }

    fn stop_explaining(&self) {
        if self.runs_alone() {
            self.load.explained.lock()[self.lane as usize] = None;
        }
    }

    fn finish(mut self) {
        self.record_latency();
        self.stop_explaining();
        if let Some(puts) = &mut self.puts {
            puts.written = self.load.backlog.lock().written;
        }
        self.sent = None;
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.record_latency();
        let Some(sent) = self.sent else { return };
        let turn = self.turn.take();
        let puts = self.puts.take();
        let end = sent + linger(self.cost);
        let barrier = if self.may_write {
            self.load.barrier.clone()
        } else {
            None
        };
        let keep_turn = async move {
            sleep_until(end).await;
            if let Some(barrier) = barrier {
                let _ = timeout(BARRIER_TIMEOUT, barrier.wait(sent)).await;
                if let Some(mut puts) = puts {
                    puts.written = barrier.backlog.lock().written;
                }
            }
            drop(turn);
        };
        let stop = self.load.tasks.token();
        self.load.tasks.spawn("cancelled-call", async move {
            stop.run_until_cancelled(keep_turn).await;
        });
    }
}

impl Drop for FirstLogin<'_> {
    fn drop(&mut self) {
        self.load.logging_in.lock().remove(&self.origin);
    }
}

impl Drop for Shedding<'_> {
    fn drop(&mut self) {
        self.0.set_capacities(self.0.capacities);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
    use meridian_etcd_api::{etcdserverpb as pb, v3lockpb};
    use meridian_keyspace::{HistoryLimits, Keyspace, LeaseId, Record, record::Fields};

    use super::*;
    use crate::{EtcdError, HomeStatus, Replies, ResponseHeader, StreamCall};

    const BCRYPT: Duration = Duration::from_millis(60);

    /// Applies one call per millisecond, also if it is cancelled. It never gives a lock to anyone.
    struct SlowEtcd {
        busy_until: Mutex<Instant>,
    }

    impl SlowEtcd {
        fn new() -> Arc<Self> {
            let busy_until = Mutex::new(Instant::now());
            Arc::new(Self { busy_until })
        }

        fn backlog(&self) -> Duration {
            *self.busy_until.lock() - Instant::now()
        }
    }

    #[meridian_macros::async_trait]
    impl Home for SlowEtcd {
        fn describe(&self) -> HomeStatus {
            unreachable!()
        }

        async fn unary(&self, _: Call) -> Result<Reply, CallError> {
            let backlog = self.backlog() + Duration::from_millis(1);
            *self.busy_until.lock() = Instant::now() + backlog;
            std::future::pending().await
        }

        async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
            unreachable!()
        }

        async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
            sleep(self.backlog()).await;
            Ok(ResponseHeader::default())
        }
    }

    /// A node in front of an etcd that checks one password at a time.
    fn load() -> Load {
        let load = Load::new(Destination::Etcd, SlowEtcd::new(), TaskGroup::root("test"));
        load.lanes[Lane::Passwords as usize].set_capacity(PASSWORD_COST);
        load
    }

    async fn login(
        load: &Load,
        (address, connection): (u32, u32),
        name: &str,
        password: String,
    ) -> Result<Reply, CallError> {
        let is_correct = password == "secret";
        let call = Call {
            origin: Origin {
                address,
                connection,
                ..Origin::default()
            },
            ..Call::encode(
                Method::AuthAuthenticate,
                &pb::AuthenticateRequest {
                    name: name.to_owned(),
                    password,
                },
            )
        };
        let etcd = async {
            sleep(BCRYPT).await;
            let reply = Reply {
                metadata: Default::default(),
                message: Default::default(),
            };
            if is_correct {
                Ok(reply)
            } else {
                Err(EtcdError::AUTH_FAILED.into())
            }
        };
        load.admit(&call, None, || false)
            .await?
            .send(&call, etcd)
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_logins_takes_at_most_half_of_the_cores() {
        let load = Load::new(Destination::Etcd, SlowEtcd::new(), TaskGroup::root("test"));
        let guess = |n: u32| login(&load, (n, n), "root", format!("guess{n}"));
        let flood: FuturesUnordered<_> = (1..=2000).map(guess).collect();
        let first_round: Vec<_> = flood.take_until(sleep(BCRYPT * 3 / 2)).collect().await;
        let errors = first_round.into_iter().filter_map(Result::err);
        let checked = errors
            .filter(|error| error.is(EtcdError::AUTH_FAILED))
            .count();
        let cores = std::thread::available_parallelism().unwrap().get();
        assert!((1..=cores.div_ceil(2)).contains(&checked), "{checked}");
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_passwords_do_not_lock_out_a_client_that_knows_its_own() {
        // The attacker's connections and passwords, and the client's address, name and earlier login.
        let cases = [
            (4, 500, 1, "root", false),
            (500, 1, 1, "root", false),
            (500, 500, 2, "root", false),
            (500, 500, 1, "alice", false),
            (500, 500, 1, "root", true),
        ];
        for case @ (connections, passwords, address, name, has_logged_in) in cases {
            let load = &load();
            if has_logged_in {
                login(load, (address, 1001), name, "secret".into())
                    .await
                    .unwrap();
            }
            let guess = |n: u32| {
                login(
                    load,
                    (1, 1 + n % connections),
                    "root",
                    format!("guess{}", n % passwords),
                )
            };
            let mut attack = (0..500).map(guess).collect::<FuturesUnordered<_>>().count();
            let _ = tokio::time::timeout(Duration::from_secs(1), &mut attack).await;
            let started = Instant::now();
            let client = login(load, (address, 1002), name, "secret".into())
                .map(|result| (result, started.elapsed()));
            let ((result, waited), _) = tokio::join!(client, attack);
            assert!(
                result.is_ok() && waited <= 25 * BCRYPT,
                "{case:?}: {waited:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_logins_does_not_lock_out_other_connections_of_its_address() {
        // The attacker's connections, user names and password, and whether the client has logged in before.
        let cases = [
            (1, 1, "secret", true),
            (10, 3000, "guess", false),
            (3000, 3000, "guess", true),
        ];
        for case @ (connections, names, password, has_logged_in) in cases {
            let load = &load();
            let client = || login(load, (1, 9000), "user0", "secret".into());
            if has_logged_in {
                client().await.unwrap();
            }
            let hostile = async |n: u32| {
                let name = format!("user{}", n % names);
                login(load, (1, 1 + n % connections), &name, password.into()).await
            };
            let mut attack = (0..3000)
                .map(hostile)
                .collect::<FuturesUnordered<_>>()
                .count();
            let _ = tokio::time::timeout(Duration::from_secs(1), &mut attack).await;
            let (result, _) = tokio::join!(tokio::time::timeout(25 * BCRYPT, client()), attack);
            assert!(matches!(result, Ok(Ok(_))), "{case:?}");
        }
    }

    /// Sends `call` to an etcd that responds after `latency`.
    async fn send(load: &Load, call: Call, latency: Duration) -> Result<Reply, CallError> {
        let etcd = async {
            sleep(latency).await;
            Ok(Reply {
                metadata: Default::default(),
                message: Default::default(),
            })
        };
        load.admit(&call, None, || false)
            .await?
            .send(&call, etcd)
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn every_queue_serves_a_burst_that_takes_minutes() {
        for (method, clients, latency) in [
            (Method::AuthAuthenticate, 2000, BCRYPT),
            (Method::KvPut, 10_000, Duration::from_secs(6)),
            (Method::LeaseLeases, 1000, Duration::from_secs(4)),
            (Method::MaintenanceHashKv, 6, Duration::from_secs(20)),
        ] {
            for timeout in [None, Some(Duration::from_secs(180))] {
                let load = &load();
                let calls: FuturesUnordered<_> = (1..=clients)
                    .map(|connection| {
                        let mut call = Call::encode(method, &());
                        call.origin.connection = connection;
                        call.deadline = timeout.map(|timeout| Instant::now() + timeout);
                        send(load, call, latency)
                    })
                    .collect();
                let results: Vec<_> = calls.collect().await;
                let error = results.into_iter().find_map(Result::err);
                assert!(error.is_none(), "{method:?}, {timeout:?}: {error:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_time_out_and_retry_do_not_waste_the_turns() {
        const CLIENTS: u32 = 1000;
        const TIMEOUT: Duration = Duration::from_secs(5);
        for bcrypt in [BCRYPT, 8 * BCRYPT] {
            let load = &load();
            let log_in = async |n| {
                sleep(TIMEOUT * n / CLIENTS).await;
                loop {
                    let deadline = Instant::now() + TIMEOUT;
                    let mut call = Call::encode(Method::AuthAuthenticate, &());
                    call.deadline = Some(deadline);
                    let attempt = tokio::time::timeout_at(deadline, send(load, call, bcrypt));
                    if matches!(attempt.await, Ok(Ok(_))) {
                        break;
                    }
                }
            };
            let clients: FuturesUnordered<_> = (0..CLIENTS).map(log_in).collect();
            let admitted = clients
                .take_until(sleep(bcrypt * CLIENTS + TIMEOUT))
                .count();
            assert_eq!(admitted.await, CLIENTS as usize, "{bcrypt:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_of_etcd_is_not_reported_as_too_many_requests() {
        let call = &Call::encode(Method::AuthAuthenticate, &());
        for (outage, expected) in [(12, None), (600, Some(tonic::Code::Unavailable))] {
            let load = &load();
            let started = Instant::now();
            let etcd = async || {
                if started.elapsed().as_secs() < outage {
                    sleep(Duration::from_secs(3)).await;
                    return Err(CallError::no_connection());
                }
                sleep(BCRYPT).await;
                Ok(Reply {
                    metadata: Default::default(),
                    message: Default::default(),
                })
            };
            let log_in = async |_| {
                load.admit(call, None, || false)
                    .await?
                    .send(call, etcd())
                    .await
            };
            let results = futures_util::future::join_all((0..20).map(log_in)).await;
            let last = results.last().unwrap().as_ref().err();
            assert_eq!(last.map(|error| error.code), expected, "{last:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_call_runs_alone_even_if_its_client_cancels_it() {
        let load = load();
        let large = Call::encode(
            Method::KvRange,
            &pb::RangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                ..Default::default()
            },
        );
        let small = Call::new(Method::KvPut, Default::default());
        let sent = load
            .admit(&large, None, || false)
            .await
            .unwrap()
            .send(&large, std::future::pending());
        assert!(sent.now_or_never().is_none() && load.explains_slowness());
        assert!(load.admit(&large, None, || false).now_or_never().is_none());
        assert!(load.admit(&small, None, || false).now_or_never().is_some());
        let shedding = load.shed();
        sleep(EXPLAINED_MAX).await;
        assert!(
            !load.explains_slowness()
                && load.admit(&large, None, || false).now_or_never().is_none()
        );
        drop(shedding);
        assert!(load.admit(&large, None, || false).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn writes_without_a_response_do_not_pile_up_in_etcd() {
        let keyspace = Keyspace::new(HistoryLimits::UNLIMITED);
        let replica = Arc::new(SharedKeyspace::new(keyspace));
        let lock = v3lockpb::LockRequest {
            name: "a".into(),
            lease: 7,
        };
        for (call, cancelled_after) in [
            (Call::encode(Method::KvPut, &()), Duration::ZERO),
            (Call::encode(Method::LeaseGrant, &()), Duration::ZERO),
            (Call::encode(Method::LockLock, &lock), Duration::ZERO),
            (
                Call::encode(Method::LockLock, &lock),
                Duration::from_secs(60),
            ),
        ] {
            let etcd = SlowEtcd::new();
            let load = Load::new(Destination::Etcd, etcd.clone(), TaskGroup::root("test"));
            let write = async |_| {
                let admitted = load
                    .admit(&call, Some(replica.clone()), || false)
                    .await
                    .unwrap();
                let response = admitted.send(&call, etcd.unary(call.clone()));
                timeout(cancelled_after, response).await.unwrap_err();
            };
            let mut flood = (0..5000)
                .map(write)
                .collect::<FuturesUnordered<_>>()
                .count();
            while timeout(LINGER_MIN, &mut flood).await.is_err() {
                assert!(etcd.backlog().as_millis() <= 512, "{:?}", call.method);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_locks_without_a_lease_reach_etcd_slowly_and_delay_no_put() {
        let keyspace = Keyspace::new(HistoryLimits::UNLIMITED);
        let replica = Arc::new(SharedKeyspace::new(keyspace));
        let put = Call::new(Method::KvPut, Default::default());
        for method in [Method::LockLock, Method::ElectionCampaign] {
            let load = load();
            let started = Instant::now();
            let call = Call::new(method, Default::default());
            for _ in 0..1000 {
                let admitted = load
                    .admit(&call, Some(replica.clone()), || false)
                    .await
                    .unwrap();
                admitted.send(&call, std::future::pending()).now_or_never();
                assert!(load.admit(&put, None, || false).now_or_never().is_some());
            }
            assert_eq!(started.elapsed().as_secs(), 7);
        }
    }

    /// Returns a replica in which lease 7 has `keys` keys.
    fn replica_with_lease(keys: u32) -> Arc<SharedKeyspace> {
        let revision = Revision::new(9);
        let record = |n: u32| {
            Record::new(Fields {
                key: &n.to_be_bytes(),
                create_revision: revision,
                lease: LeaseId::new(7),
                ..Default::default()
            })
        };
        let keyspace = Keyspace::restore(HistoryLimits::UNLIMITED, revision, (0..keys).map(record));
        Arc::new(SharedKeyspace::new(keyspace))
    }

    /// Returns a transaction whose puts with lease 7 are in a nested branch that never runs.
    fn leased_puts(count: usize) -> Call {
        use pb::request_op::Request;
        let put = Request::RequestPut(pb::PutRequest {
            lease: 7,
            ..Default::default()
        });
        let nested = Request::RequestTxn(pb::TxnRequest {
            failure: vec![put.into(); count],
            ..Default::default()
        });
        let transaction = pb::TxnRequest {
            success: vec![nested.into()],
            ..Default::default()
        };
        Call::encode(Method::KvTxn, &transaction)
    }

    #[tokio::test(start_paused = true)]
    async fn puts_of_a_restricted_user_cost_as_much_as_their_lease_has_keys() {
        // The lease's keys, the puts, whether the user is restricted, and whether the call is large unless it is refused.
        for case @ (keys, puts, is_restricted, expected) in [
            (10, 125, true, Some(false)),
            (2_000, 125, true, Some(true)),
            (20_000, 1, true, Some(true)),
            (20_000, 125, true, None),
            (20_000, 125, false, Some(false)),
        ] {
            let load = load();
            let call = leased_puts(puts);
            let admitted = load.admit(&call, Some(replica_with_lease(keys)), || is_restricted);
            let is_large = admitted.await.ok().map(|admitted| {
                admitted.send(&call, std::future::pending()).now_or_never();
                load.explains_slowness()
            });
            assert_eq!(is_large, expected, "{case:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_puts_counts_the_keys_that_it_adds_to_its_lease() {
        let load = load();
        let replica = replica_with_lease(0);
        let call = leased_puts(125);
        // The replica shows that the first burst added nothing, so the second starts from zero.
        for _ in 0..2 {
            let admit = |_| (load.admit(&call, Some(replica.clone()), || true)).now_or_never();
            let admitted: Vec<_> = (0..300).filter_map(admit).collect();
            assert_eq!(admitted.len(), 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_already_wait_learn_that_a_lease_is_large() {
        let load = &load();
        let in_flight = &AtomicU64::new(0);
        let call = &Call::encode(
            Method::LeaseTimeToLive,
            &pb::LeaseTimeToLiveRequest { id: 1, keys: true },
        );
        let etcd = async || {
            let others = in_flight.fetch_add(1, Relaxed);
            sleep(Duration::from_millis(10)).await;
            in_flight.fetch_sub(1, Relaxed);
            others
        };
        let list = async |_| {
            let mut others = 0;
            let response = async {
                others = etcd().await;
                Ok(Reply {
                    metadata: Default::default(),
                    message: vec![0; 1 << 20].into(),
                })
            };
            let admitted = load.admit(call, None, || false).await.unwrap();
            admitted.send(call, response).await.unwrap();
            others
        };
        let others: Vec<_> = (0..100)
            .map(list)
            .collect::<FuturesUnordered<_>>()
            .collect()
            .await;
        let uninformed = (WINDOW_COST / LEASE_LIST_COST) as usize;
        assert_eq!(others[uninformed..].iter().max(), Some(&0));
    }
}
