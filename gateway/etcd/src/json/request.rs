//! Reads JSON requests from a body, and converts them to protobuf.

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use meridian_etcd_api::{Dialect, Method, request_from_json};
use meridian_runtime::limits;
use serde::de::IgnoredAny;
use tonic::Code;

use crate::{
    body::{MESSAGE_BYTES_MAX, Requests, next_chunk},
    failure::{Failure, check_size},
};

/// A request's JSON text may be this many times the message size limit. Base64 needs only 4/3; with
/// the margin, most oversized requests fail with etcd's own error for the message size.
pub(crate) const TEXT_FACTOR: usize = 4;

/// An HTTP body, or the messages of a WebSocket.
pub(crate) type RequestBody = UnsyncBoxBody<Bytes, hyper::Error>;

pub(super) struct JsonReader {
    body: RequestBody,
    method: Method,
    dialect: Dialect,
    text: BytesMut,
}

impl JsonReader {
    pub(super) fn new(body: RequestBody, method: Method, dialect: Dialect) -> Self {
        Self {
            body,
            method,
            dialect,
            text: BytesMut::new(),
        }
    }

    /// Reads the whole body as one request of at most `limit` encoded bytes.
    pub(super) async fn single(mut self, limit: usize) -> Result<Bytes, Failure> {
        while self.read_more(limit).await? {}
        self.encode(&self.text, limit)
    }

    /// Yields each of the body's concatenated values as soon as it is complete.
    pub(super) fn into_stream(self) -> Requests {
        Box::pin(stream::try_unfold(self, async |mut reader| {
            let Some(end) = reader.read_value().await? else {
                return Ok(None);
            };
            let value = reader.text.split_to(end);
            if reader.text.len() < end {
                // A short remainder must not keep the buffer of a large value alive.
                reader.text = BytesMut::from(&reader.text[..]);
            }
            Ok(Some((reader.encode(&value, MESSAGE_BYTES_MAX)?, reader)))
        }))
    }

    /// Reads until the text starts with a complete value, and returns its length.
    async fn read_value(&mut self) -> Result<Option<usize>, Failure> {
        let mut scanner = ValueScanner::default();
        let mut is_open = true;
        loop {
            if !is_open || scanner.advance(&self.text) {
                let mut values = serde_json::Deserializer::from_slice(&self.text).into_iter();
                match values.next() {
                    Some(Ok(IgnoredAny)) => return Ok(Some(values.byte_offset())),
                    Some(Err(error)) if !error.is_eof() || !is_open => return Err(invalid(error)),
                    None if !is_open => return Ok(None),
                    Some(Err(_)) | None => {}
                }
            }
            is_open = self.read_more(MESSAGE_BYTES_MAX).await?;
        }
    }

    /// Returns false at the end of the body.
    async fn read_more(&mut self, limit: usize) -> Result<bool, Failure> {
        let Some(chunk) = next_chunk(&mut self.body).await? else {
            return Ok(false);
        };
        let limit = limit.saturating_mul(TEXT_FACTOR);
        if self.text.len() + chunk.len() > limit {
            let text = format!("meridian: request body larger than {limit} bytes");
            return Err(Failure::new(Code::ResourceExhausted, text));
        }
        limits::add_request_bytes(chunk.len())?;
        self.text.extend_from_slice(&chunk);
        Ok(true)
    }

    fn encode(&self, text: &[u8], limit: usize) -> Result<Bytes, Failure> {
        limits::add_json_tree(text)?;
        let message = request_from_json(self.method, text, self.dialect).map_err(invalid)?;
        check_size("received message", message.len(), limit)?;
        Ok(message)
    }
}

fn invalid(error: impl ToString) -> Failure {
    Failure::new(Code::InvalidArgument, error.to_string())
}

/// Finds where a JSON value ends, looking at each byte once. It does not validate the value.
#[derive(Default)]
struct ValueScanner {
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl ValueScanner {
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
        // Also parse whenever the length doubles. This finds syntax errors early, at linear total cost.
        text.len().checked_ilog2() > before.checked_ilog2()
    }
}
