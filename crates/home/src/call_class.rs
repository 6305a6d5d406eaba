//! Classifies calls, so that a switchover can pause those that write.

use meridian_etcd_api::{
    Effect, Latency, Method, Service,
    fields::{Fields, MalformedField, Value},
};
use meridian_keyspace::LeaseId;

use crate::Call;

/// The nesting limit of the protobuf decoder, which the frontends use.
pub(crate) const DEPTH_MAX: u32 = 100;

// Protobuf field numbers, named after their message and field.
const TXN_SUCCESS: u32 = 2;
const TXN_FAILURE: u32 = 3;
const OP_RANGE: u32 = 1;
const OP_PUT: u32 = 2;
const OP_DELETE: u32 = 3;
const OP_TXN: u32 = 4;
const PUT_LEASE: u32 = 3;
const GRANT_ID: u32 = 2;
const REVOKE_ID: u32 = 1;
const LOCK_LEASE: u32 = 2;
const PROCLAIM_LEADER: u32 = 1;
const LEADER_LEASE: u32 = 4;

/// What a hub must know about a unary call before it admits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// What the call can do.
    pub class: CallClass,
    /// Whether it grants or revokes a lease that is reserved for hub elections, or attaches a key to one.
    /// Renewals do not count: only the elected hub forwards them, and it renews its own lease anyway.
    pub changes_election: bool,
    /// The number of operations inside nested transactions.
    pub nested_ops: usize,
    /// Whether it can put a key or grant a lease, which a full etcd refuses.
    pub needs_space: bool,
}

impl Inspection {
    /// Scans the encoded request once, without decoding it. If a field is repeated, every occurrence counts, so
    /// the result does not depend on which one etcd uses.
    pub fn of(call: &Call) -> Result<Self, MalformedField> {
        let message = &*call.message;
        let mut found = Self {
            class: if call.method.latency() == Latency::Blocking {
                CallClass::Waits
            } else {
                CallClass::of_method(call.method)
            },
            changes_election: false,
            nested_ops: 0,
            needs_space: false,
        };
        match call.method {
            Method::KvTxn => {
                let only_reads = scan_txn(message, DEPTH_MAX, &mut found)?;
                if only_reads {
                    found.class = CallClass::Reads;
                }
            }
            Method::KvPut => found.note_addition(message, PUT_LEASE)?,
            Method::LeaseGrant => found.note_addition(message, GRANT_ID)?,
            Method::LeaseRevoke => found.changes_election = is_election(message, REVOKE_ID)?,
            Method::LockLock | Method::ElectionCampaign => {
                found.note_addition(message, LOCK_LEASE)?
            }
            Method::ElectionProclaim => {
                let mut fields = Fields(message);
                while let Some(field) = fields.try_next()? {
                    if let (PROCLAIM_LEADER, Value::Bytes(leader)) = field {
                        found.note_addition(leader, LEADER_LEASE)?;
                    }
                }
            }
            _ => {}
        }
        Ok(found)
    }

    /// Notes a request that stores a key or a lease. Its field `lease_field` has the lease's id.
    fn note_addition(&mut self, request: &[u8], lease_field: u32) -> Result<(), MalformedField> {
        self.needs_space = true;
        self.changes_election |= is_election(request, lease_field)?;
        Ok(())
    }
}

/// What a call can do to the home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// It has no side effects.
    Reads,
    /// It reads the TTLs of leases, which a standby needs even while other calls are paused.
    LeaseReads,
    /// It may change keys, leases, users or roles, or issue a token.
    Writes,
    /// It waits for a lock or an election, possibly forever, so a switchover cancels and repeats it.
    ///
    /// etcd deletes the key of a cancelled call, unless the call has just acquired the lock. In that case, a
    /// retry with the same lease finds the key and succeeds. If the request has no lease, etcd grants a new one
    /// for each attempt, so the retry waits up to 60 seconds for the first attempt's lease to expire.
    Waits,
    /// It changes the cluster's members or their storage, but no key.
    Maintenance,
}

