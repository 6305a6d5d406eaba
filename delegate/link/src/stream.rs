//! The streams of a link (a QUIC connection between nodes): their kinds, priorities, framing and size limits.
//!
//! Each request has its own bidirectional stream. The opener sends one byte with the [`StreamKind`], and both sides then
//! exchange length-prefixed frames. On a stream that the peer has opened, large requests and unread responses count against
//! that peer's quota, so that one peer cannot exhaust this node's memory.

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use quinn::{ConnectionError, ReadError, StoppedError, VarInt, WriteError};
use tokio::time::timeout;

use crate::{
    frame::{FrameBuffer, FrameDecoder, FrameError},
    quota::{QuotaExceeded, Quotas, Reservation},
};

const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The largest frame on a stream that the peer opened. etcd accepts requests of 1.5 MiB by default
/// and warns about limits above 10 MiB.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Frames up to this size do not count towards the peer's quota, so heartbeats and ordinary calls still pass when the quota
/// is used up. The limit on streams per link bounds the memory that these frames use.
const UNMETERED_BYTES: usize = 4 << 10;

/// The largest frame of a [`StreamKind::Tunnel`].
pub(crate) const TUNNEL_FRAME_BYTES: usize = 16 << 10;

// QUIC stream error codes.
const CANCELLED: VarInt = VarInt::from_u32(1);
pub(crate) const UNKNOWN_KIND: VarInt = VarInt::from_u32(2);

/// The purpose of a stream. The discriminant is the stream's first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, prost::Enumeration)]
pub enum StreamKind {
    /// Session setup, assignments and topology updates.
    Control = 1,
    /// A log subscription.
    Log = 2,
    /// A snapshot of the keyspace.
    Snapshot = 3,
    /// A unary gRPC call.
    UnaryCall = 4,
    /// A streaming gRPC call.
    StreamingCall = 5,
    /// The home's read index, which is its current revision.
    ReadIndex = 6,
    /// A read index that the delegate shares within its region.
    RegionReadIndex = 7,
    /// A watch on a key range.
    WatchRange = 8,
    /// The home's version and endpoints.
    Describe = 9,
    /// Whether the home has authentication enabled.
    AuthEnabled = 10,
    /// The peer's status document.
    Status = 11,
    /// The status documents of all nodes of a hub.
    StatusAll = 12,
    /// The home's database file, for a new standby.
    Spool = 13,
    /// The random number that identifies a hub process.
    Instance = 14,
    /// A request from another hub of the same site.
    Sibling = 31,
    /// A read index that is requested with the hub's login.
    NodeReadIndex = 20,
    /// The home's users and their read permissions.
    AuthPolicy = 21,
    /// A heartbeat or a change of an etcd lease, from the home's hub to a standby site.
    Site = 22,
    /// The states of two neighbours.
    Neighbour = 23,
    /// The messages of a channel between two neighbours.
    Channel = 24,
    /// A request about the installation, from a node that does not reach the hub's TCP port.
    Tunnel = 25,
    /// The times and authors of revisions.
    Stamps = 40,
    /// For each prefix with local reads, the revision of its last change (its *floor*).
    Floors = 41,
    /// Like `Floors`, but requested with the hub's login.
    NodeFloors = 42,
    /// A part of a neighbour's history.
    History = 43,
}

impl StreamKind {
    /// Returns the stream's priority. Streams with a higher priority send first. Snapshots share the log's priority,
    /// because a busy log would otherwise starve them.
    fn priority(self) -> i32 {
        match self {
            Self::Control
            | Self::Site
            | Self::Neighbour
            | Self::ReadIndex
            | Self::NodeReadIndex
            | Self::Floors
            | Self::NodeFloors
            | Self::RegionReadIndex => 3,
            Self::Log | Self::WatchRange | Self::History | Self::Snapshot => 1,
            Self::Spool => 0,
            _ => 2,
        }
    }

    /// The size limit for protocol messages. Some requests contain keys, which can reach 1.5 MiB.
    fn message_bytes_max(self) -> usize {
        match self {
            Self::Snapshot | Self::WatchRange => 4 << 20,
            // One message can list all etcd users of the home. Only hubs can send these messages.
            Self::Site => 32 << 20,
            _ => 256 << 10,
        }
    }

