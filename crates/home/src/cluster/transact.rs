//! A guarded transaction: writes that are made only if what they were worked out from still holds.
//!
//! Owns the shape of that Txn. Invariant: all guards hold on one state, and the writes are one
//! revision, or nothing is written. What a record means it does not know.

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        Compare, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
    },
};
use meridian_keyspace::Revision;

use super::{
    Cluster, parse_header,
    fold::{WriteOp, operations},
};
use crate::{CallError, ResponseHeader};

/// Guards, and operations, that one transaction may have with etcd's default flags.
pub const TRANSACT_MAX: usize = 128;

/// What must still be so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// A key is at this mod_revision; zero for one that is not there.
    At {
        /// The key.
        key: Bytes,
        /// Its mod_revision.
        revision: Revision,
    },
    /// No key of a range was written after this revision; one that was deleted is not noticed.
    NotAfter {
        /// The first key.
        key: Bytes,
        /// The first that is not in the range.
        end: Bytes,
        /// The revision.
        revision: Revision,
    },
}

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppliedTxn {
    /// Who answered; the revision is that of the writes, or the one at which a guard failed.
    pub header: ResponseHeader,
    /// Whether the guards held.
    pub succeeded: bool,
}

impl Cluster {
    /// Makes the writes if the guards hold: at most [`TRANSACT_MAX`] of each, each key in one
    /// operation alone. Sent once.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way after which the writes may be made.
    pub async fn transact(
        &self,
        guards: &[Guard],
        ops: &[WriteOp],
    ) -> Result<AppliedTxn, CallError> {
        let request = TxnRequest {
            compare: guards.iter().map(compare).collect(),
            success: operations(ops),
            failure: Vec::new(),
        };
        let response: TxnResponse = self.call(Method::KvTxn, &request).await?;
        Ok(AppliedTxn {
            header: parse_header(response.header.as_ref()),
            succeeded: response.succeeded,
        })
    }
}

fn compare(guard: &Guard) -> Compare {
    match guard {
        Guard::At { key, revision } => Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision.get())),
            ..Default::default()
        },
        Guard::NotAfter { key, end, revision } => Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            range_end: end.clone(),
            target_union: Some(TargetUnion::ModRevision(revision.next().get())),
        },
    }
}
