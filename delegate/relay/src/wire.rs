//! The protobuf messages that nodes exchange over their links: sessions, the log, snapshots and calls.
//!
//! Different releases must interoperate, so never reuse a field number, and give absent fields a safe meaning. A cluster id
//! or a term (the number of a delegate assignment) of zero means "none". A `body` is `None` if it comes from a later
//! release.
//!
//! Several messages refer to the *topology record*, which is the signed record that names the home. A revision is
//! *released* once clients may see it.

#![allow(
    missing_docs,
    reason = "fields are documented only where the name is not enough"
)]

use std::time::Duration;

use bytes::Bytes;
use meridian_keyspace::{Fingerprint, Revision};
use meridian_link::NodeName;
use meridian_revlog::{Epoch, LogError, Position, Provenance};

pub use crate::machine::neighbours::NeighbourAddress;
use crate::machine::{Assignment, Term};

/// The protocol version. Increased only for incompatible changes.
pub const PROTOCOL: u32 = 2;

/// The reason in a [`SpoolRejection`] after which a client tries its next hub.
pub(crate) const NOT_LEADING: &str = "this hub does not lead. Use the hub of the home region.";

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogPosition {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

impl From<Position> for LogPosition {
    fn from(position: Position) -> Self {
        Self {
            epoch: position.epoch.get(),
            revision: position.revision.get(),
        }
    }
}

impl From<LogPosition> for Position {
    fn from(position: LogPosition) -> Self {
        Self {
            epoch: Epoch::new(position.epoch),
            revision: Revision::new(position.revision),
        }
    }
}

/// The reason with which a hub closes the link of a second process that uses a node's name.
pub(crate) const DUPLICATE_NAME: &str = "another running node has the same name. If this machine is a clone, empty its directory and join it with a name of its own.";

/// The first message on a control stream, sent by the node that dialled.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hello {
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// Must match the sender's certificate.
    #[prost(message, optional, tag = "2")]
    pub name: Option<NodeName>,
    /// The `host:port` at which the sender can serve as delegate.
    #[prost(string, optional, tag = "3")]
    pub relay: Option<String>,
    /// The position of the sender's relay. `None` if the relay has no position yet.
    #[prost(message, optional, tag = "4")]
    pub at: Option<LogPosition>,
    /// A random number that identifies the process.
    #[prost(fixed64, tag = "5")]
    pub instance: u64,
    #[prost(fixed64, tag = "6")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "7")]
    pub term: u64,
    /// The sender's current delegate. `None` after a restart.
    #[prost(message, optional, tag = "8")]
    pub current_delegate: Option<NodeName>,
    /// The sender's newest topology record. Empty if it has none.
    ///
    /// A hello can be repeated on one stream. The field is then also empty if both ends have already sent this record there.
    #[prost(bytes = "bytes", tag = "9")]
    pub topology: Bytes,
    /// Whether the sender already has a link to a hub that takes its calls. A hub that turns the sender away uses this to track the
    /// nodes that are left without any hub.
    #[prost(bool, tag = "10")]
    pub has_hub: bool,
    /// Whether the sender is shutting down, and so must not become a delegate. See [`Heartbeat::is_stopping`].
    #[prost(bool, tag = "11")]
    pub is_stopping: bool,
}

/// Accepts a [`Hello`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Welcome {
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    #[prost(message, optional, tag = "2")]
    pub name: Option<NodeName>,
    #[prost(fixed64, tag = "3")]
    pub cluster_id: u64,
    /// The position of the sender's relay. `None` if the relay has no position yet.
    #[prost(message, optional, tag = "4")]
    pub head: Option<LogPosition>,
    #[prost(fixed64, tag = "5")]
    pub instance: u64,
    #[prost(uint64, tag = "6")]
    pub term: u64,
    #[prost(bytes = "bytes", tag = "7")]
    pub topology: Bytes,
    /// The epoch that the hub serves.
    #[prost(uint64, tag = "8")]
    pub epoch: u64,
}

