//! Guarded writes: one of several steps is taken, the one whose guard holds, in one Txn.
//!
//! Owns the shape of that Txn. The steps are nested, each in the failure branch of the one before
//! it, so etcd itself picks: it evaluates all compares of a Txn on one state, before any write of
//! it. Invariant: at most one step of a call takes effect. What a guard means it does not know.

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        Compare, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
};
use meridian_keyspace::Revision;

use super::{
    Cluster, parse_header,
    fold::{WriteOp, operations},
};
use crate::{CallError, ResponseHeader};

/// What must be so of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedKey {
    /// The key.
    pub key: Bytes,
    /// Its mod_revision; zero for a key that is not there.
    pub mod_revision: Revision,
    /// Its version, where that matters too; zero for a key that is not there.
    pub version: Option<i64>,
    /// Its value, where that matters too.
    pub value: Option<Bytes>,
}

/// Writes that belong together, and what must be so before them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// All of these hold, or the step is not taken.
    pub expect: Vec<ExpectedKey>,
    /// The writes, in their order.
    pub ops: Vec<WriteOp>,
}

/// What became of a call with several steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepResult {
    /// Who answered; the revision is the step's own if one was taken, else the one at which none
    /// could be.
    pub header: ResponseHeader,
    /// Which step was taken, by its place in the call.
    pub taken: Option<usize>,
}

impl Cluster {
    /// Takes the first of `steps` whose expectations hold. Sent once.
    ///
    /// # Errors
    /// The cluster's refusal, or a fault on the way after which the step may be taken, even later:
    /// what the guards are made of tells.
    pub async fn step(&self, steps: &[&Step]) -> Result<StepResult, CallError> {
        let response: TxnResponse = self.call(Method::KvTxn, &steps_request(steps)).await?;
        Ok(StepResult {
            header: parse_header(response.header.as_ref()),
            taken: taken(&response),
        })
    }
}

/// The Txn that takes the first of `steps` whose expectations hold.
pub(super) fn steps_request(steps: &[&Step]) -> TxnRequest {
    let mut inner: Option<TxnRequest> = None;
    for step in steps.iter().rev() {
        let failure = inner.take().map(|txn| RequestOp {
            request: Some(Request::RequestTxn(txn)),
        });
        inner = Some(TxnRequest {
            compare: step.expect.iter().flat_map(compares).collect(),
            success: operations(&step.ops),
            failure: failure.into_iter().collect(),
        });
    }
    inner.unwrap_or_default()
}

fn compares(expect: &ExpectedKey) -> impl Iterator<Item = Compare> {
    let compare = |target: CompareTarget, value| Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: expect.key.clone(),
        target_union: Some(value),
        ..Default::default()
    };
    let revision = TargetUnion::ModRevision(expect.mod_revision.get());
    let version = expect.version.map(TargetUnion::Version);
    let value = expect.value.clone().map(TargetUnion::Value);
    [
        Some(compare(CompareTarget::Mod, revision)),
        version.map(|version| compare(CompareTarget::Version, version)),
        value.map(|value| compare(CompareTarget::Value, value)),
    ]
    .into_iter()
    .flatten()
}

fn taken(response: &TxnResponse) -> Option<usize> {
    let mut at = response;
    let mut depth = 0;
    while !at.succeeded {
        let nested = at.responses.first().and_then(|op| op.response.as_ref());
        let Some(Response::ResponseTxn(next)) = nested else {
            return None;
        };
        at = next;
        depth += 1;
    }
    Some(depth)
}

#[cfg(test)]
mod tests;
