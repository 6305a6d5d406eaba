//! Keys given another lease, or none, in one revision, their values untouched.
//!
//! A note goes with them: a key put where there was none, or replaced or removed as it was. It is the guard of
//! the whole transaction, so that a move whose answer was lost can be sent again: what has been
//! done is not done twice. Each key has a guard of its own besides, and is left alone when that does
//! not hold. It knows nothing of what the note says.

use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op, response_op,
    },
};
use meridian_keyspace::{LeaseId, Revision};

use super::super::{Cluster, parse_header};
use crate::{CallError, ResponseHeader};

/// Keys are in groups, each key a transaction of its own. etcd's `--max-txn-ops`, by default 128,
/// holds for the operations along the way from the outermost transaction to the innermost: the note
/// and the groups, the keys of a group, and the one of a key.
const MOVE_GROUP_KEYS: usize = 63;

/// Keys of one move at most.
pub const MOVE_KEYS_MAX: usize = MOVE_GROUP_KEYS * MOVE_GROUP_KEYS;

/// What is written or removed with the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveMarker {
    /// Put, if it is not there.
    Put {
        /// Its key.
        key: Vec<u8>,
        /// What it says.
        value: Vec<u8>,
    },
    /// Put, if it is as it was written at this revision.
    Replace {
        /// Its key.
        key: Vec<u8>,
        /// What it says now.
        value: Vec<u8>,
        /// When it was written.
        written: Revision,
    },
    /// Removed, if it is as it was written at this revision.
    Remove {
        /// Its key.
        key: Vec<u8>,
        /// When it was written.
        written: Revision,
    },
}

/// What must be so for a key to be moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyCondition {
    /// It has this lease.
    HasLease(LeaseId),
    /// It was written last at this revision.
    ModifiedAt(Revision),
}

/// One key's new lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseChange {
    /// The key.
    pub key: Vec<u8>,
    /// Otherwise it is left alone.
    pub only_if: KeyCondition,
    /// The lease it gets; [`LeaseId::NONE`] for none.
    pub lease: LeaseId,
}

/// A move of at most [`MOVE_KEYS_MAX`] keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseMove {
    /// Its note.
    pub marker: MoveMarker,
    /// Each key once.
    pub changes: Vec<LeaseChange>,
}

/// What a move did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseMoveResult {
    /// Who answered; the revision is the move's.
    pub header: ResponseHeader,
    /// Keys that have their new lease; the others were not as they had to be.
    pub keys: usize,
}

impl Cluster {
    /// Moves keys in one revision; none when the note's guard did not hold, so that the move was
    /// made before, or is somebody else's. Sending it again after an unknown outcome is safe.
    ///
    /// # Errors
    /// [`super::is_lease_missing`] when a key is to get a lease that is not there: nothing is
    /// changed then; else the cluster's refusal or a fault on the way.
    pub async fn move_leases(&self, moved: &LeaseMove) -> Result<Option<LeaseMoveResult>, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &move_request(moved)).await?;
        Ok(response.succeeded.then(|| LeaseMoveResult {
            header: parse_header(response.header.as_ref()),
            keys: response.responses.iter().map(keys_moved).sum(),
        }))
    }
}

fn move_request(moved: &LeaseMove) -> TxnRequest {
    let (guard, note) = marker(&moved.marker);
    let keys: Vec<RequestOp> = moved.changes.iter().map(change).collect();
    let groups = keys.chunks(MOVE_GROUP_KEYS).map(|group| {
        nested(TxnRequest {
            success: group.to_vec(),
            ..TxnRequest::default()
        })
    });
    TxnRequest {
        compare: vec![guard],
        success: std::iter::once(note).chain(groups).collect(),
        failure: Vec::new(),
    }
}

fn marker(marker: &MoveMarker) -> (Compare, RequestOp) {
    match marker {
        MoveMarker::Put { key, value } => (absent(key), put(key, value)),
        MoveMarker::Replace {
            key,
            value,
            written,
        } => (written_at(key, *written), put(key, value)),
        MoveMarker::Remove { key, written } => (written_at(key, *written), remove(key)),
    }
}

fn put(key: &[u8], value: &[u8]) -> RequestOp {
    op(request_op::Request::RequestPut(PutRequest {
        key: key.to_vec().into(),
        value: value.to_vec().into(),
        ..PutRequest::default()
    }))
}

fn remove(key: &[u8]) -> RequestOp {
    op(request_op::Request::RequestDeleteRange(
        DeleteRangeRequest {
            key: key.to_vec().into(),
            ..DeleteRangeRequest::default()
        },
    ))
}

fn absent(key: &[u8]) -> Compare {
    equal(key, CompareTarget::Create, TargetUnion::CreateRevision(0))
}

fn written_at(key: &[u8], revision: Revision) -> Compare {
    let written = TargetUnion::ModRevision(revision.get());
    equal(key, CompareTarget::Mod, written)
}

fn change(change: &LeaseChange) -> RequestOp {
    let guard = match change.only_if {
        KeyCondition::HasLease(lease) => {
            let held = TargetUnion::Lease(lease.get());
            equal(&change.key, CompareTarget::Lease, held)
        }
        KeyCondition::ModifiedAt(revision) => written_at(&change.key, revision),
    };
    let put = PutRequest {
        key: change.key.clone().into(),
        lease: change.lease.get(),
        ignore_value: true,
        ..PutRequest::default()
    };
    nested(TxnRequest {
        compare: vec![guard],
        success: vec![op(request_op::Request::RequestPut(put))],
        failure: Vec::new(),
    })
}

fn equal(key: &[u8], target: CompareTarget, to: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_vec().into(),
        target_union: Some(to),
        ..Compare::default()
    }
}

fn nested(request: TxnRequest) -> RequestOp {
    op(request_op::Request::RequestTxn(request))
}

fn op(request: request_op::Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Keys moved by an operation's answer: its puts at the third level. The note is at the first.
fn keys_moved(group: &ResponseOp) -> usize {
    let Some(response_op::Response::ResponseTxn(group)) = &group.response else {
        return 0;
    };
    let moved = |key: &&ResponseOp| matches!(&key.response, Some(response_op::Response::ResponseTxn(key)) if key.succeeded);
    group.responses.iter().filter(moved).count()
}

#[cfg(test)]
mod tests;
