//! [`Link`]: an authenticated QUIC connection to another node, on which callers open and accept streams.
//!
//! An `Endpoint` creates each link after the handshake. The link's packets travel in a *carrier*, which is a UDP flow or a
//! TCP connection. The dialling end can replace the carrier while the link stays open (see `dialler.rs`).

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use prost::Message;
use quinn::VarInt;

use crate::{
    frame::FrameBuffer,
    identity::NodeIdentity,
    metrics,
    name::NodeName,
    quota::{QuotaExceeded, Quotas, Reservation},
    socket::{Carrier, Path, Socket},
    stream::{CloseReason, RecvStream, SendStream, StreamError, StreamKind, UNKNOWN_KIND},
};

/// Limits accepted streams whose first byte has not arrived, for example after packet loss.
const PENDING_STREAMS_MAX: usize = 256;

/// A connection to another node. Clones share the connection.
#[derive(Clone)]
pub struct Link {
    inner: Arc<Inner>,
}

/// A handle that does not keep its link open.
pub(crate) struct WeakLink(Weak<Inner>);

impl WeakLink {
    pub(crate) fn upgrade(&self) -> Option<Link> {
        self.0.upgrade().map(|inner| Link { inner })
    }
}

struct Inner {
    connection: quinn::Connection,
    socket: Arc<Socket>,
    peer: NodeIdentity,
    quotas: Arc<Quotas>,
    /// An incoming link counts against the peer's quota of links until this reservation is dropped.
    _slot: Option<Reservation>,
    /// Accepted streams whose first byte, which states their kind, has not arrived yet.
    pending: tokio::sync::Mutex<FuturesUnordered<BoxFuture<'static, Option<AcceptedStream>>>>,
    has_migrated: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        metrics::count(metrics::LINKS_CLOSED);
        // Only the dialling end releases the carrier. At the accepting end, the peer may have moved another link to it.
        if self.connection.side().is_client() && self.connection.close_reason().is_some() {
            self.socket.release(self.connection.remote_address());
        }
    }
}

/// A stream that the peer has opened.
pub type AcceptedStream = (StreamKind, SendStream, RecvStream);

impl Link {
    pub(crate) fn new(
        connection: quinn::Connection,
        socket: Arc<Socket>,
        peer: NodeIdentity,
        quotas: Arc<Quotas>,
    ) -> Result<Self, QuotaExceeded> {
        let is_incoming = connection.side().is_server();
        let slot = if is_incoming {
            Some(quotas.links.reserve_one()?)
        } else {
            None
        };
        let inner = Inner {
            _slot: slot,
            quotas,
            connection,
            socket,
            peer,
            pending: tokio::sync::Mutex::default(),
            has_migrated: AtomicBool::new(false),
        };
        metrics::count(metrics::LINKS_OPENED);
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    pub(crate) fn downgrade(&self) -> WeakLink {
        WeakLink(Arc::downgrade(&self.inner))
    }

    /// The name in the peer's certificate.
    pub fn peer(&self) -> &NodeName {
        &self.inner.peer.name
    }

    /// The name and the rights that the peer's certificate states.
    pub fn peer_identity(&self) -> &NodeIdentity {
        &self.inner.peer
    }

    /// Whether the peer's certificate permits the peer to act as a hub.
    pub fn peer_is_hub(&self) -> bool {
        self.inner.peer.is_hub
    }

    /// The address of the peer, or of the next machine on the path to it.
    pub fn remote_address(&self) -> SocketAddr {
        match self.carrier() {
            Some(carrier) => carrier.remote,
            None => self.inner.connection.remote_address(),
        }
    }

    /// The path that the link's packets currently take.
    pub fn path(&self) -> Path {
        (self.carrier()).map_or(Path::Udp, |carrier| carrier.path.clone())
    }

    /// The machine or site that carries the link, if it takes a detour.
    pub fn via(&self) -> Option<String> {
        match self.path() {
            Path::Detour(via) => Some(via),
            Path::Udp | Path::Tcp | Path::Sibling => None,
        }
    }

    /// Makes an outgoing link search for a new path. The link keeps its current path during the search.
    pub fn reroute(&self) {
        if let Some(carrier) = self.carrier() {
            carrier.failed.cancel();
        }
    }

    /// Returns the link's carrier, or `None` if the link's packets arrive at the endpoint's own UDP port or the link has ended.
    pub(crate) fn carrier(&self) -> Option<Arc<Carrier>> {
        let alias = self.inner.connection.remote_address();
        self.inner.socket.carrier(alias)
    }

    /// Moves this link to the carrier of `probe`, a link that was opened to test that path. `probe` receives nothing afterwards.
    pub(crate) fn take_carrier_of(&self, probe: &Self) {
        if let Some(carrier) = probe.carrier() {
            let alias = self.inner.connection.remote_address();
            self.inner.socket.switch(alias, carrier);
            self.inner.has_migrated.store(true, Relaxed);
        }
    }

    /// Returns whether the link has changed its path since the last call of this method.
    pub fn take_migration(&self) -> bool {
        self.inner.has_migrated.swap(false, Relaxed)
    }

    /// Opens a stream, waiting if the peer's stream limit is reached. Sends nothing before the first write.
    pub async fn open(&self, kind: StreamKind) -> Result<(SendStream, RecvStream), CloseReason> {
        let (send, recv) = self.inner.connection.open_bi().await?;
        Ok((
            SendStream::opened(send, kind),
            RecvStream::new(recv, kind, Bytes::new()),
        ))
    }

    /// Sends a request that has no body. Returns the response stream.
    pub async fn query(&self, kind: StreamKind) -> Result<RecvStream, StreamError> {
        let (mut send, recv) = self.open(kind).await?;
        send.frames(FrameBuffer::new()).await?;
        send.finish();
        Ok(recv)
    }

    /// Sends a request and waits up to `limit` for the reply. Returns the stream for the data that follows.
    pub async fn request<M: Message + Default>(
        &self,
        kind: StreamKind,
        request: &impl Message,
        limit: Duration,
    ) -> Result<(M, RecvStream), StreamError> {
        let exchange = async {
            let (mut send, mut recv) = self.open(kind).await?;
            send.finish_with(request).await?;
            Ok((recv.message().await?, recv))
        };
        StreamError::within(limit, exchange).await
    }

    /// Accepts the next stream, or returns `None` once the link is closed. Cancel-safe.
    ///
    /// A stream whose first byte is delayed does not block later ones.
    pub async fn accept(&self) -> Option<(StreamKind, SendStream, RecvStream)> {
        let mut pending = self.inner.pending.lock().await;
        loop {
            let has_capacity = pending.len() < PENDING_STREAMS_MAX;
            tokio::select! {
                Some(ready) = pending.next() => {
                    if let Some(accepted) = ready {
                        return Some(accepted);
                    }
                }
                stream = self.inner.connection.accept_bi(), if has_capacity => {
                    let (send, recv) = stream.ok()?;
                    let mut reading_kind = read_kind(send, recv, Arc::clone(&self.inner.quotas)).boxed();
                    match (&mut reading_kind).now_or_never() {
                        Some(Some(accepted)) => return Some(accepted),
                        Some(None) => {}
                        None => pending.push(reading_kind),
                    }
                }
            }
        }
    }

    /// Sends an unreliable datagram, ahead of all streams.
    pub fn send_datagram(&self, bytes: Bytes) {
        let _ = self.inner.connection.send_datagram(bytes);
    }

    /// Receives the next datagram. Cancel-safe.
    pub async fn datagram(&self) -> Result<Bytes, CloseReason> {
        Ok(self.inner.connection.read_datagram().await?)
    }

    /// Waits until the link is closed. Cancel-safe.
    pub async fn closed(&self) -> CloseReason {
        self.inner.connection.closed().await.into()
    }

    /// Whether the link is closed.
    pub fn is_closed(&self) -> bool {
        self.inner.connection.close_reason().is_some()
    }

    /// Closes the link and sends `reason` to the peer. Data in flight is lost.
    pub fn close(&self, reason: &str) {
        self.inner
            .connection
            .close(VarInt::from_u32(0), reason.as_bytes());
    }

    /// Whether both handles refer to the same connection.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// The counters and estimates of the QUIC connection.
    pub fn stats(&self) -> quinn::ConnectionStats {
        self.inner.connection.stats()
    }

    /// The smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.inner.connection.rtt()
    }
}

