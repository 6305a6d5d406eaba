//! Limits on what the clients of a gateway can hold, and fair shares of the work that they cause.
//!
//! A client is an IPv4 address or an IPv6 /64 network. All frontends share one [`Limiter`]. Each
//! connection has an [`Account`], and whatever it holds is a [`Charge`] that is released on drop.
//! [`serve`] applies the limits to an HTTP or gRPC request. Work is not limited but ordered: it waits in a
//! [`FairQueue`] when the CPU or etcd is busy. `docs/reference/limits.md` describes the rules.

mod cpu;
mod queue;
mod rate;
mod request;

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use cpu::{Executor, Metered, expect_long_work, thread_time, yield_if_due};
pub use queue::{FairQueue, NoTurn, Origin, Turn};
pub use rate::RateLimit;
pub use request::{
    Chunk, MeteredBody, ResponseBody, ResponseKind, add_json_tree, add_request_bytes,
    charge_current, current_origin, meter_upstream, note_upstream_bytes, read_message,
    reserve_response, run_for_client, run_history_read, serve, wait_for_oversize_slot,
};

/// One eighth of each total limit is reserved for light clients.
const RESERVED_FRACTION: usize = 8;
/// A light client uses at most 1/64 of its per-client limit.
const LIGHT_FRACTION: usize = 64;
/// A light connection uses at most 1/1024 of the per-client limit. Such connections may exceed that limit by an
/// eighth, so that one program does not lock out the others behind its address.
const LIGHT_CONNECTION_FRACTION: usize = 1024;

/// Returns the most that a light connection holds. An ordinary client needs no less on a node with little memory, so
/// this shrinks with the limit only when there would be room for fewer than eight such connections.
fn light_connection_max(resource: Resource, per_client: usize) -> usize {
    let (_, default, _) = DEFAULTS[resource as usize];
    let share = per_client.max(default) / LIGHT_CONNECTION_FRACTION;
    share.min(per_client / RESERVED_FRACTION / 8)
}

/// File descriptors kept for the admin port, the home, health checks, DNS forwarding and files.
const RESERVED_DESCRIPTORS: usize = 4096;

/// How many of one client's watches may read history from the home at the same time. This is half of what
/// the gateway allows for all clients together.
const HISTORY_READS_MAX: usize = 32;

/// How many concurrent calls one client may make with tokens that the home has not verified yet. This is
/// 1/16 of the QUIC streams of a link.
const UNVERIFIED_CALLS_MAX: usize = 512;

/// Minimum time between two warnings in the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

crate::declare_metrics! {
    /// Requests and connections that a client limit rejected or delayed.
    Counter REJECTED = "meridian_client_limit_rejections_total" { limit, scope: "per_client" | "total" };
    /// Usage of all clients together.
    Gauge USED = "meridian_client_limit_used" { limit };
    /// Maximum usage of all clients together.
    Gauge TOTAL = "meridian_client_limit_capacity" { limit };
}

/// Something that clients hold and that is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// TCP connections.
    Connections,
    /// Requests in progress, including open gRPC streams.
    Streams,
    /// Calls that stay open at the home, such as a wait for a lock.
    HomeStreams,
    /// Watches and blocking queries.
    Watches,
    /// Bytes of requests that are partly received or in progress.
    RequestBytes,
    /// Bytes of responses that are being built or have not been read.
    ResponseBytes,
    /// Bytes of events queued for watch streams.
    EventBytes,
    /// Snapshots and range streams that are relayed from the home at the pace of the client.
    Downloads,
    /// DNS queries that wait for a recursor.
    DnsForwards,
    /// Connections over the limit that stay open briefly to report the error.
    RejectedConnections,
    /// "Too many requests" responses that have not been read.
    RejectedStreams,
}

const RESOURCES: usize = Resource::RejectedStreams as usize + 1;

/// The limit of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// For one client.
    pub per_client: usize,
    /// For all clients together.
    pub total: usize,
}

/// With this much memory, one client can take at most half of it under the default limits (`docs/reference/limits.md`).
const DEFAULTS_MEMORY_BYTES: u64 = 16 << 30;

/// Every limit in bytes leaves room for the largest request that is allowed by default.
const BYTES_MIN: usize = 16 << 20;

