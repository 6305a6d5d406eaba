//! Sends conditional writes as raft proposals through a member's peer port, which keeps their order.

use std::sync::Arc;

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{AuthStatusRequest, AuthStatusResponse},
    raftpb::{InternalRaftRequest, RequestHeader},
};
use prost::Message;
use tonic::Code;

use super::{Cluster, Step, write};
use crate::{CallError, ResponseHeader};

/// One member's peer port. Displays as its URL.
#[meridian_macros::async_trait]
pub trait RaftPort: std::fmt::Display + Send + Sync {
    /// Proposes entries in order. Not cancel-safe: a dropped call may have delivered them.
    ///
    /// `member` is the header of a response from this member. It supplies the member id and the cluster id.
    async fn propose(
        &self,
        member: &ResponseHeader,
        entries: Vec<Bytes>,
    ) -> Result<(), PeerPortError>;
}

/// An error from the peer port. Unless it is `Rejected`, the member may have received the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerPortError {
    /// The connection failed.
    #[error("{0}")]
    Unreachable(String),
    /// The member returned an error.
    #[error("HTTP {status}: {reason}")]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// The response body.
        reason: String,
    },
    /// The member did not respond.
    #[error("no response in time")]
    TimedOut,
}

/// Why raft proposals cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ProposerError {
    /// There is no peer port.
    #[error("no peer port is configured")]
    NoPort,
    /// A proposal must contain a user name. Only the client port derives the user from a certificate.
    #[error("authentication is enabled, but no user and password are configured")]
    NoUser,
    /// A proposal must contain the auth revision.
    #[error("authentication is enabled, and etcd 3.4 does not report its auth revision")]
    NoAuthRevision,
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Sends raft proposals to one member.
pub struct Proposer {
    port: Arc<dyn RaftPort>,
    member: ResponseHeader,
    header: RequestHeader,
}

impl Cluster {
    /// Sets the port for [`Cluster::proposer`]. It must belong to the member that serves this client's calls.
    #[must_use]
    pub fn with_peer_port(self, port: Arc<dyn RaftPort>) -> Self {
        Self {
            peer_port: Some(port),
            ..self
        }
    }

    /// Creates a proposer for the member whose response header is `member`.
    /// It is valid until users or roles change.
    pub async fn proposer(&self, member: ResponseHeader) -> Result<Proposer, ProposerError> {
        let port = self.peer_port.clone().ok_or(ProposerError::NoPort)?;
        let header = self.proposal_header().await?;
        Ok(Proposer {
            port,
            member,
            header,
        })
    }

    async fn proposal_header(&self) -> Result<RequestHeader, ProposerError> {
        if !self.home.auth_enabled().await? {
            return Ok(RequestHeader::default());
        }
        let login = self.login.as_ref().ok_or(ProposerError::NoUser)?;
        match self.call(Method::AuthStatus, &AuthStatusRequest {}).await {
            Ok(AuthStatusResponse { auth_revision, .. }) => Ok(RequestHeader {
                username: login.credentials.user.clone(),
                auth_revision,
                ..RequestHeader::default()
            }),
            Err(error) if error.code == Code::Unimplemented => Err(ProposerError::NoAuthRevision),
            Err(error) => Err(error.into()),
        }
    }
}

impl Proposer {
    /// Proposes each step as its own transaction, in order. Later writes to the member's client port are
    /// ordered after them. Neither success nor an error shows which steps are committed.
    pub async fn propose(&self, steps: &[&Step]) -> Result<(), PeerPortError> {
        let entry = |step: &&Step| {
            let request = InternalRaftRequest {
                txn: Some(write::steps_request(&[step])),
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

    /// The peer port's address.
    pub fn url(&self) -> String {
        self.port.to_string()
    }
}
