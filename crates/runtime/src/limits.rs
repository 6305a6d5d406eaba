//! Limits on what the clients of a gateway can hold, per client and in total.
//!
//! A client is an IPv4 address or an IPv6 /64 network. All frontends share one [`Limiter`]. Each
//! connection has an [`Account`], and whatever it holds is a [`Charge`] that is released on drop.
//! [`serve`] applies the limits to an HTTP or gRPC request. `docs/security.md` describes the rules.

mod rate;
mod request;
mod response;

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use rustix::process::{Resource::Nofile, getrlimit, setrlimit};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use rate::RateLimit;
pub use request::{
    ResponseKind, add_json_tree, add_request_bytes, charge_current, meter_upstream,
    note_upstream_bytes, read_message, reserve_response, run_history_read, serve,
    wait_for_oversize_slot,
};
pub use response::{Chunk, MeteredBody, ResponseBody};

/// The last eighth of each total is kept for clients that use at most 1/64 of their own limit.
const RESERVED_FRACTION: usize = 8;
const LIGHT_FRACTION: usize = 64;

/// File descriptors kept for the admin port, the home, health checks, DNS forwarding and files.
const RESERVED_DESCRIPTORS: usize = 4096;

/// Watches of one client that read history from the home at once: half of a gateway's.
const HISTORY_READS_MAX: usize = 32;

/// Calls of one client at the home with tokens that it has not accepted yet: 1/16 of a link's streams.
const UNVERIFIED_CALLS_MAX: usize = 512;

/// Minimum time between two warnings in the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

const REJECTED: &str = "meridian_client_limit_rejections_total";
const USED: &str = "meridian_client_limit_used";
const TOTAL: &str = "meridian_client_limit_capacity";

