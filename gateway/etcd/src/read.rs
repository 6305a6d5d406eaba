//! `KV.Range` from the replica, under the read level asked for.
//!
//! Invariant: an answer holds one revision's records, whole, however many chunks it was read in.
//! Reading one key costs one lock, one buffer and no other allocation.

mod query;
mod stream;

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_engine::{AdmitError, Admission, Level, View};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_keyspace::{KeySpan, Revision, shared::Step};
use meridian_runtime::limits::{self, LimitExceeded, ResponseKind};
use prost::Message;
use tonic::Code;

use crate::{
    auth::{self, ReadRequest},
    call::{ForwardedReply, Call, ServedBy},
    compaction,
    failure::{Failure, Unread},
    frame::MESSAGE_BYTES_MAX,
    metadata::ReadOptions,
    reserved, wire,
};

pub(crate) use query::{filter_of, limit_of, order_of, part_of, query_of, refusal, target_of};
pub(crate) use stream::{open, frame_chunk};

/// What a message may come to: the limit that etcd's server sends with (`math.MaxInt32`).
pub(crate) const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// First guess at the size of a range's answer; it grows by doubling.
const RANGE_BYTES: usize = 16 << 10;

/// Memory that one step of a sorted scan can add: handles of 512 records.
const SORT_STEP_BYTES: usize = 8 << 10;

/// How long a read tries to catch up with an acknowledged write before it accepts the replica as it is.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers a `Range` of one key that may be read now.
pub(crate) fn at_once(call: &Call<'_>, message: &Bytes) -> Option<Result<ForwardedReply, Failure>> {
    let request = match decode(message) {
        Ok(request) => request,
        Err(failure) => return Some(Err(failure)),
    };
    if !query::is_point(&request)
        || reserved::contains(&request.key)
        || message.len() > MESSAGE_BYTES_MAX
    {
        return None;
    }
    let options = call.read_options(request.serializable);
    if !options.is_plain() {
        return None;
    }
    let view = auth::admit_now(call, &request, &options.level, options.floor)?;
    point(call, &view, &request.key).map(Ok)
}

/// Answers a `Range`.
///
/// # Errors
/// As etcd, and that the level asked for cannot be kept.
pub(crate) async fn range(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let request = decode(&message)?;
    let hidden = reserved::check(call, &request.key, &request.range_end).await?;
    if message.len() > MESSAGE_BYTES_MAX {
        // The home decides whether it accepts a request of this size.
        return Box::pin(reserved::forward_range(call, &request, hidden)).await;
    }
    let read = || serve(call, &request, hidden);
    if request.revision > 0 {
        return Box::pin(compaction::checked(
            call,
            &request.key,
            request.serializable,
            read,
        ))
        .await;
    }
    read().await
}

async fn serve(
    call: &Call<'_>,
    request: &RangeRequest,
    hidden: Option<KeySpan<'static>>,
) -> Result<ForwardedReply, Failure> {
    let options = call.read_options(request.serializable);
    let now = auth::admit_now(call, request, &options.level, options.floor);
    let view = match now.filter(|_| options.is_plain()) {
        Some(view) => view,
        None => match admit(call, options, request).await? {
            Admission::Local(view) => view,
            Admission::Forward => {
                return Box::pin(reserved::forward_range(call, request, hidden)).await;
            }
        },
    };
    if query::is_point(request) {
        return match point(call, &view, &request.key) {
            Some(response) => Ok(response),
            None => Box::pin(reserved::forward_range(call, request, hidden)).await,
        };
    }
    Box::pin(scan(call, &view, request, hidden)).await
}

/// Reads a request and refuses what etcd refuses before it reads.
///
/// # Errors
/// As etcd's.
pub(crate) fn decode(message: &Bytes) -> Result<RangeRequest, Failure> {
    let request =
        RangeRequest::decode(message.clone()).map_err(|error| Failure::unmarshal(&error))?;
    match refusal(&request) {
        None => Ok(request),
        Some(refused) => Err(refused.into()),
    }
}

