//! Guarded writes in a row, by the way that members have for what they pass on to their leader.
//!
//! Invariant: steps arrive in the order they are given, and each is judged by its own expectations; which
//! of them were taken tells the next call that the client port answers. What holds the row together, the
//! caller knows.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{AuthStatusRequest, AuthStatusResponse},
    raftpb::{InternalRaftRequest, RequestHeader},
};
use prost::Message;
use tonic::Code;

use super::{Cluster, Step, txn};
use crate::{
    CallError, ResponseHeader,
    remote::{EndpointUrl, PeerPort, PeerPortError},
};

/// Why writes cannot be passed on.
#[derive(Debug, thiserror::Error)]
pub enum ProposerError {
    /// There is no peer port.
    #[error("no peer port is named")]
    NoPort,
    /// A write that is passed on names its user; a certificate's is known at the client port alone.
    #[error("authentication is enabled there, and no user and password are named")]
    NoUser,
    /// A write that is passed on names the revision of users that it was allowed by.
    #[error(
        "authentication is enabled there, and etcd 3.4 does not tell the revision of its users"
    )]
    NoUserRevision,
    /// The cluster could not be asked.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// One member, ready to be passed writes.
pub struct Proposer {
    port: Arc<PeerPort>,
    member: ResponseHeader,
    header: RequestHeader,
}

impl Cluster {
    /// The same calls, and `port` for [`Cluster::proposer`]. It must be of the member that answers them.
    #[must_use]
    pub fn with_peer_port(self, port: Arc<PeerPort>) -> Self {
        Self {
            peer_port: Some(port),
            ..self
        }
    }

    /// Makes ready to pass writes on to the member that `to` tells of, as this cluster's user. Good for as
    /// long as users and roles stay as they are.
    ///
    /// # Errors
    /// [`ProposerError`].
    pub async fn proposer(&self, member: ResponseHeader) -> Result<Proposer, ProposerError> {
        let port = self.peer_port.clone().ok_or(ProposerError::NoPort)?;
        let header = self.proposal_header().await?;
        Ok(Proposer { port, member, header })
    }

    async fn proposal_header(&self) -> Result<RequestHeader, ProposerError> {
        if !self.home.auth_enabled().await? {
            return Ok(RequestHeader::default());
        }
        let login = self.login.as_ref().ok_or(ProposerError::NoUser)?;
        match self.call(Method::AuthStatus, &AuthStatusRequest {}).await {
            Ok(AuthStatusResponse { auth_revision, .. }) => Ok(RequestHeader {
                username: login.user().to_owned(),
                auth_revision,
                ..RequestHeader::default()
            }),
            Err(error) if error.code == Code::Unimplemented => Err(ProposerError::NoUserRevision),
            Err(error) => Err(error.into()),
        }
    }
}

impl Proposer {
    /// Hands `steps` over, to be taken one after another, each if its expectations hold then. Whoever calls
    /// the member's client port after that, comes after them.
    ///
    /// # Errors
    /// The member has not taken them in, or has not said so: all, some or none may be taken, even later.
    pub async fn steps(&self, steps: &[&Step]) -> Result<(), PeerPortError> {
        let entry = |step: &&Step| {
            let request = InternalRaftRequest {
                txn: Some(txn::steps_request(&[step])),
                header: Some(self.header.clone()),
            };
            Bytes::from(request.encode_to_vec())
        };
        if steps.is_empty() {
            return Ok(());
        }
        let entries = steps.iter().map(entry).collect();
        self.port.propose(&self.member, entries).await
    }

    /// Where they go.
    pub fn url(&self) -> &EndpointUrl {
        self.port.url()
    }
}
