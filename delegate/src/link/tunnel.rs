//! Carries the UDP packets of a link between a node and a hub through one of the node's neighbours.
//!
//! The neighbour sees only encrypted packets. The node and the hub authenticate each other as on any link.

use std::{
    convert::Infallible,
    error::Error,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use socket2::SockRef;
use tokio::net::UdpSocket;

use super::stream::{PACKET_BYTES_MAX, RecvStream, SendStream, StreamError};

/// QUIC's idle timeout. A link that is still open sends keepalives more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

const SOCKET_BYTES: usize = 1 << 20;

/// Opens a socket that exchanges packets only with `remote`.
pub(crate) async fn socket_to(remote: SocketAddr) -> io::Result<UdpSocket> {
    let ip = remote.ip().to_canonical();
    let (any, remote): (IpAddr, _) = match ip {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), (ip, remote.port()).into()),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), remote),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BYTES);
    socket.connect(remote).await?;
    Ok(socket)
}

/// Passes packets between a socket and a stream, until either fails or the stream falls silent.
pub(crate) async fn carry(socket: UdpSocket, mut send: SendStream, mut recv: RecvStream) {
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
