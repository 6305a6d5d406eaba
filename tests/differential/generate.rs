//! Generates random requests, valid and invalid, over a few keys so that they conflict.
//!
//! It omits requests that depend on the clock, and two that crash etcd:
//! - etcd 3.4.23 panics on an unknown sort target.
//! - Every release up to 3.6.16 panics on a transaction that deletes an open-ended range and then puts a key
//!   of that range with `ignore_value` or `ignore_lease`. etcd misses the overlap, and the put fails after
//!   other changes have been applied.

use bytes::Bytes;
use fastrand::Rng;
use meridian_etcd_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, compare::TargetUnion, request_op::Request,
};

use meridian_tests::request::prefix_end;

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases(LeaseLeasesRequest),
}

const KEYS: [&[u8]; 10] = [
    b"a",
    b"aa",
    b"ab",
    b"b",
    b"b\0",
    b"ba",
    b"c",
    b"\x01",
    b"\xff",
    b"\xff\xff",
];

const LEASES: i64 = 5;

/// Produces the same requests for the same seed and the same sequence of revisions.
#[derive(Debug)]
pub(crate) struct Generator {
    rng: Rng,
    /// The newest revision in any response. The caller updates it.
    pub(crate) revision: i64,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            revision: 1,
        }
    }

    pub(crate) fn step(&mut self) -> Step {
        match self.rng.u8(0..100) {
            0..32 => Step::Range(self.range()),
            32..58 => Step::Put(self.put()),
            58..68 => Step::Delete(self.delete()),
            68..86 => Step::Txn(avoid_etcd_crash(self.txn(2))),
            86..88 => Step::Compact(self.compaction()),
            88..92 => Step::Grant(LeaseGrantRequest {
                ttl: self.rng.i64(500..1000),
                id: self.lease(),
            }),
            92..95 => Step::Revoke(LeaseRevokeRequest { id: self.lease() }),
            95..98 => Step::TimeToLive(LeaseTimeToLiveRequest {
                id: self.lease(),
                keys: self.rng.bool(),
            }),
            _ => Step::Leases(LeaseLeasesRequest {}),
        }
    }

    pub(crate) fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.key_range();
        let mut filters = Vec::new();
        for filter in 0..2 {
            if self.rng.u8(0..4) == 0 {
                filters.push(filter);
            }
        }
        // etcd rejects an empty range, which would leave no events to compare.
        let key = if key.is_empty() {
            Bytes::from_static(b"a")
        } else {
            key
        };
        let is_empty = range_end != b"\0"[..] && range_end <= key;
        let range_end = if is_empty { Bytes::new() } else { range_end };
        WatchCreateRequest {
            key,
            range_end,
            filters,
            prev_kv: self.rng.bool(),
            ..Default::default()
        }
    }

    fn rarely(&mut self) -> bool {
        self.rng.u8(0..20) == 0
    }

    fn lease(&mut self) -> i64 {
        self.rng.i64(1..=LEASES)
    }

    fn key(&mut self) -> Bytes {
        if self.rng.u8(0..100) == 0 {
            return Bytes::new();
        }
        Bytes::from_static(KEYS[self.rng.usize(0..KEYS.len())])
    }

    /// Returns a single key, a prefix, an open-ended range, or any pair of keys, even an inverted one.
    fn key_range(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = match self.rng.u8(0..8) {
            0..3 => Bytes::new(),
            3..5 => prefix_end(&key),
            5 => Bytes::from_static(b"\0"),
            _ => self.key(),
        };
        (
            if self.rarely() {
                Bytes::from_static(b"\0")
            } else {
                key
            },
            end,
        )
    }

    /// Returns mostly 0 (current), sometimes a past revision, and rarely a future one.
    fn read_revision(&mut self) -> i64 {
        match self.rng.u8(0..12) {
            0..8 => 0,
            8 => self.rng.i64(-2..self.revision.max(1) + 3),
            _ => (self.revision - self.rng.i64(0..12)).max(0),
        }
    }

    fn revision_filter(&mut self) -> i64 {
        if self.rng.u8(0..8) == 0 {
            (self.revision - self.rng.i64(0..20)).max(0)
        } else {
            0
        }
    }

    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.key_range();
        let sort_target = if self.rng.u8(0..3) == 0 {
            self.rng.i32(0..5)
        } else {
            0
        };
        // The order of equal elements is unspecified, and a limit would expose it.
        let limit = if sort_target == 0 && self.rng.u8(0..3) == 0 {
            self.rng.i64(0..6)
        } else {
            0
        };
        RangeRequest {
            key,
            range_end,
            limit,
            revision: self.read_revision(),
            sort_order: self.rng.i32(0..3),
            sort_target,
            serializable: self.rng.bool(),
            keys_only: self.rarely(),
            count_only: self.rarely(),
            min_mod_revision: self.revision_filter(),
            max_mod_revision: self.revision_filter(),
            min_create_revision: self.revision_filter(),
            max_create_revision: self.revision_filter(),
        }
    }

    fn put(&mut self) -> PutRequest {
        let lease = if self.rng.u8(0..4) == 0 {
            self.lease()
        } else {
            0
        };
        let value = if self.rarely() {
            Bytes::new()
        } else {
            self.rng.u16(..).to_string().into()
        };
        let ignore_value = self.rarely();
        let ignore_lease = self.rarely();
        // Keep half of the requests with an ignore flag valid.
        let value = if ignore_value && self.rng.bool() {
            Bytes::new()
        } else {
            value
        };
        let lease = if ignore_lease && self.rng.bool() {
            0
        } else {
            lease
        };
        PutRequest {
            key: self.key(),
            value,
            lease,
            prev_kv: self.rng.bool(),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.key_range();
        DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.rng.bool(),
        }
    }

    fn compaction(&mut self) -> CompactionRequest {
        let revision = if self.rarely() {
            self.revision + 5
        } else {
            self.revision - self.rng.i64(0..40)
        };
        CompactionRequest {
            revision,
            physical: self.rng.bool(),
        }
    }

    fn txn(&mut self, depth: u8) -> TxnRequest {
        let count = |rng: &mut Rng| rng.usize(0..4);
        let compare = count(&mut self.rng);
        let success = count(&mut self.rng);
        let failure = count(&mut self.rng);
        TxnRequest {
            compare: (0..compare).map(|_| self.compare()).collect(),
            success: (0..success).map(|_| self.op(depth)).collect(),
            failure: (0..failure).map(|_| self.op(depth)).collect(),
        }
    }

    fn op(&mut self, depth: u8) -> RequestOp {
        let request = match self.rng.u8(0..60) {
            0..20 => Some(Request::RequestRange(self.range())),
            20..42 => Some(Request::RequestPut(self.put())),
            42..50 => Some(Request::RequestDeleteRange(self.delete())),
            50..59 if depth > 0 => Some(Request::RequestTxn(self.txn(depth - 1))),
            50..59 => Some(Request::RequestPut(self.put())),
            _ => None,
        };
        RequestOp { request }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.key_range();
        let range_end = if self.rng.bool() {
            Bytes::new()
        } else {
            range_end
        };
        let revision = (self.revision - self.rng.i64(0..12)).max(0);
        let union = match self.rng.u8(0..5) {
            0 => TargetUnion::Version(self.rng.i64(0..4)),
            1 => TargetUnion::CreateRevision(revision),
            2 => TargetUnion::ModRevision(revision),
            3 => TargetUnion::Value(self.rng.u16(..).to_string().into()),
            _ => TargetUnion::Lease(self.rng.i64(0..=LEASES)),
        };
        let mut compare = meridian_tests::request::compare(
            key,
            meridian_etcd_api::etcdserverpb::compare::CompareResult::Equal,
            union,
        );
        compare.result = self.rng.i32(0..4);
        compare.range_end = range_end;
        compare
    }
}

fn avoid_etcd_crash(mut txn: TxnRequest) -> TxnRequest {
    if [&txn.success, &txn.failure]
        .into_iter()
        .flatten()
        .any(deletes_to_the_last_key)
    {
        [&mut txn.success, &mut txn.failure]
            .into_iter()
            .flatten()
            .for_each(clear_ignore_flags);
    }
    txn
}

fn deletes_to_the_last_key(op: &RequestOp) -> bool {
    match &op.request {
        Some(Request::RequestDeleteRange(delete)) => delete.range_end == b"\0"[..],
        Some(Request::RequestTxn(txn)) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .any(deletes_to_the_last_key),
        Some(Request::RequestRange(_) | Request::RequestPut(_)) | None => false,
    }
}

fn clear_ignore_flags(op: &mut RequestOp) {
    match &mut op.request {
        Some(Request::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
        Some(Request::RequestTxn(txn)) => txn
            .success
            .iter_mut()
            .chain(&mut txn.failure)
            .for_each(clear_ignore_flags),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => {}
    }
}
