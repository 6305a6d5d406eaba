//! The two halves of a stream of a link.
//!
//! Invariants: the kind's byte goes out with the first write, so opening costs no packet of its own;
//! a half that is dropped before its end is reset, so the other side never takes an abandoned stream
//! for a finished one; what is read is bounded by the stream's kind. Bytes are handed on as they
//! are, without a copy.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use quinn::{ReadError, StoppedError, VarInt, WriteError};
use tokio::time::timeout;

use super::{
    StreamKind,
    connection::CloseReason,
    frame::{FrameError, FrameDecoder, FrameBuffer},
    quota::{QuotaExceeded, Quotas, Reservation},
};

/// Bytes taken from the transport at once.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The largest frame on a stream that the peer opened. etcd accepts requests of 1.5 MiB by default
/// and warns about limits above 10 MiB.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Smaller frames do not count towards the peer's quota, so heartbeats and ordinary calls still pass
/// when it is used up. The number of streams bounds them.
const UNMETERED_BYTES: usize = 4 << 10;

/// The other side has lost interest.
pub(super) const CANCELLED: VarInt = VarInt::from_u32(1);

/// The kind is not known here.
pub(super) const UNKNOWN_KIND: VarInt = VarInt::from_u32(2);

/// Why a stream cannot be used (any more).
#[derive(Clone, Debug, thiserror::Error)]
pub enum StreamError {
    /// The other side has given it up, or does not know its kind.
    #[error("the other side has given the stream up (code {0})")]
    Reset(u64),
    /// The other side has ended it before what was expected came.
    #[error("the stream ended before its message")]
    Ended,
    /// It is finished here already.
    #[error("the stream is finished")]
    Finished,
    /// The link is gone.
    #[error(transparent)]
    Closed(#[from] CloseReason),
    /// What came is no frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// What came is no such message.
    #[error("not the message that was expected: {0}")]
    Message(#[from] prost::DecodeError),
    /// The peer holds too much memory on this node.
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    /// Nothing came in time.
    #[error("no message within {0:?}")]
    Timeout(Duration),
}

/// The sending half.
pub struct SendStream {
    stream: quinn::SendStream,
    /// Goes out before anything else.
    opening: Option<StreamKind>,
    finished: bool,
    /// The response being written, if the peer opened the stream.
    unsent: Option<Reservation>,
}

impl SendStream {
    pub(super) fn opened(stream: quinn::SendStream, kind: StreamKind) -> Self {
        let mut send = Self::new(stream, kind, None);
        send.opening = Some(kind);
        send
    }

    pub(super) fn accepted(stream: quinn::SendStream, kind: StreamKind, quotas: &Quotas) -> Self {
        // The log and snapshots are written in small steps and have quotas of their own.
        let is_metered = !matches!(kind, StreamKind::Log | StreamKind::Snapshot);
        Self::new(stream, kind, is_metered.then(|| quotas.bytes.reservation()))
    }

    fn new(stream: quinn::SendStream, kind: StreamKind, unsent: Option<Reservation>) -> Self {
        // An error says that the stream is over already, which the first write will tell.
        let _ = stream.set_priority(kind.priority());
        Self {
            stream,
            opening: None,
            finished: false,
            unsent,
        }
    }

    /// Sends one message as a frame. Not cancel-safe, as all sending here.
    ///
    /// # Errors
    /// [`StreamError::Reset`], [`StreamError::CloseReason`] or [`StreamError::Finished`].
    pub async fn message(&mut self, message: &impl Message) -> Result<(), StreamError> {
        self.frames(FrameBuffer::new().message(message)).await
    }

    /// Sends bytes as a frame.
    ///
    /// # Errors
    /// As for [`SendStream::message`].
    pub async fn frame(&mut self, bytes: Bytes) -> Result<(), StreamError> {
        self.frames(FrameBuffer::new().frame(bytes)).await
    }

    /// Sends frames with one write.
    ///
    /// # Errors
    /// As for [`SendStream::message`].
    pub async fn frames(&mut self, frames: FrameBuffer) -> Result<(), StreamError> {
        let mut chunks = match self.opening.take() {
            None => frames.into_chunks(),
            Some(kind) => {
                let mut chunks = FrameBuffer::new().byte(kind.byte());
                for chunk in frames.into_chunks() {
                    chunks = chunks.bytes(chunk);
                }
                chunks.into_chunks()
            }
        };
        self.write(&mut chunks).await
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// As for [`SendStream::message`].
    pub async fn chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), StreamError> {
        self.open().await?;
        self.write(chunks).await
    }

    /// Nothing more will be sent; what was sent will arrive.
    pub fn finish(&mut self) {
        self.finished = true;
        // An error says that it is over already.
        let _ = self.stream.finish();
    }

    /// Finishes, having sent the kind alone if nothing else was.
    ///
    /// # Errors
    /// As for [`SendStream::message`].
    pub async fn open_and_finish(&mut self) -> Result<(), StreamError> {
        self.open().await?;
        self.finish();
        Ok(())
    }

    /// Gives the stream up: what was sent may not arrive.
    pub fn reset(&mut self) {
        self.finished = true;
        let _ = self.stream.reset(CANCELLED);
    }

    /// Waits until the other side has given this half up or the link is gone; after
    /// [`SendStream::finish`], also until all has arrived ([`StreamError::Finished`]). Cancel-safe, and
    /// does not borrow: take it before the half is put to use.
    pub fn stopped(&self) -> impl Future<Output = StreamError> + core::marker::Send + use<> {
        let stopped = self.stream.stopped();
        async move {
            match stopped.await {
                Ok(Some(code)) => StreamError::Reset(code.into_inner()),
                Ok(None) => StreamError::Finished,
                Err(StoppedError::ConnectionLost(error)) => CloseReason::from(error).into(),
                Err(StoppedError::ZeroRttRejected) => StreamError::Finished,
            }
        }
    }

    async fn open(&mut self) -> Result<(), StreamError> {
        match self.opening.take() {
            None => Ok(()),
            Some(kind) => {
                let mut chunks = FrameBuffer::new().byte(kind.byte()).into_chunks();
                self.write(&mut chunks).await
            }
        }
    }

    async fn write(&mut self, chunks: &mut [Bytes]) -> Result<(), StreamError> {
        let bytes = chunks.iter().map(Bytes::len).sum();
        if let Some(unsent) = &mut self.unsent
            && bytes > UNMETERED_BYTES
        {
            unsent.grow(bytes)?;
        }
        let written = self.stream.write_all_chunks(chunks).await;
        self.unsent.iter_mut().for_each(Reservation::release);
        Ok(written?)
    }
}

impl From<WriteError> for StreamError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Reset(code.into_inner()),
            WriteError::ConnectionLost(error) => Self::Closed(error.into()),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Finished,
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.stream.reset(CANCELLED);
        }
    }
}