/// Sent periodically by both ends, as a datagram.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Heartbeat {
    #[prost(message, optional, tag = "1")]
    pub at: Option<LogPosition>,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The highest sequence number received from the peer.
    #[prost(uint64, tag = "4")]
    pub acknowledged: u64,
    /// Bytes of log and snapshots that the sender has received since it started.
    #[prost(uint64, tag = "5")]
    pub received: u64,
    /// The last revision that the sender's mirror has applied.
    #[prost(int64, optional, tag = "6")]
    pub mirrored: Option<i64>,
    /// Set by the elected hub of a site.
    #[prost(message, optional, tag = "9")]
    pub standby: Option<StandbyPosition>,
    /// Set by a home's hub that lacks the home's lease (the right to serve). Another site may have taken over.
    #[prost(bool, tag = "15")]
    pub lacks_lease: bool,
    /// Set by a node that is shutting down, and so must not become a delegate.
    #[prost(bool, tag = "16")]
    pub is_stopping: bool,
}

impl Heartbeat {
    /// The last revision in the sender's log, or zero.
    pub(crate) fn revision(&self) -> Revision {
        Revision::new(self.at.unwrap_or_default().revision)
    }
}

/// How much of the home's log a site's cluster has stored. The default value means that the position is unknown.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StandbyPosition {
    /// The epoch of the cluster's topology record, and the last revision that a mirror wrote.
    #[prost(message, required, tag = "1")]
    pub at: LogPosition,
    /// Checksums of the last few commits, up to that revision. They identify the history, because a home that
    /// has lost revisions uses their numbers again.
    #[prost(fixed32, repeated, tag = "2")]
    pub checksums: Vec<u32>,
    /// Whether the mirror has compared the cluster with the home, and the cluster can store more.
    #[prost(bool, tag = "3")]
    pub is_usable: bool,
    /// Whether the site would refuse an automatic failover.
    #[prost(bool, tag = "4")]
    pub cannot_take_over: bool,
    /// The [`GatedChunk::history`] of the site's open subscription, or zero. As long as the subscription is open, the site may release
    /// the revisions that the home of that history has vouched for, even if the home now has another history.
    #[prost(fixed64, tag = "5")]
    pub history: u64,
    /// Whether so many of the site's hubs are stopping that the site is about to fail. Until it does fail, the site still confirms
    /// synchronous writes.
    #[prost(bool, tag = "6")]
    pub is_stopping: bool,
    /// Whether slow disks delay the site's writes, or have recently made it give up the home.
    #[prost(bool, tag = "7")]
    pub is_slow: bool,
    /// Whether the keys nearly fill the memory of one of the site's machines.
    #[prost(bool, tag = "8")]
    pub lacks_memory: bool,
    /// Whether the mirror has found that the cluster is not a copy of the home. The site then refuses every failover.
    #[prost(bool, tag = "9")]
    pub has_mismatch: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SiteReply {
    /// `None` declines the request.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub answer: Option<Bytes>,
}

/// An `Assignment` on the wire.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WireAssignment {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(message, optional, tag = "2")]
    pub delegate: Option<NodeName>,
    /// The delegate's `host:port`.
    #[prost(string, tag = "3")]
    pub relay: String,
}

impl From<&Assignment> for WireAssignment {
    fn from(assignment: &Assignment) -> Self {
        let (delegate, relay) = assignment.delegate.clone().unzip();
        Self {
            term: assignment.term.get(),
            delegate,
            relay: relay.unwrap_or_default(),
        }
    }
}

impl From<WireAssignment> for Assignment {
    fn from(assigned: WireAssignment) -> Self {
        Self {
            term: Term::new(assigned.term),
            delegate: assigned.delegate.map(|name| (name, assigned.relay)),
        }
    }
}

/// Reports that a node does not receive the log from its region's delegate.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Complaint {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Reports that the hub does not lead. Sent instead of a [`Welcome`] or at any time after it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MoveNotice {
    /// The hub's newest topology record, or empty. See [`Hello::topology`].
    #[prost(bytes = "bytes", tag = "1")]
    pub topology: Bytes,
    /// Whether the hub forwards calls to the leading hub.
    #[prost(bool, tag = "2")]
    pub forwards: bool,
    /// Whether the hub has read a record from its own cluster, and not only from peers.
    #[prost(bool, tag = "3")]
    pub is_confirmed: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TopologyUpdate {
    #[prost(bytes = "bytes", tag = "1")]
    pub topology: Bytes,
}

