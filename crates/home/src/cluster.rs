//! Typed calls to any [`Home`], so that callers do not need etcd's messages.
//!
//! A call that is rejected for its token is retried once after a new login. No other call is retried here.

mod auth;
mod builtin;
mod credentials;
mod lease;
mod limits;
mod login;
mod maintenance;

mod proposer;
mod read;
mod users;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::Method;
use meridian_runtime::limits::Origin;
use prost::Message;
use tonic::metadata::MetadataMap;

use crate::{
    Call, CallError, Durability, Home, Outcome, ReadIndex, ResponseHeader, authority::Deadline,
    call::decode,
};

pub use auth::*;
pub use builtin::BuiltinUser;
pub use credentials::{Credentials, FRONTEND_USER, HUB_USER};
pub use lease::*;
pub use limits::{MIRROR_MARGIN_BYTES, RequestLimits};
pub use login::{LOGIN_TIMEOUT, LOGIN_WAIT_MAX, Login, NODE_TOKEN};
pub use maintenance::*;
pub use proposer::{PeerPortError, Proposer, ProposerError, RaftPort};
pub use read::*;
pub use users::{AuthVersion, DIRECT_ROLE, KnownUsers, UserCache, UserChange, Users};
pub use write::*;

pub use crate::api::{AuthPolicy, PolicyRequest, PolicyRole, PolicyUser, ReadRange};

/// Typed calls to one cluster. Cloning shares the connection and the login.
#[derive(Clone)]
pub struct Cluster {
    home: Arc<dyn Home>,
    login: Option<Arc<login::Login>>,
    peer_port: Option<Arc<dyn RaftPort>>,
    durability: Durability,
    origin: Option<Origin>,
    send_by: Option<Arc<dyn Fn() -> Deadline + Send + Sync>>,
    users: Arc<UserCache>,
}

impl Cluster {
    /// Creates a client, which logs in with `credentials` if the cluster has authentication enabled.
    pub fn new(home: Arc<dyn Home>, credentials: Option<Credentials>) -> Self {
        let login = credentials.map(|c| Arc::new(login::Login::new(c)));
        Self {
            home,
            login,
            peer_port: None,
            durability: Durability::Home,
            origin: None,
            send_by: None,
            users: Arc::default(),
        }
    }

    /// Creates a client that shares `login` with others.
    pub fn with_login(home: Arc<dyn Home>, login: Arc<Login>) -> Self {
        Self {
            login: Some(login),
            ..Self::new(home, None)
        }
    }

    /// Creates a client for another cluster with the same credentials.
    pub fn with_home(&self, home: Arc<dyn Home>) -> Self {
        let login = self.login.as_ref();
        Self::new(
            home,
            login.map(|login| login.credentials.for_another_cluster()),
        )
    }

    /// Returns a client whose writes fail as not sent once `deadline` has passed. Raft proposals are not limited.
    #[must_use]
    pub fn with_send_by(&self, deadline: Arc<dyn Fn() -> Deadline + Send + Sync>) -> Self {
        Self {
            send_by: Some(deadline),
            ..self.clone()
        }
    }

    /// Returns a client whose unary calls request this durability. It shares the login.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self {
            durability,
            ..self.clone()
        }
    }

    /// Returns a client whose unary calls use this share of etcd, and not that of the current request.
    #[must_use]
    pub fn with_origin(&self, origin: Origin) -> Self {
        Self {
            origin: Some(origin),
            ..self.clone()
        }
    }

    /// Returns a client that shares its copy of the users with `other`, a client of the same cluster.
    #[must_use]
    pub fn with_users_of(&self, other: &Self) -> Self {
        Self {
            users: other.users.clone(),
            ..self.clone()
        }
    }

    /// The copy of the cluster's users, which follows the changes of this client and its clones.
    pub fn users(&self) -> &Arc<UserCache> {
        &self.users
    }

    /// The underlying home.
    pub fn home(&self) -> &Arc<dyn Home> {
        &self.home
    }

    /// Returns the cluster's linearizable revision, and logs in if necessary.
    pub async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        self.retry_with_login(self.home.read_index(ReadIndex::Anonymous).await)
            .await
    }

    /// Like [`Cluster::read_index`], using [`ReadIndex::Shared`].
    pub async fn shared_read_index(&self) -> Result<ResponseHeader, CallError> {
        self.retry_with_login(self.home.read_index(ReadIndex::Shared).await)
            .await
    }

    async fn retry_with_login(
        &self,
        response: Result<ResponseHeader, CallError>,
    ) -> Result<ResponseHeader, CallError> {
        match response {
            Err(error) if self.login.is_some() && error.is_auth_required() => {
                // Any linearizable read will do.
                self.get(&[0]).await.map(|(header, _)| header)
            }
            response => response,
        }
    }

    /// Makes a unary call with this client's login.
    pub async fn call<R>(&self, method: Method, request: &impl Message) -> Result<R, CallError>
    where
        R: Message + Default,
    {
        decode(
            self.call_encoded(method, request.encode_to_vec().into())
                .await?,
        )
    }

    async fn call_encoded(&self, method: Method, message: Bytes) -> Result<Bytes, CallError> {
        match self.send(method, message.clone()).await {
            Err(error) if self.discard_rejected_token(&error) => self.send(method, message).await,
            response => response,
        }
    }

    fn discard_rejected_token(&self, error: &CallError) -> bool {
        self.login
            .as_ref()
            .is_some_and(|login| login.discard_rejected_token(error))
    }

    async fn send(&self, method: Method, message: Bytes) -> Result<Bytes, CallError> {
        let mut call = Call {
            metadata: self.login_metadata().await?,
            durability: self.durability,
            ..Call::new(method, message)
        };
        call.origin = self.origin.unwrap_or(call.origin);
        let deadline = match &self.send_by {
            Some(deadline) if method.is_write() => Some(deadline()),
            Some(_) | None => None,
        };
        match deadline.map(|deadline| deadline.less(&meridian_runtime::ClockJumps::now())) {
            Some(Deadline::Expired) => {
                return Err(CallError::new(
                    tonic::Code::Unavailable,
                    "this hub is no longer elected",
                    Outcome::NotSent,
                ));
            }
            Some(Deadline::At { end, .. }) => call.send_by = Some(end),
            Some(Deadline::Never) | None => {}
        }
        Ok(self.home.unary(call).await?.message)
    }

    /// Returns metadata with the login's token, and logs in if necessary.
    pub async fn login_metadata(&self) -> Result<MetadataMap, CallError> {
        let mut metadata = MetadataMap::new();
        if let Some(login) = &self.login {
            let home = self.home.clone();
            let generation = move || home.generation();
            let home = self.home.clone();
            let unary = move |call| {
                let home = home.clone();
                async move { home.unary(call).await }
            };
            login.add_to(&mut metadata, generation, unary).await?;
        }
        Ok(metadata)
    }
}