impl fmt::Debug for SendStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Send({})", self.stream.id())
    }
}

/// The receiving half; dropped before its end, it tells the sender to stop.
pub struct RecvStream {
    stream: quinn::RecvStream,
    kind: StreamKind,
    frames: FrameDecoder,
    /// The incomplete request, if the peer opened the stream.
    incomplete: Option<Reservation>,
    _slot: Option<Reservation>,
    quotas: Option<Arc<Quotas>>,
}

impl RecvStream {
    pub(super) fn new(stream: quinn::RecvStream, kind: StreamKind, arrived: Bytes) -> Self {
        let mut frames = FrameDecoder::default();
        frames.push(arrived);
        Self {
            stream,
            kind,
            frames,
            incomplete: None,
            _slot: None,
            quotas: None,
        }
    }

    pub(super) fn accepted(
        stream: quinn::RecvStream,
        kind: StreamKind,
        arrived: Bytes,
        quotas: &Arc<Quotas>,
    ) -> Result<Self, QuotaExceeded> {
        let slot = match kind {
            StreamKind::Log => Some(quotas.subscriptions.reserve_one()?),
            StreamKind::Snapshot | StreamKind::Spool => Some(quotas.snapshots.reserve_one()?),
            _ => None,
        };
        Ok(Self {
            incomplete: Some(quotas.bytes.reservation()),
            _slot: slot,
            quotas: Some(Arc::clone(quotas)),
            ..Self::new(stream, kind, arrived)
        })
    }

