//! Lists the keys that an encoded request reads and writes, and estimates what that costs etcd.
//!
//! A cost is in bytes that etcd loads or stores. etcd needs roughly 10 ns and four bytes of memory for each.

use std::sync::Arc;

use meridian_etcd_api::{
    etcdserverpb::AuthenticateRequest,
    fields::{Fields, Value},
};
use meridian_keyspace::{
    KeyRange, RangeQuery, ReadError, Revision, SharedKeyspace, SpanEnd, shared::Step,
};
use meridian_runtime::limits;
use prost::Message;
use tonic::Code;

use crate::{Call, CallError, EtcdError, Method, Outcome, Reply, call_class::DEPTH_MAX};

/// The cost of loading or deleting a record, besides its size, and of counting a key.
const RECORD_COST: u64 = 256;
const KEY_COST: u64 = 16;

/// The assumed size of a record that the replica cannot show, and how many of those a range is assumed to have.
const UNKNOWN_RECORD_COST: u64 = 64 << 10;
const UNKNOWN_RECORDS_MAX: usize = 64;

/// A transaction may cost three times as much as reading each of its keys once, plus [`REPEATED_COST_MAX`].
const READS_PER_KEY: u64 = 3;
const REPEATED_COST_MAX: u64 = 32 << 20;

/// More than fit into a request of etcd's default size.
const OPERATIONS_MAX: usize = 1 << 18;

/// One access to a key or range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The keys.
    pub range: KeyRange,
    /// What happens to them.
    pub kind: OperationKind,
}

/// What an [`Operation`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum OperationKind {
    /// Counts the keys at `revision`, or zero for the newest, and loads up to `records` of them.
    Read {
        revision: i64,
        records: usize,
        is_returned: bool,
    },
    /// Stores a value of this size. If the range is a prefix, the key is new and ends with a lease id that etcd chooses.
    Put { bytes: usize },
    /// Deletes the keys.
    Delete,
}

impl OperationKind {
    const LOAD: Self = Self::Read {
        revision: 0,
        records: usize::MAX,
        is_returned: false,
    };
}

/// Returns the operations of a call, from every branch that a transaction can take.
///
/// # Errors
/// There are more than etcd accepts. Other invalid requests are left for etcd to reject.
pub fn list(call: &Call) -> Result<Vec<Operation>, CallError> {
    let mut all = Vec::new();
    let message = &*call.message;
    // Locks and elections sort the keys under `NAME/`, and may add one that ends with a lease id.
    let under = |name: &[u8], last: &str| [name, b"/", last.as_bytes()].concat();
    match call.method {
        Method::KvRange => add_request(&mut all, 1, message, 0),
        Method::KvPut => add_request(&mut all, 2, message, 0),
        Method::KvDeleteRange => add_request(&mut all, 3, message, 0),
        Method::KvTxn => add_request(&mut all, 4, message, DEPTH_MAX),
        Method::LockLock | Method::ElectionCampaign | Method::ElectionLeader => {
            let name = bytes(message, 1);
            all.push(Operation {
                range: KeyRange::prefix(&under(name, "")),
                kind: OperationKind::LOAD,
            });
            let range = match number(message, 2) {
                // etcd chooses the lease.
                0 => KeyRange::prefix(&under(name, "")),
                lease @ ..0 => {
                    KeyRange::single(&under(name, &format!("-{:x}", lease.unsigned_abs())))
                }
                lease => KeyRange::single(&under(name, &format!("{lease:x}"))),
            };
            let kind = OperationKind::Put {
                bytes: bytes(message, 3).len(),
            };
            if call.method.is_write() {
                all.push(Operation { range, kind });
            }
        }
        Method::ElectionProclaim => {
            // Protobuf merges the occurrences of a message.
            let keys = Fields(message)
                .repeated(1)
                .flat_map(|leader| Fields(leader).repeated(2));
            all.push(Operation {
                range: KeyRange::single(keys.last().unwrap_or_default()),
                kind: OperationKind::Put {
                    bytes: bytes(message, 2).len(),
                },
            });
        }
        _ => {}
    }
    if all.len() > OPERATIONS_MAX {
        Err(EtcdError::TOO_MANY_OPS.into())
    } else {
        Ok(all)
    }
}

