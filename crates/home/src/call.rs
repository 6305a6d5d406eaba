//! Encoded calls, their responses and their errors.

use std::sync::Arc;

use bytes::Bytes;
use futures_core::stream::BoxStream;
use meridian_etcd_api::{EtcdError, Method, etcdserverpb as pb};
use meridian_keyspace::Revision;
use meridian_revlog::LogError;
use meridian_runtime::{
    audit::{AUTHOR, Author},
    limits::{self, NoTurn, Origin},
    trace::{Span, SpanKind},
};
use prost::Message;
use tokio::{sync::mpsc, time::Instant};
use tonic::{Code, Status, metadata::MetadataMap};

/// Meridian's own keys, which only operators may access.
pub const RESERVED_PREFIX: &[u8] = b"meridian/";

/// Followed by a region, the key that names the gateway which that region's clients see as the leader.
pub const LEADER_PREFIX: &str = "meridian/v1/leader/";

/// Where a revision must be stored before a client sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// In the home cluster.
    #[default]
    Home,
    /// Also in the standbys that the home requires.
    Standby,
    /// In the home cluster, even in synchronous mode. For a hub's own writes without which a standby cannot return.
    /// Unless the call [is ungated](Call::is_ungated), this is the same as [`Self::Home`].
    Unreplicated,
}

/// One unary call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The gRPC method.
    pub method: Method,
    /// The client's metadata.
    pub metadata: MetadataMap,
    /// The encoded request message.
    pub message: Bytes,
    /// When the client stops waiting.
    pub deadline: Option<Instant>,
    /// The least durability that the response must wait for. The hub that waits for a standby resets it.
    pub durability: Durability,
    /// Asks the hub not to hold back the response to a read or login. The response may then show unreleased
    /// revisions, so it must not reach a client. It also exempts a write from the space quota of a managed etcd.
    /// A hub accepts this only from hub certificates.
    pub is_ungated: bool,
    /// When the sender's authority ends. A write that has not left the process by then fails instead.
    pub send_by: Option<Instant>,
    /// Whose share of etcd the call uses.
    pub origin: Origin,
    /// Who makes a write, for the history. It grants nothing.
    pub author: Option<Arc<Author>>,
    /// Set if the caller can find out by itself when the write is released.
    pub early_reply: Option<Arc<EarlyReply>>,
    /// Revokes the lease only if it certainly has no key under [`RESERVED_PREFIX`]. The hub that checks this resets it.
    /// Otherwise the call fails with [`CallError::not_checked`].
    pub spares_reserved_keys: bool,
}

/// Where a hub sends the response to a write before its revision is released (decision 0032).
#[derive(Debug)]
pub struct EarlyReply {
    /// The caller's region.
    pub region: String,
    /// Identifies the history that the caller's log belongs to.
    pub history: u64,
    /// Gets the response, and the revision that must be released before a client sees it.
    pub sender: mpsc::Sender<(Reply, Revision)>,
}

impl Call {
    /// Creates a call for the client of the current request, without metadata, with the default timeout.
    pub fn new(method: Method, message: Bytes) -> Self {
        Self {
            method,
            metadata: MetadataMap::new(),
            message,
            deadline: None,
            durability: Durability::Home,
            is_ungated: false,
            send_by: None,
            origin: limits::current_origin(),
            author: AUTHOR.try_with(Clone::clone).ok().flatten(),
            early_reply: None,
            spares_reserved_keys: false,
        }
    }

    /// Whether no standby has to store this write, or to be connected.
    pub fn is_unreplicated(&self) -> bool {
        self.is_ungated && self.durability == Durability::Unreplicated
    }

    /// Checks that the call may go to etcd now.
    ///
    /// # Errors
    /// It still asks for something that only a hub does, or [`Call::send_by`] has passed.
    pub fn check_sendable(&self) -> Result<(), CallError> {
        if self.spares_reserved_keys {
            return Err(CallError::not_checked());
        }
        if self.durability == Durability::Standby {
            let text = "meridian: meridian-durability is standby, but the home has no standby site. Use a gateway of an installation with two sites, or omit the option";
            return Err(CallError::new(
                Code::FailedPrecondition,
                text,
                Outcome::Rejected,
            ));
        }
        if self.send_by.is_some_and(|end| end <= Instant::now()) {
            Err(CallError::no_connection())
        } else {
            Ok(())
        }
    }

