//! gRPC's request messages out of a request body: five bytes of prefix, then the message.
//!
//! The one reader of framing here. Invariants: a message is never larger than
//! the limit, compressed or not, and its bytes are a slice of the buffer they arrived in when they
//! arrived in one piece. Faults are told with grpc-go's codes and texts.

use std::{io::Read, pin::Pin};

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use http_body::Body;
use tonic::Code;

use crate::{failure::Failure, metadata::Encoding, wire::PREFIX_BYTES};

/// etcd's limit on a received message: its default `--max-request-bytes` (1.5 MiB) and 512 KiB for
/// what gRPC adds.
pub(crate) const MESSAGE_BYTES_MAX: usize = (1536 << 10) + (512 << 10);

/// Reads the messages of one request body.
pub(crate) struct Messages<B> {
    body: B,
    encoding: Encoding,
    limit: usize,
    /// What has arrived and was not handed out.
    buffer: Bytes,
    state: Reading,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Open,
    Ended,
    Failed,
}

impl<B> Messages<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    pub(crate) fn new(body: B, encoding: Encoding) -> Self {
        Self {
            body,
            encoding,
            limit: MESSAGE_BYTES_MAX,
            buffer: Bytes::new(),
            state: Reading::Open,
        }
    }

    /// Accepts messages of up to `limit` bytes instead of etcd's default.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// The one message of a unary call; what follows it is read and dropped, as by etcd.
    ///
    /// # Errors
    /// No message, or a broken one.
    pub(crate) async fn single(&mut self) -> Result<Bytes, Failure> {
        let message = self.next().await?;
        let message = message.ok_or_else(|| Failure::new(Code::Unknown, "EOF"))?;
        while self.skip().await? {}
        Ok(message)
    }

    /// The next message; none when the client has half-closed. Cancel-safe.
    ///
    /// # Errors
    /// A broken message or a broken connection; nothing can be read after it.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if self.state == Reading::Failed {
                return Ok(None);
            }
            match self.take() {
                Ok(Some(message)) => return Ok(Some(message)),
                Ok(None) => {}
                Err(failure) => return Err(self.fail(failure)),
            }
            if self.state == Reading::Ended {
                return self.ended();
            }
            if let Err(failure) = self.read_more().await {
                return Err(self.fail(failure));
            }
        }
    }

    /// Cuts a message off what has arrived, if it holds a whole one.
    fn take(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(prefix) = self.buffer.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let [flag, len @ ..] = *prefix;
        let len = u32::from_be_bytes(len) as usize;
        check_flag(flag, self.encoding)?;
        let limit = self.limit;
        if len > limit {
            let text = format!("grpc: received message larger than max ({len} vs. {limit})");
            return Err(Failure::new(Code::ResourceExhausted, text));
        }
        if self.buffer.len() < PREFIX_BYTES + len {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let message = self.buffer.split_to(len);
        if self.buffer.len() < len {
            // A short remainder must not keep the buffer of a large message alive.
            self.buffer = Bytes::copy_from_slice(&self.buffer);
        }
        match flag {
            0 => Ok(Some(message)),
            _ => decompress(&message, limit).map(Some),
        }
    }

    /// Adds the next piece of the body to what has arrived.
    async fn read_more(&mut self) -> Result<(), Failure> {
        let Some(chunk) = self.next_chunk().await? else {
            self.state = Reading::Ended;
            return Ok(());
        };
        meridian_runtime::limits::add_request_bytes(chunk.len())?;
        if self.buffer.is_empty() {
            self.buffer = chunk;
            return Ok(());
        }
        let before = std::mem::take(&mut self.buffer);
        let mut joined = before
            .try_into_mut()
            .unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        joined.extend_from_slice(&chunk);
        self.buffer = joined.freeze();
        Ok(())
    }

    /// Reads and drops one piece; whether there was one.
    async fn skip(&mut self) -> Result<bool, Failure> {
        Ok(self.state == Reading::Open && self.next_chunk().await?.is_some())
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.body.is_end_stream() {
            return Ok(None);
        }
        loop {
            let frame = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
            match frame {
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

    fn ended(&mut self) -> Result<Option<Bytes>, Failure> {
        let rest = self.buffer.len();
        if rest == 0 {
            return Ok(None);
        }
        let text = if rest <= PREFIX_BYTES {
            "EOF"
        } else {
            "unexpected EOF"
        };
        Err(self.fail(Failure::new(Code::Unknown, text)))
    }

    fn fail(&mut self, failure: Failure) -> Failure {
        self.state = Reading::Failed;
        self.buffer = Bytes::new();
        failure
    }
}

/// Decompresses a gzip message, and stops as soon as it exceeds `limit`.
fn decompress(compressed: &[u8], limit: usize) -> Result<Bytes, Failure> {
    let mut message = Vec::new();
    let mut decoder = MultiGzDecoder::new(compressed).take(limit as u64 + 1);
    let len = decoder.read_to_end(&mut message).map_err(|error| {
        let text = format!("grpc: failed to decompress the received message: {error}");
        Failure::new(Code::Internal, text)
    })?;
    if len > limit {
        let text = format!(
            "grpc: received message after decompression larger than max ({len} vs. {limit})"
        );
        return Err(Failure::new(Code::ResourceExhausted, text));
    }
    meridian_runtime::limits::add_request_bytes(len)?;
    Ok(message.into_boxed_slice().into())
}

fn check_flag(flag: u8, encoding: Encoding) -> Result<(), Failure> {
    match (flag, encoding) {
        (0, _) | (1, Encoding::Gzip) => Ok(()),
        (1, Encoding::Identity) => {
            let text = "grpc: compressed flag set with identity or empty encoding";
            Err(Failure::new(Code::Internal, text))
        }
        (other, _) => {
            let text = format!("grpc: received unexpected payload format {other}");
            Err(Failure::new(Code::Internal, text))
        }
    }
}

/// grpc-go's answer to a compression it has no code for.
pub(crate) fn no_decompressor(name: &str) -> Failure {
    let text = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
    Failure::new(Code::Unimplemented, text)
}

#[cfg(test)]
mod tests;
