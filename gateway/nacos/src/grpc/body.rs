//! gRPC's framing in the bodies of requests and responses.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream::BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use meridian_runtime::limits;

use crate::{
    error::{Kind, Result, ensure},
    wire::{Message, PREFIX_BYTES},
};

/// The same as in Nacos.
const MESSAGE_BYTES_MAX: usize = 10 << 20;

/// Parsing this much takes about a millisecond.
const LONG_MESSAGE_BYTES: usize = 128 << 10;

/// A gRPC status. Nacos' own errors are messages, with the status `Ok`.
#[derive(Clone, Copy)]
pub(super) enum Code {
    Ok = 0,
    InvalidArgument = 3,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Unavailable = 14,
}

pub(super) enum Body {
    Message(Bytes),
    Stream(BoxStream<'static, Bytes>),
    Status(Code, String),
    Ended,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let (frame, rest) = match &mut *self {
            Self::Message(bytes) => (
                Frame::data(std::mem::take(bytes)),
                Self::Status(Code::Ok, String::new()),
            ),
            Self::Stream(frames) => match ready!(frames.poll_next_unpin(cx)) {
                Some(bytes) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
                // After `Ok`, Python's client would neither reconnect nor register its instances again.
                None => (
                    trailers(Code::Unavailable, "the connection is closing"),
                    Self::Ended,
                ),
            },
            Self::Status(code, message) => (trailers(*code, message), Self::Ended),
            Self::Ended => return Poll::Ready(None),
        };
        *self = rest;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Ended)
    }
}

impl limits::ResponseBody for Body {
    fn buffered_bytes(&self) -> Option<usize> {
        match self {
            Self::Message(bytes) => Some(bytes.len()),
            Self::Stream(_) | Self::Status(..) | Self::Ended => None,
        }
    }
}

fn trailers(code: Code, message: &str) -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(
        const { HeaderName::from_static("grpc-status") },
        (code as u16).into(),
    );
    if !message.is_empty()
        && let Ok(message) = HeaderValue::from_str(message)
    {
        trailers.insert("grpc-message", message);
    }
    Frame::trailers(trailers)
}

pub(super) async fn first_message(body: &mut Incoming) -> Result<Message> {
    // Copied, because each small chunk would keep a whole read buffer alive.
    let mut buffer = BytesMut::new();
    let end = loop {
        let frame = body.frame().await.and_then(Result::ok);
        let chunk = frame
            .ok_or_else(|| Kind::Unreadable.because("the request is incomplete"))?
            .into_data()
            .unwrap_or_default();
        // The decoded fields are a second copy.
        limits::add_request_bytes(2 * chunk.len())?;
        buffer.extend_from_slice(&chunk);
        if let Some([flag, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() {
            let length = u32::from_be_bytes(*length) as usize;
            ensure!(
                *flag == 0,
                Unreadable,
                "the request is compressed; send it without compression"
            );
            ensure!(
                length <= MESSAGE_BYTES_MAX,
                Invalid,
                "the request must have at most {MESSAGE_BYTES_MAX} bytes"
            );
            if buffer.len() >= PREFIX_BYTES + length {
                break PREFIX_BYTES + length;
            }
        }
    };
    if end >= LONG_MESSAGE_BYTES {
        limits::expect_long_work().await;
    }
    Message::decode(buffer.freeze().slice(PREFIX_BYTES..end))
        .ok_or_else(|| Kind::Unreadable.because("the request is not a Nacos Payload"))
}

/// Reads until the body ends or fails.
pub(super) async fn discard(body: &mut Incoming) {
    while !body.is_end_stream() && matches!(body.frame().await, Some(Ok(_))) {}
}
