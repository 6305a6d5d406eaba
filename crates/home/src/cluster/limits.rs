//! Finds a member's request limits. etcd does not report them, but it rejects requests that exceed them.

use futures_util::future::join_all;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{Compare, TxnRequest},
};
use meridian_keyspace::txn::TXN_OPS_MAX;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::{Call, CallError};

/// What a mirror may add to a write: its guard, and its user name.
pub const MIRROR_MARGIN_BYTES: usize = 4096;

/// What etcd adds to `--max-request-bytes` to get its limit for a gRPC message.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// The sizes of the messages that are tried. The last exceeds the largest request that a gateway forwards.
const PROBE_BYTES: [usize; 3] = [3 << 20, 12 << 20, 48 << 20];
const PROBE_OPS_MAX: usize = 1 << 16;

/// The flags that limit a request. Very large values are reported as smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestLimits {
    /// `--max-request-bytes`.
    pub bytes: usize,
    /// `--max-txn-ops`.
    pub ops: usize,
}

impl RequestLimits {
    /// Returns the flags that a standby with these limits lacks. It needs `margin` more bytes than the `home`.
    pub fn missing_flags(self, home: Self, margin: usize) -> Option<String> {
        let flags = [
            (
                "--max-request-bytes",
                self.bytes,
                home.bytes.saturating_add(margin),
            ),
            ("--max-txn-ops", self.ops, home.ops.max(TXN_OPS_MAX)),
        ];
        let missing = flags.into_iter().filter(|(_, own, needed)| own < needed);
        let missing: Vec<_> = missing
            .map(|(flag, _, needed)| format!("{flag}={needed}"))
            .collect();
        (!missing.is_empty()).then(|| missing.join(" "))
    }

    /// Returns the lowest limits of those `members` that respond.
    pub async fn of(members: &[Cluster]) -> Option<Self> {
        let probe = async |member| Some((bytes_limit(member).await?, ops_limit(member).await?));
        let found = join_all(members.iter().map(probe)).await;
        Some(Self {
            bytes: found.iter().flatten().map(|(bytes, _)| *bytes).min()?,
            ops: found.iter().flatten().map(|(_, ops)| *ops).min()?,
        })
    }
}

/// Sends an invalid request, which etcd rejects before it checks the user. Returns the rejection.
async fn rejection(member: &Cluster, call: Call) -> Option<CallError> {
    let error = member.home.unary(call).await.err();
    error.filter(|error| !error.is_transient())
}

/// gRPC rejects a message after its first bytes, with "received message larger than max (SIZE vs. LIMIT)".
async fn bytes_limit(member: &Cluster) -> Option<usize> {
    let mut limit = 0;
    for bytes in PROBE_BYTES {
        let error = rejection(member, Call::new(Method::KvRange, vec![0; bytes].into())).await?;
        let stated = error.message.trim_end_matches(')').rsplit_once(" vs. ");
        limit = stated
            .and_then(|(_, limit)| limit.parse().ok())
            .unwrap_or(bytes);
        if limit < bytes {
            break;
        }
    }
    limit.checked_sub(GRPC_OVERHEAD_BYTES)
}

/// etcd counts a transaction's compares before it notices that they have no key.
async fn ops_limit(member: &Cluster) -> Option<usize> {
    let mut accepted = 0;
    let mut rejected = PROBE_OPS_MAX;
    while rejected - accepted > 1 {
        let ops = (2 * accepted)
            .max(TXN_OPS_MAX)
            .min(accepted.midpoint(rejected));
        let request = TxnRequest {
            compare: vec![Compare::default(); ops],
            ..Default::default()
        };
        let error = rejection(member, Call::encode(Method::KvTxn, &request)).await?;
        if error.is(EtcdError::TOO_MANY_OPS) {
            rejected = ops;
        } else {
            accepted = ops;
        }
    }
    Some(accepted)
}