/// The name and default limit of each resource, in the order of [`Resource`].
const DEFAULTS: [(&str, usize, usize); RESOURCES] = [
    ("connections", 10_240, 32_768),
    ("streams", 16_384, 65_536),
    // A link has 8,192 streams; the rest stay free for short calls.
    ("home_streams", 2_048, 6_144),
    ("watches", 1 << 18, 1 << 20),
    ("request_bytes", 256 << 20, 1 << 30),
    ("response_bytes", 512 << 20, 2 << 30),
    ("event_bytes", 256 << 20, 1 << 30),
    ("downloads", 8, 32),
    ("dns_forwards", 256, 512),
    ("rejected_connections", 64, 256),
    ("rejected_streams", 16_384, 32_768),
];

/// The limits of all resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    limits: [Limit; RESOURCES],
    /// Rate limit per network for UDP responses that could amplify an attack; zero for no limit.
    pub dns_responses_per_second: u64,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            limits: DEFAULTS.map(|(_, per_client, total)| Limit { per_client, total }),
            dns_responses_per_second: 1000,
        }
    }
}

impl ClientLimits {
    /// Returns the limits for a process that may use `memory_bytes`: the defaults, or their share for less memory.
    pub fn for_memory(memory_bytes: u64) -> Self {
        let mebibytes = |bytes: u64| (bytes.min(DEFAULTS_MEMORY_BYTES) >> 20) as usize;
        let share =
            |limit: usize| limit * mebibytes(memory_bytes) / mebibytes(DEFAULTS_MEMORY_BYTES);
        let mut limits = Self::default();
        for (resource, min) in [
            (Resource::Connections, 1),
            (Resource::Streams, 1),
            (Resource::Watches, 1),
            (Resource::RequestBytes, BYTES_MIN),
            (Resource::ResponseBytes, BYTES_MIN),
            (Resource::EventBytes, BYTES_MIN),
            // Each has a receive window of 16 MiB.
            (Resource::Downloads, 2),
        ] {
            let limit = &mut limits.limits[resource as usize];
            limit.per_client = share(limit.per_client).max(min);
            limit.total = share(limit.total).max(2 * min);
        }
        limits
    }

    /// Returns the limit of one resource.
    pub fn get(&self, resource: Resource) -> Limit {
        self.limits[resource as usize]
    }

    /// Replaces the limit of one resource.
    #[must_use]
    pub fn with(mut self, resource: Resource, limit: Limit) -> Self {
        self.limits[resource as usize] = limit;
        self
    }

    /// Raises the process's limit of open files as far as allowed, and lowers the connection limits
    /// if clients could otherwise take every file descriptor.
    #[must_use]
    pub fn fit_to_process(self) -> Self {
        match crate::os::raise_open_files_limit().map(usize::try_from) {
            Some(Ok(descriptors)) => self.fit_to(descriptors),
            Some(Err(_)) | None => self,
        }
    }

    fn fit_to(mut self, descriptors: usize) -> Self {
        let available = descriptors - RESERVED_DESCRIPTORS.min(descriptors / 2);
        let connections = &mut self.limits[Resource::Connections as usize];
        if connections.total > available {
            connections.total = available;
            connections.per_client = connections.per_client.min(available * 2 / 3);
            tracing::info!(
                open_files = descriptors,
                total = connections.total,
                per_client = connections.per_client,
                "gateway.limits.connections lowered to fit the limit of open files (ulimit -n)"
            );
        }
        self
    }
}

/// A limit was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the limit {name}.{scope} is reached")]
pub struct LimitExceeded {
    name: &'static str,
    scope: &'static str,
}

impl LimitExceeded {
    /// Work has waited too long for its turn.
    fn of_share(name: &'static str) -> Self {
        Self {
            name,
            scope: "per_client",
        }
    }

    fn counted(self) -> Self {
        counter!(REJECTED, "limit" => self.name, "scope" => self.scope).increment(1);
        self
    }
}

