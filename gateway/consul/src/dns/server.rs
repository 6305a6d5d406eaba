//! The UDP, TCP and TLS sockets of the DNS server. A packet is answered in the task that reads it.

use std::{
    collections::HashMap,
    hash::BuildHasher,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::op::ResponseCode;
use meridian_runtime::{
    TaskGroup,
    accept::{Connection, Server},
    limits::{self, Limiter, RateLimit, Resource},
    tls::ReloadableServer,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
    time::timeout,
};

use super::{
    forward::Resolvers,
    packet::{Transport, empty_response},
    zone::{Disposition, Zone},
};
use crate::{metrics, model::is_localhost};

/// Packets to answer before yielding to other tasks: about 0.2 ms of work.
const BURST: usize = 40;
/// An answer that takes this long is slow. That needs a service with thousands of instances.
const SLOW_ANSWER: Duration = Duration::from_micros(50);
/// While a socket has a backlog, one sender or question gets slow answers for this long per period.
const SLOW_SHARE: Duration = Duration::from_millis(20);
const SLOW_PERIOD: Duration = Duration::from_millis(200);

const REQUEST_BYTES_MAX: usize = 4096;

/// Responses up to this many times the size of their query are not rate limited. QUIC allows the same
/// factor towards an unverified address (RFC 9000, section 8).
const AMPLIFICATION_MAX: usize = 3;

const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The kernel's default buffer of 208 KiB drops bursts of queries.
const SOCKET_BYTES: usize = 2 << 20;

/// The bound UDP and TCP sockets of one address.
pub struct DnsPorts {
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

impl DnsPorts {
    /// Binds TCP, and one UDP socket per CPU.
    pub fn open(address: SocketAddr) -> std::io::Result<Self> {
        // For port 0 the kernel picks a free TCP port, whose UDP counterpart may be in use.
        let retries = if address.port() == 0 { 8 } else { 0 };
        (0..retries)
            .find_map(|_| Self::bind(address).ok())
            .map_or_else(|| Self::bind(address), Ok)
    }

    /// The bound address.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    fn bind(address: SocketAddr) -> std::io::Result<Self> {
        let tcp = std::net::TcpListener::bind(address)?;
        tcp.set_nonblocking(true)?;
        let address = tcp.local_addr()?;
        let sockets = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let udp: std::io::Result<Vec<_>> = (0..sockets).map(|_| udp_socket(address)).collect();
        Ok(Self { udp: udp?, tcp })
    }
}

fn udp_socket(address: SocketAddr) -> std::io::Result<std::net::UdpSocket> {
    use socket2::{Domain, Socket, Type};
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    // The system grants at most `net.core.rmem_max` and `wmem_max`.
    let _ = socket.set_recv_buffer_size(SOCKET_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

struct Shared {
    limiter: Arc<Limiter>,
    rate: RateLimit,
    zone: Zone,
    resolvers: Option<Resolvers>,
    server: Server,
}

/// Serves a zone until `tasks` is stopped.
pub fn serve(
    ports: Option<DnsPorts>,
    tls_port: Option<TlsPort>,
    zone: Zone,
    resolvers: Option<Resolvers>,
    limiter: &Arc<Limiter>,
    tasks: &TaskGroup,
) -> std::io::Result<()> {
    let shared = Arc::new(Shared {
        limiter: Arc::clone(limiter),
        rate: RateLimit::new(limiter.config().dns_responses_per_second),
        zone,
        resolvers,
        server: Server::new("dns", tasks),
    });
    if let Some(ports) = ports {
        // Source addresses can be forged, so all datagrams together count as one client of the CPU.
        let account = limiter.account(Ipv4Addr::UNSPECIFIED.into());
        for socket in ports.udp {
            let serving = serve_udp(Arc::clone(&shared), Arc::new(UdpSocket::from_std(socket)?));
            shared
                .server
                .tasks()
                .spawn_until_stopped("udp", account.meter(serving));
        }
        serve_tcp(&shared, TcpListener::from_std(ports.tcp)?, None);
    }
    if let Some(port) = tls_port {
        serve_tcp(&shared, port.listener, Some(port.tls));
    }
    Ok(())
}

impl Shared {
    /// Writes the response into `reply`, which is left empty if there is none. If the response depends on the
    /// recursors, returns a future for it instead.
    fn answer(
        &self,
        query: &[u8],
        from: IpAddr,
        transport: Transport,
        reply: &mut Vec<u8>,
    ) -> Option<impl Future<Output = Option<Vec<u8>>> + use<>> {
        let disposition = self
            .zone
            .answer(query, from.to_canonical(), transport, reply);
        if matches!(disposition, Disposition::Reply | Disposition::Ignore) {
            return None;
        }
        let Ok(charge) = self.limiter.account(from).charge(Resource::DnsForwards, 1) else {
            metrics::count_by(metrics::DNS_FORWARDED, "outcome", "rejected");
            if disposition == Disposition::Forward {
                *reply = empty_response(query, ResponseCode::Refused)?;
            }
            return None;
        };
        let resolvers = self.resolvers.clone()?;
        let query = query.to_vec();
        let reply = reply.clone();
        Some(async move {
            let _charge = charge;
            if disposition == Disposition::Forward {
                resolvers.forward(&query, transport).await
            } else {
                resolvers
                    .resolve_cname(&query, &reply, transport)
                    .await
                    .or(Some(reply))
            }
        })
    }
}

/// The time that slow answers have taken since a socket last had no backlog.
struct SlowAnswers {
    since: Instant,
    /// By the hashes of [`Self::keys`]. Each entry stands for at least [`SLOW_ANSWER`] of [`SLOW_PERIOD`].
    spent: HashMap<u64, Duration>,
}

impl SlowAnswers {
    /// Identifies the sender's socket, and the question that its address asks.
    fn keys(&self, packet: &[u8], from: SocketAddr) -> [u64; 2] {
        let name = packet
            .get(12..)
            .and_then(|rest| rest.split(|byte| *byte == 0).next());
        let question = (from.ip(), name.map(<[u8]>::to_ascii_lowercase));
        [
            self.spent.hasher().hash_one(from),
            self.spent.hasher().hash_one(question),
        ]
    }

    fn is_over_share(&mut self, packet: &[u8], from: SocketAddr, now: Instant) -> bool {
        if now - self.since > SLOW_PERIOD {
            self.since = now;
            self.spent.clear();
        }
        let is_over = |key| self.spent.get(key).is_some_and(|spent| *spent > SLOW_SHARE);
        !self.spent.is_empty() && self.keys(packet, from).iter().any(is_over)
    }

    fn record(&mut self, packet: &[u8], from: SocketAddr, time: Duration) {
        for key in self.keys(packet, from) {
            // Limited, because the thread may have been preempted.
            *self.spent.entry(key).or_default() += time.min(SLOW_SHARE / 8);
        }
    }
}

async fn serve_udp(shared: Arc<Shared>, socket: Arc<UdpSocket>) {
    let mut packet = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::with_capacity(REQUEST_BYTES_MAX);
    let mut slow = SlowAnswers {
        since: Instant::now(),
        spent: HashMap::new(),
    };
    loop {
        if socket.readable().await.is_err() {
            // Avoid a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..BURST {
            let (length, from) = match socket.try_recv_from(&mut packet) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    slow.spent.clear();
                    break;
                }
                // An ICMP error for an earlier reply.
                Err(_) => continue,
            };
            let packet = &packet[..length];
            let started = Instant::now();
            if slow.is_over_share(packet, from, started) {
                truncate(&socket, packet, from).await;
                continue;
            }
            let pending = shared.answer(packet, from.ip(), Transport::Udp, &mut reply);
            let elapsed = started.elapsed();
            if elapsed >= SLOW_ANSWER {
                // Checked before the reply is sent. The sender's next query could look like a backlog afterwards.
                match socket.try_peek_sender() {
                    Ok(_) => slow.record(packet, from, elapsed),
                    Err(_) => slow.spent.clear(),
                }
                limits::yield_if_due().await;
            }
            if let Some(pending) = pending {
                let tasks = shared.server.tasks();
                let shared = Arc::clone(&shared);
                let socket = Arc::clone(&socket);
                let query = packet.to_vec();
                tasks.spawn("forward", async move {
                    if let Some(Some(reply)) =
                        shared.server.draining().run_until_cancelled(pending).await
                    {
                        send(&shared, &socket, &query, &reply, from).await;
                    }
                });
            } else if !reply.is_empty() {
                send(&shared, &socket, packet, &reply, from).await;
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
        // Exempt localhost, typically a caching resolver: a remote attacker cannot forge that address.
        || is_localhost(ip)
        || shared.rate.allow(ip);
    if allowed {
        send_datagram(socket, reply, to).await;
    } else {
        truncate(socket, query, to).await;
    }
}

/// Makes a client repeat its query over TCP.
async fn truncate(socket: &UdpSocket, query: &[u8], to: SocketAddr) {
    if let Some(truncated) = empty_response(query, ResponseCode::NoError) {
        metrics::count(metrics::DNS_RATE_LIMITED);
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

fn serve_tcp(shared: &Arc<Shared>, listener: TcpListener, tls: Option<Arc<ReloadableServer>>) {
    let state = Arc::clone(shared);
    shared
        .server
        .listen(listener, tls, &shared.limiter, move |connection| {
            let draining = connection.draining.clone();
            let serving = serve_connection(Arc::clone(&state), connection);
            async move {
                metrics::count(metrics::DNS_OPENED);
                let _closed = ConnectionCloseGuard;
                draining.run_until_cancelled(serving).await;
            }
        });
}

/// Counts a connection as closed, even if its task is cancelled.
struct ConnectionCloseGuard;

impl Drop for ConnectionCloseGuard {
    fn drop(&mut self) {
        metrics::count(metrics::DNS_CLOSED);
    }
}

/// Answers queries one at a time. Any error closes the connection.
async fn serve_connection(shared: Arc<Shared>, connection: Connection) -> Option<()> {
    let mut stream = connection.stream;
    let mut packet = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::new();
    loop {
        limits::yield_if_due().await;
        let length = timeout(IDLE_TIMEOUT, stream.read_u16()).await.ok()?.ok()?;
        let packet = packet.get_mut(..usize::from(length))?;
        timeout(IDLE_TIMEOUT, stream.read_exact(packet))
            .await
            .ok()?
            .ok()?;
        if connection.account.is_rejected() {
            reply = empty_response(packet, ResponseCode::Refused)?;
        } else if let Some(pending) =
            shared.answer(packet, connection.peer.ip(), Transport::Tcp, &mut reply)
        {
            reply = pending.await?;
        }
        let length = u16::try_from(reply.len())
            .ok()
            .filter(|length| *length > 0)?;
        let writing = async {
            stream
                .write_all(&[&length.to_be_bytes(), &reply[..]].concat())
                .await?;
            stream.flush().await
        };
        timeout(WRITE_TIMEOUT, writing).await.ok()?.ok()?;
    }
}
