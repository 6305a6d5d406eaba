//! `KV.Range` and `KV.RangeStream`.
//!
//! Functions that read the replica return `None` if the request must be forwarded instead.

use std::{cmp::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_engine::{Admission, View};
use meridian_etcd_api::{
    EtcdError, Method, convert,
    etcdserverpb::{RangeRequest, RangeResponse, range_request::SortOrder, request_op::Request},
};
use meridian_keyspace::{
    RangeSummary, ReadError, Revision, RevisionFilter,
    shared::{Scan, Step},
};
use meridian_runtime::limits::{self, ResponseKind};
use prost::Message;
use tokio::{sync::mpsc, time::timeout};
use tonic::Code;

use crate::{
    admission::{
        admit, admit_now, check_min_position, check_min_revision, member_lags, min_member_revision,
    },
    body::{self, MESSAGE_BYTES_MAX},
    call::{Call, Reply, StreamResult, UnaryResult},
    compaction,
    failure::Failure,
    forward,
    limits::check_response_size,
    reserved::{self, HiddenKeys},
    split,
    wire::{self, PREFIX_BYTES, ResponseBuilder},
};

const INITIAL_CAPACITY: usize = 16 << 10;

/// Memory that one step of a sorted scan can add: references to 512 records.
const SORT_STEP_BYTES: usize = 8 << 10;

/// Sorting the records of this many steps takes milliseconds, and cannot be interrupted.
const LONG_SORT_STEPS: usize = 16;
/// Chunks of a `RangeStream` that are read ahead of the client. Each has up to 1 MiB.
const CHUNKS_AHEAD: usize = 2;

/// Time limit of a `RangeStream`. While a scan is open, the replica cannot evict newer history.
const STREAM_TIMEOUT: Duration = Duration::from_secs(300);

/// Records per chunk of a `RangeStream` that was read from the home in one call.
const CHUNK_RECORDS: usize = 64;

/// The fast path: serves a read of one key that does not need to wait, with one lock and one allocation.
pub(crate) fn get_now(call: &Call<'_>, message: &Bytes) -> Option<Reply> {
    let request = decode(message).ok().filter(is_point)?;
    if reserved::contains(&request.key) || message.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    get(call, &admit_now(call, &request)?, &request.key)
}

/// Handles `Range`.
pub(crate) async fn unary(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let request = decode(&message)?;
    let hidden = reserved::check(call, &request.key, &request.range_end).await?;
    if message.len() > MESSAGE_BYTES_MAX {
        // The home decides whether it accepts a request of this size.
        check_min_position(call).await?;
        return Box::pin(forward_range(call, &request, hidden)).await;
    }
    let reply = match admit_range(call, &request, hidden).await? {
        Some(local) if is_point(&request) => get(call, &local.view, &request.key),
        Some(local) => {
            let reading = Box::pin(read_range(call, &local, &request));
            call.with_deadline(reading).await??
        }
        None => None,
    };
    match reply {
        Some(reply) => Ok(reply),
        None => Box::pin(forward_range(call, &request, hidden)).await,
    }
}

/// What a read from the replica needs besides its request.
#[derive(Clone)]
struct LocalRead {
    view: View,
    hidden: HiddenKeys,
    /// See [`compaction::admit_historical`].
    newest: Option<Revision>,
}

impl LocalRead {
    fn finish(&self, response: ResponseBuilder, mut summary: RangeSummary) -> Bytes {
        summary.current = summary.current.min(self.newest.unwrap_or(summary.current));
        response.finish_range(self.view.header, &summary)
    }
}

async fn admit_range(
    call: &Call<'_>,
    request: &RangeRequest,
    hidden: HiddenKeys,
) -> Result<Option<LocalRead>, Failure> {
    let (admission, newest) = if request.revision > 0 {
        Box::pin(compaction::admit_historical(call, request, &request.key)).await?
    } else {
        (admit(call, request).await?, None)
    };
    let Admission::Local(view) = admission else {
        return Ok(None);
    };
    // A revision is not compacted while it is the current one.
    let newest = newest.map(|newest| newest.max(Revision::new(request.revision)));
    Ok(Some(LocalRead {
        view,
        hidden,
        newest,
    }))
}

fn decode(message: &Bytes) -> Result<RangeRequest, Failure> {
    let request = RangeRequest::decode(message.clone()).map_err(Failure::malformed_request)?;
    convert::range_query(&request)?;
    Ok(request)
}

/// Whether the request reads the complete, current record of one key.
fn is_point(request: &RangeRequest) -> bool {
    request.range_end.is_empty()
        && request.revision <= 0
        && !request.keys_only
        && !request.count_only
        && convert::filter(request) == RevisionFilter::default()
}

fn get(call: &Call<'_>, view: &View, key: &[u8]) -> Option<Reply> {
    let mut response = None;
    let mut header = view.header;
    header.revision = view.keyspace.get_into(key, |record| {
        response = Some(ResponseBuilder::point(record));
    });
    call.local_reply(view, header.revision, response?.finish(&header))
}

fn start_scan<'a>(
    local: &LocalRead,
    request: &'a RangeRequest,
) -> Result<Option<Scan<'a>>, EtcdError> {
    let mut scan = match local.view.keyspace.scan(convert::range_query(request)?) {
        Err(ReadError::Evicted { .. }) => return Ok(None),
        result => result?,
    };
    scan.exclude(local.hidden);
    Ok(Some(scan))
}

