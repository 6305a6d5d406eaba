//! A cluster's members, their condition and hashes, compaction, and the snapshot of its database.
//!
//! Invariant: a snapshot's bytes come in order from one member and end only when that member has
//! said all; a cut is an error, never an early end. It knows no file and no database format.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, HashKvRequest, HashKvResponse, Member,
        MemberListRequest, MemberListResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
        StatusResponse,
    },
};
use meridian_keyspace::Revision;
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, metadata::MetadataMap};

use super::{Cluster, decode, parse_header, login};
use crate::{Call, CallError, ResponseHeader, Outcome, Replies, StreamCall};

/// How long a snapshot may stand still: etcd reads its file meanwhile, 32 KiB at a time, and a
/// member whose disk gives nothing for so long is not one to wait for.
const SNAPSHOT_PART_TIMEOUT: Duration = Duration::from_secs(30);

/// One member, as it told itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Who answered, and the revision it is at.
    pub header: ResponseHeader,
    /// The etcd version it runs.
    pub version: String,
    /// Bytes of its database file.
    pub db_size: i64,
    /// Bytes of that in use.
    pub db_in_use: i64,
    /// Its limit for that file in bytes; none where it did not say (before 3.6).
    pub db_quota: Option<i64>,
    /// The leader it follows; none while there is none.
    pub leader: Option<u64>,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// The last entry of the raft log that it knows to be committed.
    pub raft_index: u64,
    /// The last that its keyspace holds.
    pub raft_applied: u64,
    /// What is wrong with it, in its words.
    pub errors: Vec<String>,
}

/// A hash of the whole history, from the compacted revision to `hash_revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// Who answered.
    pub header: ResponseHeader,
    /// The hash.
    pub hash: u32,
    /// The revision it is of; zero where the member did not say (before 3.6).
    pub hash_revision: Revision,
    /// The compacted revision that it begins with.
    pub compact_revision: Revision,
}

/// One member of a cluster, as the cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its id.
    pub id: u64,
    /// Its name; empty before it has started.
    pub name: String,
    /// Where the members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Whether it is a learner.
    pub is_learner: bool,
}

/// A part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    /// What comes next in the file.
    pub bytes: Bytes,
    /// What is still to come after these, without the hash that etcd appends.
    pub remaining: u64,
    /// The etcd version of the member; empty before 3.6.
    pub version: String,
}

/// A snapshot of the database on its way here: the file, and the SHA-256 of it (32 bytes).
pub struct SnapshotDownload {
    replies: Replies,
    first: Option<Result<Bytes, CallError>>,
}

impl SnapshotDownload {
    /// The next part; none after the last. Cancel-safe.
    ///
    /// # Errors
    /// The member ended it, or the way broke, or nothing came for half a minute: what came is no
    /// whole snapshot.
    pub async fn next(&mut self) -> Result<Option<SnapshotPart>, CallError> {
        let message = match self.first.take() {
            Some(first) => Some(first),
            None => with_timeout(self.replies.messages.next()).await?,
        };
        let Some(message) = message else {
            return Ok(None);
        };
        let SnapshotResponse {
            header: _,
            remaining_bytes,
            blob,
            version,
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
            header: parse_header(response.header.as_ref()),
            version: response.version,
            db_size: response.db_size,
            db_in_use: response.db_size_in_use,
            db_quota: (response.db_size_quota > 0).then_some(response.db_size_quota),
            leader: (response.leader != 0).then_some(response.leader),
            is_learner: response.is_learner,
            raft_index: response.raft_index,
            raft_applied: response.raft_applied_index,
            errors: response.errors,
        }
    }
}

impl Cluster {
    /// How the member that answers is.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way.
    pub async fn status(&self) -> Result<MemberStatus, CallError> {
        let result = self.call(Method::MaintenanceStatus, &StatusRequest {});
        Ok(MemberStatus::of(result.await?))
    }

