//! The sockets of the DNS port.
//!
//! Owns UDP and TCP loops. Invariants: a packet is answered where it is read, so none waits in a queue of
//! ours; connections and forwarded questions are bounded in number and time. It knows no record.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hickory_proto::op::ResponseCode;
use meridian_runtime::{
    TaskGroup, accept,
    limits::{Account, Limiter, RateLimit},
    tls::{self, ReloadableServer},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::timeout,
};

use super::{
    forward::Resolvers,
    metrics::{self, OpenConnection},
    packet::{Transport, without_records},
    zone::{Outcome, Zone},
};

/// Packets answered before others of the runtime get their turn: at 5 µs each, a fifth of a millisecond.
const BURST: usize = 40;

/// A request is a question and EDNS; what is longer is none.
const REQUEST_BYTES_MAX: usize = 4096;

/// Responses up to this many times the size of their query are not rate limited. QUIC allows the same
/// factor towards an unverified address (RFC 9000, section 8).
const AMPLIFICATION_MAX: usize = 3;

/// A connection on which nothing is asked for so long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// And one that does not take its answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is kept from the kernel's default of 208 KiB when questions come in bursts.
const SOCKET_BYTES: usize = 2 << 20;

/// Both ports of one address, open.
pub struct Ports {
    udp: Vec<std::net::UdpSocket>,
    tcp: std::net::TcpListener,
}

/// The port for DNS over TLS (RFC 7858).
pub struct TlsPort {
    /// The bound port.
    pub listener: TcpListener,
    /// Its certificates.
    pub tls: Arc<ReloadableServer>,
}

/// A running DNS server.
pub struct DnsServer {
    address: Option<SocketAddr>,
}

impl Ports {
    /// Opens UDP and TCP on one address, UDP in as many sockets as there are processors.
    ///
    /// # Errors
    /// What the system says.
    pub fn open(address: SocketAddr) -> std::io::Result<Self> {
        let tcp = std::net::TcpListener::bind(address)?;
        tcp.set_nonblocking(true)?;
        let address = tcp.local_addr()?;
        let sockets = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let udp: std::io::Result<Vec<_>> = (0..sockets).map(|_| udp_socket(address)).collect();
        Ok(Self { udp: udp?, tcp })
    }

