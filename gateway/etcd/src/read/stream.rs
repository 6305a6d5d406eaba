//! `KV.RangeStream` (etcd 3.7): a range in pieces, each sent when it was read.
//!
//! All pieces merged are the `RangeResponse` that `Range` would have given. Records go out in key
//! order only: a custom sort or a filter would hold everything back, and is refused as by etcd.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use meridian_engine::{Admission, View};
use meridian_etcd_api::etcdserverpb::{RangeRequest, RangeResponse};
use meridian_keyspace::{KeySpan, RangeSummary, shared::Step};
use meridian_runtime::limits::{self, ResponseKind};
use prost::Message;
use tokio::sync::mpsc::{self, error::SendTimeoutError};
use tonic::Code;

use super::{admit, decode, local, part_of, query_of};
use crate::{
    body::Frames,
    call::Call,
    compaction,
    failure::{Failure, Unread},
    reserved,
    stream::{self as streams, ReplyStream, Requests},
    wire,
};

/// Pieces read ahead of the client; each is at most one chunk of a scan.
const PIECES_AHEAD: usize = 2;

/// Memory of those pieces and of the one being built, at 1 MiB per chunk.
const AHEAD_BYTES: usize = (PIECES_AHEAD + 2) << 20;

/// How long a client may take for the whole range. The replica keeps all history since the start of
/// a scan, so a slow client must not keep one open forever.
const STREAM_TIMEOUT: Duration = Duration::from_secs(300);

/// Records in one piece of a range that was read from the home as a whole.
const PIECE_RECORDS: usize = 64;

/// `RangeStreamResponse.range_response`.
const TAG_RANGE_RESPONSE: u8 = 0x0a;

/// Opens the stream.
///
/// # Errors
/// As `Range`.
pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    let message = streams::only(requests).await?;
    call.check_scope(&message)?;
    let request = decode(&message)?;
    if !query_of(&request).is_plain_scan() {
        let text = "etcdserver: range stream supports neither sorting nor revision filters";
        return Err(Failure::new(Code::Unimplemented, text));
    }
    let hidden = reserved::check(call, &request.key, &request.range_end).await?;
    if request.revision > 0 {
        compaction::refresh(call, &request.key, request.serializable).await;
    }
    let options = call.read_options(request.serializable);
    let view = match admit(call, options, &request).await? {
        Admission::Local(view) => view,
        Admission::Forward => return forward(call, &request, hidden).await,
    };
    limits::reserve_response(AHEAD_BYTES, ResponseKind::Other)?;
    let mut chunks = read_ahead(call, view.clone(), request.clone(), hidden);
    // The first piece tells whether the revision can be read at all.
    match chunks.recv().await {
        Some(Err(Unread::AskHome)) => forward(call, &request, hidden).await,
        Some(Err(Unread::Failed(failure))) => Err(failure),
        Some(Ok(first)) => Ok(ReplyStream {
            frames: frames(first, chunks),
            served_by: local(&view),
        }),
        None => Err(meridian_etcd_api::EtcdError::STOPPED.into()),
    }
}

async fn forward(
    call: &Call<'_>,
    request: &RangeRequest,
    hidden: Option<KeySpan<'static>>,
) -> Result<ReplyStream, Failure> {
    if hidden.is_none() {
        return streams::tunnel(call, streams::once(request.encode_to_vec().into())).await;
    }
    let reply = reserved::forward_range(call, request, hidden).await?;
    let mut last: RangeResponse = reply.decode()?;
    let mut records = std::mem::take(&mut last.kvs).into_iter();
    let chunks = std::iter::from_fn(move || {
        let kvs: Vec<_> = records.by_ref().take(PIECE_RECORDS).collect();
        (!kvs.is_empty()).then(|| RangeResponse {
            kvs,
            ..Default::default()
        })
    });
    let frames = chunks
        .chain([last])
        .map(|response| Ok(frame_chunk(&response.encode_to_vec())));
    Ok(ReplyStream {
        frames: Box::pin(stream::iter(frames)),
        served_by: reply.served_by,
    })
}

type Piece = Result<Bytes, Unread>;

fn frames(first: Bytes, rest: mpsc::Receiver<Piece>) -> Frames {
    Box::pin(stream::unfold(
        (Some(first), rest),
        async |(first, mut rest)| {
            let chunk = match first {
                Some(first) => Ok(first),
                None => rest.recv().await?.map_err(|unread| match unread {
                    Unread::Failed(failure) => failure,
                    Unread::AskHome => meridian_etcd_api::EtcdError::COMPACTED.into(),
                }),
            };
            Some((chunk, (None, rest)))
        },
    ))
}

/// Scans in a task of its own, a few pieces ahead of the client; the task ends when the client
/// goes.
fn read_ahead(
    call: &Call<'_>,
    view: View,
    request: RangeRequest,
    hidden: Option<KeySpan<'static>>,
) -> mpsc::Receiver<Piece> {
    let (send, receive) = mpsc::channel(PIECES_AHEAD);
    let connection = call.connection.clone();
    connection.raise_floor(view.header.revision);
    connection.frontend.tasks.spawn("range stream", async move {
        let mut scan = match view.keyspace.scan(query_of(&request)) {
            Ok(scan) => scan,
            Err(error) => {
                let _ = send.send(Err(error.into())).await;
                return;
            }
        };
        let started = tokio::time::Instant::now();
        scan.exclude(hidden);
        let part = part_of(&request);
        loop {
            let mut answer = wire::ResponseBuilder::with_capacity(super::RANGE_BYTES);
            let body = answer.body();
            let step = scan.step(&mut |record| wire::range::put_record(body, record, part));
            let (message, last) = match step {
                Step::More => (answer.into_body(), false),
                Step::Done(found) => (last_message(answer, &view, &found), true),
            };
            let left = STREAM_TIMEOUT.saturating_sub(started.elapsed());
            match send.send_timeout(Ok(frame_chunk(&message)), left).await {
                Ok(()) if !last => {}
                Ok(()) | Err(SendTimeoutError::Closed(_)) => return,
                Err(SendTimeoutError::Timeout(_)) => break,
            }
        }
        drop(scan);
        let _ = send.send(Err(Unread::Failed(Failure::deadline()))).await;
    });
    receive
}

fn last_message(answer: wire::ResponseBuilder, view: &View, found: &RangeSummary) -> Bytes {
    let mut frame = wire::range::finish(answer, &view.header, found);
    frame.split_off(wire::PREFIX_BYTES)
}

pub(crate) fn frame_chunk(range_response: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(range_response.len() + 16);
    wire::put_slice(&mut message, TAG_RANGE_RESPONSE, range_response);
    wire::framed_bytes(&message)
}
