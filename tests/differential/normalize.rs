//! Normalizes responses for comparison: removes member ids, and anything that depends on the clock or on hash
//! map order.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{
        LeaseTimeToLiveResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
        ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, request_op::Request,
        response_op::Response,
    },
    mvccpb::{Event, event::EventType},
};
use meridian_tests::{client::Client, expect, release::Release, request, watching::WatchStream};
use tonic::{Code, Status};

use crate::generate::Step;

#[derive(Debug, PartialEq)]
pub(crate) enum Outcome {
    Response {
        revision: i64,
        has_ids: bool,
        body: String,
    },
    Refused(Code, String),
}

impl Outcome {
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Response { revision, .. } => *revision,
            Self::Refused(..) => 0,
        }
    }
}

fn normalized<A: std::fmt::Debug>(
    header: &mut Option<ResponseHeader>,
    rest: impl FnOnce() -> A,
) -> Outcome {
    let header = header.take().unwrap_or_default();
    let has_ids = header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0;
    Outcome::Response {
        revision: header.revision,
        has_ids,
        body: format!("{:?}", rest()),
    }
}

macro_rules! outcome {
    ($response:expr) => {{
        let mut response = $response?;
        let mut header = response.header.take();
        Ok(normalized(&mut header, || response))
    }};
}

pub(crate) async fn execute(client: &Client, step: &Step, release: &Release) -> Outcome {
    send(client, step.clone(), release)
        .await
        .unwrap_or_else(|status| Outcome::Refused(status.code(), status.message().to_owned()))
}

async fn send(client: &Client, step: Step, release: &Release) -> Result<Outcome, Status> {
    match step {
        Step::Range(request) => outcome!(
            client
                .range(request.clone())
                .await
                .map(|response| normalize_range(&request, response, release))
        ),
        Step::Put(request) => outcome!(client.put(request).await),
        Step::Delete(request) => outcome!(client.delete(request).await),
        Step::Txn(request) => outcome!(
            client
                .txn(request.clone())
                .await
                .map(|response| normalize_txn(&request, response, release))
        ),
        Step::Compact(request) => outcome!(client.compact(request).await),
        Step::Grant(request) => outcome!(client.lease_grant(request).await),
        Step::Revoke(request) => outcome!(client.lease_revoke(request).await),
        Step::TimeToLive(request) => {
            outcome!(
                client
                    .lease_time_to_live(request)
                    .await
                    .map(normalize_lease)
            )
        }
        Step::Leases(request) => {
            outcome!(client.lease_leases(request).await.map(|mut response| {
                response.leases.sort_by_key(|lease| lease.id);
                response
            }))
        }
    }
}

/// etcd returns elements with equal sort values in any order.
fn normalize_range(
    request: &RangeRequest,
    mut response: RangeResponse,
    release: &Release,
) -> RangeResponse {
    // A documented difference: etcd 3.7 omits these leases, and a replica keeps them, as earlier releases do.
    if request.keys_only && release.since(3, 7) {
        response.kvs.iter_mut().for_each(|kv| kv.lease = 0);
    }
    if request.sort_target != 0 {
        response.kvs.sort_by(|kv, other| kv.key.cmp(&other.key));
    }
    response
}

fn normalize_txn(request: &TxnRequest, response: TxnResponse, release: &Release) -> TxnResponse {
    let ops = if response.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let responses = ops
        .iter()
        .zip(response.responses)
        .map(|(op, response)| normalize_op(op, response, release))
        .collect();
    TxnResponse {
        responses,
        ..response
    }
}

fn normalize_op(op: &RequestOp, response: ResponseOp, release: &Release) -> ResponseOp {
    let response = match (&op.request, response.response) {
        (Some(Request::RequestRange(request)), Some(Response::ResponseRange(response))) => Some(
            Response::ResponseRange(normalize_range(request, response, release)),
        ),
        (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(response))) => Some(
            Response::ResponseTxn(normalize_txn(request, response, release)),
        ),
        (_, response) => response,
    };
    ResponseOp { response }
}

