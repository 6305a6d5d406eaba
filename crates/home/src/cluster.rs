//! A cluster as a mirror needs it: typed calls to any [`Home`], with a login where one is needed.
//!
//! Owns the messages of those calls, so that the mirror knows records and revisions and no wire
//! format. Invariant: a call that may have taken effect is not sent again; one that was refused for
//! its token is, once, with a new one. It knows no mirror and no guard's meaning.

mod auth;
mod compacted;
mod fold;
mod lease;
mod login;
mod maintenance;
mod pass_on;
mod policy;
mod read;
mod role;
mod token;
mod transact;
mod txn;

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{Method, etcdserverpb::ResponseHeader as WireHeader};
use meridian_keyspace::Revision;
use prost::Message;
use tonic::{Code, metadata::MetadataMap};

use crate::{Call, CallError, ResponseHeader, Outcome, Home, remote::PeerPort};
use crate::ReadIndex;

pub use auth::*;
pub use fold::*;
pub use lease::*;
pub use login::Credentials;
pub(crate) use login::{Login, is_token_rejected};
pub use maintenance::*;
pub use pass_on::{Proposer, ProposerError};
pub(crate) use policy::PolicyCache;
pub use crate::api::{AuthPolicy, PolicyRequest, PolicyRole, PolicyUser, ReadRange};
pub use read::*;
pub use token::TokenCheck;
pub use transact::*;
pub use txn::*;

/// Typed calls to one cluster. Cloning shares the connection and the login.
#[derive(Clone)]
pub struct Cluster {
    home: Arc<dyn Home>,
    login: Option<Arc<login::Login>>,
    peer_port: Option<Arc<PeerPort>>,
}

impl Cluster {
    /// Calls over `home`, as `credentials`' user where the cluster has authentication enabled.
    pub fn new(home: Arc<dyn Home>, credentials: Option<Credentials>) -> Self {
        let login = credentials.map(|c| Arc::new(login::Login::new(c)));
        Self {
            home,
            login,
            peer_port: None,
        }
    }

    /// Calls over `home` with a login that others use too.
    pub(crate) fn with_login(home: Arc<dyn Home>, login: Arc<Login>) -> Self {
        Self {
            login: Some(login),
            ..Self::new(home, None)
        }
    }

    /// Calls over another home as the same user: to a copy of this cluster.
    pub fn with_home(&self, home: Arc<dyn Home>) -> Self {
        let login = self.login.as_ref();
        Self::new(home, login.map(|login| login.credentials().clone()))
    }

    /// Where the calls go.
    pub fn home(&self) -> &Arc<dyn Home> {
        &self.home
    }

    /// The cluster's linearizable revision, as [`Home::read_index`]; with the login where one is needed.
    ///
    /// # Errors
    /// As for [`Home::read_index`].
    pub async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        self.retry_with_login(self.home.read_index(ReadIndex::Anonymous).await).await
    }

    /// The same of [`Home::shared_read_index`].
    ///
    /// # Errors
    /// As for [`Home::read_index`].
    pub async fn shared_read_index(&self) -> Result<ResponseHeader, CallError> {
        self.retry_with_login(self.home.read_index(ReadIndex::Shared).await).await
    }

    async fn retry_with_login(&self, response: Result<ResponseHeader, CallError>) -> Result<ResponseHeader, CallError> {
        match response {
            Err(error) if self.login.is_some() && error.is_auth_required() => {
                // Reading a key goes with the login; which one does not matter.
                self.get(&[0]).await.map(|(header, _)| header)
            }
            response => response,
        }
    }

    /// One unary call. A token that the cluster no longer takes is renewed once.
    pub(crate) async fn call<R>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, CallError>
    where
        R: Message + Default,
    {
        let message = Bytes::from(request.encode_to_vec());
        let response = self.send(method, message.clone()).await;
        let response = match (&self.login, response) {
            (Some(login), Err(error)) if login::is_token_rejected(&error) => {
                login.invalidate();
                self.send(method, message).await?
            }
            (Some(_) | None, response) => response?,
        };
        decode(response)
    }

    /// An error of a stream; the next call logs in again if it was the token's.
    fn check_token(&self, error: CallError) -> CallError {
        if let Some(login) = self.login.as_ref().filter(|_| login::is_token_rejected(&error)) {
            login.invalidate();
        }
        error
    }

    async fn send(&self, method: Method, message: Bytes) -> Result<Bytes, CallError> {
        let call = Call {
            metadata: self.metadata().await?,
            ..Call::new(method, message)
        };
        Ok(self.home.unary(call).await?.message)
    }

    /// What goes with each call: the login's token, where there is one. For a call that somebody else makes.
    ///
    /// # Errors
    /// The login's.
    pub async fn login_metadata(&self) -> Result<MetadataMap, CallError> {
        self.metadata().await
    }

    pub(crate) async fn metadata(&self) -> Result<MetadataMap, CallError> {
        match &self.login {
            Some(login) => {
                let mut metadata = MetadataMap::new();
                let log_in = async |call| self.home.unary(call).await;
                login.add_to(&mut metadata, log_in).await?;
                Ok(metadata)
            }
            None => Ok(MetadataMap::new()),
        }
    }
}

/// An answer's message, or the error that says that it is none.
pub(crate) fn decode<R: Message + Default>(message: Bytes) -> Result<R, CallError> {
    R::decode(message).map_err(|error| {
        let told = format!("the cluster's answer cannot be read: {error}");
        CallError::new(Code::Internal, told, Outcome::Unknown)
    })
}

/// What a response header tells; a missing one tells nothing.
pub(crate) fn parse_header(header: Option<&WireHeader>) -> ResponseHeader {
    header.map_or_else(ResponseHeader::default, |header| ResponseHeader {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        raft_term: header.raft_term,
        revision: Revision::new(header.revision),
    })
}
