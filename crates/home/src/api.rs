//! The [`Home`] trait and the types in its signatures.

use futures_core::stream::BoxStream;
use meridian_etcd_api::etcdserverpb::AlarmType;
use meridian_keyspace::{Change, KeyRange, Revision};
use meridian_macros::async_trait;
use meridian_revlog::LogError;
use prost::Message;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::{
    call::{Call, CallError, Replies, Reply, ResponseHeader, StreamCall},
    floors::Floors,
};

/// Makes calls to the cluster that accepts writes.
///
/// Requests and responses stay in etcd's encoding, so that the home itself validates them (decision 0002).
/// A write that may have reached the home is never sent twice.
#[async_trait]
pub trait Home: Send + Sync + 'static {
    /// Returns the last known state of the endpoints, without any I/O.
    fn describe(&self) -> HomeStatus {
        HomeStatus::default()
    }

    /// Returns a number that changes on each reconnection after all connections were lost. If it changes,
    /// the cluster may have been replaced. A `Home` that wraps another must forward this method.
    fn generation(&self) -> u64 {
        0
    }

    /// Returns for how long after the home's last response an automatic failover can still replace it. Zero if
    /// there is no automatic failover, or if this node could not reach a new home. A `Home` that wraps another
    /// must forward this method.
    fn failover_timeout(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }

    /// Returns how many connections to the cluster have been opened. A connection is counted before it carries a
    /// call, so a cluster that has restarted cannot respond before this number has changed.
    fn connections(&self) -> u64 {
        0
    }

    /// Makes a unary call. Not cancel-safe: a dropped call has an unknown outcome.
    async fn unary(&self, call: Call) -> Result<Reply, CallError>;

    /// Opens a streaming call.
    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError>;

    /// Returns a revision that includes every write acknowledged before this call started.
    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError>;

    /// Like [`Home::read_index`], for each prefix that has local reads. Only the hub of a site knows any.
    async fn floors(&self, _kind: ReadIndex) -> Result<Floors, CallError> {
        Ok(Floors::default())
    }

    /// Watches `range` starting at revision `from`, with this node's login and with previous values.
    async fn watch_range(
        &self,
        _range: KeyRange,
        _from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        Err(CallError::rejected(Status::unimplemented("this home has no history")).into())
    }

    /// Returns the users and their read permissions. The login of this node or its hub needs the role `root`.
    async fn auth_policy(&self, _request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        Err(CallError::rejected(Status::unimplemented(
            "this home has no users",
        )))
    }

    /// Returns the times and authors of revisions that the nodes towards the home know. etcd knows none.
    async fn stamps(&self, _request: &StampRequest) -> StampResponse {
        StampResponse::default()
    }

    /// Queries whether authentication is enabled.
    async fn auth_enabled(&self) -> Result<bool, CallError> {
        match self.read_index(ReadIndex::Anonymous).await {
            Err(error) if error.is_auth_required() => Ok(true),
            result => result.map(|_| false),
        }
    }
}

/// How a read index is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadIndex {
    /// Without credentials, so it fails while authentication is enabled.
    Anonymous,
    /// Like `Anonymous`, but it may be delayed to share one request with the region's other nodes.
    Shared,
    /// With the login of this node or its hub, if there is one.
    Node,
}

/// The stream returned by [`Home::watch_range`].
pub type RangeChanges = BoxStream<'static, Result<RangeProgress, WatchError>>;

/// One item of [`RangeChanges`].
#[derive(Clone, Debug)]
pub struct RangeProgress {
    /// The events in the range, grouped by revision. May be empty.
    pub changes: Vec<Change>,
    /// All events up to this revision have been delivered.
    pub complete_to: Revision,
}

/// Why a watch on the home failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WatchError {
    /// The requested revision is compacted.
    #[error("the home has compacted its history up to revision {compacted}")]
    Compacted {
        /// The compacted revision, or zero if it is unknown.
        compacted: Revision,
    },
    /// The call failed.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl From<WatchError> for LogError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { compacted } => Self::Compacted { compacted },
            WatchError::Call(error) => error.into(),
        }
    }
}