    /// The size limit for opaque payloads. etcd's Go client accepts responses of up to 2 GiB.
    fn frame_bytes_max(self) -> usize {
        match self {
            Self::UnaryCall | Self::StreamingCall | Self::WatchRange => i32::MAX as usize,
            Self::AuthPolicy | Self::Stamps | Self::StatusAll | Self::Sibling | Self::History => {
                16 << 20
            }
            Self::Status | Self::Channel => 1 << 20,
            Self::Tunnel => TUNNEL_FRAME_BYTES,
            _ => self.message_bytes_max(),
        }
    }
}

/// Why a link ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// This node closed the link.
    #[error("this node closed the link")]
    Local,
    /// The peer closed the link, with this explanation.
    #[error("the peer closed the link: {0}")]
    Remote(String),
    /// The TLS handshake failed, normally because one end rejected the other's certificate.
    #[error("{0}")]
    Tls(String),
    /// The connection timed out or failed.
    #[error("the link was lost: {0}")]
    Lost(String),
}

impl From<ConnectionError> for CloseReason {
    fn from(error: ConnectionError) -> Self {
        use ConnectionError::*;
        // RFC 9000 reserves these codes for TLS alerts.
        let is_tls = |code: u64| (0x100..0x200).contains(&code);
        match &error {
            LocallyClosed => Self::Local,
            ApplicationClosed(close) => Self::Remote(String::from_utf8_lossy(&close.reason).into()),
            ConnectionClosed(close) if is_tls(close.error_code.into()) => {
                Self::Tls(error.to_string())
            }
            TransportError(cause) if is_tls(cause.code.into()) => Self::Tls(error.to_string()),
            ConnectionClosed(close) => Self::Remote(close.to_string()),
            _ => Self::Lost(error.to_string()),
        }
    }
}