impl CallClass {
    /// Classifies a unary call. A malformed request counts as a write.
    pub fn of(call: &Call) -> Self {
        Inspection::of(call).map_or(Self::Writes, |inspection| inspection.class)
    }

    /// Whether a pause of writes applies to this class.
    pub fn is_write(self) -> bool {
        matches!(self, Self::Writes | Self::Waits)
    }

    /// Classifies a method without inspecting the request.
    pub fn of_method(method: Method) -> Self {
        match (method.service(), method.effect()) {
            (Service::Cluster | Service::Maintenance, Effect::Write) => Self::Maintenance,
            (Service::Lease, Effect::Read) => Self::LeaseReads,
            (_, Effect::Read) => Self::Reads,
            (_, Effect::Write | Effect::Token) => Self::Writes,
        }
    }
}

/// Returns whether every operation of both branches is a read.
fn scan_txn(txn: &[u8], depth: u32, found: &mut Inspection) -> Result<bool, MalformedField> {
    let mut fields = Fields(txn);
    let mut is_read_only = true;
    while let Some(field) = fields.try_next()? {
        let (TXN_SUCCESS | TXN_FAILURE, Value::Bytes(operation)) = field else {
            continue;
        };
        found.nested_ops += usize::from(depth < DEPTH_MAX);
        let mut requests = Fields(operation);
        let mut reads = false;
        let mut writes = false;
        while let Some(request) = requests.try_next()? {
            match request {
                (OP_RANGE, _) => reads = true,
                (OP_PUT, Value::Bytes(put)) => {
                    found.note_addition(put, PUT_LEASE)?;
                    writes = true;
                }
                (OP_TXN, Value::Bytes(nested)) => {
                    let depth = depth.checked_sub(1).ok_or(MalformedField)?;
                    writes |= !scan_txn(nested, depth, found)?;
                    reads = true;
                }
                (OP_PUT | OP_DELETE | OP_TXN, _) => writes = true,
                _ => {}
            }
        }
        is_read_only &= reads && !writes;
    }
    Ok(is_read_only)
}