/// Tracks what the clients of one gateway hold and do.
#[derive(Debug)]
pub struct Limiter {
    config: ClientLimits,
    used: [AtomicUsize; RESOURCES],
    /// Locked only when an account is opened or a client's last account is dropped.
    clients: Mutex<HashMap<IpAddr, Weak<Client>>>,
    last_warning: Mutex<Option<Instant>>,
    cpu: cpu::Cpu,
    hasher: RandomState,
    last_connection: AtomicU32,
}

/// Returns what counts as one client: an IPv4 address, or the /64 network of an IPv6 address.
pub fn client_network(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl Limiter {
    /// Creates a limiter without clients.
    pub fn new(config: ClientLimits) -> Arc<Self> {
        Arc::new(Self {
            config,
            used: Default::default(),
            clients: Mutex::default(),
            last_warning: Mutex::default(),
            cpu: cpu::Cpu::new(),
            hasher: RandomState::new(),
            last_connection: AtomicU32::new(0),
        })
    }

    /// The limits in force.
    pub fn config(&self) -> &ClientLimits {
        &self.config
    }

    /// Opens an account for a client without a connection, such as the sender of a datagram.
    pub fn account(self: &Arc<Self>, peer: IpAddr) -> Arc<Account> {
        Account::new(self.client(peer), peer, None)
    }

    /// Charges a new connection. A connection over the limit gets an account that rejects every
    /// request. Returns `None` if the limit of such rejected connections is reached too.
    pub(crate) fn connect(self: &Arc<Self>, peer: IpAddr) -> Option<Charge> {
        let admitted = self.account(peer).charge(Resource::Connections, 1);
        let reject = |exceeded| {
            Account::new(self.client(peer), peer, Some(exceeded))
                .charge(Resource::RejectedConnections, 1)
        };
        admitted.or_else(reject).ok()
    }

    /// Sets the gauges to the current usage, and starts the counters at zero.
    pub fn publish_metrics(&self) {
        for (index, (name, ..)) in DEFAULTS.into_iter().enumerate() {
            gauge!(USED, "limit" => name).set(self.used[index].load(Relaxed) as f64);
            gauge!(TOTAL, "limit" => name).set(self.config.limits[index].total as f64);
            for scope in ["per_client", "total"] {
                counter!(REJECTED, "limit" => name, "scope" => scope).increment(0);
            }
        }
    }

    fn client(self: &Arc<Self>, peer: IpAddr) -> Arc<Client> {
        let address = client_network(peer);
        let mut clients = self.clients.lock();
        let entry = clients.entry(address).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let client = Arc::new(Client {
                limiter: Arc::clone(self),
                address,
                address_hash: self.hasher.hash_one(address) as u32,
                first_poll_nanos: AtomicU64::new(0),
                used: Default::default(),
                oversize_slot: Arc::new(Semaphore::new(1)),
                history_reads: Semaphore::new(HISTORY_READS_MAX),
                unverified_calls: Semaphore::new(UNVERIFIED_CALLS_MAX),
            });
            *entry = Arc::downgrade(&client);
            client
        })
    }
}

#[derive(Debug)]
struct Client {
    limiter: Arc<Limiter>,
    address: IpAddr,
    address_hash: u32,
    /// The expected cost of a new connection's polls.
    first_poll_nanos: AtomicU64,
    used: [AtomicUsize; RESOURCES],
    /// Exempts one response at a time from the per-client limit. It still counts towards the total.
    oversize_slot: Arc<Semaphore>,
    history_reads: Semaphore,
    unverified_calls: Semaphore,
}

impl Client {
    /// Checks the usage of a connection, of its client (`own`) and of all clients (`total`) against the limits.
    /// `quarters` is how many quarters of the per-client limit may be used; `None` skips the per-client check.
    fn check(
        &self,
        resource: Resource,
        (connection, own): (usize, usize),
        total: usize,
        quarters: Option<usize>,
    ) -> Result<(), LimitExceeded> {
        let limit = self.limiter.config.limits[resource as usize];
        let reserved = if own <= limit.per_client.div_ceil(LIGHT_FRACTION) {
            0
        } else {
            limit.total / RESERVED_FRACTION
        };
        let is_exempt = || {
            resource != Resource::Connections
                && connection <= light_connection_max(resource, limit.per_client)
                && own.saturating_sub(limit.per_client) <= limit.per_client / RESERVED_FRACTION
        };
        let scope = if quarters
            .is_some_and(|n| own > limit.per_client.saturating_mul(n) / 4 && !is_exempt())
        {
            "per_client"
        } else if total > limit.total - reserved {
            "total"
        } else {
            return Ok(());
        };
        let (name, ..) = DEFAULTS[resource as usize];
        Err(LimitExceeded { name, scope })
    }

