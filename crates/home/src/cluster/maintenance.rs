//! Member status, hashes, compaction and database snapshots.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse,
        DefragmentRequest, DefragmentResponse, HashKvRequest, HashKvResponse, Member,
        MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse,
        SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
        alarm_request::AlarmAction,
    },
};
use meridian_keyspace::Revision;
use prost::Message;
use tokio::time::timeout;
use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use super::{Cluster, decode};
use crate::{Call, CallError, Outcome, Replies, ResponseHeader, StreamCall};

/// Maximum time to wait for the next 32 KiB of a snapshot.
const SNAPSHOT_PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The metadata key that asks a hub for the database as etcd has sent it, with a site's extended TTLs.
pub const UNEDITED_SNAPSHOT: &str = "meridian-unedited-snapshot";

/// The status of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The response header.
    pub header: ResponseHeader,
    /// The etcd version it runs.
    pub version: String,
    /// The size of its database file in bytes.
    pub db_size: i64,
    /// The number of those bytes that are in use.
    pub db_in_use: i64,
    /// The quota in bytes. Reported since etcd 3.6.
    pub db_quota: Option<i64>,
    /// The leader's id, if there is a leader.
    pub leader: Option<u64>,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// The committed raft index.
    pub raft_index: u64,
    /// Alarms and other errors.
    pub errors: Vec<String>,
}

/// A hash of the whole history, from the compacted revision to `hash_revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The response header.
    pub header: ResponseHeader,
    /// The hash.
    pub hash: u32,
    /// The last revision included. Zero before etcd 3.6.
    pub hash_revision: Revision,
    /// The member's compacted revision.
    pub compact_revision: Revision,
}

/// An entry of the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its id.
    pub id: u64,
    /// Its name; empty before it has started.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
    /// Its client URLs.
    pub client_urls: Vec<String>,
    /// Whether it is a learner.
    pub is_learner: bool,
}

/// A part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    /// The next bytes of the file.
    pub bytes: Bytes,
    /// The number of bytes after this part, excluding the hash that etcd appends.
    pub remaining: u64,
    /// The etcd version of the member; empty before 3.6.
    pub version: String,
}

/// A download of one member's database file, followed by its SHA-256.
pub struct SnapshotDownload {
    replies: Replies,
    first: Option<Result<Bytes, CallError>>,
}

impl SnapshotDownload {
    /// Returns the next part, or `None` after the last. An interrupted download is an error. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<SnapshotPart>, CallError> {
        let message = match self.first.take() {
            Some(first) => Some(first),
            None => with_timeout(self.replies.messages.next()).await?,
        };
        let Some(message) = message else {
            return Ok(None);
        };
        let SnapshotResponse {
            remaining_bytes,
            blob,
            version,
            ..
        } = decode(message?)?;
        Ok(Some(SnapshotPart {
            bytes: blob,
            remaining: remaining_bytes,
            version,
        }))
    }
}

impl MemberStatus {
    fn of(response: StatusResponse) -> Self {
        Self {
            header: ResponseHeader::from_etcd(response.header),
            version: response.version,
            db_size: response.db_size,
            db_in_use: response.db_size_in_use,
            db_quota: (response.db_size_quota > 0).then_some(response.db_size_quota),
            leader: (response.leader != 0).then_some(response.leader),
            is_learner: response.is_learner,
            raft_index: response.raft_index,
            errors: response.errors,
        }
    }
}

impl Cluster {
    /// Returns the status of the responding member.
    pub async fn status(&self) -> Result<MemberStatus, CallError> {
        let result = self.call(Method::MaintenanceStatus, &StatusRequest {});
        Ok(MemberStatus::of(result.await?))
    }

    /// Like [`Cluster::status`], with a client's credentials.
    pub async fn status_as(&self, metadata: MetadataMap) -> Result<MemberStatus, CallError> {
        let call = Call {
            metadata,
            ..Call::encode(Method::MaintenanceStatus, &StatusRequest {})
        };
        let reply = self.home().unary(call).await?;
        Ok(MemberStatus::of(decode(reply.message)?))
    }