/// Whether the field `number` of `message` is the id of a lease that is reserved for hub elections.
fn is_election(message: &[u8], number: u32) -> Result<bool, MalformedField> {
    let mut fields = Fields(message);
    let mut found = false;
    while let Some((field, value)) = fields.try_next()? {
        if field == number
            && let Some(id) = value.varint()
        {
            found |= LeaseId::new(id.cast_signed()).is_hub_election();
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_etcd_api::{
        etcdserverpb::{
            LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            request_op::Request,
        },
        v3electionpb, v3lockpb,
    };
    use prost::Message;

    use super::*;

    fn op(request: Request) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    fn get() -> RequestOp {
        op(Request::RequestRange(RangeRequest::default()))
    }

    fn put() -> RequestOp {
        op(Request::RequestPut(PutRequest::default()))
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest {
            compare: Vec::new(),
            success,
            failure,
        }
    }

    fn class_of(method: Method, message: &impl Message) -> CallClass {
        CallClass::of(&Call::new(method, message.encode_to_vec().into()))
    }

    #[test]
    fn txn_counts_as_a_write_unless_all_its_operations_are_reads() {
        let nested = |txn| op(Request::RequestTxn(txn));
        let of = |success, failure| class_of(Method::KvTxn, &txn(success, failure));
        assert_eq!(of(vec![get()], vec![]), CallClass::Reads);
        assert_eq!(of(vec![], vec![]), CallClass::Reads);
        assert_eq!(
            of(vec![nested(txn(vec![get()], vec![]))], vec![]),
            CallClass::Reads
        );
        assert_eq!(of(vec![get()], vec![put()]), CallClass::Writes);
        assert_eq!(
            of(vec![nested(txn(vec![], vec![put()]))], vec![]),
            CallClass::Writes
        );
        assert_eq!(of(vec![RequestOp::default()], vec![]), CallClass::Writes);
        let bytes = Bytes::from_static(b"\xff");
        assert_eq!(
            CallClass::of(&Call::new(Method::KvTxn, bytes)),
            CallClass::Writes
        );
    }

    #[test]
    fn txn_needs_space_only_if_it_can_put() {
        let delete = || op(Request::RequestDeleteRange(Default::default()));
        let nested = op(Request::RequestTxn(txn(vec![put()], vec![])));
        for (request, expected) in [
            (txn(vec![delete()], vec![get()]), false),
            (txn(vec![delete()], vec![put()]), true),
            (txn(vec![nested], vec![]), true),
        ] {
            let found = Inspection::of(&Call::encode(Method::KvTxn, &request)).unwrap();
            assert_eq!(found.needs_space, expected, "{request:?}");
        }
    }

    #[test]
    fn every_call_that_changes_an_election_lease_is_detected() {
        for (id, expected) in [(7, false), (LeaseId::for_hub_election(7).get(), true)] {
            let put = PutRequest {
                lease: id,
                ..Default::default()
            };
            let nested = txn(vec![], vec![op(Request::RequestPut(put.clone()))]);
            let leader = Some(v3electionpb::LeaderKey {
                lease: id,
                ..Default::default()
            });
            // etcd uses the last occurrence of a field, but a check of only that one would be fragile.
            let repeated = [
                put.encode_to_vec(),
                PutRequest {
                    lease: 7,
                    ..Default::default()
                }
                .encode_to_vec(),
            ];
            for call in [
                Call::encode(Method::LeaseGrant, &LeaseGrantRequest { id, ttl: 5 }),
                Call::encode(Method::LeaseRevoke, &LeaseRevokeRequest { id }),
                Call::encode(
                    Method::LockLock,
                    &v3lockpb::LockRequest {
                        lease: id,
                        ..Default::default()
                    },
                ),
                Call::encode(
                    Method::ElectionCampaign,
                    &v3electionpb::CampaignRequest {
                        lease: id,
                        ..Default::default()
                    },
                ),
                Call::encode(
                    Method::ElectionProclaim,
                    &v3electionpb::ProclaimRequest {
                        leader,
                        ..Default::default()
                    },
                ),
                Call::encode(Method::KvPut, &put),
                Call::new(Method::KvPut, repeated.concat().into()),
                Call::encode(
                    Method::KvTxn,
                    &txn(vec![op(Request::RequestTxn(nested))], vec![]),
                ),
            ] {
                assert_eq!(
                    Inspection::of(&call).unwrap().changes_election,
                    expected,
                    "{call:?}"
                );
            }
        }
    }

    #[test]
    fn locks_and_campaigns_wait_with_or_without_a_lease() {
        let lock = |lease| v3lockpb::LockRequest {
            name: Bytes::from_static(b"l"),
            lease,
        };
        assert_eq!(class_of(Method::LockLock, &lock(7)), CallClass::Waits);
        assert_eq!(class_of(Method::LockLock, &lock(0)), CallClass::Waits);
        let campaign = v3electionpb::CampaignRequest {
            lease: 7,
            ..Default::default()
        };
        assert_eq!(
            class_of(Method::ElectionCampaign, &campaign),
            CallClass::Waits
        );
    }

    #[test]
    fn no_method_that_may_write_a_revision_counts_as_a_read() {
        for method in Method::ALL {
            let class = CallClass::of_method(*method);
            let reads = matches!(class, CallClass::Reads | CallClass::LeaseReads);
            assert_eq!(reads, method.is_repeatable(), "{method:?}");
        }
        for method in [
            Method::KvPut,
            Method::LeaseGrant,
            Method::LeaseRevoke,
            Method::KvCompact,
        ] {
            assert_eq!(CallClass::of_method(method), CallClass::Writes);
        }
    }
}
