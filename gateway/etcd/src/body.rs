//! HTTP bodies: the response body, and a reader of the gRPC messages in a request body.

use std::{
    convert::Infallible,
    io::Read,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use meridian_runtime::limits;
use tonic::Code;

use crate::{
    failure::{Failure, check_size},
    wire::PREFIX_BYTES,
};

/// etcd's default limit on a received message: `--max-request-bytes` (1.5 MiB) plus 512 KiB.
pub(crate) const MESSAGE_BYTES_MAX: usize = 2 << 20;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// The request messages of a streaming call, without their prefixes. An error ends the stream.
pub(crate) type Requests = BoxStream<'static, Result<Bytes, Failure>>;

/// The responses of a streaming call. Each item is one or more frames. An error ends the stream.
pub(crate) type Frames = BoxStream<'static, Result<Bytes, Failure>>;

pub(crate) type Response = http::Response<ResponseBody>;

pub(crate) enum ResponseBody {
    Empty,
    Full(Bytes),
    /// A streamed body without trailers.
    Chunks(BoxStream<'static, Bytes>),
    /// One gRPC frame, followed by `StatusOk`.
    Message(Bytes),
    StatusOk,
    /// gRPC frames, followed by their status.
    Stream(Frames),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let (frame, next) = match &mut *self {
            Self::Empty => return Poll::Ready(None),
            Self::Full(bytes) => (Some(Frame::data(std::mem::take(bytes))), Self::Empty),
            Self::Message(bytes) => (Some(Frame::data(std::mem::take(bytes))), Self::StatusOk),
            Self::StatusOk => (Some(status_ok()), Self::Empty),
            Self::Chunks(chunks) => match ready!(chunks.poll_next_unpin(cx)) {
                Some(bytes) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
                None => (None, Self::Empty),
            },
            Self::Stream(frames) => match ready!(frames.poll_next_unpin(cx)) {
                Some(Ok(bytes)) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
                Some(Err(failure)) => (Some(Frame::trailers(failure.into_trailers())), Self::Empty),
                None => (Some(status_ok()), Self::Empty),
            },
        };
        *self = next;
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

impl limits::ResponseBody for ResponseBody {
    fn buffered_bytes(&self) -> Option<usize> {
        match self {
            Self::Empty | Self::StatusOk => Some(0),
            Self::Full(bytes) | Self::Message(bytes) => Some(bytes.len()),
            Self::Stream(_) | Self::Chunks(_) => None,
        }
    }
}

fn status_ok() -> Frame<Bytes> {
    const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, const { HeaderValue::from_static("0") });
    Frame::trailers(trailers)
}

pub(crate) fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(ResponseBody::Full(body.into()));
    *response.status_mut() = status;
    with_header(response, header::CONTENT_TYPE, kind)
}

/// Builds a response like Go's `http.Error`.
pub(crate) fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response {
    let response = respond(status, TEXT, text);
    with_header(response, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
}

pub(crate) fn with_header(
    mut response: Response,
    name: HeaderName,
    value: &'static str,
) -> Response {
    let value = HeaderValue::from_static(value);
    response.headers_mut().insert(name, value);
    response
}

/// Returns the request of a server-streaming call.
pub(crate) async fn first_request(mut requests: Requests) -> Result<Bytes, Failure> {
    requests.next().await.ok_or_else(Failure::missing_request)?
}

pub(crate) fn single_request(message: Bytes) -> Requests {
    stream::iter([Ok(message)]).boxed()
}

/// Returns the next data of a request body. Cancel-safe.
pub(crate) async fn next_chunk(
    body: &mut (impl Body<Data = Bytes> + Unpin),
) -> Result<Option<Bytes>, Failure> {
    while !body.is_end_stream() {
        match body.frame().await.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(chunk))) => return Ok(Some(chunk)),
            Some(Ok(Err(_trailers))) => {}
            Some(Err(_)) => return Err(Failure::new(Code::Cancelled, "context canceled")),
            None => break,
        }
    }
    Ok(None)
}

