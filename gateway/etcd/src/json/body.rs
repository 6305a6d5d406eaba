//! Request bodies: one JSON value, or one after another.
//!
//! The text of one value is limited to [`TEXT_FACTOR`] times the limit for a message.

use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http_body::Body;
use meridian_etcd_api::{Dialect, Method, request_from_json};
use meridian_runtime::limits;
use serde::de::IgnoredAny;
use tonic::Code;

use crate::{failure::Failure, frame::MESSAGE_BYTES_MAX, stream::Requests};

/// A message of the largest size in base64 (4/3) with JSON around it, and as much again so that a
/// larger one is told the limit of messages rather than of bodies.
const TEXT_FACTOR: usize = 4;

/// The request message that a whole body describes.
pub(super) async fn message<B>(
    method: Method,
    dialect: Dialect,
    mut body: B,
    limit: usize,
) -> Result<Bytes, Failure>
where
    B: Body<Data = Bytes> + Unpin,
{
    let mut text = BytesMut::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        append(&mut text, &chunk, limit)?;
    }
    encode(method, dialect, &text, limit)
}

/// The request messages that a body's values describe, each as soon as it has arrived.
pub(super) fn messages<B>(method: Method, dialect: Dialect, body: B) -> Requests
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
{
    let values = Values {
        method,
        dialect,
        body,
        text: BytesMut::new(),
        open: true,
        boundary: Boundary::default(),
    };
    stream::unfold(Some(values), async |state| {
        let mut values = state?;
        let text = values.next().await.transpose()?;
        let message =
            text.and_then(|text| encode(values.method, values.dialect, &text, MESSAGE_BYTES_MAX));
        let next = message.is_ok().then_some(values);
        Some((message, next))
    })
    .boxed()
}

struct Values<B> {
    method: Method,
    dialect: Dialect,
    body: B,
    text: BytesMut,
    open: bool,
    boundary: Boundary,
}

/// Finds where a JSON value ends, looking at each byte once. It does not validate the value.
#[derive(Default)]
struct Boundary {
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Boundary {
    /// Scans the new bytes of `text`. Returns whether it is worth running the parser.
    fn advance(&mut self, text: &[u8]) -> bool {
        let before = self.scanned;
        while let Some(&byte) = text.get(self.scanned) {
            self.scanned += 1;
            match (self.in_string, byte) {
                (true, _) if self.escaped => self.escaped = false,
                (true, b'\\') => self.escaped = true,
                (_, b'"') => self.in_string = !self.in_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') => self.depth = self.depth.saturating_sub(1),
                (true, _) | (false, b' ' | b'\t' | b'\r' | b'\n') => continue,
                (false, _) => {}
            }
            if self.depth == 0 && !self.in_string {
                return true;
            }
        }
        // Attempts at doubling lengths report a syntax error early, at linear cost.
        text.len().checked_ilog2() > before.checked_ilog2()
    }
}

impl<B> Values<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    /// The text of the next value.
    async fn next(&mut self) -> Result<Option<BytesMut>, Failure> {
        loop {
            if let Some(value) = self.split_value()? {
                return Ok(Some(value));
            }
            if !self.open {
                return Ok(None);
            }
            match next_chunk(&mut self.body).await? {
                Some(chunk) => append(&mut self.text, &chunk, MESSAGE_BYTES_MAX)?,
                None => self.open = false,
            }
        }
    }

    /// Cuts off the first value, if it is there to its end.
    fn split_value(&mut self) -> Result<Option<BytesMut>, Failure> {
        if self.open && !self.boundary.advance(&self.text) {
            return Ok(None);
        }
        let mut values = serde_json::Deserializer::from_slice(&self.text).into_iter::<IgnoredAny>();
        match values.next() {
            None => Ok(None),
            Some(Ok(IgnoredAny)) => {
                let end = values.byte_offset();
                let value = self.text.split_to(end);
                self.boundary = Boundary::default();
                if self.text.len() < end {
                    // A short remainder must not keep the buffer of a large value alive.
                    self.text = BytesMut::from(&self.text[..]);
                }
                Ok(Some(value))
            }
            Some(Err(error)) if error.is_eof() && self.open => Ok(None),
            Some(Err(error)) => Err(Failure::new(Code::InvalidArgument, error.to_string())),
        }
    }
}

fn append(text: &mut BytesMut, chunk: &[u8], limit: usize) -> Result<(), Failure> {
    let limit = limit.saturating_mul(TEXT_FACTOR);
    if text.len() + chunk.len() > limit {
        let text = format!("meridian: request body larger than {limit} bytes");
        return Err(Failure::new(Code::ResourceExhausted, text));
    }
    limits::add_request_bytes(chunk.len())?;
    text.extend_from_slice(chunk);
    Ok(())
}

fn encode(method: Method, dialect: Dialect, text: &[u8], limit: usize) -> Result<Bytes, Failure> {
    limits::add_json_tree(text)?;
    let message = request_from_json(method, text, dialect)
        .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
    if message.len() > limit {
        let len = message.len();
        let text = format!("grpc: received message larger than max ({len} vs. {limit})");
        return Err(Failure::new(Code::ResourceExhausted, text));
    }
    Ok(message)
}

async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, Failure>
where
    B: Body<Data = Bytes> + Unpin,
{
    loop {
        match std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
            None => return Ok(None),
            Some(Err(_)) => return Err(Failure::new(Code::Cancelled, "context canceled")),
            Some(Ok(frame)) => {
                if let Ok(chunk) = frame.into_data() {
                    return Ok(Some(chunk));
                }
            }
        }
    }
}