    /// Hashes the responding member's history up to `at`. Zero means its current revision.
    pub async fn hash_kv(&self, at: Revision) -> Result<HashKv, CallError> {
        let request = HashKvRequest { revision: at.get() };
        let response: HashKvResponse = self.call(Method::MaintenanceHashKv, &request).await?;
        Ok(HashKv {
            header: ResponseHeader::from_etcd(response.header),
            hash: response.hash,
            hash_revision: Revision::new(response.hash_revision),
            compact_revision: Revision::new(response.compact_revision),
        })
    }

    /// Compacts the history before `at`. With `physical`, waits until the responding member has deleted it.
    pub async fn compact(&self, at: Revision, physical: bool) -> Result<ResponseHeader, CallError> {
        let request = CompactionRequest {
            revision: at.get(),
            physical,
        };
        let response: CompactionResponse = self.call(Method::KvCompact, &request).await?;
        Ok(ResponseHeader::from_etcd(response.header))
    }

    /// Defragments each member that this client is connected to. A member is blocked meanwhile.
    pub async fn defragment(&self) -> Result<(), CallError> {
        let result = self.call(Method::MaintenanceDefragment, &DefragmentRequest {});
        result.await.map(|_: DefragmentResponse| ())
    }

    /// Makes another member the leader. This client must be connected to the leader.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), CallError> {
        let request = MoveLeaderRequest { target_id };
        let result = self.call(Method::MaintenanceMoveLeader, &request);
        result.await.map(|_: MoveLeaderResponse| ())
    }

    /// Clears the NOSPACE alarms of all members, and no other alarm.
    pub async fn clear_space_alarms(&self) -> Result<(), CallError> {
        let method = Method::MaintenanceAlarm;
        let alarm = AlarmType::Nospace.into();
        let raised: AlarmResponse = self.call(method, &AlarmRequest::default()).await?;
        for raised in raised.alarms.iter().filter(|raised| raised.alarm == alarm) {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: raised.member_id,
                alarm,
            };
            self.call::<AlarmResponse>(method, &request).await?;
        }
        Ok(())
    }

    /// Lists the members. Linearizable.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, CallError> {
        self.list_members(true).await
    }

    /// Lists the members, even without a leader.
    pub async fn members_serializable(&self) -> Result<Vec<MemberInfo>, CallError> {
        self.list_members(false).await
    }

    async fn list_members(&self, linearizable: bool) -> Result<Vec<MemberInfo>, CallError> {
        let request = MemberListRequest { linearizable };
        let response: MemberListResponse = self.call(Method::ClusterMemberList, &request).await?;
        Ok(response.members.into_iter().map(member).collect())
    }

    /// Downloads the responding member's database.
    pub async fn snapshot(&self) -> Result<SnapshotDownload, CallError> {
        let opened = self.snapshot_as(self.login_metadata().await?).await?;
        match &opened.first {
            Some(Err(error)) if self.discard_rejected_token(error) => {
                self.snapshot_as(self.login_metadata().await?).await
            }
            _ => Ok(opened),
        }
    }

    /// Like [`Cluster::snapshot`], with a client's credentials.
    pub async fn snapshot_as(
        &self,
        mut metadata: MetadataMap,
    ) -> Result<SnapshotDownload, CallError> {
        metadata.insert(UNEDITED_SNAPSHOT, MetadataValue::from_static("1"));
        let request = Bytes::from(SnapshotRequest {}.encode_to_vec());
        let call = StreamCall {
            method: Method::MaintenanceSnapshot,
            metadata,
            requests: futures_util::stream::iter([request]).boxed(),
        };
        let mut replies = with_timeout(self.home().stream(call)).await??;
        let first = with_timeout(replies.messages.next()).await?;
        Ok(SnapshotDownload { replies, first })
    }
}

async fn with_timeout<T>(next: impl Future<Output = T>) -> Result<T, CallError> {
    timeout(SNAPSHOT_PART_TIMEOUT, next).await.map_err(|_| {
        let message = format!(
            "the snapshot stalled for {} s",
            SNAPSHOT_PART_TIMEOUT.as_secs()
        );
        CallError::new(Code::DeadlineExceeded, message, Outcome::Unknown)
    })
}

fn member(message: Member) -> MemberInfo {
    MemberInfo {
        id: message.id,
        name: message.name,
        peer_urls: message.peer_ur_ls,
        client_urls: message.client_ur_ls,
        is_learner: message.is_learner,
    }
}