/// Reads gRPC messages from a request body. A message that arrives in one chunk is not copied.
pub(crate) struct MessageReader<B> {
    body: B,
    gzip: bool,
    /// Maximum size of a message, before and after decompression.
    limit: usize,
    buffer: Bytes,
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> MessageReader<B> {
    pub(crate) fn new(body: B, gzip: bool, limit: usize) -> Self {
        Self {
            body,
            gzip,
            limit,
            buffer: Bytes::new(),
        }
    }

    /// Reads the message of a unary call. Like etcd, it discards the rest of the body.
    pub(crate) async fn single(&mut self) -> Result<Bytes, Failure> {
        let message = self.next().await?.ok_or_else(Failure::missing_request)?;
        while next_chunk(&mut self.body).await?.is_some() {}
        Ok(message)
    }

    pub(crate) fn into_stream(self) -> Requests {
        Box::pin(stream::try_unfold(self, async |mut reader| {
            Ok(reader.next().await?.map(|message| (message, reader)))
        }))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(message) = self.split_message()? {
                return Ok(Some(message));
            }
            let Some(chunk) = next_chunk(&mut self.body).await? else {
                return match self.buffer.len() {
                    0 => Ok(None),
                    1..=PREFIX_BYTES => Err(Failure::missing_request()),
                    _ => Err(Failure::new(Code::Unknown, "unexpected EOF")),
                };
            };
            limits::add_request_bytes(chunk.len())?;
            if self.buffer.is_empty() {
                self.buffer = chunk;
            } else {
                let mut joined = BytesMut::from(std::mem::take(&mut self.buffer));
                joined.extend_from_slice(&chunk);
                self.buffer = joined.freeze();
            }
        }
    }

    fn split_message(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(&[flag, ref len @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        if flag > u8::from(self.gzip) {
            let text = match flag {
                1 => "grpc: compressed flag set with identity or empty encoding".to_owned(),
                _ => format!("grpc: received unexpected payload format {flag}"),
            };
            return Err(Failure::new(Code::Internal, text));
        }
        let len = u32::from_be_bytes(*len) as usize;
        check_size("received message", len, self.limit)?;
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
            _ => decompress(&message, self.limit).map(Some),
        }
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
    check_size("received message after decompression", len, limit)?;
    limits::add_request_bytes(len)?;
    Ok(message.into_boxed_slice().into())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::wire::frame_bytes;

    fn reader(bytes: &[u8], chunk_len: usize) -> MessageReader<ResponseBody> {
        let chunks: Vec<_> = bytes
            .chunks(chunk_len)
            .map(Bytes::copy_from_slice)
            .collect();
        MessageReader::new(
            ResponseBody::Chunks(stream::iter(chunks).boxed()),
            true,
            10_000,
        )
    }

    fn single(bytes: &[u8]) -> Result<Bytes, Failure> {
        reader(bytes, 7).single().now_or_never().unwrap()
    }

    fn all(bytes: &[u8], chunk_len: usize) -> Vec<Result<Bytes, Failure>> {
        let messages = reader(bytes, chunk_len).into_stream();
        messages.collect().now_or_never().unwrap()
    }

    proptest! {
        #[test]
        fn messages_are_reassembled(messages in vec(vec(any::<u8>(), 0..40), 0..6), chunk_len in 1_usize..50) {
            let bytes: Vec<u8> = messages.iter().flat_map(|message| frame_bytes(message)).collect();
            prop_assert!(all(&bytes, chunk_len).into_iter().map(Result::unwrap).eq(messages));
        }
    }

    #[test]
    fn unary_call_discards_extra_messages() {
        assert_eq!(single(b"\0\0\0\0\x03one\0\0\0\0\x03two").unwrap(), "one");
    }

    #[test]
    fn framing_errors_match_grpc_go() {
        let format = "grpc: received unexpected payload format 2";
        let size = "grpc: received message larger than max (10001 vs. 10000)";
        for (bytes, code, text) in [
            (&b"\0\0\0"[..], Code::Unknown, "EOF"),
            (b"\0\0\0\0\x09foo", Code::Unknown, "unexpected EOF"),
            (b"\x02\0\0\0\0", Code::Internal, format),
            (b"\0\0\0\x27\x11", Code::ResourceExhausted, size),
        ] {
            let failure = single(bytes).unwrap_err();
            assert_eq!((failure.code, &*failure.message), (code, text));
        }
    }

    #[test]
    fn nothing_is_read_after_an_error() {
        std::assert_matches!(all(b"\x02\0\0\0\0\0\0\0\0\0", 64)[..], [Err(_)]);
    }

    #[test]
    fn gzip_is_decompressed_up_to_the_limit() {
        let read = |len: usize, missing: usize| {
            let plain = vec![7; len];
            let mut packed = Vec::new();
            let mut encoder = flate2::read::GzEncoder::new(&plain[..], flate2::Compression::fast());
            encoder.read_to_end(&mut packed).unwrap();
            let mut bytes = frame_bytes(&packed[..packed.len() - missing]).to_vec();
            bytes[0] = 1;
            single(&bytes)
        };
        assert_eq!(read(10_000, 0).unwrap(), vec![7; 10_000]);
        let bomb = read(500_000, 0).unwrap_err();
        assert_eq!(bomb.code, Code::ResourceExhausted);
        assert!(bomb.message.ends_with("(10001 vs. 10000)"), "{bomb:?}");
        assert_eq!(read(100, 3).unwrap_err().code, Code::Internal);
    }
}