    /// Counts and logs a rejection.
    #[cold]
    fn report(&self, exceeded: LimitExceeded) -> LimitExceeded {
        let LimitExceeded { name, scope } = exceeded.counted();
        let mut last = self.limiter.last_warning.lock();
        if last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(client = %self.address, limit = name, scope, "client limit reached; see [gateway.limits]");
        }
        exceeded
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut clients = self.limiter.clients.lock();
        // A new connection may have replaced the entry already.
        if clients.get(&self.address).map(Weak::strong_count) == Some(0) {
            clients.remove(&self.address);
        }
    }
}

/// One connection's handle to the limits of its client.
#[derive(Debug)]
pub struct Account {
    client: Arc<Client>,
    /// The full address. That of `client` can be a network.
    pub peer: IpAddr,
    rejected: Option<LimitExceeded>,
    number: u32,
    /// A hash of the name of the first etcd user that has used the connection.
    user: OnceLock<u32>,
    used: [AtomicUsize; RESOURCES],
    polls: cpu::PollHistory,
    /// Notified when the connection must be closed.
    pub(crate) evicted: Notify,
}

impl Account {
    fn new(client: Arc<Client>, peer: IpAddr, rejected: Option<LimitExceeded>) -> Arc<Self> {
        Arc::new(Self {
            number: client
                .limiter
                .last_connection
                .fetch_add(1, Relaxed)
                .wrapping_add(1)
                .max(1),
            client,
            peer,
            rejected,
            user: OnceLock::new(),
            used: Default::default(),
            polls: Default::default(),
            evicted: Notify::new(),
        })
    }

    /// Identifies the connection's work in a [`FairQueue`].
    pub fn origin(&self) -> Origin {
        Origin {
            node: 0,
            user: self.user.get().copied().unwrap_or(0),
            address: self.client.address_hash,
            connection: self.number,
        }
    }

    /// Counts the connection's work towards the share of a user. `user` is called until it returns one.
    #[inline]
    pub fn identify(&self, user: impl FnOnce() -> Option<Arc<str>>) {
        if self.user.get().is_none()
            && let Some(name) = user()
        {
            let hash = self.client.limiter.hasher.hash_one(&name) as u32;
            let _ = self.user.set(hash);
        }
    }

    /// Whether the connection is over the limit and must only be used to report that.
    pub fn is_rejected(&self) -> bool {
        self.rejected.is_some()
    }

    /// Limits the client's concurrent calls with a token that the home has not verified yet.
    pub fn unverified_calls(&self) -> &Semaphore {
        &self.client.unverified_calls
    }

    /// Takes `amount` of a resource, unless that exceeds a limit.
    pub fn charge(
        self: &Arc<Self>,
        resource: Resource,
        amount: usize,
    ) -> Result<Charge, LimitExceeded> {
        let mut charge = self.empty_charge(resource);
        match charge.resize(amount) {
            Ok(()) => Ok(charge),
            Err(exceeded) => Err(self.client.report(exceeded)),
        }
    }

    /// Creates a charge of zero, to be resized later.
    pub fn empty_charge(self: &Arc<Self>, resource: Resource) -> Charge {
        Charge {
            account: Arc::clone(self),
            resource,
            amount: 0,
            oversize_slot: None,
        }
    }
}

/// An amount of a resource that a client holds until this is dropped.
#[derive(Debug)]
pub struct Charge {
    pub(crate) account: Arc<Account>,
    resource: Resource,
    amount: usize,
    /// While this is held, the amount is not part of the client's own counter.
    oversize_slot: Option<OwnedSemaphorePermit>,
}

impl Charge {
    /// The account that is charged.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Changes the amount, unless that exceeds a limit. A failure is not counted as a rejection.
    pub fn resize(&mut self, amount: usize) -> Result<(), LimitExceeded> {
        self.resize_within(amount, 4)
    }