    /// The same, asked with somebody else's credentials.
    ///
    /// # Errors
    /// As for [`Cluster::status`].
    pub async fn status_as(&self, metadata: MetadataMap) -> Result<MemberStatus, CallError> {
        let message = Bytes::from(StatusRequest {}.encode_to_vec());
        let call = Call {
            metadata,
            ..Call::new(Method::MaintenanceStatus, message)
        };
        let reply = self.home().unary(call).await?;
        Ok(MemberStatus::of(decode(reply.message)?))
    }

    /// The hash of the history up to `at`, on the member that answers; [`Revision::ZERO`] means
    /// its newest.
    ///
    /// # Errors
    /// The revision is compacted or not there yet; a fault on the way.
    pub async fn hash_kv(&self, at: Revision) -> Result<HashKv, CallError> {
        let request = HashKvRequest { revision: at.get() };
        let response: HashKvResponse = self.call(Method::MaintenanceHashKv, &request).await?;
        Ok(HashKv {
            header: parse_header(response.header.as_ref()),
            hash: response.hash,
            hash_revision: Revision::new(response.hash_revision),
            compact_revision: Revision::new(response.compact_revision),
        })
    }

    /// Forgets the history before `at`; with `physical` it returns when every trace is gone from
    /// the answering member's database.
    ///
    /// # Errors
    /// It is compacted already, or `at` is not there yet; a fault on the way.
    pub async fn compact(&self, at: Revision, physical: bool) -> Result<ResponseHeader, CallError> {
        let request = CompactionRequest {
            revision: at.get(),
            physical,
        };
        let response: CompactionResponse = self.call(Method::KvCompact, &request).await?;
        Ok(parse_header(response.header.as_ref()))
    }

    /// The members.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, CallError> {
        self.list_members(true).await
    }

    /// The members as the one that answers knows them, whether it has a leader or not.
    ///
    /// # Errors
    /// A fault on the way.
    pub async fn members_serializable(&self) -> Result<Vec<MemberInfo>, CallError> {
        self.list_members(false).await
    }

    async fn list_members(&self, linearizable: bool) -> Result<Vec<MemberInfo>, CallError> {
        let request = MemberListRequest { linearizable };
        let response: MemberListResponse = self.call(Method::ClusterMemberList, &request).await?;
        Ok(response.members.into_iter().map(member).collect())
    }

    /// The database of the member that answers, as it is now.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way.
    pub async fn snapshot(&self) -> Result<SnapshotDownload, CallError> {
        let opened = self.snapshot_as(self.metadata().await?).await?;
        match (&self.login, &opened.first) {
            (Some(login), Some(Err(error))) if login::is_token_rejected(error) => {
                login.invalidate();
                self.snapshot_as(self.metadata().await?).await
            }
            (Some(_) | None, Some(_) | None) => Ok(opened),
        }
    }

    /// The same, asked with somebody else's credentials.
    ///
    /// # Errors
    /// As for [`Cluster::snapshot`].
    pub async fn snapshot_as(&self, metadata: MetadataMap) -> Result<SnapshotDownload, CallError> {
        let request = Bytes::from(SnapshotRequest {}.encode_to_vec());
        let call = StreamCall {
            method: Method::MaintenanceSnapshot,
            metadata,
            requests: futures_util::stream::iter([request]).boxed(),
        };
        let mut replies = with_timeout(self.home().stream(call).map(Some))
            .await?
            .expect("it is always some")?;
        let first = with_timeout(replies.messages.next()).await?;
        Ok(SnapshotDownload { replies, first })
    }
}

async fn with_timeout<T>(next: impl Future<Output = Option<T>>) -> Result<Option<T>, CallError> {
    timeout(SNAPSHOT_PART_TIMEOUT, next).await.map_err(|_| {
        let message = format!("the snapshot stands still: nothing came for {SNAPSHOT_PART_TIMEOUT:?}");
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
