//! `/v1/txn`: up to 128 operations in one etcd Txn.

mod kv;
mod records;
mod shape;

use std::sync::Arc;

use http::StatusCode;
use meridian_engine::View;
use meridian_runtime::limits::{self, ResponseKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use shape::{failure, success};

use super::kv::VALUE_BYTES_MAX;
use crate::{
    catalog::Topic,
    decode::{self, Names, Unknown},
    door::Store,
    http::{Response, Request, ApiError, Shown, read},
    model::{CheckRecord, NodeRecord, ServiceRecord},
    write::{Draft, StoredValue, write},
};

/// Operations of one transaction.
const OPS_MAX: usize = 128;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Op {
    #[serde(rename = "KV")]
    kv: Option<KvOp>,
    node: Option<NodeOp>,
    service: Option<ServiceOp>,
    check: Option<CheckOp>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct KvOp {
    verb: String,
    key: String,
    value: String,
    flags: u64,
    index: u64,
    session: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeOp {
    verb: String,
    node: Body,
}

/// A record as the client wrote it: its `ModifyIndex` counts too.
#[derive(Clone, Debug, Default, Deserialize)]
struct Body(Value);

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceOp {
    verb: String,
    node: String,
    service: Body,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckOp {
    verb: String,
    check: Body,
}

impl Body {
    fn read<T: serde::de::DeserializeOwned>(&self) -> Result<T, String> {
        let value = self.0.clone();
        decode::from_value(value, Unknown::Ignored, Names::AnyCase).map_err(|e| e.to_string())
    }

    fn index(&self) -> u64 {
        let mut fields = self.0.as_object().into_iter().flatten();
        let found = fields.find(|(name, _)| name.eq_ignore_ascii_case("ModifyIndex"));
        found
            .and_then(|(_, value)| value.as_u64())
            .unwrap_or_default()
    }
}

/// One result, before the revision of the write is known.
enum Ran {
    Pair(Vec<u8>, StoredValue, bool),
    Node(NodeRecord, StoredValue),
    Service(Box<ServiceRecord>, StoredValue),
    Check(Box<CheckRecord>, StoredValue),
}

impl Ran {
    /// Memory of the result itself, its JSON tree and its text.
    fn memory_estimate(&self) -> usize {
        let bytes = match self {
            Self::Pair(key, found, _) => key.len() + found.value.len(),
            Self::Node(_, found) | Self::Service(_, found) | Self::Check(_, found) => {
                found.value.len()
            }
        };
        2048 + 4 * bytes
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Problem {
    op_index: usize,
    what: String,
}

/// What a plan came to.
enum Outcome {
    Done(Vec<Ran>),
    Failed(Vec<Problem>),
}

pub(crate) async fn answer(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    if request.body.len() > VALUE_BYTES_MAX {
        let text = format!(
            "Request body({} bytes) too large, max size: {VALUE_BYTES_MAX} bytes. See https://www.consul.io/docs/agent/options.html#txn_max_req_len.",
            request.body.len()
        );
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let ops: Vec<Op> = request.decoded().map_err(|error| {
        let told = error
            .text
            .replace("Request decode failed", "Failed to parse body");
        ApiError::bad_request(told)
    })?;
    if ops.len() > OPS_MAX {
        let text = format!(
            "Transaction contains too many operations ({} > {OPS_MAX})",
            ops.len()
        );
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    for kv in ops.iter().filter_map(|op| op.kv.as_ref()) {
        if kv.value.len() / 4 * 3 > VALUE_BYTES_MAX + 3 {
            let text = format!("Value for key {:?} is too large", kv.key);
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
        }
    }
    if ops.iter().all(is_read) {
        return read_only(store, request, &region, &ops).await;
    }
    // A failed operation may have been judged on an old replica: the guards of what was read
    // confirm it like a write.
    let written = write(store, |draft| {
        let outcome = run(store, draft, &region, &ops)?;
        if matches!(outcome, Outcome::Failed(_)) {
            draft.discard_changes();
        }
        Ok(outcome)
    })
    .await?;
    Ok(match written.told {
        Outcome::Failed(problems) => Response::json(&failure(&problems)).status(StatusCode::CONFLICT),
        Outcome::Done(results) => Response::json(&success(&results, written.revision, &region)),
    })
}

fn is_read(op: &Op) -> bool {
    let verbs = [
        op.kv.as_ref().map(|kv| kv.verb.as_str()),
        op.node.as_ref().map(|op| op.verb.as_str()),
        op.service.as_ref().map(|op| op.verb.as_str()),
        op.check.as_ref().map(|op| op.verb.as_str()),
    ];
    let reads = |verb: &str| verb.starts_with("get") || verb.starts_with("check-");
    verbs.into_iter().flatten().all(reads)
}

async fn read_only(store: &Store, request: &Request, region: &str, ops: &[Op]) -> Result<Response, ApiError> {
    let look = |_: &_, view: &View| Ok(Shown::at(1, Arc::clone(&view.keyspace)));
    read(store, request, Topic::Queries, look, |keyspace| {
        let mut draft = Draft::new(keyspace);
        let (status, mut body) = match run(store, &mut draft, region, ops)? {
            Outcome::Failed(problems) => (StatusCode::CONFLICT, failure(&problems)),
            Outcome::Done(results) => (StatusCode::OK, success(&results, 0, region)),
        };
        if let Some(fields) = body.as_object_mut() {
            // What Consul adds to transactions that only read.
            fields.insert("Index".into(), json!(0));
            fields.insert("LastContact".into(), json!(0));
            fields.insert("KnownLeader".into(), json!(store.engine.has_leader()));
            fields.insert("ConsistencyLevel".into(), json!(""));
        }
        Ok(Response::json(&body).status(status))
    })
    .await
}

fn run(store: &Store, draft: &mut Draft, region: &str, ops: &[Op]) -> Result<Outcome, ApiError> {
    let mut bytes = 0;
    let mut results = Vec::new();
    let mut problems = Vec::new();
    for (op_index, op) in ops.iter().enumerate() {
        let ran = if let Some(kv) = &op.kv {
            kv::run(store, draft, kv)
        } else if let Some(node) = &op.node {
            records::run_node(draft, region, node)
        } else if let Some(service) = &op.service {
            records::run_service(draft, region, service)
        } else if let Some(check) = &op.check {
            records::run_check(draft, region, check)
        } else {
            Err("unknown operation type".to_owned())
        };
        // Each operation can return the whole store.
        bytes += ran
            .iter()
            .flatten()
            .map(Ran::memory_estimate)
            .sum::<usize>();
        limits::reserve_response(bytes, ResponseKind::Other)?;
        match ran {
            Ok(more) => results.extend(more),
            Err(what) => problems.push(Problem { op_index, what }),
        }
    }
    if problems.is_empty() {
        Ok(Outcome::Done(results))
    } else {
        Ok(Outcome::Failed(problems))
    }
}