    /// Where they are.
    ///
    /// # Errors
    /// If the system does not tell.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

fn udp_socket(address: SocketAddr) -> std::io::Result<std::net::UdpSocket> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    socket.set_reuse_port(true)?;
    // The system grants at most `net.core.rmem_max` and `wmem_max`.
    let _ = socket.set_recv_buffer_size(SOCKET_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// What all loops share.
struct Shared {
    limiter: Arc<Limiter>,
    rate: RateLimit,
    zone: Zone,
    resolvers: Option<Resolvers>,
    tasks: TaskGroup,
}

impl DnsServer {
    /// Serves a zone on open ports until `tasks` are stopped.
    ///
    /// # Errors
    /// If the ports cannot be used.
    pub fn start(
        ports: Option<Ports>,
        tls_port: Option<TlsPort>,
        zone: Zone,
        resolvers: Option<Resolvers>,
        limiter: &Arc<Limiter>,
        tasks: &TaskGroup,
    ) -> std::io::Result<Self> {
        let tasks = tasks.child("dns");
        let address = ports.as_ref().map(Ports::local_addr).transpose()?;
        let (udp, tcp) = ports.map(|Ports { udp, tcp }| (udp, tcp)).unzip();
        let shared = Arc::new(Shared {
            limiter: Arc::clone(limiter),
            rate: RateLimit::new(limiter.config().dns_responses_per_second),
            zone,
            resolvers,
            tasks: tasks.clone(),
        });
        for socket in udp.into_iter().flatten() {
            let socket = Arc::new(UdpSocket::from_std(socket)?);
            let (serving, stop) = (serve_udp(Arc::clone(&shared), socket), tasks.token());
            tasks.spawn_permanent("udp", async move {
                stop.run_until_cancelled(serving).await.unwrap_or(())
            });
        }
        let plaintext = tcp
            .map(TcpListener::from_std)
            .transpose()?
            .map(|listener| (listener, None));
        let encrypted = tls_port.map(|port| (port.listener, Some(port.tls)));
        for (listener, tls) in plaintext.into_iter().chain(encrypted) {
            serve_tcp(&shared, listener, tls);
        }
        Ok(Self { address })
    }

    /// Returns the address of the plaintext port.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

async fn serve_udp(shared: Arc<Shared>, socket: Arc<UdpSocket>) {
    let mut packet = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::with_capacity(REQUEST_BYTES_MAX);
    loop {
        if socket.readable().await.is_err() {
            // A socket that is open is readable some time.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..BURST {
            let (length, from) = match socket.try_recv_from(&mut packet) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // An earlier reply could not be delivered, which concerns its reader alone.
                Err(_) => continue,
            };
            let packet = &packet[..length];
            let ip = from.ip().to_canonical();
            let resolvers = shared.resolvers.as_ref();
            let account = || shared.limiter.account(ip);
            match shared.zone.answer(packet, ip, Transport::Udp, &mut reply) {
                Outcome::Reply => send(&shared, &socket, packet, &reply, from).await,
                Outcome::Ignore => {}
                Outcome::Forward => {
                    let pending =
                        resolvers.and_then(|asked| asked.forward(&account(), packet, Transport::Udp));
                    if let Some(pending) = pending {
                        send_later(&shared, &socket, packet, pending, from);
                    } else if let Some(refused) = without_records(packet, ResponseCode::Refused) {
                        send(&shared, &socket, packet, &refused, from).await;
                    }
                }
                Outcome::Alias => {
                    let pending = resolvers.and_then(|asked| {
                        asked.resolve_alias(&account(), packet, &reply, Transport::Udp)
                    });
                    match pending {
                        Some(pending) => send_later(&shared, &socket, packet, pending, from),
                        None => send(&shared, &socket, packet, &reply, from).await,
                    }
                }
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Sends a response over UDP. Above the rate limit it sends a truncated one instead: a real client
/// retries over TCP, and the victim of a forged query receives no more than the attacker sent.
async fn send(shared: &Shared, socket: &UdpSocket, query: &[u8], reply: &[u8], to: SocketAddr) {
    let ip = to.ip().to_canonical();
    let allowed = reply.len() <= AMPLIFICATION_MAX * query.len()
        // A local caching resolver; these addresses cannot be forged from outside.
        || ip == Ipv4Addr::LOCALHOST
        || ip == Ipv6Addr::LOCALHOST
        || shared.rate.allow(ip);
    if allowed {
        send_datagram(socket, reply, to).await;
    } else if let Some(truncated) = without_records(query, ResponseCode::NoError) {
        metrics::rate_limited();
        send_datagram(socket, &truncated, to).await;
    }
}

/// Sends a datagram, waiting for buffer space at most once.
async fn send_datagram(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    match socket.try_send_to(reply, to) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            let _ = timeout(WRITE_TIMEOUT, socket.send_to(reply, to)).await;
        }
        Ok(_) | Err(_) => {}
    }
}

/// Sends what resolvers answer, when they do.
fn send_later(
    shared: &Arc<Shared>,
    socket: &Arc<UdpSocket>,
    query: &[u8],
    pending: impl Future<Output = Option<Vec<u8>>> + Send + 'static,
    from: SocketAddr,
) {
    let (socket, stop) = (Arc::clone(socket), shared.tasks.token());
    let (server, query) = (Arc::clone(shared), query.to_vec());
    shared.tasks.spawn("forward", async move {
        if let Some(Some(reply)) = stop.run_until_cancelled(pending).await {
            send(&server, &socket, &query, &reply, from).await;
        }
    });
}

fn serve_tcp(shared: &Arc<Shared>, listener: TcpListener, tls: Option<Arc<ReloadableServer>>) {
    let server = Arc::clone(shared);
    accept::Server::new("port", &shared.tasks).listen(listener, tls, &shared.limiter, move |accepted| {
        let serving = serve_stream(Arc::clone(&server), accepted.account, accepted.stream, accepted.peer);
        async move {
            let _open = OpenConnection::opened();
            accepted.draining.run_until_cancelled(serving).await;
        }
    });
}

/// Answers one question after the other; whatever is wrong ends the connection.
async fn serve_stream(
    shared: Arc<Shared>,
    account: Arc<Account>,
    mut stream: tls::Stream<TcpStream>,
    from: SocketAddr,
) -> Option<()> {
    let mut packet = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::new();
    loop {
        let length = timeout(IDLE_TIMEOUT, stream.read_u16()).await.ok()?.ok()?;
        let packet = packet.get_mut(..usize::from(length))?;
        timeout(IDLE_TIMEOUT, stream.read_exact(packet)).await.ok()?.ok()?;
        let ip = from.ip().to_canonical();
        match shared.zone.answer(packet, ip, Transport::Tcp, &mut reply) {
            _ if account.is_rejected() => reply = without_records(packet, ResponseCode::Refused)?,
            Outcome::Reply => {}
            Outcome::Ignore => return None,
            Outcome::Forward => {
                reply = match shared
                    .resolvers
                    .as_ref()?
                    .forward(&account, packet, Transport::Tcp)
                {
                    Some(pending) => pending.await?,
                    None => without_records(packet, ResponseCode::Refused)?,
                };
            }
            Outcome::Alias => {
                let resolvers = shared.resolvers.as_ref()?;
                if let Some(pending) = resolvers.resolve_alias(&account, packet, &reply, Transport::Tcp) {
                    reply = pending.await?;
                }
            }
        }
        let length = u16::try_from(reply.len()).ok()?;
        let writing = async {
            stream
                .write_all(&[&length.to_be_bytes(), &reply[..]].concat())
                .await?;
            stream.flush().await
        };
        timeout(WRITE_TIMEOUT, writing).await.ok()?.ok()?;
    }
}