/// Where etcd clients reach a gateway.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GatewayAddress {
    /// The node's name in its region. A hub replaces it with the name in the sender's certificate.
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub urls: Vec<String>,
}

/// The gateways of one region.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GatewayList {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    pub gateways: Vec<GatewayAddress>,
}

/// Sent periodically by both ends of a link between *neighbours*, which are nodes of the same region.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NeighbourState {
    /// The receiver replaces the name with the one in the sender's certificate.
    #[prost(message, optional, tag = "1")]
    pub own: Option<NeighbourAddress>,
    /// Addresses that have not been sent on this link yet.
    #[prost(message, repeated, tag = "2")]
    pub others: Vec<NeighbourAddress>,
    /// The position of the sender's replica, if it is loaded.
    #[prost(message, optional, tag = "3")]
    pub replica: Option<LogPosition>,
    /// Whether the sender reaches a hub without a *detour* (a path through another node of the region, another site or a witness).
    #[prost(bool, tag = "4")]
    pub has_hub: bool,
    /// Whether the sender needs this link.
    #[prost(bool, tag = "5")]
    pub is_wanted: bool,
}

/// A message on the control stream.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Control {
    #[prost(oneof = "ControlBody", tags = "1, 2, 3, 4, 5, 6, 7, 12, 13, 14")]
    pub body: Option<ControlBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ControlBody {
    #[prost(message, tag = "1")]
    Hello(Hello),
    #[prost(message, tag = "2")]
    Welcome(Welcome),
    #[prost(message, tag = "3")]
    Heartbeat(Heartbeat),
    #[prost(message, tag = "4")]
    Assigned(WireAssignment),
    #[prost(message, tag = "5")]
    Complaint(Complaint),
    #[prost(message, tag = "6")]
    Moved(MoveNotice),
    #[prost(message, tag = "7")]
    TopologyUpdate(TopologyUpdate),
    /// From a node to its hub: the node's client URLs.
    #[prost(message, tag = "12")]
    Advertise(GatewayAddress),
    /// From a hub to a node: the gateways of the node's region.
    #[prost(message, tag = "13")]
    Gateways(GatewayList),
    /// From a hub to a node: another node of its region.
    #[prost(message, tag = "14")]
    Introduce(NeighbourAddress),
}

impl From<ControlBody> for Control {
    fn from(body: ControlBody) -> Self {
        Self { body: Some(body) }
    }
}

/// The number of batches of a compression group that a subscriber already has.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GroupProgress {
    #[prost(fixed64, tag = "1")]
    pub group: u64,
    #[prost(uint32, tag = "2")]
    pub batches: u32,
}

/// Requests the log, starting at revision `from`. Batches follow the reply.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SubscribeRequest {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(fixed64, tag = "2")]
    pub cluster_id: u64,
    #[prost(int64, tag = "3")]
    pub from: i64,
    #[prost(message, optional, tag = "4")]
    pub have: Option<GroupProgress>,
    #[prost(uint64, tag = "5")]
    pub term: u64,
    /// Set by a node that subscribes at the hub because its delegate has failed.
    #[prost(bool, tag = "6")]
    pub bypass: bool,
    /// The latest write in the subscriber's replica. A source that lacks this write has a different history,
    /// and replies [`RejectReason::OtherCluster`].
    #[prost(message, optional, tag = "7")]
    pub last_write: Option<LastWrite>,
    /// The subscriber can hide unreleased revisions from its clients. Ignored without a hub certificate.
    #[prost(bool, tag = "15")]
    pub accepts_unreleased: bool,
    /// The highest position that the subscriber has ever received. The subscriber's mirror may still store revisions up to there.
    #[prost(message, optional, tag = "16")]
    pub received: Option<LogPosition>,
    /// The subscriber understands [`SubscriptionHead::is_chunked`].
    #[prost(bool, tag = "17")]
    pub accepts_chunks: bool,
}