    fn resize_within(&mut self, amount: usize, quarters: usize) -> Result<(), LimitExceeded> {
        if amount > self.amount {
            // Check first and add afterwards. Otherwise a huge charge would briefly inflate the counters and
            // make other requests fail. As a result, concurrent calls can exceed a limit by one charge per thread.
            self.check(amount - self.amount, quarters)?;
        }
        self.set(amount);
        Ok(())
    }

    fn check(&self, more: usize, quarters: usize) -> Result<(), LimitExceeded> {
        let client = &self.account.client;
        let index = self.resource as usize;
        let [connection, own, total] = [&self.account.used, &client.used, &client.limiter.used]
            .map(|used| used[index].load(Relaxed).saturating_add(more));
        match self.oversize_slot {
            None => client.check(self.resource, (connection, own), total, Some(quarters)),
            // `usize::MAX` keeps an oversize response out of the share that is reserved for light clients.
            Some(_) => client.check(self.resource, (connection, usize::MAX), total, None),
        }
    }

    /// Changes the amount without a check.
    fn set(&mut self, amount: usize) {
        // Atomic addition wraps, so this also subtracts.
        let difference = amount.wrapping_sub(self.amount);
        if difference == 0 {
            return;
        }
        let client = &self.account.client;
        let index = self.resource as usize;
        client.limiter.used[index].fetch_add(difference, Relaxed);
        if self.oversize_slot.is_none() {
            client.used[index].fetch_add(difference, Relaxed);
            self.account.used[index].fetch_add(difference, Relaxed);
        }
        self.amount = amount;
    }

