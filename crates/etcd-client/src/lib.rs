//! An etcd cluster as the home: connection pool, retries, snapshots and the log.
//!
//! Messages pass through unchanged. A call that may have reached etcd is retried only if it has no side
//! effects.

mod anonymity;
mod calls;
mod client;
mod connector;
mod decode;
mod impersonation;
mod log;
mod metrics;
mod policy;
mod pool;
mod status;
#[cfg(test)]
mod tests;
mod transport;
pub mod version;
mod watch;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use meridian_etcd_api::etcdserverpb::AlarmType;
use meridian_home::{
    Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader,
    StreamCall, WatchError, certificate_user,
    cluster::{AuthPolicy, Cluster, Credentials, PolicyRequest},
};
use meridian_keyspace::{Fingerprint, KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use meridian_runtime::{TaskGroup, connect};
pub use version::Version;

pub use self::metrics::METRICS;
use self::{
    client::NodeClient,
    connector::Connector,
    pool::{Endpoint, Pool},
    status::StatusReader,
};
pub use crate::transport::{
    dial::{LocalSocket, RemoteConfigError, RemoteTls},
    pause::SEND_DELAY_MAX,
    peer_port::PeerPort,
};
use crate::{
    anonymity::Anonymity,
    impersonation::Impersonator,
    policy::PolicyCache,
    transport::{dial::dialers, timeouts},
};

/// Default number of connections per endpoint. A large response on one leaves the other free.
pub const CONNECTIONS: usize = 2;

/// Settings of a [`RemoteHome`].
#[derive(Clone, Debug)]
pub struct RemoteConfig {
    /// The members' client URLs: `http://host:port` or `https://host:port`.
    pub endpoints: Vec<String>,
    /// For `https` endpoints. The default is the system's authorities and no client certificate.
    pub tls: Option<RemoteTls>,
    /// A cheaper way to one of the endpoints.
    pub local_socket: Option<LocalSocket>,
    /// Opens the connections, unless the endpoints can be dialled as they are.
    pub connector: Option<Arc<dyn connect::Connector>>,
    /// The timeout of calls without a deadline, and the maximum time to wait for a connection.
    pub call_timeout: Duration,
    /// The number of HTTP/2 connections per endpoint.
    pub connections: usize,
    /// This node's own login. It is used for a client's call only if that names a [`certificate_user`].
    pub credentials: Option<Credentials>,
    /// Whether clients' calls use these connections. If so, the client certificate must have no common
    /// name, because etcd would use it as the user name for every call that has no token.
    pub forwards_clients: bool,
    /// Whether to log in for the members' status if etcd's authentication requires that. A client of one member whose owner
    /// requests the status itself saves that login. [`Home::describe`] then lacks the version, the revision and the alarms.
    pub reads_status: bool,
    /// A watch of past revisions asks for a larger response in fragments, and passes them on one by one.
    pub history_bytes_max: usize,
}

impl RemoteConfig {
    /// The default settings for these endpoints.
    pub fn of<I>(endpoints: I) -> Self
    where
        I: IntoIterator<Item: Into<String>>,
    {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            tls: None,
            local_socket: None,
            connector: None,
            call_timeout: timeouts::CALL_TIMEOUT,
            connections: CONNECTIONS,
            credentials: None,
            forwards_clients: false,
            reads_status: true,
            history_bytes_max: usize::MAX,
        }
    }
}

/// A client of an etcd cluster. Its connections end when it and its streams are dropped.
pub struct RemoteHome {
    pool: Arc<Pool>,
    client: NodeClient,
    policy: Arc<PolicyCache>,
    /// `None` unless clients' calls use a connection with a certificate.
    anonymity: Option<Anonymity>,
    this: Weak<Self>,
    tasks: TaskGroup,
    call_timeout: Duration,
}