    /// Starts a span for sending this call, and passes it on in the metadata.
    pub fn start_span(&mut self, name: &'static str) -> Span {
        let span = Span::child(name, SpanKind::Client).with("rpc.method", self.method.name());
        span.inject(self.metadata.as_mut());
        span
    }

    /// Like [`Call::new`], for a request that is not encoded yet.
    pub fn encode(method: Method, request: &impl Message) -> Self {
        Self::new(method, request.encode_to_vec().into())
    }
}

/// One streaming call.
pub struct StreamCall {
    /// The gRPC method.
    pub method: Method,
    /// The client's metadata.
    pub metadata: MetadataMap,
    /// The encoded request messages. The end of this stream half-closes the call.
    pub requests: BoxStream<'static, Bytes>,
}

/// The response to a unary call.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The home's response metadata.
    pub metadata: MetadataMap,
    /// The encoded response message.
    pub message: Bytes,
}

impl Reply {
    /// The revision in the response's header.
    pub fn revision(&self) -> Option<Revision> {
        meridian_etcd_api::fields::header_revision(&self.message)
    }
}

/// The responses of a streaming call.
pub struct Replies {
    /// The home's initial metadata.
    pub metadata: MetadataMap,
    /// The encoded response messages. An error ends the stream. An end without an error means status OK.
    pub messages: BoxStream<'static, Result<Bytes, CallError>>,
}

impl ResponseHeader {
    /// Converts etcd's message. A missing header is all zeros.
    pub fn from_etcd(header: Option<pb::ResponseHeader>) -> Self {
        let pb::ResponseHeader {
            cluster_id,
            member_id,
            raft_term,
            revision,
        } = header.unwrap_or_default();
        Self {
            cluster_id,
            member_id,
            raft_term,
            revision: Revision::new(revision),
        }
    }

    /// Converts to etcd's message.
    pub fn to_etcd(self) -> Option<pb::ResponseHeader> {
        let Self {
            cluster_id,
            member_id,
            raft_term,
            revision,
        } = self;
        Some(pb::ResponseHeader {
            cluster_id,
            member_id,
            raft_term,
            revision: revision.get(),
        })
    }
}

/// Decodes a response. A malformed one leaves the call's outcome unknown.
pub fn decode<R: Message + Default>(message: Bytes) -> Result<R, CallError> {
    R::decode(message).map_err(|error| {
        CallError::new(
            Code::Internal,
            format!("cannot decode etcd's response: {error}"),
            Outcome::Unknown,
        )
    })
}

impl Replies {
    /// Wraps a stream of messages, without metadata.
    pub fn new(
        messages: impl futures_core::Stream<Item = Result<Bytes, CallError>> + Send + 'static,
    ) -> Self {
        Self {
            metadata: MetadataMap::new(),
            messages: Box::pin(messages),
        }
    }
}

/// etcd's response header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseHeader {
    /// The cluster's id.
    pub cluster_id: u64,
    /// The id of the responding member.
    pub member_id: u64,
    /// The member's raft term.
    pub raft_term: u64,
    /// The member's revision.
    pub revision: Revision,
}

/// Whether a failed call may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The home has certainly not processed the call, so a retry is safe.
    NotSent,
    /// The home returned this error.
    Rejected,
    /// No response arrived. The call may have taken effect, or may still do so.
    Unknown,
}

/// A failed call, in the form that the client receives.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    /// The gRPC code.
    pub code: Code,
    /// The text, which etcd's clients match on.
    pub message: String,
    /// The home's trailing metadata.
    pub metadata: MetadataMap,
    /// Whether it may have taken effect.
    pub outcome: Outcome,
}

/// etcd's Go client retries a write only after exactly this message.
pub const NO_CONNECTION: &str = "there is no connection available";

impl From<NoTurn> for CallError {
    fn from(reason: NoTurn) -> Self {
        match reason {
            NoTurn::Expired => Self::deadline_exceeded(Outcome::NotSent),
            NoTurn::Stalled => Self::etcd(EtcdError::TIMEOUT, Outcome::NotSent),
        }
    }
}

impl CallError {
    /// No endpoint was reachable in time.
    pub fn no_connection() -> Self {
        Self::new(Code::Unavailable, NO_CONNECTION, Outcome::NotSent)
    }

