//! Creates the UDP and TCP sockets that connect machines, and sets their options.
//!
//! While a simulation runs, the same functions return simulated sockets, so the rest of the crate runs unchanged in tests.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::BoxStream};
use meridian_runtime::{
    accept::{self, BindError},
    batching,
    connect::{self, Stream},
};
use quinn::{AsyncTimer, AsyncUdpSocket, EndpointConfig, Runtime, ServerConfig, TokioRuntime};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// Socket buffer size: 30 ms at 1 Gbit/s. Linux caps it at `net.core.rmem_max` and `wmem_max`.
const SOCKET_BYTES: usize = 4 << 20;

/// The interval of TCP keepalive probes, which also keep an idle connection in the tables of NATs. The connection ends
/// after three unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Limits the unsent data in the kernel's TCP buffer. A heartbeat cannot overtake that data, so more would delay heartbeats.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

pub(crate) fn bind_udp(address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some(socket) = crate::simulation::bind_udp(address.port()) {
        return Ok(socket);
    }
    let socket = UdpSocket::bind(address)?;
    let options = SockRef::from(&socket);
    let resized = options.set_recv_buffer_size(SOCKET_BYTES);
    if let Err(error) = resized.and(options.set_send_buffer_size(SOCKET_BYTES)) {
        tracing::debug!(%error, "cannot enlarge the UDP socket buffers");
    }
    TokioRuntime.wrap_udp_socket(socket)
}

pub(crate) fn start_quic(
    socket: Arc<dyn AsyncUdpSocket>,
    server: Option<ServerConfig>,
) -> io::Result<quinn::Endpoint> {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some((config, runtime)) = crate::simulation::quic_settings() {
        return quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime);
    }
    let runtime = Arc::new(BatchingRuntime);
    quinn::Endpoint::new_with_abstract_socket(EndpointConfig::default(), server, socket, runtime)
}

/// Whether dropping a TCP connection closes it normally (FIN) or resets it (RST).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDrop {
    Finish,
    /// For connections to a load balancer, which keeps a half-closed connection until its backend responds. With one frozen
    /// backend, abandoned attempts would soon use up all of the balancer's connections.
    Reset,
}

/// Connects to the first of `addresses` that accepts, and returns the stream with that address. The caller must set a deadline.
pub(crate) async fn connect_tcp(
    addresses: &[SocketAddr],
    on_drop: OnDrop,
) -> io::Result<(Stream, SocketAddr)> {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some(result) = crate::simulation::connect_tcp(addresses).await {
        return result;
    }
    let stream = connect::tcp(addresses).await?;
    if on_drop == OnDrop::Reset {
        SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    }
    let remote = stream.peer_addr()?;
    Ok((tune(stream), remote))
}

/// Listens on `address`, and returns the incoming connections, each with its source address.
pub(crate) fn listen_tcp(
    address: SocketAddr,
) -> Result<BoxStream<'static, (Stream, SocketAddr)>, BindError> {
    #[cfg(all(feature = "simulation", debug_assertions))]
    if let Some(connections) = crate::simulation::listen_tcp(address) {
        return Ok(connections);
    }
    let connections = futures_util::stream::unfold(accept::bind(address)?, |listener| async move {
        let (stream, source) = accept::next_connection(|| listener.accept(), || {}).await;
        Some(((tune(stream), source), listener))
    });
    Ok(connections.boxed())
}

/// Sets the socket options. Errors are ignored: setting an option fails only if the connection has ended, and the next read
/// or write reports that.
fn tune(stream: TcpStream) -> Stream {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(3);
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    let _ = meridian_runtime::os::limit_unsent_bytes(&stream, UNSENT_BYTES_MAX);
    Box::new(stream)
}

/// Tokio as quinn's runtime, except that quinn's tasks run under `batching`, so that the calls on a busy link share packets.
#[derive(Debug)]
struct BatchingRuntime;

impl Runtime for BatchingRuntime {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(batching(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> std::time::Instant {
        TokioRuntime.now()
    }
}