impl RemoteHome {
    /// Starts connecting in the background. Calls wait until an endpoint is reachable.
    pub fn connect(
        config: RemoteConfig,
        tasks: &TaskGroup,
    ) -> Result<Arc<Self>, RemoteConfigError> {
        let RemoteConfig {
            call_timeout,
            credentials,
            ..
        } = config;
        let has_certificate = config
            .tls
            .as_ref()
            .is_some_and(|tls| tls.identity.is_some());
        let mut dialers = dialers(&config.endpoints, config.tls, config.forwards_clients)?;
        for dialer in &mut dialers {
            dialer.connector.clone_from(&config.connector);
        }
        if let Some(LocalSocket { member, path }) = config.local_socket
            && let Some(dialer) = dialers
                .iter_mut()
                .find(|dialer| *dialer.url.address() == member)
        {
            dialer.socket = Some(path);
        }
        let endpoints = dialers
            .into_iter()
            .map(|dialer| Arc::new(Endpoint::new(dialer, config.connections)));
        let pool = Arc::new(Pool::new(endpoints.collect()));
        let tasks = tasks.child("home");
        let client = NodeClient::new(
            pool.clone(),
            call_timeout,
            config.history_bytes_max,
            credentials,
            tasks.token().drop_guard(),
        );
        for endpoint in pool.endpoints() {
            if config.reads_status {
                let reader = StatusReader {
                    pool: pool.clone(),
                    endpoint: endpoint.clone(),
                    login: client.login.clone(),
                    call_timeout,
                };
                tasks.spawn_until_stopped("status", reader.run());
            }
            for index in 0..endpoint.connections() {
                let connector = Connector {
                    pool: pool.clone(),
                    endpoint: endpoint.clone(),
                    index,
                };
                tasks.spawn_until_stopped("connection", connector.run());
            }
        }
        Ok(Arc::new_cyclic(|this| Self {
            policy: Arc::default(),
            anonymity: if config.forwards_clients && has_certificate {
                Some(Anonymity::default())
            } else {
                None
            },
            this: this.clone(),
            client,
            pool,
            tasks,
            call_timeout,
        }))
    }

    /// The cluster with this node's login.
    fn cluster(&self) -> Result<Cluster, CallError> {
        let (Some(home), Some(login)) = (self.this.upgrade(), self.client.login.clone()) else {
            let status = tonic::Status::permission_denied("home.user is not set");
            return Err(CallError::rejected(status));
        };
        Ok(Cluster::with_login(home, login))
    }

    fn impersonate(&self, user: String) -> Impersonator {
        Impersonator {
            user,
            client: self.client.clone(),
            policy: Arc::clone(&self.policy),
            cluster: self.cluster(),
        }
    }
}

#[async_trait]
impl Home for RemoteHome {
    fn generation(&self) -> u64 {
        self.pool.generation()
    }

    fn connections(&self) -> u64 {
        self.pool.connections_opened()
    }

    fn describe(&self) -> HomeStatus {
        let endpoints = self.pool.endpoints();
        let lowest = endpoints
            .iter()
            .filter_map(|e| e.version())
            .min_by_key(|(v, _)| *v);
        let mut alarms = vec![AlarmType::Nospace, AlarmType::Corrupt];
        alarms.retain(|alarm| endpoints.iter().any(|e| e.has_alarm(*alarm)));
        HomeStatus {
            kind: "etcd".to_owned(),
            replicated: true,
            version: lowest.map(|(_, text)| text),
            endpoints: endpoints.iter().map(|e| e.status()).collect(),
            alarms,
        }
    }

    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        if let Some(anonymity) = &self.anonymity {
            anonymity.apply(call.method, &mut call.metadata);
        }
        match certificate_user::of(&call.metadata) {
            Some(user) => Box::pin(self.impersonate(user).unary(call)).await,
            None => {
                let is_anonymous =
                    self.anonymity.is_some() && anonymity::is_made_as_certificate(&call);
                match calls::unary(&self.pool, call, self.call_timeout).await {
                    Err(error) if is_anonymous => Err(anonymity::without_certificate(error)),
                    result => result,
                }
            }
        }
    }

    async fn stream(&self, mut call: StreamCall) -> Result<Replies, CallError> {
        if let Some(anonymity) = &self.anonymity {
            anonymity.apply(call.method, &mut call.metadata);
        }
        match certificate_user::of(&call.metadata) {
            Some(user) => Box::pin(self.impersonate(user).stream(call)).await,
            None => calls::open_stream(&self.pool, call, self.call_timeout).await,
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        match kind {
            ReadIndex::Anonymous | ReadIndex::Shared => {
                let result = client::read_index(&self.pool).await;
                if let Some(anonymity) = &self.anonymity {
                    anonymity.observe(result.is_ok());
                }
                result
            }
            ReadIndex::Node => self.client.read_index().await,
        }
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        watch::watch_range(&self.client, range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.policy.get(&self.cluster()?, request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        client::auth_enabled(&self.pool, self.call_timeout).await
    }
}

#[async_trait]
impl Log for RemoteHome {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        client::snapshot(&self.client, &self.tasks).await
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        log::follow(&self.client, &self.tasks, from).await
    }

    async fn has_lost(&self, write: &Fingerprint) -> Result<bool, LogError> {
        Ok(self.client.has_lost(write).await?)
    }
}

/// Runs the hand-written response decoders on `message`, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_response(message: &[u8]) {
    let _ = (decode::range_page(message), decode::watch_batch(message));
    meridian_home::fuzz_header(&message.to_vec().into());
}