async fn read_range(
    call: &Call<'_>,
    local: &LocalRead,
    request: &RangeRequest,
) -> Result<Option<Reply>, Failure> {
    let attempt = || try_read_range(call, local, request);
    match attempt().await {
        // The response exceeds the client's memory limit. Each client may read one such range at a time.
        Err(failure) if failure.is(EtcdError::TOO_MANY_REQUESTS) => {
            if limits::wait_for_oversize_slot().await {
                attempt().await
            } else {
                Err(failure)
            }
        }
        result => result,
    }
}

async fn try_read_range(
    call: &Call<'_>,
    local: &LocalRead,
    request: &RangeRequest,
) -> Result<Option<Reply>, Failure> {
    let Some(mut scan) = start_scan(local, request)? else {
        return Ok(None);
    };
    let mut response = ResponseBuilder::with_capacity(INITIAL_CAPACITY);
    let mut sort_bytes = 0;
    loop {
        let step = scan.step(&mut |record| response.put_record(record, request.keys_only));
        if let Step::Done(summary) = step {
            let frame = local.finish(response, summary);
            return Ok(call.local_reply(&local.view, summary.current, frame));
        }
        if request.sort_order() == SortOrder::Descend || request.sort_target != 0 {
            sort_bytes += SORT_STEP_BYTES;
        }
        check_response_size(response.body().len())?;
        limits::reserve_response(response.body().len() + sort_bytes, ResponseKind::Range)?;
        match sort_bytes.cmp(&(LONG_SORT_STEPS * SORT_STEP_BYTES)) {
            Ordering::Less => limits::yield_if_due().await,
            Ordering::Equal => limits::expect_long_work().await,
            Ordering::Greater => {}
        }
    }
}

async fn forward_range(call: &Call<'_>, request: &RangeRequest, hidden: HiddenKeys) -> UnaryResult {
    let required = min_member_revision(call);
    let mut request = request.clone();
    // A negative revision means "the newest" in a plain range, but not in the transaction that `split` may send.
    request.revision = request.revision.max(0);
    loop {
        let result = match hidden {
            None => forward::unary(call, request.encode_to_vec().into()).await,
            Some(_) => Box::pin(split::as_txn(call, Request::RequestRange(request.clone()))).await,
        };
        if !request.serializable || !member_lags(&result, required) {
            let reply = result?;
            check_min_revision(call, &reply)?;
            return Ok(reply);
        }
        request.serializable = false;
    }
}

