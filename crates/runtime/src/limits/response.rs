//! Keeps a response charged until it is written to the socket.
//!
//! hyper drops a body as soon as it has queued the last frame. The charges therefore travel inside
//! the frames.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue, Response, Version, header};
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Sleep;

use super::{Charge, Resource, request::Usage};

/// Memory of a queued frame besides its payload.
const FRAME_BYTES: usize = 512;

/// Streams pause when their client has left three quarters of its limit unread.
const STREAM_QUARTERS: usize = 3;

/// A paused stream checks again after a delay that doubles between these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A response body that [`serve`](super::serve) can account for.
pub trait ResponseBody: Body<Data = Bytes> + Unpin {
    /// The size of a body that is one buffer; `None` for a stream.
    fn buffered_bytes(&self) -> Option<usize>;
}

impl ResponseBody for Full<Bytes> {
    fn buffered_bytes(&self) -> Option<usize> {
        usize::try_from(self.size_hint().lower()).ok()
    }
}

/// A response body whose frames are charged to the client.
#[derive(Debug)]
pub struct MeteredBody<B> {
    body: B,
    /// Moves into the only chunk of a buffered body, or the last frame of a stream.
    usage: Option<Usage>,
    streaming: bool,
    pause: Option<(Pin<Box<Sleep>>, Duration)>,
}

/// Bytes of a [`MeteredBody`], with their charge.
#[derive(Debug)]
pub struct Chunk {
    bytes: Bytes,
    _usage: Option<Usage>,
    _charge: Option<Charge>,
}

impl Chunk {
    fn new(bytes: Bytes, usage: Option<Usage>, charge: Option<Charge>) -> Self {
        Self {
            bytes,
            _usage: usage,
            _charge: charge,
        }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl<B: ResponseBody> MeteredBody<B> {
    pub(super) fn wrap(
        mut response: Response<B>,
        usage: Usage,
        version: Version,
    ) -> Response<Self> {
        let mut usage = Some(usage);
        if version == Version::HTTP_2 && response.body().is_end_stream() {
            attach_to_headers(response.headers_mut(), usage.take());
        }
        response.map(|body| Self {
            streaming: body.buffered_bytes().is_none(),
            body,
            usage,
            pause: None,
        })
    }

    fn poll_stream(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, B::Error>>> {
        let Some(usage) = &self.usage else {
            return Poll::Ready(None);
        };
        let mut charge = usage.stream.account.empty_charge(Resource::ResponseBytes);
        while charge.check(0, STREAM_QUARTERS).is_err() {
            let mut delay = PAUSE_MIN;
            if let Some((sleep, last)) = &mut self.pause {
                ready!(sleep.as_mut().poll(cx));
                delay = PAUSE_MAX.min(*last * 2);
            }
            self.pause = Some((Box::pin(tokio::time::sleep(delay)), delay));
        }
        self.pause = None;
        let Some(mut frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
            let last = Chunk::new(Bytes::new(), self.usage.take(), None);
            return Poll::Ready(Some(Ok(Frame::data(last))));
        };
        if let Some(trailers) = frame.trailers_mut() {
            attach_to_headers(trailers, self.usage.take());
        }
        Poll::Ready(Some(Ok(frame.map_data(|bytes| {
            charge.set(bytes.len() + FRAME_BYTES);
            Chunk::new(bytes, None, Some(charge))
        }))))
    }
}

impl<B: ResponseBody> Body for MeteredBody<B> {
    type Data = Chunk;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, B::Error>>> {
        let this = self.get_mut();
        if this.streaming {
            return this.poll_stream(cx);
        }
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|bytes| Chunk::new(bytes, this.usage.take(), None)))
    }

    fn is_end_stream(&self) -> bool {
        match self.streaming {
            true => self.usage.is_none(),
            false => self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Keeps `usage` alive until a header frame is encoded, by making it the owner of one value.
fn attach_to_headers(headers: &mut HeaderMap, usage: Option<Usage>) {
    if headers.is_empty() {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(value) = headers.values_mut().next()
        && let Ok(owned) = HeaderValue::from_maybe_shared(Attached::copy(value.as_bytes(), usage))
    {
        *value = owned;
        // Otherwise the HPACK table would keep the value, and the charge with it.
        value.set_sensitive(true);
    }
}

/// A buffer that keeps a guard alive.
pub(super) struct Attached<T> {
    bytes: Box<[u8]>,
    _guard: T,
}

impl<T: Send + 'static> Attached<T> {
    pub(super) fn copy(bytes: &[u8], guard: T) -> Bytes {
        Bytes::from_owner(Self {
            bytes: bytes.into(),
            _guard: guard,
        })
    }
}

impl<T> AsRef<[u8]> for Attached<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
