//! What a call does to the home's keyspace, as whoever has to stop all writes wants to know it.
//!
//! Invariant: whatever may write a revision, or change a lease or who may do what, is never called a
//! read. It does not know why writes are stopped.

use meridian_etcd_api::{
    Method,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
    method::Effect,
};
use prost::Message;

use crate::Call;

/// Nested deeper than this a transaction counts as a write without a look: etcd evaluates a few.
const DEPTH_MAX: u32 = 16;

/// How far a call reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// It leaves nothing behind, and tells keys, members, roles.
    Reads,
    /// It asks for the times of leases: no answer of another call hangs on them, and a standby that
    /// is to come to the home's last revision needs them.
    Leases,
    /// It may write a revision, a lease or an authorization.
    Writes,
    /// It waits for a lock or an election, possibly forever, so a switchover cancels and repeats it.
    /// etcd deletes the key of a cancelled call. If a call without a lease had just succeeded, its
    /// repetition waits until the lease that etcd granted for it expires, after 60 seconds.
    Waits,
    /// It acts on the cluster's machines, and on no key.
    Maintenance,
}

impl CallClass {
    /// That of a unary call.
    pub fn of(call: &Call) -> Self {
        let Call {
            method, message, ..
        } = call;
        match method {
            Method::KvTxn => match TxnRequest::decode(message.clone()) {
                Ok(txn) if reads(&txn, DEPTH_MAX) => Self::Reads,
                // What the home may make of bytes that are none is not known.
                Ok(_) | Err(_) => Self::Writes,
            },
            Method::LockLock | Method::ElectionCampaign => Self::Waits,
            method => Self::of_method(*method),
        }
    }

    /// That of a method, whatever its message.
    pub fn of_method(method: Method) -> Self {
        match (method, method.effect()) {
            (
                Method::ClusterMemberAdd
                | Method::ClusterMemberRemove
                | Method::ClusterMemberUpdate
                | Method::ClusterMemberPromote
                | Method::MaintenanceAlarm
                | Method::MaintenanceDefragment
                | Method::MaintenanceMoveLeader
                | Method::MaintenanceDowngrade,
                _,
            ) => Self::Maintenance,
            (Method::LeaseTimeToLive | Method::LeaseLeases, _) => Self::Leases,
            (_, Effect::Read) => Self::Reads,
            (_, Effect::Write | Effect::Token) => Self::Writes,
        }
    }
}

fn reads(txn: &TxnRequest, depth: u32) -> bool {
    let reads = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(txn)) => depth > 0 && self::reads(txn, depth - 1),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
    };
    txn.success.iter().chain(&txn.failure).all(reads)
}

#[cfg(test)]
mod tests;
