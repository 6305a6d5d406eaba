//! Client limits in terms of the etcd protocol. [`meridian_runtime::limits`] does the accounting.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use meridian_etcd_api::{Method, fields::Fields};
use meridian_runtime::limits::{self, LimitExceeded, Resource, ResponseKind};
use tokio::sync::{Semaphore, mpsc};
use tonic::Code;

use crate::{
    body::Frames,
    call::Call,
    failure::{Failure, check_size},
};

/// Memory of one decoded operation or comparison. Its encoding can be as small as two bytes.
const TXN_ITEM_BYTES: usize = 512;

/// prost rejects messages that are nested deeper than this.
const DEPTH_MAX: usize = 100;

/// Enforces etcd's limit on a response, `math.MaxInt32`.
pub(crate) fn check_response_size(bytes: usize) -> Result<(), Failure> {
    check_size("trying to send message", bytes, i32::MAX as usize)
}

/// Reserves memory for the finished response to a call.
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
        "meridian: the request was executed, but its response was dropped: {exceeded}. Request less data or raise the limit in [gateway.limits]"
    );
    Failure::new(Code::Unknown, text)
}

/// Reads `messages` as they arrive into a queue that is charged to the client as `resource`.
///
/// Unread messages would otherwise fill HTTP/2 receive windows, which no client limit covers. On a
/// connection to the home, they would also block the calls of all other clients.
pub(crate) fn read_ahead(call: &Call<'_>, resource: Resource, mut messages: Frames) -> Frames {
    // The channel needs no bound of its own: each queued message counts towards the client's limit.
    let (sender, mut receiver) = mpsc::channel(Semaphore::MAX_PERMITS);
    let account = Arc::clone(&call.connection.account);
    let tasks = call.frontend().server.tasks();
    let reading = async move {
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
    };
    tasks.spawn("read-ahead", call.connection.account.meter(reading));
    Box::pin(stream::poll_fn(move |cx| receiver.poll_recv(cx)))
}

/// Charges the memory that decoding a `TxnRequest` will take.
pub(crate) fn charge_txn(message: &[u8]) -> Result<(), LimitExceeded> {
    limits::add_request_bytes(txn_items(message) * TXN_ITEM_BYTES)
}

/// Counts the operations and comparisons of an encoded `TxnRequest`, including nested ones.
pub(crate) fn txn_items(message: &[u8]) -> usize {
    fn count(txn: &[u8], depth: usize) -> usize {
        // `success` and `failure` are fields 2 and 3; `RequestOp.request_txn` is field 4.
        let items = Fields(txn).map(|(number, value)| match (number, value.bytes()) {
            (2 | 3, Some(op)) if depth < DEPTH_MAX => {
                let nested = Fields(op).repeated(4).map(|txn| count(txn, depth + 2));
                1 + nested.sum::<usize>()
            }
            (_, item) => usize::from(item.is_some()),
        });
        items.sum()
    }
    count(message, 0)
}