/// Why a stream failed.
#[derive(Clone, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum StreamError {
    #[error("the peer reset the stream (code {0})")]
    Reset(u64),
    #[error("the stream ended early")]
    Ended,
    #[error("the stream is already finished")]
    Finished,
    #[error(transparent)]
    Closed(#[from] CloseReason),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("invalid message: {0}")]
    Message(#[from] prost::DecodeError),
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    #[error("timed out after {0:?}")]
    Timeout(Duration),
}

impl StreamError {
    /// Runs stream operations with a timeout.
    pub async fn within<T>(
        limit: Duration,
        operation: impl Future<Output = Result<T, Self>>,
    ) -> Result<T, Self> {
        let result = timeout(limit, operation).await;
        result.unwrap_or(Err(Self::Timeout(limit)))
    }
}

/// The sending half of a stream. Writes are not cancel-safe.
///
/// Dropping an unfinished stream resets it, so the peer cannot mistake it for a complete one.
pub struct SendStream {
    stream: quinn::SendStream,
    /// The stream's kind, until it has been sent. It is sent with the first write, which saves a packet.
    opening: Option<StreamKind>,
    finished: bool,
    /// The quota used by the response that is being written, if the peer opened the stream.
    unsent: Option<Reservation>,
}

impl SendStream {
    pub(crate) fn opened(stream: quinn::SendStream, kind: StreamKind) -> Self {
        let mut send = Self::new(stream, kind, None);
        send.opening = Some(kind);
        send
    }

    pub(crate) fn accepted(stream: quinn::SendStream, kind: StreamKind, quotas: &Quotas) -> Self {
        // The log and snapshots are written in small steps and have quotas of their own.
        let is_metered = !matches!(kind, StreamKind::Log | StreamKind::Snapshot);
        Self::new(stream, kind, is_metered.then(|| quotas.bytes.reservation()))
    }

    fn new(stream: quinn::SendStream, kind: StreamKind, unsent: Option<Reservation>) -> Self {
        // If the stream is already closed, the first write fails.
        let _ = stream.set_priority(kind.priority());
        Self {
            stream,
            opening: None,
            finished: false,
            unsent,
        }
    }

    /// Sends a message as one frame.
    pub async fn message(&mut self, message: &impl Message) -> Result<(), StreamError> {
        self.frames(FrameBuffer::new().message(message)).await
    }

    /// Sends bytes as one frame.
    pub async fn frame(&mut self, bytes: Bytes) -> Result<(), StreamError> {
        self.frames(FrameBuffer::new().frame(bytes)).await
    }

    /// Sends several frames in one write.
    pub async fn frames(&mut self, mut frames: FrameBuffer) -> Result<(), StreamError> {
        if let Some(kind) = self.opening.take() {
            let prefix = FrameBuffer::new().byte(kind as u8);
            let chunks = frames.into_chunks().into_iter();
            frames = chunks.fold(prefix, FrameBuffer::bytes);
        }
        self.write(&mut frames.into_chunks()).await
    }

    /// Sends bytes without framing.
    pub async fn chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), StreamError> {
        if self.opening.is_some() {
            self.frames(FrameBuffer::new()).await?;
        }
        self.write(chunks).await
    }

    /// Ends the stream. Data that was already written is still delivered.
    pub fn finish(&mut self) {
        self.finished = true;
        let _ = self.stream.finish();
    }

    /// Sends a last message and ends the stream.
    pub async fn finish_with(&mut self, message: &impl Message) -> Result<(), StreamError> {
        self.message(message).await?;
        self.finish();
        Ok(())
    }

    /// Waits until the peer stops reading, the link closes, or a finished stream is delivered. Cancel-safe.
    pub fn stopped(&self) -> impl Future<Output = StreamError> + Send + use<> {
        self.stream.stopped().map(|stopped| match stopped {
            Ok(Some(code)) => StreamError::Reset(code.into_inner()),
            Ok(None) | Err(StoppedError::ZeroRttRejected) => StreamError::Finished,
            Err(StoppedError::ConnectionLost(error)) => CloseReason::from(error).into(),
        })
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

/// The receiving half of a stream. Reads are cancel-safe. Dropping this half stops the sender.
pub struct RecvStream {
    stream: quinn::RecvStream,
    kind: StreamKind,
    frames: FrameDecoder,
    /// The quota used by a partly received request, if the peer opened the stream.
    incomplete: Option<Reservation>,
    _slot: Option<Reservation>,
    quotas: Option<Arc<Quotas>>,
}

impl RecvStream {
    pub(crate) fn new(stream: quinn::RecvStream, kind: StreamKind, arrived: Bytes) -> Self {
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

    pub(crate) fn accepted(
        stream: quinn::RecvStream,
        kind: StreamKind,
        arrived: Bytes,
        quotas: &Arc<Quotas>,
    ) -> Result<Self, QuotaExceeded> {
        let slot = match kind {
            StreamKind::Log => Some(quotas.subscriptions.reserve_one()?),
            StreamKind::Snapshot | StreamKind::Spool | StreamKind::History => {
                Some(quotas.snapshots.reserve_one()?)
            }
            StreamKind::Tunnel => Some(quotas.tunnels.reserve_one()?),
            _ => None,
        };
        Ok(Self {
            incomplete: Some(quotas.bytes.reservation()),
            _slot: slot,
            quotas: Some(Arc::clone(quotas)),
            ..Self::new(stream, kind, arrived)
        })
    }

    /// The quotas of the peer that opened the stream. Returns fresh quotas if this node opened it.
    pub fn quotas(&self) -> Arc<Quotas> {
        self.quotas.clone().unwrap_or_default()
    }

    /// Receives the next message. The end of the stream is an error.
    pub async fn message<M: Message + Default>(&mut self) -> Result<M, StreamError> {
        let frame = self.next(self.kind.message_bytes_max()).await?;
        Ok(M::decode(frame.ok_or(StreamError::Ended)?)?)
    }

    /// Like [`Self::message`], with a timeout.
    pub async fn message_within<M: Message + Default>(
        &mut self,
        limit: Duration,
    ) -> Result<M, StreamError> {
        StreamError::within(limit, self.message()).await
    }

    /// Receives the next frame, or `None` at the end of the stream.
    pub async fn frame(&mut self) -> Result<Option<Bytes>, StreamError> {
        self.next(self.kind.frame_bytes_max()).await
    }

    /// Receives unframed bytes, or `None` at the end of the stream. Must not be called inside a frame.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, StreamError> {
        match self.frames.take_rest() {
            Some(rest) => Ok(Some(rest)),
            None => self.read().await,
        }
    }

    /// Reads the end of the stream if it has arrived. This saves the STOP_SENDING packet on drop.
    pub fn consume_end(&mut self) {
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
