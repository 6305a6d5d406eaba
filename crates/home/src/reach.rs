//! Classifies calls, so that a switchover can pause those that write.

use meridian_etcd_api::{
    Effect, Latency, Method, Service,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
};
use prost::Message;

use crate::Call;

/// A transaction that is nested deeper than this counts as a write.
const DEPTH_MAX: u32 = 16;

/// What a call can do to the home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// It has no side effects.
    Reads,
    /// It reads the TTLs of leases, which a standby needs even while other calls are paused.
    Leases,
    /// It may write a revision, a lease or an authorization.
    Writes,
    /// It waits for a lock or an election, possibly forever, so a switchover cancels and repeats it.
    /// etcd deletes the key of a cancelled call. If a call without a lease had just succeeded, its
    /// repetition waits until the lease that etcd granted for it expires, after 60 seconds.
    Waits,
    /// It changes the cluster's members or their storage, but no key.
    Maintenance,
}

impl CallClass {
    /// Classifies a unary call. A transaction that cannot be decoded counts as a write.
    pub fn of(call: &Call) -> Self {
        let txn = || TxnRequest::decode(call.message.clone());
        match call.method {
            Method::KvTxn if txn().is_ok_and(|txn| reads(&txn, DEPTH_MAX)) => Self::Reads,
            method if method.latency() == Latency::Blocking => Self::Waits,
            method => Self::of_method(method),
        }
    }

    /// Classifies a method without inspecting the request.
    pub fn of_method(method: Method) -> Self {
        match (method.service(), method.effect()) {
            (Service::Cluster | Service::Maintenance, Effect::Write) => Self::Maintenance,
            (Service::Lease, Effect::Read) => Self::Leases,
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
