//! Streaming calls between a node (the client) and its hub (the server): messages in both directions, with flow control per call.
//!
//! Each frame starts with a tag:
//!
//! - [`MESSAGE`] carries one request or response.
//! - [`CREDIT`] allows the other side to send more bytes.
//! - [`END`] follows the client's last request. The client keeps sending credit afterwards.
//! - [`FAILURE`] ends the call with an error from the server. On success, the server just finishes the stream.
//!
//! Either side cancels the call by resetting the stream.
//!
//! QUIC's own flow control is not enough. Its receive windows are sized for the log, so the unread messages of a few calls
//! could block the whole link. Each side therefore always reads its QUIC stream, and limits the sender with credit instead.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use bytes::{Buf, Bytes};
use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use meridian_home::CallError;
use meridian_link::{FrameBuffer, RecvStream, SendStream, task};
use meridian_runtime::TaskGroup;
use prost::Message;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::wire::{CallResponse, Failure, ResponseBody, Success};

const MESSAGE: u8 = 0;
const END: u8 = 1;
const FAILURE: u8 = 2;
/// The tag of a frame that returns credit. The number of consumed bytes follows, as a varint.
const CREDIT: u8 = 3;

pub(super) type Responses = BoxStream<'static, Result<Bytes, Failure>>;

/// Starts a call, which continues in `tasks` until the responses are dropped.
pub(super) async fn call(
    mut send: SendStream,
    mut recv: RecvStream,
    head: &impl Message,
    requests: BoxStream<'static, Bytes>,
    tasks: &TaskGroup,
) -> Result<(Success, Responses), Failure> {
    send.message(head).await.map_err(connection_lost)?;
    let flow = Arc::new(FlowControl::new());
    let (inbox, messages) = inbox(flow.clone());
    let (respond, response) = oneshot::channel::<CallResponse>();
    let (mut finish, finished) = oneshot::channel();
    task::spawn(tasks, "call", async move {
        let reading = async {
            let _ = respond.send(recv.message().await.map_err(connection_lost)?);
            read(recv, &flow, inbox).await
        };
        let writing = async {
            write(&mut send, &flow, requests.map(Ok).boxed(), Side::Client).await;
            // The server has stopped reading, but its responses may still arrive.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            result = reading => drop(finish.send(result)),
            () = writing => {}
            () = finish.closed() => {}
        }
    });
    let failure =
        finished.map(|result| stream::iter(result.map_err(connection_lost).and_then(|r| r).err()));
    let responses = messages.map(Ok).chain(failure.flatten_stream().map(Err));
    match response.await.map_err(connection_lost)?.body {
        Some(ResponseBody::Success(success)) => Ok((success, responses.fuse().boxed())),
        Some(ResponseBody::Failure(failure)) => Err(failure),
        unexpected => Err(connection_lost(unexpected)),
    }
}