fn normalize_lease(mut response: LeaseTimeToLiveResponse) -> LeaseTimeToLiveResponse {
    response.keys.sort();
    if (response.granted_ttl - 60..=response.granted_ttl).contains(&response.ttl)
        && response.ttl > 0
    {
        response.ttl = response.granted_ttl;
    }
    response
}

/// Makes a final change to the watched key, and returns all events up to it.
pub(crate) async fn events(
    client: &Client,
    mut watch: WatchStream,
    request: &WatchCreateRequest,
) -> Result<Vec<Event>> {
    // With both filters, the watch has no events.
    if request.filters.len() == 2 {
        return Ok(Vec::new());
    }
    let key = request.key.clone();
    client.write(key.clone(), "the end").await?;
    let last = client.remove(key).await?;
    let last = if request.filters.contains(&1) {
        last - 1
    } else {
        last
    };
    let mut events: Vec<Event> = Vec::new();
    while events
        .last()
        .and_then(|event| event.kv.as_ref())
        .is_none_or(|kv| kv.mod_revision < last)
    {
        let response = watch
            .batch()
            .await
            .with_context(|| format!("waiting for revision {last}"))?;
        let newest = expect::revision(response.header.as_ref())?;
        for event in response.events {
            let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            ensure!(
                at <= newest,
                "event revision {at} exceeds the header's revision {newest}"
            );
            events.push(event);
        }
    }
    Ok(events)
}

/// All history and state that a server has.
#[derive(Debug, PartialEq)]
pub(crate) struct History {
    /// The last compaction revision, or 0.
    compacted: i64,
    events: Vec<Event>,
    state: RangeResponse,
}

impl History {
    /// Some releases lose the deletions of the compaction revision.
    pub(crate) fn without_deletions_at_the_compaction(mut self) -> Self {
        let compacted = self.compacted;
        self.events.retain(|event| {
            let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            event.r#type() == EventType::Put || at != compacted
        });
        self
    }
}

/// Makes a final write and returns the history up to it.
pub(crate) async fn history(client: &Client) -> Result<History> {
    let zero = Bytes::from_static(b"\0");
    let put = client.put(request::put("a", "the very end")).await?;
    let last = expect::revision(put.header.as_ref())?;
    let all = WatchCreateRequest {
        key: zero.clone(),
        range_end: zero.clone(),
        start_revision: 1,
        prev_kv: true,
        ..Default::default()
    };
    let mut watch = WatchStream::open(client);
    watch.create_and_confirm(all.clone()).await?;
    let mut response = watch.next().await?;
    let compacted = response.compact_revision;
    if response.canceled {
        let again = WatchCreateRequest {
            start_revision: compacted,
            ..all
        };
        watch.create_and_confirm(again).await?;
        response = watch.next().await?;
    }
    let mut events = response.events;
    while events
        .last()
        .and_then(|event| event.kv.as_ref())
        .is_none_or(|kv| kv.mod_revision < last)
    {
        events.extend(watch.next().await?.events);
    }
    let mut state = client
        .range(RangeRequest {
            range_end: zero.clone(),
            ..request::get(zero)
        })
        .await?;
    state.header = None;
    Ok(History {
        compacted,
        events,
        state,
    })
}

/// Returns the key, mod revision, version and lease of every key, for error messages.
pub(crate) async fn keys(client: &Client) -> Result<Vec<(Bytes, i64, i64, i64)>, Status> {
    let zero = Bytes::from_static(b"\0");
    let all = RangeRequest {
        range_end: zero.clone(),
        ..request::get(zero)
    };
    let kvs = client.range(all).await?.kvs.into_iter();
    Ok(kvs
        .map(|kv| (kv.key, kv.mod_revision, kv.version, kv.lease))
        .collect())
}