/// Registers the descriptions of the limiter's metrics.
pub fn describe_metrics() {
    describe_counter!(REJECTED, "Rejections by a client limit, by limit and scope");
    describe_gauge!(USED, "What all clients hold together, by limit");
    describe_gauge!(TOTAL, "What all clients may hold together, by limit");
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
    /// etcd watches and Consul blocking queries.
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
    /// Amplifying UDP responses per second to one network; zero for no limit.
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
        let mut files = getrlimit(Nofile);
        files.current = files.maximum;
        // On failure the old limit stays, and is read below.
        let _ = setrlimit(Nofile, files);
        match getrlimit(Nofile).current.map(usize::try_from) {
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

/// Tracks what the clients of one gateway hold.
#[derive(Debug)]
pub struct Limiter {
    config: ClientLimits,
    used: [AtomicUsize; RESOURCES],
    /// Locked only when an account is opened or a client's last account is dropped.
    clients: Mutex<HashMap<IpAddr, Weak<Client>>>,
    last_warning: Mutex<Option<Instant>>,
}

impl Limiter {
    /// Creates a limiter without clients.
    pub fn new(config: ClientLimits) -> Arc<Self> {
        Arc::new(Self {
            config,
            used: Default::default(),
            clients: Mutex::default(),
            last_warning: Mutex::default(),
        })
    }

    /// The limits in force.
    pub fn config(&self) -> &ClientLimits {
        &self.config
    }

    /// Opens an account for a client without a connection, such as the sender of a datagram.
    pub fn account(self: &Arc<Self>, peer: IpAddr) -> Arc<Account> {
        Account::new(self.client(peer), None)
    }

    /// Charges a new connection. A connection over the limit gets an account that rejects every
    /// request, or nothing if there are too many of those as well.
    pub(crate) fn connect(self: &Arc<Self>, peer: IpAddr) -> Option<Charge> {
        let admitted = self.account(peer).charge(Resource::Connections, 1);
        let reject = |exceeded| {
            Account::new(self.client(peer), Some(exceeded)).charge(Resource::RejectedConnections, 1)
        };
        admitted.or_else(reject).ok()
    }

    /// Sets the gauges to the current usage.
    pub fn publish_metrics(&self) {
        for (index, (name, ..)) in DEFAULTS.into_iter().enumerate() {
            gauge!(USED, "limit" => name).set(self.used[index].load(Relaxed) as f64);
            gauge!(TOTAL, "limit" => name).set(self.config.limits[index].total as f64);
        }
    }

    fn client(self: &Arc<Self>, peer: IpAddr) -> Arc<Client> {
        let address = match peer.to_canonical() {
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
            v4 @ IpAddr::V4(_) => v4,
        };
        let mut clients = self.clients.lock();
        let entry = clients.entry(address).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let client = Arc::new(Client {
                limiter: Arc::clone(self),
                address,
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
    used: [AtomicUsize; RESOURCES],
    /// Lets one response at a time count towards the total only.
    oversize_slot: Arc<Semaphore>,
    history_reads: Semaphore,
    unverified_calls: Semaphore,
}

impl Client {
    /// Checks usage figures against `quarters`/4 of the client's limit, and against the total.
    fn check(
        &self,
        resource: Resource,
        own: usize,
        total: usize,
        quarters: Option<usize>,
    ) -> Result<(), LimitExceeded> {
        let limit = self.limiter.config.limits[resource as usize];
        let reserved = match own <= limit.per_client.div_ceil(LIGHT_FRACTION) {
            true => 0,
            false => limit.total / RESERVED_FRACTION,
        };
        let scope = if quarters.is_some_and(|n| own > limit.per_client.saturating_mul(n) / 4) {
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
        let LimitExceeded { name, scope } = exceeded;
        counter!(REJECTED, "limit" => name, "scope" => scope).increment(1);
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
    rejected: Option<LimitExceeded>,
    /// Notified when the connection must be closed.
    pub(crate) evicted: Notify,
}

impl Account {
    fn new(client: Arc<Client>, rejected: Option<LimitExceeded>) -> Arc<Self> {
        Arc::new(Self {
            client,
            rejected,
            evicted: Notify::new(),
        })
    }

    /// Whether the connection is over the limit and must only be used to report that.
    pub fn is_rejected(&self) -> bool {
        self.rejected.is_some()
    }

    /// The client's slots for calls to the home with a token that may be forged.
    pub fn unverified_calls(&self) -> &Semaphore {
        &self.client.unverified_calls
    }

    /// Takes `amount` of a resource.
    ///
    /// # Errors
    /// The limit that this would exceed.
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

    /// Changes the amount. Shrinking always succeeds. A failure is not counted as a rejection.
    ///
    /// # Errors
    /// The limit that this would exceed; the amount is unchanged.
    pub fn resize(&mut self, amount: usize) -> Result<(), LimitExceeded> {
        self.resize_within(amount, 4)
    }

    fn resize_within(&mut self, amount: usize, quarters: usize) -> Result<(), LimitExceeded> {
        if amount > self.amount {
            // Checked before it is added, so that a huge request that fails never makes another one
            // fail. Concurrent calls can exceed a limit by one charge per thread.
            self.check(amount - self.amount, quarters)?;
        }
        self.set(amount);
        Ok(())
    }

    fn check(&self, more: usize, quarters: usize) -> Result<(), LimitExceeded> {
        let (client, index) = (&self.account.client, self.resource as usize);
        let own = client.used[index].load(Relaxed).saturating_add(more);
        let total = client.limiter.used[index]
            .load(Relaxed)
            .saturating_add(more);
        match self.oversize_slot {
            None => client.check(self.resource, own, total, Some(quarters)),
            Some(_) => client.check(self.resource, usize::MAX, total, None),
        }
    }

    /// Changes the amount without a check.
    fn set(&mut self, amount: usize) {
        // Atomic addition wraps, so this also subtracts.
        let difference = amount.wrapping_sub(self.amount);
        if difference == 0 {
            return;
        }
        let (client, index) = (&self.account.client, self.resource as usize);
        client.limiter.used[index].fetch_add(difference, Relaxed);
        if self.oversize_slot.is_none() {
            client.used[index].fetch_add(difference, Relaxed);
        }
        self.amount = amount;
    }

    fn move_to_slot(&mut self, slot: OwnedSemaphorePermit) {
        self.account.client.used[self.resource as usize].fetch_sub(self.amount, Relaxed);
        self.oversize_slot = Some(slot);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests;