/// Waits for admission, at most until the client's deadline.
///
/// # Errors
/// Why the level cannot be kept.
pub(crate) async fn admit(
    call: &Call<'_>,
    options: ReadOptions,
    request: &impl ReadRequest,
) -> Result<Admission, Failure> {
    let ReadOptions {
        level,
        floor,
        held,
        lost,
        replica_is_late,
    } = options;
    if let Some(lost) = lost
        && level != Level::Linearizable
    {
        call.connection.reset_floor_after_loss(&lost);
        return Err(AdmitError::from(lost).into());
    }
    let told = |error: AdmitError| {
        if call.is_past_deadline() {
            Failure::deadline()
        } else {
            error.into()
        }
    };
    let engine = call.engine();
    if let Some(held) = held {
        let holds = engine.check_position(held, call.options.deadline).await;
        holds.map_err(told)?;
    }
    if replica_is_late && level != Level::Linearizable {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        let until = call.options.deadline.map_or(until, |at| at.min(until));
        let level = Level::Linearizable;
        let admitted = match auth::credential(call) {
            None => engine.admit(level, floor, Some(until)).await.ok(),
            Some(credential) => {
                let admitted = Box::pin(auth::admit(call, credential, request, level, floor));
                tokio::time::timeout_at(until.into(), admitted)
                    .await
                    .ok()
                    .and_then(Result::ok)
            }
        };
        if let Some(admitted) = admitted {
            return Ok(admitted);
        }
    }
    if let Some(credential) = auth::credential(call) {
        let admitted = Box::pin(auth::admit(call, credential, request, level, floor)).await;
        return admitted.map_err(|failure| match call.is_past_deadline() {
            true => Failure::deadline(),
            false => failure,
        });
    }
    let admitted = engine.admit(level, floor, call.options.deadline).await;
    admitted.map_err(told)
}

/// The record of one key; none if the replica has gone back behind the view since, because the home
/// has moved.
fn point(call: &Call<'_>, view: &View, key: &[u8]) -> Option<ForwardedReply> {
    let mut answer = None;
    let revision = view
        .keyspace
        .get_into(key, |record| answer = Some(wire::range::point(record)));
    let answer = answer.expect("get_into calls its sink exactly once");
    if revision < view.header.revision {
        return None;
    }
    let mut header = view.header;
    header.revision = revision;
    call.connection.raise_floor(revision);
    Some(ForwardedReply {
        frame: answer.finish(&header),
        served_by: local(view),
    })
}

async fn scan(
    call: &Call<'_>,
    view: &View,
    request: &RangeRequest,
    hidden: Option<KeySpan<'static>>,
) -> Result<ForwardedReply, Failure> {
    // Ranges that do not fit the client's limit are served one at a time.
    let read = async {
        let mut read = frame(view, request, hidden).await;
        if matches!(read, Ok(Err(_))) && limits::wait_for_oversize_slot().await {
            read = frame(view, request, hidden).await;
        }
        Ok(read.and_then(|fitted| fitted.map_err(|exceeded| Unread::Failed(exceeded.into()))))
    };
    match call.with_deadline(read).await? {
        Ok((frame, revision)) => {
            call.connection.raise_floor(revision);
            Ok(ForwardedReply {
                frame,
                served_by: local(view),
            })
        }
        Err(Unread::AskHome) => reserved::forward_range(call, request, hidden).await,
        Err(Unread::Failed(failure)) => Err(failure),
    }
}

/// The whole answer, read chunk by chunk, and its header's revision.
async fn frame(
    view: &View,
    request: &RangeRequest,
    hidden: Option<KeySpan<'static>>,
) -> Result<Result<(Bytes, Revision), LimitExceeded>, Unread> {
    let part = part_of(request);
    let mut scan = view.keyspace.scan(query_of(request))?;
    scan.exclude(hidden);
    let mut answer = wire::ResponseBuilder::with_capacity(RANGE_BYTES);
    let sorted = request.sort_order != 0 || request.sort_target != 0;
    let mut sort_bytes = 0;
    let found = loop {
        let body = answer.body();
        match scan.step(&mut |record| wire::range::put_record(body, record, part)) {
            Step::Done(found) => break found,
            Step::More => {}
        }
        if answer.body_bytes() > ANSWER_BYTES_MAX {
            return Err(Unread::Failed(too_large(answer.body_bytes())));
        }
        if sorted {
            sort_bytes += SORT_STEP_BYTES;
        }
        if let Err(exceeded) =
            limits::reserve_response(answer.body_bytes() + sort_bytes, ResponseKind::Range)
        {
            return Ok(Err(exceeded));
        }
        tokio::task::yield_now().await;
    };
    if found.current < view.header.revision {
        // The home has moved since the view was given.
        return Err(Unread::AskHome);
    }
    Ok(Ok((
        wire::range::finish(answer, &view.header, &found),
        found.current,
    )))
}

/// grpc-go's words; ours names the size at which we stopped, not the whole.
pub(crate) fn too_large(bytes: usize) -> Failure {
    let text =
        format!("grpc: trying to send message larger than max ({bytes} vs. {ANSWER_BYTES_MAX})");
    Failure::new(Code::ResourceExhausted, text)
}

/// Who answered, for an answer from `view`.
pub(crate) fn local(view: &View) -> ServedBy {
    let known = view.staleness != Duration::MAX;
    ServedBy::Local {
        staleness: known.then_some(view.staleness),
    }
}