/// Serves a call whose head has been read, until either side ends it.
pub(super) async fn serve<F>(
    mut send: SendStream,
    recv: RecvStream,
    open: impl FnOnce(BoxStream<'static, Bytes>) -> F,
) where
    F: Future<Output = Result<(Success, Responses), Failure>>,
{
    let flow = Arc::new(FlowControl::new());
    let (inbox, requests) = inbox(flow.clone());
    let stopped = send.stopped();
    let responding = async {
        let (body, messages) = match open(requests).await {
            Ok((success, messages)) => (ResponseBody::Success(success), messages),
            Err(failure) => (ResponseBody::Failure(failure), stream::empty().boxed()),
        };
        let response = CallResponse { body: Some(body) };
        if send.message(&response).await.is_ok() {
            write(&mut send, &flow, messages, Side::Server).await;
        }
    };
    tokio::select! {
        () = responding => {}
        _ = read(recv, &flow, inbox) => {}
        _ = stopped => {}
    }
}

fn connection_lost<E>(_cause: E) -> Failure {
    CallError::connection_lost().into()
}

/// Returns a queue for received messages. The queue needs no bound of its own, because flow control limits its size.
fn inbox(flow: Arc<FlowControl>) -> (mpsc::UnboundedSender<Bytes>, BoxStream<'static, Bytes>) {
    let (sender, mut receiver) = mpsc::unbounded_channel::<Bytes>();
    let messages = stream::poll_fn(move |context| receiver.poll_recv(context));
    let messages = messages.inspect(move |message| flow.on_read(message.len()));
    (sender, messages.boxed())
}

/// Processes frames until the stream ends.
async fn read(
    mut recv: RecvStream,
    flow: &FlowControl,
    inbox: mpsc::UnboundedSender<Bytes>,
) -> Result<(), Failure> {
    let mut inbox = Some(inbox);
    while let Some(mut frame) = recv.frame().await.map_err(connection_lost)? {
        match frame.try_get_u8().map_err(connection_lost)? {
            MESSAGE => {
                flow.on_received(frame.len()).map_err(connection_lost)?;
                if let Some(inbox) = &inbox {
                    let _ = inbox.send(frame);
                }
            }
            END => inbox = None,
            FAILURE => return Err(Failure::decode(frame).unwrap_or_else(connection_lost)),
            CREDIT => flow
                .add_credit(prost::encoding::decode_varint(&mut frame).map_err(connection_lost)?),
            // Ignore a tag from a later version of Meridian.
            _ => {}
        }
    }
    Ok(())
}

#[derive(PartialEq)]
enum Side {
    Client,
    Server,
}

/// Sends `messages` as far as the credit allows, and returns credit to the peer for the messages that this side has consumed.
async fn write(send: &mut SendStream, flow: &FlowControl, mut messages: Responses, side: Side) {
    let mut ended = false;
    loop {
        let (tag, payload) = if let Some(bytes) = flow.take_credit() {
            let mut varint = Vec::new();
            prost::encoding::encode_varint(bytes, &mut varint);
            (CREDIT, varint.into())
        } else {
            tokio::select! {
                message = messages.next(), if !ended && flow.may_send() => match message {
                    Some(Ok(message)) => {
                        flow.on_sent(message.len());
                        (MESSAGE, message)
                    }
                    Some(Err(failure)) => (FAILURE, failure.encode_to_vec().into()),
                    None if side == Side::Server => return send.finish(),
                    None => (END, Bytes::new()),
                },
                () = flow.wake.notified() => continue,
            }
        };
        ended |= tag == END;
        match send.frames(FrameBuffer::new().tagged(tag, payload)).await {
            Ok(()) if tag == FAILURE => return send.finish(),
            Ok(()) => {}
            Err(_) => return,
        }
    }
}

/// Limits the unread bytes per call and direction. The last message may exceed the limit.
/// Allows 4.7 MB/s at an RTT of 220 ms.
const CREDIT_BYTES: i64 = 1 << 20;

/// Credit is returned in steps of this size.
const STEP_BYTES: i64 = CREDIT_BYTES / 2;

/// Added to each message's size, so that empty messages are limited too.
const MESSAGE_COST: i64 = 64;

#[derive(Debug)]
struct FlowControl {
    /// Bytes that this side may still send.
    budget: AtomicI64,
    unread: AtomicI64,
    /// Bytes consumed but not yet returned as credit.
    unreturned: AtomicI64,
    wake: Notify,
}

/// The peer has exceeded its credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CreditExceeded;

impl FlowControl {
    fn new() -> Self {
        Self {
            budget: AtomicI64::new(CREDIT_BYTES),
            unread: AtomicI64::new(0),
            unreturned: AtomicI64::new(0),
            wake: Notify::new(),
        }
    }

    fn may_send(&self) -> bool {
        self.budget.load(Ordering::Relaxed) > 0
    }

    fn on_sent(&self, len: usize) {
        self.budget.fetch_sub(cost(len), Ordering::Relaxed);
    }

    fn add_credit(&self, bytes: u64) {
        // A peer cannot raise the budget above the initial credit.
        let bytes = i64::try_from(bytes).unwrap_or(CREDIT_BYTES);
        let raised = |budget: i64| Some(budget.saturating_add(bytes).min(CREDIT_BYTES));
        let _ = self
            .budget
            .try_update(Ordering::Relaxed, Ordering::Relaxed, raised);
        self.wake.notify_one();
    }

    fn on_received(&self, len: usize) -> Result<(), CreditExceeded> {
        if self.unread.fetch_add(cost(len), Ordering::Relaxed) >= CREDIT_BYTES {
            Err(CreditExceeded)
        } else {
            Ok(())
        }
    }

    fn on_read(&self, len: usize) {
        let cost = cost(len);
        self.unread.fetch_sub(cost, Ordering::Relaxed);
        if self.unreturned.fetch_add(cost, Ordering::Relaxed) + cost >= STEP_BYTES {
            self.wake.notify_one();
        }
    }

    fn take_credit(&self) -> Option<u64> {
        if self.unreturned.load(Ordering::Relaxed) < STEP_BYTES {
            return None;
        }
        u64::try_from(self.unreturned.swap(0, Ordering::Relaxed)).ok()
    }
}

fn cost(len: usize) -> i64 {
    i64::try_from(len)
        .unwrap_or(i64::MAX / 4)
        .saturating_add(MESSAGE_COST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_bytes_return_as_credit() {
        let sender = FlowControl::new();
        let receiver = FlowControl::new();
        let mut random = fastrand::Rng::with_seed(5);
        let mut in_flight = std::collections::VecDeque::new();
        let mut delivered = 0_u64;
        for _ in 0..100_000 {
            if sender.may_send() && random.bool() {
                let len = random.usize(..200_000);
                sender.on_sent(len);
                receiver
                    .on_received(len)
                    .expect("the sender stays within its credit");
                in_flight.push_back(len);
            } else if let Some(len) = in_flight.pop_front() {
                receiver.on_read(len);
                delivered += 1;
            }
            if let Some(credit) = receiver.take_credit() {
                sender.add_credit(credit);
            }
            assert!(sender.may_send() || !in_flight.is_empty(), "deadlock");
        }
        assert!(delivered > 10_000);
    }

    #[test]
    fn sender_that_exceeds_its_credit_is_detected() {
        let flow = FlowControl::new();
        let sends = (0..)
            .take_while(|_| flow.on_received(1 << 10).is_ok())
            .count();
        assert!(sends <= 1_024);
        let empty = FlowControl::new();
        let sends = (0..).take_while(|_| empty.on_received(0).is_ok()).count();
        assert!(sends <= 20_000, "empty messages are bounded too");
    }

    #[test]
    fn excess_credit_does_not_raise_the_limit() {
        let flow = FlowControl::new();
        for credit in [1, u64::MAX, i64::MAX as u64] {
            flow.add_credit(credit);
        }
        flow.on_sent(CREDIT_BYTES as usize);
        assert!(!flow.may_send());
    }
}