async fn read_kind(
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
    quotas: Arc<Quotas>,
) -> Option<AcceptedStream> {
    let mut chunk = recv.read_chunk(usize::MAX, true).await.ok()??.bytes;
    if chunk.is_empty() {
        return None;
    }
    let byte = chunk.split_to(1)[0];
    match StreamKind::try_from(i32::from(byte)).ok() {
        Some(kind) => {
            let send = SendStream::accepted(send, kind, &quotas);
            Some((
                kind,
                send,
                RecvStream::accepted(recv, kind, chunk, &quotas).ok()?,
            ))
        }
        None => {
            tracing::debug!(byte, "stream rejected: unknown kind");
            let _ = send.reset(UNKNOWN_KIND);
            let _ = recv.stop(UNKNOWN_KIND);
            None
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({})", self.peer())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::testing::{LinkPair, TIMEOUT};

    #[tokio::test]
    async fn stream_without_first_byte_does_not_block_later_streams() {
        let pair = LinkPair::new().await;
        // Opening a later stream implicitly opens the silent stream at the peer.
        let (mut silent, _recv) = pair.link.inner.connection.open_bi().await.unwrap();
        let (mut send, _recv) = pair.link.open(StreamKind::Control).await.unwrap();
        send.chunks(&mut []).await.unwrap();
        let accepted = timeout(TIMEOUT, pair.accepted.accept()).await.unwrap();
        assert_eq!(accepted.unwrap().0, StreamKind::Control);
        silent.write_all(&[StreamKind::Log as u8]).await.unwrap();
        let accepted = timeout(TIMEOUT, pair.accepted.accept()).await.unwrap();
        assert_eq!(accepted.unwrap().0, StreamKind::Log);
    }

    #[tokio::test]
    async fn unknown_stream_kind_is_reset() {
        let pair = LinkPair::new().await;
        let (mut send, mut recv) = pair.link.inner.connection.open_bi().await.unwrap();
        send.write_all(&[99, 1, 2, 3]).await.unwrap();
        let accepting = tokio::spawn({
            let accepted = pair.accepted.clone();
            async move { accepted.accept().await.map(|(kind, _, _)| kind) }
        });
        let read = timeout(TIMEOUT, recv.read_chunk(10, true)).await.unwrap();
        std::assert_matches!(read, Err(quinn::ReadError::Reset(UNKNOWN_KIND)));
        let _recv = pair.link.query(StreamKind::Status).await.unwrap();
        let kind = timeout(TIMEOUT, accepting).await.unwrap().unwrap();
        assert_eq!(kind, Some(StreamKind::Status));
    }
}
