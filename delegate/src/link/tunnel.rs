//! Carries the UDP packets of a link between a node and a hub through a neighbour or another site's hub.
//!
//! The node in between sees only encrypted packets. The node and the hub authenticate each other as on any link.

use std::{
    convert::Infallible,
    error::Error,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use bytes::Bytes;
use socket2::SockRef;
use tokio::net::UdpSocket;

use super::{
    config::IDLE_TIMEOUT,
    stream::{PACKET_BYTES_MAX, RecvStream, SendStream, StreamError},
};

const SOCKET_BYTES: usize = 1 << 20;

/// A socket that exchanges packets with only one address.
pub(super) enum Socket {
    Udp(UdpSocket),
    #[cfg(feature = "simulation")]
    Simulated(super::simulation::ConnectedSocket),
}

impl Socket {
    pub(super) async fn connect(remote: SocketAddr) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if let Some(socket) = super::simulation::ConnectedSocket::open(remote) {
            return Ok(Self::Simulated(socket));
        }
        let ip = remote.ip().to_canonical();
        let (any, remote): (IpAddr, _) = match ip {
            IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), (ip, remote.port()).into()),
            IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), remote),
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BYTES);
        socket.connect(remote).await?;
        Ok(Self::Udp(socket))
    }

    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Udp(socket) => socket.local_addr(),
            #[cfg(feature = "simulation")]
            Self::Simulated(socket) => Ok(socket.local_addr()),
        }
    }

    async fn send(&self, packet: &[u8]) -> io::Result<()> {
        match self {
            Self::Udp(socket) => socket.send(packet).await.map(drop),
            #[cfg(feature = "simulation")]
            Self::Simulated(socket) => socket.send(packet),
        }
    }

    async fn recv(&self, packet: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Udp(socket) => socket.recv(packet).await,
            #[cfg(feature = "simulation")]
            Self::Simulated(socket) => socket.recv(packet).await,
        }
    }
}

/// Serves a tunnel that a peer has opened. The peer has no say in where the packets go.
pub(crate) async fn serve(hub: SocketAddr, send: SendStream, recv: RecvStream) {
    if let Ok(socket) = Socket::connect(hub).await {
        carry(socket, send, recv).await;
    }
}

/// Passes packets between a socket and a stream, until either fails, or the stream is silent for so long that the
/// link inside it has ended.
pub(super) async fn carry(socket: Socket, mut send: SendStream, mut recv: RecvStream) {
    type Ended = Result<Infallible, Box<dyn Error + Send + Sync>>;
    let to_stream = async {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        loop {
            let length = socket.recv(&mut packet).await?;
            send.frame(Bytes::copy_from_slice(&packet[..length]))
                .await?;
        }
    };
    let to_socket = async {
        loop {
            let packet = StreamError::within(IDLE_TIMEOUT, recv.frame()).await?;
            // A packet that cannot be sent is lost, for example a probe that exceeds the path's MTU.
            let _ = socket.send(&packet.ok_or(StreamError::Ended)?).await;
        }
    };
    let ended: Ended = tokio::select! {
        ended = to_stream => ended,
        ended = to_socket => ended,
    };
    let Err(error) = ended;
    tracing::debug!(%error, "tunnel closed");
}