    /// No hub has confirmed [`Call::spares_reserved_keys`].
    pub fn not_checked() -> Self {
        let text = "meridian: the keys of the lease were not checked";
        Self::new(Code::Unimplemented, text, Outcome::NotSent)
    }

    /// The connection failed after the call was sent.
    pub fn connection_lost() -> Self {
        Self::etcd(EtcdError::TIMEOUT_DUE_TO_CONNECTION_LOST, Outcome::Unknown)
    }

    /// One of etcd's errors, with a specific outcome.
    pub fn etcd(error: EtcdError, outcome: Outcome) -> Self {
        Self::new(error.code(), error.message(), outcome)
    }

    /// Whether this is [`CallError::no_connection`].
    pub fn is_no_connection(&self) -> bool {
        self.outcome == Outcome::NotSent && self.message == NO_CONNECTION
    }

    /// Whether a limit or quota of Meridian kept the call from being sent.
    pub fn is_over_limit(&self) -> bool {
        (self.outcome, self.code) == (Outcome::NotSent, Code::ResourceExhausted)
    }

    /// Whether the request exceeds etcd's limit, or that of its gRPC server. Neither has a code of its own.
    pub fn is_too_large(&self) -> bool {
        self.message == EtcdError::REQUEST_TOO_LARGE.message()
            || self.code == Code::ResourceExhausted && self.message.contains("larger than max")
    }

    /// Whether a write was refused for its size, by the limit on requests, by a quota or by a full database.
    pub fn lacks_room(&self) -> bool {
        let is_full = self.code == Code::ResourceExhausted
            && self.outcome != Outcome::Unknown
            && self.message != EtcdError::TOO_MANY_REQUESTS.message();
        is_full || self.is_too_large()
    }

    /// Whether the home returned `error`.
    pub fn is(&self, error: EtcdError) -> bool {
        self.outcome == Outcome::Rejected && self.message == error.message()
    }

    /// The client's deadline passed.
    pub fn deadline_exceeded(outcome: Outcome) -> Self {
        Self::new(
            Code::DeadlineExceeded,
            EtcdError::DEADLINE_EXCEEDED.message(),
            outcome,
        )
    }

    /// A failure with no metadata.
    pub fn new(code: Code, message: impl Into<String>, outcome: Outcome) -> Self {
        Self {
            code,
            message: message.into(),
            metadata: MetadataMap::new(),
            outcome,
        }
    }

    /// An error that the home returned.
    pub fn rejected(status: Status) -> Self {
        Self {
            code: status.code(),
            message: status.message().to_owned(),
            metadata: status.metadata().clone(),
            outcome: Outcome::Rejected,
        }
    }

    /// Whether the home was unreachable, had no leader or timed out.
    pub const fn is_transient(&self) -> bool {
        matches!(self.code, Code::Unavailable | Code::DeadlineExceeded)
    }

    /// Whether the call can no longer take effect. It may have taken effect already: etcd applies the write
    /// that exceeds its quota and then returns an error.
    pub const fn is_final(&self) -> bool {
        match self.outcome {
            Outcome::NotSent => true,
            // A proposal can still be committed after etcd has stopped waiting for it.
            Outcome::Rejected => !matches!(
                self.code,
                Code::Unavailable
                    | Code::DeadlineExceeded
                    | Code::Cancelled
                    | Code::Unknown
                    | Code::Internal
            ),
            Outcome::Unknown => false,
        }
    }

    /// Whether the home rejected the call for missing or insufficient credentials.
    pub fn is_auth_required(&self) -> bool {
        self.outcome == Outcome::Rejected
            && (matches!(self.code, Code::Unauthenticated | Code::PermissionDenied)
                || self.message.contains("user name is empty"))
    }
}

impl From<EtcdError> for CallError {
    fn from(error: EtcdError) -> Self {
        Self::etcd(error, Outcome::Rejected)
    }
}

impl From<CallError> for Status {
    fn from(error: CallError) -> Self {
        Status::with_metadata(error.code, error.message, error.metadata)
    }
}

impl From<CallError> for LogError {
    fn from(error: CallError) -> Self {
        if error.is_auth_required() {
            Self::Denied(error.message)
        } else {
            Self::Unavailable(error.message)
        }
    }
}
