//! The sockets of the DNS port.
//!
//! Owns UDP and TCP loops. Invariants: a packet is answered where it is read, so none waits in a queue of
//! ours; connections and forwarded questions are bounded in number and time. It knows no record.

use std::{io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use meridian_runtime::{
    TaskGroup,
    tls::{self, ReloadableServer},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::timeout,
};

use super::{
    forward::Resolvers,
    metrics::OpenConnection,
    packet::Transport,
    zone::{Outcome, Zone},
};
use crate::clients::Clients;

/// Packets answered before others of the runtime get their turn: at 5 µs each, a fifth of a millisecond.
const BURST: usize = 40;

/// A request is a question and EDNS; what is longer is none.
const REQUEST_BYTES_MAX: usize = 4096;

/// TCP connections at once; each holds a buffer of some kilobytes.
const CONNECTIONS_MAX: usize = 1024;

/// Of these one client's.
const CONNECTIONS_OF_ONE: usize = CONNECTIONS_MAX / 8;

/// A connection on which nothing is asked for so long is closed.
const IDLE: Duration = Duration::from_secs(10);

/// And one that does not take its answer.
const WRITE_DEADLINE: Duration = Duration::from_secs(5);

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
        tasks: &TaskGroup,
    ) -> std::io::Result<Self> {
        let tasks = tasks.child("dns");
        let address = ports.as_ref().map(Ports::local_addr).transpose()?;
        let (udp, tcp) = ports.map(|Ports { udp, tcp }| (udp, tcp)).unzip();
        let shared = Arc::new(Shared {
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
            let (serving, stop) = (serve_tcp(Arc::clone(&shared), listener, tls), tasks.token());
            tasks.spawn_permanent("tcp", async move {
                stop.run_until_cancelled(serving).await.unwrap_or(())
            });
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
            match shared.zone.answer(packet, ip, Transport::Udp, &mut reply) {
                Outcome::Reply => send(&socket, &reply, from).await,
                Outcome::Silence => {}
                Outcome::Forward => {
                    let resolvers = shared.resolvers.as_ref();
                    let asking = resolvers.and_then(|asked| asked.ask(packet, Transport::Udp));
                    if let Some(asking) = asking {
                        send_later(&shared, &socket, asking, from);
                    }
                }
                Outcome::Alias => {
                    let resolvers = shared.resolvers.as_ref();
                    let asking =
                        resolvers.and_then(|asked| asked.complete(packet, &reply, Transport::Udp));
                    match asking {
                        Some(asking) => send_later(&shared, &socket, asking, from),
                        None => send(&socket, &reply, from).await,
                    }
                }
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Sends, waiting for room at most once: whoever asks again gets an answer then.
async fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    match socket.try_send_to(reply, to) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            let _ = timeout(WRITE_DEADLINE, socket.send_to(reply, to)).await;
        }
        Ok(_) | Err(_) => {}
    }
}

/// Sends what resolvers answer, when they do.
fn send_later(
    shared: &Arc<Shared>,
    socket: &Arc<UdpSocket>,
    asking: impl Future<Output = Option<Vec<u8>>> + Send + 'static,
    from: SocketAddr,
) {
    let (socket, stop) = (Arc::clone(socket), shared.tasks.token());
    shared.tasks.spawn("forward", async move {
        if let Some(Some(reply)) = stop.run_until_cancelled(asking).await {
            send(&socket, &reply, from).await;
        }
    });
}

async fn serve_tcp(shared: Arc<Shared>, listener: TcpListener, tls: Option<Arc<ReloadableServer>>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let clients = Clients::new(CONNECTIONS_OF_ONE);
    loop {
        let Ok(seat) = Arc::clone(&room).acquire_owned().await else {
            return;
        };
        let Ok((stream, from)) = listener.accept().await else {
            // Out of file descriptors, as a rule.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let Some(place) = clients.enter(from.ip()) else {
            continue;
        };
        let (serving, stop) = (
            serve_connection(Arc::clone(&shared), stream, from, tls.clone()),
            shared.tasks.token(),
        );
        shared.tasks.spawn("connection", async move {
            let _open = OpenConnection::opened();
            stop.run_until_cancelled(serving).await;
            drop((seat, place));
        });
    }
}

async fn serve_connection(
    shared: Arc<Shared>,
    stream: TcpStream,
    from: SocketAddr,
    tls: Option<Arc<ReloadableServer>>,
) {
    let _ = stream.set_nodelay(true);
    tls::serve(tls.as_deref(), stream, |stream, _| {
        serve_stream(shared, stream, from)
    })
    .await;
}

/// Answers one question after the other; whatever is wrong ends the connection.
async fn serve_stream(
    shared: Arc<Shared>,
    mut stream: tls::Stream<TcpStream>,
    from: SocketAddr,
) -> Option<()> {
    let mut packet = vec![0; REQUEST_BYTES_MAX];
    let mut reply = Vec::new();
    loop {
        let length = timeout(IDLE, stream.read_u16()).await.ok()?.ok()?;
        let packet = packet.get_mut(..usize::from(length))?;
        timeout(IDLE, stream.read_exact(packet)).await.ok()?.ok()?;
        let ip = from.ip().to_canonical();
        match shared.zone.answer(packet, ip, Transport::Tcp, &mut reply) {
            Outcome::Reply => {}
            Outcome::Silence => return None,
            Outcome::Forward => {
                let asking = shared.resolvers.as_ref()?.ask(packet, Transport::Tcp)?;
                reply = asking.await?;
            }
            Outcome::Alias => {
                let resolvers = shared.resolvers.as_ref()?;
                if let Some(asking) = resolvers.complete(packet, &reply, Transport::Tcp) {
                    reply = asking.await?;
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
        timeout(WRITE_DEADLINE, writing).await.ok()?.ok()?;
    }
}