/// A [`Fingerprint`] on the wire.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LastWrite {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) key: Vec<u8>,
    #[prost(fixed64, tag = "3")]
    digest: u64,
}

impl From<Fingerprint> for LastWrite {
    fn from(write: Fingerprint) -> Self {
        Self {
            revision: write.revision.get(),
            key: write.key,
            digest: write.digest,
        }
    }
}

impl From<LastWrite> for Fingerprint {
    fn from(write: LastWrite) -> Self {
        Self {
            revision: Revision::new(write.revision),
            key: write.key,
            digest: write.digest,
        }
    }
}

/// Accepts a [`SubscribeRequest`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SubscriptionHead {
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    #[prost(int64, tag = "3")]
    pub head: i64,
    /// The batches may be unreleased, and are wrapped in [`GatedChunk`] messages.
    #[prost(bool, tag = "4")]
    pub is_gated: bool,
    /// The batches are wrapped in [`GatedChunk`] messages, whether or not they are released.
    #[prost(bool, tag = "5")]
    pub is_chunked: bool,
}

/// A part of a log stream that may contain unreleased revisions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GatedChunk {
    /// The next bytes of the batches. May be empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub data: Bytes,
    /// Clients may see the log up to here.
    #[prost(message, optional, tag = "2")]
    pub released: Option<LogPosition>,
    /// Identifies the log's history. The home's hub picks a new random number whenever the same revision numbers may get
    /// other commits. Zero if unknown.
    #[prost(fixed64, tag = "3")]
    pub history: u64,
    /// Up to here, a revision is released as soon as the subscriber's site has stored it.
    #[prost(message, optional, tag = "4")]
    pub vouched: Option<LogPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RejectReason {
    Unknown = 0,
    /// The node is neither a leading hub nor the delegate for this term.
    NotServing = 1,
    /// The node does not have the revision yet.
    Behind = 2,
    /// The subscriber needs a snapshot.
    Compacted = 3,
    /// The subscriber's log has diverged from the current epoch.
    OtherEpoch = 4,
    OtherCluster = 5,
}

impl From<Rejection> for LogError {
    fn from(rejection: Rejection) -> Self {
        match (rejection.reason(), Revision::new(rejection.compacted)) {
            (RejectReason::Compacted, compacted) => Self::Compacted { compacted },
            (reason, _) => Self::Unavailable(format!("request rejected: {}", reason.as_str_name())),
        }
    }
}

impl RejectReason {
    /// The name in logs and metric labels.
    pub const fn as_str_name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::NotServing => "not_serving",
            Self::Behind => "behind",
            Self::Compacted => "compacted",
            Self::OtherEpoch => "other_epoch",
            Self::OtherCluster => "other_cluster",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Rejection {
    #[prost(enumeration = "RejectReason", tag = "1")]
    pub reason: i32,
    #[prost(int64, tag = "2")]
    pub compacted: i64,
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

impl From<RejectReason> for Rejection {
    fn from(reason: RejectReason) -> Self {
        Self {
            reason: reason.into(),
            ..Self::default()
        }
    }
}

/// Defines a message that encodes a `Result`.
macro_rules! reply {
    ($name:ident, $accepted:ident, $rejected:ident) => {
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {
            #[prost(message, optional, tag = "1")]
            accepted: Option<$accepted>,
            #[prost(message, optional, tag = "2")]
            rejected: Option<$rejected>,
        }

        impl $name {
            pub fn new(result: Result<$accepted, $rejected>) -> Self {
                Self {
                    accepted: result.clone().ok(),
                    rejected: result.err(),
                }
            }

            /// An unknown reply from a later release counts as a rejection.
            pub fn into_result(self) -> Result<$accepted, $rejected> {
                self.accepted.ok_or(self.rejected.unwrap_or_default())
            }
        }
    };
}

reply!(LogReply, SubscriptionHead, Rejection);
reply!(SnapshotReply, SnapshotHead, Rejection);
reply!(SpoolReply, SpoolHead, SpoolRejection);

/// Requests a snapshot. Chunks follow the reply.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotRequest {
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(message, optional, tag = "3")]
    pub resume: Option<ResumePoint>,
    /// Set in a request to a neighbour, which then responds although it is not the delegate.
    #[prost(bool, tag = "4")]
    pub from_neighbour: bool,
}

