//! The Maintenance, Cluster and Auth services of a single node without authentication.

use bytes::Bytes;
use meridian_etcd_api::{EtcdError, etcdserverpb as pb};
use meridian_home::CallError;
use meridian_keyspace::Revision;

use super::{
    hash,
    node::{
        Node, decode, encode, {self},
    },
};

/// The etcd release that this node imitates. Clients enable features based on it.
pub(super) const COMPATIBLE_VERSION: &str = "3.6.16";

const STORAGE_VERSION: &str = "3.6.0";

/// The size of an empty etcd's database. Tools divide by the size.
const EMPTY_BYTES: i64 = 20 << 10;

pub(super) fn status(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::StatusRequest {} = decode(message)?;
    let committed = &node.committed;
    let index = node.disk.index() as u64;
    let record_bytes: usize = node
        .disk
        .lock()
        .records()
        .map(|(_, record)| record.encoded().len())
        .sum();
    let db_size = EMPTY_BYTES + record_bytes as i64;
    Ok(encode(&pb::StatusResponse {
        header: node.header(),
        version: COMPATIBLE_VERSION.to_owned(),
        db_size,
        leader: committed.identity.member_id,
        raft_index: index,
        raft_term: committed.identity.raft_term,
        raft_applied_index: index,
        errors: Vec::new(),
        db_size_in_use: db_size,
        is_learner: false,
        storage_version: STORAGE_VERSION.to_owned(),
        // No quota.
        db_size_quota: 0,
        downgrade_info: Some(pb::DowngradeInfo::default()),
    }))
}

pub(super) fn alarm(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    use pb::alarm_request::AlarmAction;
    let request: pb::AlarmRequest = decode(message)?;
    match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Activate) if request.alarm != pb::AlarmType::None as i32 => {
            Err(node::unsupported("alarms are not supported"))
        }
        Ok(AlarmAction::Get | AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => {
            Ok(encode(&pb::AlarmResponse {
                header: node.header(),
                alarms: Vec::new(),
            }))
        }
    }
}

/// Memory has no fragments.
pub(super) fn defragment(message: Bytes) -> Result<Bytes, CallError> {
    let pb::DefragmentRequest {} = decode(message)?;
    // etcd sends no header.
    Ok(encode(&pb::DefragmentResponse { header: None }))
}

/// etcd hashes its whole file, so this value can be compared only with others from this node.
pub(super) fn hash(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::HashRequest {} = decode(message)?;
    let pb::HashKvResponse { header, hash, .. } = hash_up_to(node, 0)?;
    Ok(encode(&pb::HashResponse { header, hash }))
}

pub(super) fn hash_kv(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::HashKvRequest { revision } = decode(message)?;
    Ok(encode(&hash_up_to(node, revision)?))
}

fn hash_up_to(node: &Node, revision: i64) -> Result<pb::HashKvResponse, EtcdError> {
    let contents = node.disk.lock();
    hash::hash_kv(&contents, revision, node.committed.header())
}

pub(super) fn move_leader(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: pb::MoveLeaderRequest = decode(message)?;
    if request.target_id != node.committed.identity.member_id {
        return Err(EtcdError::BAD_LEADER_TRANSFEREE.into());
    }
    Ok(encode(&pb::MoveLeaderResponse { header: None }))
}

pub(super) fn downgrade(message: Bytes) -> Result<Bytes, CallError> {
    use pb::downgrade_request::DowngradeAction;
    let request: pb::DowngradeRequest = decode(message)?;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Cancel) => Err(EtcdError::NO_INFLIGHT_DOWNGRADE.into()),
        Ok(DowngradeAction::Validate | DowngradeAction::Enable) | Err(_) => {
            Err(node::unsupported("downgrades are not supported"))
        }
    }
}

pub(super) fn member_list(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let pb::MemberListRequest { linearizable: _ } = decode(message)?;
    let member = pb::Member {
        id: node.committed.identity.member_id,
        name: "dev".to_owned(),
        peer_ur_ls: Vec::new(),
        client_ur_ls: node.client_urls.clone(),
        is_learner: false,
    };
    // etcd's Cluster service reports no revision.
    let header = node.header_at(Revision::ZERO);
    Ok(encode(&pb::MemberListResponse {
        header,
        members: vec![member],
    }))
}

/// Returns `error` for a request about this node, and etcd's error for any other member.
pub(super) fn member_error(node: &Node, id: u64, error: CallError) -> CallError {
    if id == node.committed.identity.member_id {
        error
    } else {
        EtcdError::MEMBER_NOT_FOUND.into()
    }
}