/// Handles `RangeStream` (etcd 3.7). Merging all chunks gives the response of `Range`.
pub(crate) async fn streaming(call: &Call<'_>, message: Bytes) -> StreamResult {
    let request = decode(&message)?;
    let query = convert::range_query(&request)?;
    if !query.is_streamable() {
        let text = "etcdserver: range stream supports neither sort orders nor revision filters";
        return Err(Failure::new(Code::Unimplemented, text));
    }
    if !query.is_plain_scan() {
        // The first record of a sorted result is known only after all have been read.
        let call = call.with_method(Method::KvRange);
        return into_chunks(Box::pin(unary(&call, message)).await?);
    }
    let hidden = reserved::check(call, &request.key, &request.range_end).await?;
    if let Some(local) = admit_range(call, &request, hidden).await? {
        limits::reserve_response((CHUNKS_AHEAD + 2) << 20, ResponseKind::Other)?;
        let mut frames = spawn_scan(call, local.clone(), request.clone());
        if let Some(first) = frames.next().await.transpose()?
            && let Some(reply) = call.local_reply(&local.view, local.view.header.revision, first)
        {
            return Ok(reply.map(|first| stream::iter([Ok(first)]).chain(frames).boxed()));
        }
    }
    forward_streaming(call, &request, hidden).await
}

/// Scans in a separate task, so that the timeout also ends the scan of a client that stops reading.
/// The stream is empty if the request must be forwarded.
fn spawn_scan(call: &Call<'_>, local: LocalRead, request: RangeRequest) -> body::Frames {
    let (sender, mut receiver) = mpsc::channel(CHUNKS_AHEAD);
    let tasks = call.frontend().server.tasks();
    let scanning = async move {
        let mut scan = match start_scan(&local, &request) {
            Ok(Some(scan)) => scan,
            Ok(None) => return,
            Err(error) => return drop(sender.try_send(Err(error.into()))),
        };
        let sending = async {
            while let Ok(slot) = sender.reserve().await {
                limits::yield_if_due().await;
                let mut chunk = ResponseBuilder::with_capacity(INITIAL_CAPACITY);
                match scan.step(&mut |record| chunk.put_record(record, request.keys_only)) {
                    Step::More => slot.send(Ok(wire::frame_range_chunk(chunk.body()))),
                    Step::Done(summary) => {
                        let last = local.finish(chunk, summary);
                        return slot.send(Ok(wire::frame_range_chunk(&last[PREFIX_BYTES..])));
                    }
                }
            }
        };
        if timeout(STREAM_TIMEOUT, sending).await.is_err() {
            drop(scan);
            let _ = sender.send(Err(Failure::deadline())).await;
        }
    };
    tasks.spawn("range-stream", call.connection.account.meter(scanning));
    stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
}

async fn forward_streaming(
    call: &Call<'_>,
    request: &RangeRequest,
    hidden: HiddenKeys,
) -> StreamResult {
    if hidden.is_none() && call.options.min_revision.is_none() {
        match relay_stream(call, request.clone()).await {
            // etcd before 3.7 has only `Range`.
            Err(failure) if failure.code == Code::Unimplemented => {}
            result => return result,
        }
    }
    into_chunks(forward_range(&call.with_method(Method::KvRange), request, hidden).await?)
}

/// Turns the response of `Range` into that of `RangeStream`.
fn into_chunks(reply: Reply) -> StreamResult {
    let mut last: RangeResponse = reply.decode()?;
    let frames = stream::iter(std::mem::take(&mut last.kvs))
        .chunks(CHUNK_RECORDS)
        .map(|kvs| RangeResponse {
            kvs,
            ..Default::default()
        })
        .chain(stream::iter([last]))
        .map(|response| Ok(wire::frame_range_chunk(&response.encode_to_vec())));
    Ok(reply.map(|_| frames.boxed()))
}

/// Opens a `RangeStream` at the home, and waits for its first chunk.
async fn relay_stream(call: &Call<'_>, mut request: RangeRequest) -> StreamResult {
    // Only the last chunk has a revision, so a lagging member would be detected too late. Make the
    // read linearizable instead, unless the home has no leader.
    request.serializable &= !call.engine().home_responds();
    let requests = body::single_request(request.encode_to_vec().into());
    let mut reply = forward::stream(call, requests).await?;
    let first = reply.body.next().await.transpose()?;
    Ok(reply.map(|rest| stream::iter(first.map(Ok)).chain(rest).boxed()))
}