/// Where an interrupted snapshot continues.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResumePoint {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub after_key: Bytes,
    #[prost(uint64, tag = "3")]
    pub keys_done: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SnapshotHead {
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    #[prost(int64, tag = "3")]
    pub revision: i64,
    #[prost(uint64, tag = "4")]
    pub keys_total: u64,
    #[prost(message, optional, tag = "5")]
    pub provenance: Option<WireProvenance>,
}

/// A [`Provenance`] on the wire.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct WireProvenance {
    #[prost(fixed64, tag = "1")]
    cluster_id: u64,
    #[prost(uint64, tag = "2")]
    raft_term: u64,
    #[prost(uint64, optional, tag = "3")]
    staleness_ms: Option<u64>,
    #[prost(bool, optional, tag = "4")]
    auth_enabled: Option<bool>,
    #[prost(string, optional, tag = "5")]
    accepted_user: Option<String>,
}

impl From<Provenance> for WireProvenance {
    fn from(known: Provenance) -> Self {
        Self {
            cluster_id: known.cluster_id,
            raft_term: known.raft_term,
            // Round up, so that the replica never seems fresher than it is.
            staleness_ms: known.staleness.map(|age| age.as_millis() as u64 + 1),
            auth_enabled: known.auth_enabled,
            accepted_user: known.accepted_user,
        }
    }
}

impl From<WireProvenance> for Provenance {
    fn from(known: WireProvenance) -> Self {
        Self {
            cluster_id: known.cluster_id,
            raft_term: known.raft_term,
            staleness: known.staleness_ms.map(Duration::from_millis),
            auth_enabled: known.auth_enabled,
            accepted_user: known.accepted_user,
        }
    }
}

/// Requests the home's database file. Unframed bytes follow the reply.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SpoolRequest {
    /// The download to resume, or zero.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The client's etcd credentials.
    #[prost(message, repeated, tag = "3")]
    pub metadata: Vec<MetadataEntry>,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SpoolHead {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Zero if the requested download could not be resumed.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(uint64, tag = "3")]
    pub size: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SpoolRejection {
    #[prost(string, tag = "1")]
    pub reason: String,
    #[prost(bool, tag = "2")]
    pub retryable: bool,
}

/// A gRPC metadata entry. Values of `-bin` keys stay base64-encoded.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MetadataEntry {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// Starts a call. The request messages follow.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CallHead {
    /// The gRPC path, `/package.Service/Method`.
    #[prost(string, tag = "1")]
    pub method: String,
    #[prost(message, repeated, tag = "2")]
    pub metadata: Vec<MetadataEntry>,
    #[prost(uint64, optional, tag = "3")]
    pub timeout_ms: Option<u64>,
    /// Whether the response must wait for a standby.
    #[prost(bool, tag = "4")]
    pub needs_standby: bool,
    /// Asks the hub not to hold back the response until its revision is released. Only hubs may set this. See
    /// [`Call::is_ungated`](meridian_home::Call::is_ungated).
    #[prost(bool, tag = "5")]
    pub is_ungated: bool,
    /// The fields of the call's [`Origin`](meridian_runtime::limits::Origin), except for the node.
    #[prost(uint32, tag = "6")]
    pub user: u32,
    #[prost(uint32, tag = "7")]
    pub address: u32,
    #[prost(uint32, tag = "8")]
    pub connection: u32,
    /// The etcd user of a client that has only a certificate. See [`meridian_home::certificate_user`].
    #[prost(string, optional, tag = "15")]
    pub certificate_user: Option<String>,
    /// The fields of the call's [`Author`](meridian_runtime::audit::Author), or none.
    #[prost(string, repeated, tag = "16")]
    pub author: Vec<String>,
    /// Non-zero if the sender can hold back a response until its revision is released ([`Success::unreleased`]). The value is the
    /// [`GatedChunk::history`] of the sender's log.
    #[prost(fixed64, tag = "17")]
    pub history: u64,
    /// Whether no standby has to store this write, even in synchronous mode. See
    /// [`Call::is_unreplicated`](meridian_home::Call::is_unreplicated).
    #[prost(bool, tag = "18")]
    pub is_unreplicated: bool,
    /// Revokes a lease only if it has no reserved key. See [`Call::spares_reserved_keys`](meridian_home::Call::spares_reserved_keys).
    #[prost(bool, tag = "19")]
    pub spares_reserved_keys: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Failure {
    /// The gRPC status code.
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub message: String,
    #[prost(message, repeated, tag = "3")]
    pub metadata: Vec<MetadataEntry>,
    /// 1: not sent. 2: rejected. Any other value: unknown.
    #[prost(int32, tag = "4")]
    pub outcome: i32,
    /// The compaction revision, if a watch failed because of it.
    #[prost(int64, optional, tag = "5")]
    pub compacted: Option<i64>,
}

