//! Forwards calls to the home. Responses get this gateway's member id and raft term.
//!
//! Invariant: a call is sent at most once, whatever its outcome.

use bytes::{Buf, Bytes};
use meridian_etcd_api::{EtcdError, Method, etcdserverpb::ResponseHeader as WireHeader};
use meridian_home::{Call as HomeCall, CallError, ResponseHeader, Replies, Reply, StreamCall};
use meridian_keyspace::Revision;
use meridian_runtime::limits::{self, Resource, ResponseKind};
use prost::Message;
use tokio::sync::oneshot;

use crate::{
    call::{ForwardedReply, Call, Connection, ServedBy},
    failure::Failure,
    metadata, read,
    stream::Requests,
    wire,
};

/// Sends a call home.
///
/// # Errors
/// The home's, or a fault on the way.
pub(crate) async fn unary(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let reply = call.with_deadline(send_within_limits(call, message)).await?;
    Ok(into_reply(call, reply).await)
}

async fn send_within_limits(call: &Call<'_>, message: Bytes) -> Result<Reply, Failure> {
    let _held = match call.method {
        Method::LockLock | Method::ElectionCampaign => {
            (limits::charge_current(Resource::HomeStreams)?, None)
        }
        _ => (None, crate::auth::throttle(call).await),
    };
    let kind = match call.method {
        Method::KvTxn => ResponseKind::Other,
        _ => ResponseKind::Range,
    };
    let sent = std::pin::pin!(call.engine().forward(home_call(call, message)));
    match limits::meter_upstream(kind, sent).await {
        Ok(result) => Ok(result?),
        Err(exceeded) => Err(crate::limits::response_dropped(call.method, exceeded)),
    }
}

/// Forwards a compaction and applies it to the replica, even if the client disconnects first.
///
/// # Errors
/// As [`unary`].
pub(crate) async fn noted(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let (tell, told) = oneshot::channel();
    let engine = call.engine().clone();
    let sent = home_call(call, message.clone());
    // The task can outlive the request, so it has charges of its own.
    let account = &call.connection.account;
    let charges = (
        account.charge(Resource::HomeStreams, 1)?,
        account.charge(Resource::RequestBytes, message.len())?,
    );
    call.connection.frontend.tasks.spawn("noted call", async move {
        let _charges = charges;
        let result = engine.forward(sent).await;
        match &result {
            Ok(_) => note(&engine, &message),
            // Somebody else has compacted it: the same news.
            Err(error) if error.message == EtcdError::COMPACTED.message() => {
                note(&engine, &message);
            }
            Err(_) => {}
        }
        // The client may be gone.
        let _ = tell.send(result);
    });
    let result = call.with_deadline(async { Ok(told.await) }).await?;
    let reply = result.unwrap_or_else(|_| Err(stopped()))?;
    Ok(into_reply(call, reply).await)
}

fn note(engine: &meridian_engine::Engine, compaction: &[u8]) {
    // `CompactionRequest.revision` is field 1.
    if let Some(revision) = number_field(compaction, 1) {
        engine.note_compaction(Revision::new(revision as i64));
    }
}

fn stopped() -> CallError {
    CallError::rejected(EtcdError::STOPPED.into())
}

/// Opens a streaming call at home.
///
/// # Errors
/// As [`unary`].
pub(crate) async fn stream(call: &Call<'_>, requests: Requests) -> Result<Replies, Failure> {
    use futures_util::StreamExt;
    let sent = StreamCall {
        method: call.method,
        metadata: metadata::to_home(call.headers),
        // A broken message half-closes: the client, whose fault it is, hears of it from us.
        requests: requests
            .take_while(|message| std::future::ready(message.is_ok()))
            .filter_map(async |message| message.ok())
            .boxed(),
    };
    let opened = call.engine().forward_stream(sent);
    call.with_deadline(async { opened.await.map_err(Failure::from) })
        .await
}

fn home_call(call: &Call<'_>, message: Bytes) -> HomeCall {
    HomeCall {
        method: call.method,
        metadata: metadata::to_home(call.headers),
        message,
        deadline: call.options.deadline,
    }
}

async fn into_reply(call: &Call<'_>, reply: Reply) -> ForwardedReply {
    if call.method.is_write()
        && let Some(revision) = header_revision(&reply.message)
    {
        call.engine()
            .acknowledge(revision, call.options.deadline)
            .await;
    }
    ForwardedReply {
        frame: present(call.connection, &reply.message),
        served_by: ServedBy::Home {
            metadata: metadata::from_home(reply.metadata),
        },
    }
}

/// Frames a response of the home as this gateway's own. etcd encodes the header first.
pub(crate) fn present(connection: &Connection, message: &[u8]) -> Bytes {
    let mut body = message;
    let header = match field(&mut body) {
        Some((1, Value::Slice(header))) => WireHeader::decode(header).ok(),
        Some(_) | None => None,
    };
    let Some(header) = header.filter(|header| header.member_id != 0) else {
        return wire::framed_bytes(message);
    };
    let engine = connection.engine();
    let fields = ResponseHeader {
        cluster_id: header.cluster_id,
        member_id: engine.header().member_id,
        raft_term: engine.observe_term(header.raft_term),
        revision: Revision::new(header.revision),
    };
    connection.raise_floor(fields.revision);
    let mut answer = wire::ResponseBuilder::with_capacity(body.len());
    answer.body().extend_from_slice(body);
    answer.finish(&fields)
}

/// As [`present`], for a piece of a `RangeStream`, which wraps a range response.
pub(crate) fn present_piece(connection: &Connection, message: &[u8]) -> Bytes {
    let inner = present(connection, slice_field(message, 1).unwrap_or_default());
    read::frame_chunk(&inner[wire::PREFIX_BYTES..])
}

/// The revision in an answer's header: field 3 of field 1, in every answer of etcd's.
pub(crate) fn header_revision(message: &[u8]) -> Option<Revision> {
    let header = slice_field(message, 1)?;
    number_field(header, 3).map(|number| Revision::new(number as i64))
}

/// The first field with this number, if it is a message.
fn slice_field(mut message: &[u8], wanted: u64) -> Option<&[u8]> {
    while message.has_remaining() {
        let (number, value) = field(&mut message)?;
        match value {
            Value::Slice(slice) if number == wanted => return Some(slice),
            Value::Slice(_) | Value::Number(_) | Value::Fixed => {}
        }
    }
    None
}

/// The first field with this number, if it is a varint.
fn number_field(mut message: &[u8], wanted: u64) -> Option<u64> {
    while message.has_remaining() {
        let (number, value) = field(&mut message)?;
        match value {
            Value::Number(value) if number == wanted => return Some(value),
            Value::Slice(_) | Value::Number(_) | Value::Fixed => {}
        }
    }
    None
}

enum Value<'a> {
    Number(u64),
    Slice(&'a [u8]),
    Fixed,
}

/// Takes one field off; none where the bytes make no sense.
fn field<'a>(message: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let tag = varint(message)?;
    let value = match tag & 7 {
        0 => Value::Number(varint(message)?),
        1 => {
            take(message, 8)?;
            Value::Fixed
        }
        2 => {
            let len = usize::try_from(varint(message)?).ok()?;
            Value::Slice(take(message, len)?)
        }
        5 => {
            take(message, 4)?;
            Value::Fixed
        }
        _ => return None,
    };
    Some((tag >> 3, value))
}

fn take<'a>(message: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, rest) = message.split_at_checked(len)?;
    *message = rest;
    Some(taken)
}

fn varint(message: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(message).ok()
}

#[cfg(test)]
mod tests;