/// Adds the request in field `field` of a `RequestOp`. The other numbers are the fields of etcd's `rpc.proto`.
fn add_request(all: &mut Vec<Operation>, field: u32, request: &[u8], depth: u32) {
    let is_set = |field| number(request, field) != 0;
    let range = || {
        KeyRange::from_wire(
            bytes(request, 1),
            if field == 2 { &[] } else { bytes(request, 2) },
        )
    };
    let mut add = |kind| {
        all.push(Operation {
            range: range(),
            kind,
        })
    };
    match field {
        1 => {
            let limit = usize::try_from(number(request, 3)).unwrap_or(0);
            let records = match limit {
                _ if is_set(9) => 0,
                // A sort order or a revision filter makes etcd load the whole range.
                1.. if ![5, 10, 11, 12, 13].into_iter().any(is_set) => limit + 1,
                _ => usize::MAX,
            };
            add(OperationKind::Read {
                revision: number(request, 4),
                records,
                is_returned: true,
            });
        }
        2 => {
            add(OperationKind::Put {
                bytes: bytes(request, 2).len(),
            });
            // `prev_kv`, `ignore_value` and `ignore_lease`.
            [4, 5, 6]
                .into_iter()
                .any(is_set)
                .then(|| add(OperationKind::LOAD));
        }
        3 => {
            add(OperationKind::Delete);
            is_set(3).then(|| add(OperationKind::LOAD));
        }
        4 if depth > 0 => {
            // Without a comparison, the failure branch never runs.
            let branches = if Fields(request).bytes(1).is_some() {
                2..=3
            } else {
                2..=2
            };
            for (field, item) in
                Fields(request).filter_map(|(field, value)| Some((field, value.bytes()?)))
            {
                if field == 1 && all.len() <= OPERATIONS_MAX {
                    let range = KeyRange::from_wire(bytes(item, 3), bytes(item, 64));
                    all.push(Operation {
                        range,
                        kind: OperationKind::LOAD,
                    });
                }
                for (kind, request) in Fields(item).take_while(|_| branches.contains(&field)) {
                    if let Value::Bytes(request) = request
                        && all.len() <= OPERATIONS_MAX
                    {
                        add_request(all, kind, request, depth - 1);
                    }
                }
            }
        }
        _ => {}
    }
}

/// Returns the user and the token if `call` is a login. A request that is not in its canonical encoding is
/// ignored, because etcd could have read another name from it.
pub fn login<'a>(call: &Call, reply: &'a Reply) -> Option<(String, &'a [u8])> {
    if call.method != Method::AuthAuthenticate {
        return None;
    }
    let message = &*call.message;
    let request = AuthenticateRequest::decode(message).ok()?;
    (request.encode_to_vec() == message).then(|| (request.name, bytes(&reply.message, 2)))
}

/// Like etcd, this and [`number`] use the last occurrence of a field.
pub(crate) fn bytes(message: &[u8], field: u32) -> &[u8] {
    Fields(message).repeated(field).last().unwrap_or_default()
}

pub(crate) fn number(message: &[u8], field: u32) -> i64 {
    let values = Fields(message).filter(|(number, _)| *number == field);
    values
        .filter_map(|(_, value)| value.varint())
        .last()
        .unwrap_or(0)
        .cast_signed()
}

/// Estimates what etcd loads for the operations of one request.
///
/// # Errors
/// They read the same keys so often that a small request could exhaust etcd's memory or block its writes.
pub(crate) async fn cost(
    mut operations: Vec<Operation>,
    replica: Option<Arc<SharedKeyspace>>,
) -> Result<u64, CallError> {
    // A value can grow before the request reads it, also by a put of the same request.
    let mut repeated_cost = UNKNOWN_RECORD_COST;
    operations.retain(|operation| match operation.kind {
        OperationKind::Put { bytes } => {
            repeated_cost = repeated_cost.max(bytes as u64);
            false
        }
        OperationKind::Read { .. } | OperationKind::Delete => true,
    });
    operations.sort_by(|a, b| a.range.span().start.cmp(b.range.span().start));
    // Overlapping operations form a group. Reading its keys once is taken to cost as much as its largest operation.
    let mut total = 0;
    let mut earlier_groups = 0;
    let mut largest = 0;
    let mut reads = 0;
    let mut furthest: Option<&KeyRange> = None;
    for operation in &operations {
        let span = operation.range.span();
        if !furthest.is_some_and(|range| range.contains(span.start)) {
            (earlier_groups, largest, reads, furthest) = (earlier_groups + largest, 0, 0, None);
        }
        furthest = furthest
            .into_iter()
            .chain([&operation.range])
            .max_by_key(|range| match range.span().end {
                SpanEnd::Single => (false, range.span().start, true),
                SpanEnd::Before(end) => (false, end, false),
                SpanEnd::Unbounded => (true, &[][..], false),
            });
        let cost = operation.cost(replica.as_ref()).await;
        reads += u64::from(matches!(
            operation.kind,
            OperationKind::Read {
                is_returned: true,
                records: 1..,
                ..
            }
        ));
        let is_repeated = reads > READS_PER_KEY
            && matches!(
                operation.kind,
                OperationKind::Read {
                    is_returned: true,
                    ..
                }
            );
        (total, largest) = (
            total
                + if is_repeated {
                    cost.max(repeated_cost)
                } else {
                    cost
                },
            largest.max(cost),
        );
        if total > REPEATED_COST_MAX + READS_PER_KEY * (earlier_groups + largest) {
            let text = "meridian: this transaction reads the same keys so often that it could overload etcd. \
                        Read each key once, or split the transaction";
            return Err(CallError::new(
                Code::ResourceExhausted,
                text,
                Outcome::NotSent,
            ));
        }
        if operations.len() > 16 {
            limits::yield_if_due().await;
        }
    }
    Ok(total)
}