/// The last known state of a home.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HomeStatus {
    /// `"etcd"` or `"embedded"`.
    pub kind: String,
    /// Whether a write survives the loss of one machine.
    pub replicated: bool,
    /// The lowest etcd version among the endpoints.
    pub version: Option<String>,
    /// The state of each endpoint.
    pub endpoints: Vec<EndpointStatus>,
    /// The alarms that are raised. With authentication on, etcd lists them only for a caller that has logged in.
    #[serde(skip)]
    pub alarms: Vec<AlarmType>,
}

/// The last known state of an endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EndpointStatus {
    /// The configured address.
    pub url: String,
    /// The etcd version that the member reported.
    pub version: Option<String>,
    /// The revision that it reported last, even without a quorum. Only a node that connects to it knows this.
    pub revision: Option<i64>,
    /// Whether it is connected, responsive and free of alarms.
    pub healthy: bool,
    /// Why it is unhealthy.
    pub last_error: Option<String>,
    /// Known bugs of this version, and the release that fixes them.
    pub warning: Option<String>,
}

/// A request for the [`AuthPolicy`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PolicyRequest {
    /// The version that the caller has; zero for none.
    #[prost(uint64, tag = "1")]
    pub known_version: u64,
    /// The response includes every change acknowledged at least this long before the request.
    #[prost(uint64, tag = "2")]
    pub max_age_ms: u64,
}

/// A consistent copy of a cluster's users and read permissions. It holds no passwords or tokens.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuthPolicy {
    /// Identifies this copy. If the caller has it already, `users` and `roles` are left out.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Whether etcd reports an auth revision (3.4 does not). If so, a password change also changes `version`.
    #[prost(bool, tag = "2")]
    pub has_revision: bool,
    /// A lower bound on etcd's `--auth-token-ttl`.
    #[prost(uint32, tag = "3")]
    pub token_ttl_seconds: u32,
    /// All users.
    #[prost(message, repeated, tag = "4")]
    pub users: Vec<PolicyUser>,
    /// All roles.
    #[prost(message, repeated, tag = "5")]
    pub roles: Vec<PolicyRole>,
    /// Whether a token has expired after about twice `token_ttl_seconds`. Otherwise the TTL may be much longer.
    #[prost(bool, tag = "6")]
    pub has_token_expired: bool,
}

/// A user in an [`AuthPolicy`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PolicyUser {
    /// The user's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The names of the user's roles.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
}

/// A role in an [`AuthPolicy`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PolicyRole {
    /// The role's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The ranges that it may read.
    #[prost(message, repeated, tag = "2")]
    pub reads: Vec<ReadRange>,
    /// The ranges that it may write.
    #[prost(message, repeated, tag = "3")]
    pub writes: Vec<ReadRange>,
}

/// A key range in the form of etcd's requests.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadRange {
    /// The first key.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// The exclusive end; empty for a single key, one zero byte for no end.
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
}

/// A request for the times and authors of revisions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StampRequest {
    /// The revisions, at most [`StampRequest::REVISIONS_MAX`].
    #[prost(int64, repeated, tag = "1")]
    pub revisions: Vec<i64>,
    /// Also asks for the last revision at this time, in milliseconds since 1970.
    #[prost(uint64, optional, tag = "2")]
    pub time_ms: Option<u64>,
}

impl StampRequest {
    /// Keeps a response below 3 MiB.
    pub const REVISIONS_MAX: usize = 4096;
}

/// The response to a [`StampRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StampResponse {
    /// One for each revision, or none at all.
    #[prost(message, repeated, tag = "1")]
    pub stamps: Vec<RevisionStamp>,
    /// The revision at the requested time, if it is known.
    #[prost(int64, optional, tag = "2")]
    pub revision: Option<i64>,
}

/// What a node knows about one revision.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RevisionStamp {
    /// When its replica applied the revision, in milliseconds since 1970.
    #[prost(uint64, optional, tag = "1")]
    pub time_ms: Option<u64>,
    /// The fields of the [`Author`](meridian_runtime::audit::Author), or none.
    #[prost(string, repeated, tag = "2")]
    pub author: Vec<String>,
}
