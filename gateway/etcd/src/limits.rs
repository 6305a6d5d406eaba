//! Client limits in terms of the etcd protocol. [`meridian_runtime::limits`] does the accounting.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Request, Response, StatusCode, header};
use meridian_etcd_api::{EtcdError, Method};
use meridian_runtime::limits::{self, LimitExceeded, Resource, ResponseKind};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tokio::sync::mpsc;
use tonic::Code;

use crate::{
    body::{ResponseBody, Frames},
    call::Connection,
    failure::Failure,
    grpc,
};

/// Memory of one decoded operation or comparison, which can be two bytes on the wire.
const TXN_ITEM_BYTES: usize = 512;

/// prost rejects messages that are nested deeper than this.
const DEPTH_MAX: usize = 100;

impl From<LimitExceeded> for Failure {
    fn from(_: LimitExceeded) -> Self {
        EtcdError::TOO_MANY_REQUESTS.into()
    }
}

/// The response to a request that is not started.
pub(crate) fn rejection<B>(request: &Request<B>, exceeded: LimitExceeded) -> Response<ResponseBody> {
    let failure = Failure::from(exceeded);
    let mut response = Response::new(ResponseBody::Empty);
    let content_type = if grpc::is_grpc(request.version(), request.headers()) {
        failure.write_to(response.headers_mut());
        "application/grpc"
    } else {
        // etcd 3.4 and 3.5 send `error` as well as `message`.
        let (code, text) = (failure.code as i32, failure.message);
        let body = serde_json::json!({"error": text, "code": code, "message": text});
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        *response.body_mut() = ResponseBody::Full(body.to_string().into());
        "application/json"
    };
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Reserves memory for the finished response to a call.
///
/// # Errors
/// See [`response_dropped`].
pub(crate) fn reserve_response(method: Method, bytes: usize) -> Result<(), Failure> {
    limits::reserve_response(bytes, ResponseKind::Complete)
        .map_err(|exceeded| response_dropped(method, exceeded))
}

/// The error for a call that was executed but whose response does not fit. Clients take "too many
/// requests" to mean that nothing happened, so a call that may write gets a different error.
pub(crate) fn response_dropped(method: Method, exceeded: LimitExceeded) -> Failure {
    if method.is_repeatable() {
        return exceeded.into();
    }
    let text = format!(
        "meridian: the request was executed, but its response was dropped: {exceeded}. Request less data or raise it in [gateway.limits]"
    );
    Failure::new(Code::Unknown, text)
}

/// Reads `messages` as they arrive into a queue that is charged to the client as `resource`.
///
/// Unread messages would otherwise fill HTTP/2 receive windows. No limit applies to them there, and
/// on a connection to the home they would block the calls of all other clients.
pub(crate) fn read_ahead(
    connection: &Connection,
    resource: Resource,
    mut messages: Frames,
) -> Frames {
    // The charge of each message bounds the queue.
    let (sender, mut receiver) = mpsc::channel(tokio::sync::Semaphore::MAX_PERMITS);
    let account = Arc::clone(&connection.account);
    connection.frontend.tasks.spawn("read ahead", async move {
        loop {
            let message = tokio::select! {
                () = sender.closed() => return,
                message = limits::read_message(&account, resource, messages.next()) => message,
            };
            let Some(message) = message else { return };
            let failed = message.is_err();
            if sender.send(message).await.is_err() || failed {
                return;
            }
        }
    });
    Box::pin(stream::poll_fn(move |cx| receiver.poll_recv(cx)))
}

/// Charges the memory that decoding a `TxnRequest` will take.
///
/// # Errors
/// Too many requests.
pub(crate) fn charge_txn(message: &Bytes) -> Result<(), Failure> {
    Ok(limits::add_request_bytes(
        txn_items(message) * TXN_ITEM_BYTES,
    )?)
}

/// Counts the operations and comparisons of an encoded `TxnRequest`, including nested ones.
pub(crate) fn txn_items(message: &[u8]) -> usize {
    fn count(txn: &[u8], depth: usize) -> usize {
        // `success` and `failure` are fields 2 and 3; `RequestOp.request_txn` is field 4.
        let nested = |(number, op)| match number {
            2 | 3 if depth < DEPTH_MAX => submessages(op)
                .filter(|(number, _)| *number == 4)
                .map(|(_, txn)| count(txn, depth + 2))
                .sum(),
            _ => 0_usize,
        };
        submessages(txn).map(|item| 1 + nested(item)).sum()
    }
    count(message, 0)
}

/// The length-delimited fields of a message, up to its first error.
fn submessages(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..len)?));
            }
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}