impl Operation {
    async fn cost(&self, replica: Option<&Arc<SharedKeyspace>>) -> u64 {
        let span = self.range.span();
        let (revision, records, key_cost) = match self.kind {
            OperationKind::Read {
                revision, records, ..
            } => (revision, records, KEY_COST),
            OperationKind::Put { .. } | OperationKind::Delete => (0, 0, RECORD_COST),
        };
        let keys_max = if span.end == SpanEnd::Single {
            1
        } else {
            UNKNOWN_RECORDS_MAX
        };
        let unknown = records.min(keys_max) as u64 * UNKNOWN_RECORD_COST;
        let Some(replica) = replica else {
            return unknown;
        };
        let newest = RangeQuery {
            limit: records,
            count_only: records == 0,
            ..RangeQuery::of(span)
        };
        let (scan, mut cost) = match replica.scan(RangeQuery {
            revision: (revision > 0).then_some(Revision::new(revision)),
            ..newest
        }) {
            Err(ReadError::Evicted { .. }) => (replica.scan(newest), unknown),
            Err(ReadError::Future { .. }) => (replica.scan(newest), 0),
            scan => (scan, 0),
        };
        let Ok(mut scan) = scan else { return 0 };
        loop {
            match scan.step(&mut |record| cost += RECORD_COST + record.encoded().len() as u64) {
                Step::Done(summary) => return cost + summary.count as u64 * key_cost,
                Step::More => limits::yield_if_due().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_etcd_api::etcdserverpb::{self as pb, request_op::Request};
    use meridian_keyspace::{HistoryLimits, Keyspace, Record, record::Fields as RecordFields};

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Estimates a transaction in MiB, on 100 keys `big/NN` of 1 MiB and 100,000 small keys `small/N`.
    async fn estimate(replica: &Arc<SharedKeyspace>, success: Vec<Request>) -> Option<u64> {
        let success = success.into_iter().map(Into::into).collect();
        let call = Call::encode(
            Method::KvTxn,
            &pb::TxnRequest {
                success,
                ..Default::default()
            },
        );
        Some(
            cost(list(&call).unwrap(), Some(replica.clone()))
                .await
                .ok()?
                / MIB,
        )
    }

    #[tokio::test]
    async fn a_transaction_may_read_every_key_but_not_the_same_ones_again_and_again() {
        let large = vec![0; MIB as usize];
        let revision = Revision::new(9);
        let keys = (0..100)
            .map(|n| (format!("big/{n:02}"), &large[..]))
            .chain((0..100_000).map(|n| (format!("small/{n}"), &[][..])));
        let records = keys.map(|(key, value)| {
            Record::new(RecordFields {
                key: key.as_bytes(),
                value,
                create_revision: revision,
                ..Default::default()
            })
        });
        let replica = &Arc::new(SharedKeyspace::new(Keyspace::restore(
            HistoryLimits::UNLIMITED,
            revision,
            records,
        )));
        let range = |key: &str, end: &str| pb::RangeRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..Default::default()
        };
        let get = |key: &str| Request::RequestRange(range(key, ""));
        let page = pb::RangeRequest {
            limit: 1,
            ..range("big/", "big0")
        };
        let put = pb::PutRequest {
            key: "new".into(),
            value: large.clone().into(),
            ..Default::default()
        };
        let rewrite = pb::PutRequest {
            key: "big/01".into(),
            ignore_value: true,
            ..Default::default()
        };
        let count = pb::RangeRequest {
            count_only: true,
            ..range("small/", "small0")
        };
        let nested = |op: Request| {
            Request::RequestTxn(pb::TxnRequest {
                success: vec![op.into(); 64],
                ..Default::default()
            })
        };
        let cases = [
            (
                (0..100)
                    .map(|n| get(&format!("big/{n:02}")))
                    .collect::<Vec<_>>(),
                Some(100),
            ),
            (vec![Request::RequestRange(page.clone())], Some(2)),
            (
                vec![Request::RequestRange(pb::RangeRequest {
                    min_mod_revision: 99,
                    ..page
                })],
                Some(100),
            ),
            (vec![Request::RequestPut(rewrite)], Some(1)),
            (vec![get("small/1"); 128], Some(7)),
            (vec![get("big/01"); 100], None),
            (
                (0..100)
                    .map(|n| Request::RequestRange(range("big/01", &format!("big/01{n}"))))
                    .collect::<Vec<_>>(),
                None,
            ),
            (
                [vec![Request::RequestPut(put)], vec![get("new"); 100]].concat(),
                None,
            ),
            (vec![nested(Request::RequestRange(count))], None),
            (
                vec![
                    nested(Request::RequestRange(pb::RangeRequest {
                        revision: 2,
                        ..range("gone", "")
                    }));
                    64
                ],
                None,
            ),
        ];
        for (number, (operations, expected)) in cases.into_iter().enumerate() {
            assert_eq!(
                estimate(replica, operations).await,
                expected,
                "case {number}"
            );
        }
    }
}