    fn move_to_slot(&mut self, slot: OwnedSemaphorePermit) {
        for used in [&self.account.used, &self.account.client.used] {
            used[self.resource as usize].fetch_sub(self.amount, Relaxed);
        }
        self.oversize_slot = Some(slot);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{Request, Response, StatusCode, Version};
    use http_body_util::{BodyExt, Full};

    use super::*;

    fn limiter(resource: Resource, per_client: usize, total: usize) -> Arc<Limiter> {
        Limiter::new(ClientLimits::default().with(resource, Limit { per_client, total }))
    }

    #[test]
    fn one_client_can_take_about_half_of_the_memory() {
        // The formula of docs/reference/limits.md.
        let weights = [
            (Resource::Connections, 256 << 10),
            (Resource::Streams, 64 << 10),
            (Resource::Watches, 2 << 10),
            (Resource::RequestBytes, 3),
            (Resource::ResponseBytes, 3),
            (Resource::EventBytes, 3),
        ];
        for gibibytes in [1, 3, 16] {
            let limits = ClientLimits::for_memory(gibibytes << 30);
            let most = weights.map(|(resource, weight)| limits.get(resource).per_client * weight);
            assert_eq!(most.iter().sum::<usize>() as u64, gibibytes * (448 << 20));
        }
        assert_eq!(ClientLimits::for_memory(u64::MAX), ClientLimits::default());
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    async fn respond(account: &Arc<Account>, bytes: usize) -> Response<MeteredBody<Full<Bytes>>> {
        fn rejection() -> Response<Full<Bytes>> {
            Response::builder()
                .status(429)
                .body(Full::default())
                .unwrap()
        }
        let request = Request::builder().version(Version::HTTP_2).body(());
        let handle = |_| async move {
            match reserve_response(bytes, ResponseKind::Range) {
                Ok(()) => Response::new(Full::from(vec![0; bytes])),
                Err(_) => rejection(),
            }
        };
        serve(account, request.unwrap(), |_, _| rejection(), handle)
            .await
            .unwrap()
    }

    #[test]
    fn heavy_clients_leave_a_reserve_for_light_ones() {
        let limiter = limiter(Resource::Watches, 640, 800);
        let charge = |peer, amount| limiter.account(ip(peer)).charge(Resource::Watches, amount);
        let first = charge("10.0.0.1", 640).unwrap();
        let more = first.account.charge(Resource::Watches, 1);
        assert_eq!(more.unwrap_err().scope, "per_client");
        let second = charge("10.0.0.2", 60).unwrap();
        assert_eq!(charge("10.0.0.2", 1).unwrap_err().scope, "total");
        assert!(charge("10.0.0.3", 10).is_ok());
        assert!(charge("10.0.0.3", 11).is_err());
        drop((first, second));
        assert!(limiter.clients.lock().is_empty());
        assert!(limiter.used.iter().all(|used| used.load(Relaxed) == 0));
    }

    #[test]
    fn a_heavy_connection_leaves_room_for_light_ones_from_its_address() {
        for (gibibytes, light_connections) in [(16, 128), (1, 8)] {
            let limits = ClientLimits::for_memory(gibibytes << 30);
            let per_client = limits.get(Resource::Streams).per_client;
            let limiter = Limiter::new(limits);
            let charge = |amount| {
                limiter
                    .account(ip("10.0.0.1"))
                    .charge(Resource::Streams, amount)
            };
            let heavy = charge(per_client).unwrap();
            assert!(heavy.account.charge(Resource::Streams, 1).is_err() && charge(17).is_err());
            let light: Vec<_> = std::iter::from_fn(|| charge(16).ok()).collect();
            assert_eq!(light.len(), light_connections);
        }
    }

    #[test]
    fn a_client_is_an_ipv4_address_or_an_ipv6_network() {
        let limiter = limiter(Resource::Connections, 1, 100);
        for (first, second, same) in [
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.2", false),
            ("2001:db8::1", "2001:db8::2", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            let _first = limiter.connect(ip(first)).unwrap();
            let charge = limiter.connect(ip(second)).unwrap();
            assert_eq!(charge.account.is_rejected(), same, "{first} {second}");
        }
    }

    #[test]
    fn connections_leave_file_descriptors_for_the_node() {
        let fitted = |files| {
            let limit =
                ClientLimits::default().fit_to(files).limits[Resource::Connections as usize];
            (limit.per_client, limit.total)
        };
        assert_eq!(fitted(1024), (341, 512));
        assert_eq!(fitted(1 << 20), (10_240, 32_768));
    }

    #[tokio::test]
    async fn one_response_at_a_time_may_exceed_the_client_limit() {
        let account = limiter(Resource::ResponseBytes, 100_000, 1_000_000).account(ip("10.0.0.1"));
        let unwritten = respond(&account, 300_000).await.frame().await.unwrap();
        assert_eq!(respond(&account, 300_000).await.status(), 429);
        assert_eq!(respond(&account, 40_000).await.status(), StatusCode::OK);
        drop(unwritten);
        assert_eq!(respond(&account, 300_000).await.status(), StatusCode::OK);
        assert_eq!(respond(&account, 900_000).await.status(), 429);
    }

    #[tokio::test]
    async fn a_transaction_cannot_grow_in_the_oversize_slot() {
        let account = limiter(Resource::ResponseBytes, 1 << 20, 1 << 30).account(ip("10.0.0.1"));
        for (kind, more, fits) in [
            (ResponseKind::Other, 0, true),
            (ResponseKind::Other, 8 << 20, false),
            (ResponseKind::Range, 8 << 20, true),
        ] {
            let call = async {
                note_upstream_bytes(2 << 20);
                tokio::task::yield_now().await;
                note_upstream_bytes(more);
            };
            let request = async {
                let result = meter_upstream(kind, call).await;
                assert_eq!(result.is_ok(), fits, "{kind:?} {more}");
            };
            run_history_read(Some(Arc::clone(&account)), request).await;
        }
    }

    #[tokio::test]
    async fn a_response_without_a_body_counts_until_its_headers_are_written() {
        let account = limiter(Resource::Streams, 1, 100).account(ip("10.0.0.1"));
        let (unwritten, _) = respond(&account, 0).await.into_parts();
        assert_eq!(respond(&account, 0).await.status(), 429);
        drop(unwritten);
        assert_eq!(respond(&account, 0).await.status(), StatusCode::OK);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_is_shared_by_a_network_and_refills() {
        let allowed = |rate: &RateLimit| {
            (0..100)
                .filter(|n| rate.allow([10, 0, 0, *n].into()))
                .count()
        };
        let rate = RateLimit::new(10);
        assert_eq!(allowed(&rate), 10);
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(allowed(&rate), 5);
        assert_eq!(allowed(&RateLimit::new(0)), 100);
    }
}