    /// The quotas of the peer that opened the stream. A stream that this node opened has its own.
    pub(crate) fn quotas(&self) -> Arc<Quotas> {
        self.quotas.clone().unwrap_or_default()
    }

    /// What the stream is for.
    pub fn kind(&self) -> StreamKind {
        self.kind
    }

    /// The next message; none at the stream's end. Cancel-safe.
    ///
    /// # Errors
    /// Every [`StreamError`] but [`StreamError::Ended`] and [`StreamError::Timeout`].
    pub async fn next_message<M: Message + Default>(&mut self) -> Result<Option<M>, StreamError> {
        match self.next(self.kind.message_bytes_max()).await? {
            Some(frame) => Ok(Some(M::decode(frame)?)),
            None => Ok(None),
        }
    }

    /// The next message, which is due. Cancel-safe.
    ///
    /// # Errors
    /// As for [`RecvStream::next_message`], and [`StreamError::Ended`].
    pub async fn message<M: Message + Default>(&mut self) -> Result<M, StreamError> {
        self.next_message().await?.ok_or(StreamError::Ended)
    }

    /// The next message, which is due within `limit`. Cancel-safe.
    ///
    /// # Errors
    /// As for [`RecvStream::message`], and [`StreamError::Timeout`].
    pub async fn message_within<M: Message + Default>(
        &mut self,
        limit: Duration,
    ) -> Result<M, StreamError> {
        let message = timeout(limit, self.message()).await;
        message.unwrap_or(Err(StreamError::Timeout(limit)))
    }

    /// The next frame; none at the stream's end. Cancel-safe.
    ///
    /// # Errors
    /// As for [`RecvStream::next_message`].
    pub async fn frame(&mut self) -> Result<Option<Bytes>, StreamError> {
        self.next(self.kind.frame_bytes_max()).await
    }

    /// The bytes that come next, whatever they are; none at the stream's end. To be used only
    /// between frames. Cancel-safe.
    ///
    /// # Errors
    /// As for [`RecvStream::next_message`].
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, StreamError> {
        match self.frames.take_rest() {
            Some(rest) => Ok(Some(rest)),
            None => self.read().await,
        }
    }

    /// Takes note of the stream's end if that has come: the sender is then not told to stop, which
    /// would cost a packet. To be called when nothing more is expected.
    pub fn consume_end(&mut self) {
        // An error, or more bytes, is as good as an end: nothing was expected.
        let _ = self.stream.read_chunk(CHUNK_BYTES_MAX, true).now_or_never();
    }

    async fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StreamError> {
        let bytes_max = match self.incomplete {
            Some(_) => bytes_max.min(REQUEST_BYTES_MAX),
            None => bytes_max,
        };
        loop {
            if let Some(frame) = self.frames.next(bytes_max)? {
                self.incomplete.iter_mut().for_each(Reservation::release);
                return Ok(Some(frame));
            }
            match self.read().await? {
                Some(chunk) => {
                    if let Some(incomplete) = &mut self.incomplete
                        && self.frames.buffered() > UNMETERED_BYTES
                    {
                        incomplete.grow(chunk.len())?;
                    }
                    self.frames.push(chunk);
                }
                None => return Ok(self.frames.end().map(|()| None)?),
            }
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, StreamError> {
        let chunk = self.stream.read_chunk(CHUNK_BYTES_MAX, true).await?;
        let bytes = chunk.map(|chunk| chunk.bytes);
        meridian_runtime::limits::note_upstream_bytes(bytes.as_ref().map_or(0, Bytes::len));
        Ok(bytes)
    }
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code.into_inner()),
            ReadError::ConnectionLost(error) => Self::Closed(error.into()),
            ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::Finished,
        }
    }
}

impl fmt::Debug for RecvStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Recv({}, {:?})", self.stream.id(), self.kind)
    }
}