/// Accepts a call. The response messages follow.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Success {
    #[prost(message, repeated, tag = "1")]
    pub metadata: Vec<MetadataEntry>,
    /// If not zero, no client may see the response until this revision is released. A second [`CallResponse`]
    /// follows, with a failure or with a success that has no message.
    #[prost(int64, tag = "2")]
    pub unreleased: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct HomeHeader {
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    #[prost(fixed64, tag = "2")]
    pub member_id: u64,
    #[prost(uint64, tag = "3")]
    pub raft_term: u64,
    #[prost(int64, tag = "4")]
    pub revision: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct AuthStatus {
    #[prost(bool, tag = "1")]
    pub enabled: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct HomeDescription {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(bool, tag = "2")]
    pub replicated: bool,
    #[prost(string, optional, tag = "3")]
    pub version: Option<String>,
    #[prost(message, repeated, tag = "4")]
    pub endpoints: Vec<HomeEndpoint>,
    /// The hub's `Home::generation`.
    #[prost(uint64, tag = "5")]
    pub generation: u64,
    /// The hub's `Home::failover_timeout`.
    #[prost(uint32, tag = "6")]
    pub failover_timeout_ms: u32,
    /// Values of etcd's `AlarmType`.
    #[prost(int32, repeated, tag = "7")]
    pub alarms: Vec<i32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct HomeEndpoint {
    #[prost(string, tag = "1")]
    pub url: String,
    #[prost(string, optional, tag = "2")]
    pub version: Option<String>,
    #[prost(bool, tag = "3")]
    pub healthy: bool,
    #[prost(string, optional, tag = "4")]
    pub last_error: Option<String>,
    #[prost(string, optional, tag = "5")]
    pub warning: Option<String>,
}

/// The first message of every response.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CallResponse {
    #[prost(oneof = "ResponseBody", tags = "1, 2, 3, 4, 5")]
    pub body: Option<ResponseBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ResponseBody {
    #[prost(message, tag = "1")]
    Failure(Failure),
    #[prost(message, tag = "2")]
    Success(Success),
    #[prost(message, tag = "3")]
    Header(HomeHeader),
    #[prost(message, tag = "4")]
    AuthStatus(AuthStatus),
    #[prost(message, tag = "5")]
    Description(HomeDescription),
}

/// Asks a neighbour for the changes of a key range, in the revisions from `first` to `last`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HistoryRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub first: i64,
    #[prost(int64, tag = "4")]
    pub last: i64,
    #[prost(fixed64, tag = "5")]
    pub cluster_id: u64,
    #[prost(uint64, tag = "6")]
    pub epoch: u64,
}

/// The reply to a [`HistoryRequest`]. One frame follows, with the changes from `first` on.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HistoryHead {
    #[prost(int64, tag = "1")]
    pub first: i64,
}

/// Starts a watch on a key range.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchRangeHead {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub from: i64,
}

#[cfg(test)]
mod tests;
