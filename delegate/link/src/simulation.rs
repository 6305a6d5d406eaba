//! An in-memory network with UDP and TCP for simulated [`Process`]es. Only tests enable this module.
//!
//! A test installs a function that decides the delay or loss of each packet. `net.rs` then opens simulated sockets instead
//! of real sockets, so that the real links and routes run on virtual time. The module also simulates TCP load balancers,
//! and holds the switch for deliberately planted bugs.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    ops::Range,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::{StreamExt, stream::BoxStream};
use meridian_runtime::{
    connect::Stream,
    simulation::{Process, inherit},
};
use parking_lot::Mutex;
use quinn::{
    AsyncTimer, AsyncUdpSocket, EndpointConfig, Runtime, TokioRuntime, TransportConfig, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::mpsc,
    time::{Instant, Sleep, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

/// The ports for UDP sockets that are bound to port zero.
const UDP_PORTS: Range<u16> = 10_000..40_000;

/// The source ports of TCP connections.
const TCP_PORTS: Range<u16> = 40_000..u16::MAX;

/// TCP's buffers, and the segments in flight.
const TCP_BYTES: usize = 64 << 10;
const SEGMENTS_MAX: usize = 1024;

/// Linux's first retransmission timeouts for a SYN and for data. They double with each attempt, and the sender gives up
/// after `TRANSMISSIONS_MAX` attempts.
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
const TRANSMISSIONS_MAX: u32 = 7;

thread_local! {
    static NETWORK: RefCell<Option<Arc<Network>>> = const { RefCell::new(None) };
    static PLANTED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the delay of a packet from one address to another, or `None` if it is lost.
type Route = Box<dyn Fn(SocketAddr, SocketAddr) -> Option<Duration> + Send + Sync>;

struct Network {
    route: Route,
    sockets: Mutex<BTreeMap<SocketAddr, Weak<Socket>>>,
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::Sender<(Stream, SocketAddr)>>>,
    /// The load balancers, each with its backends.
    balancers: Mutex<BTreeMap<SocketAddr, Vec<SocketAddr>>>,
    /// How many ports each machine has taken.
    ports: Mutex<BTreeMap<IpAddr, usize>>,
}

impl Network {
    fn current() -> Option<(Arc<Self>, IpAddr)> {
        Some((NETWORK.with_borrow(Clone::clone)?, Process::current()?.ip))
    }

    fn next_address(&self, ip: IpAddr, ports: Range<u16>) -> SocketAddr {
        let mut taken = self.ports.lock();
        let count = taken.entry(ip).or_default();
        *count += 1;
        SocketAddr::new(ip, ports.start + (*count % ports.len()) as u16)
    }

    /// Repeats a TCP segment until it passes. Returns its time of arrival, or `None` if the sender gives up.
    async fn transmit(&self, from: SocketAddr, to: SocketAddr, wait: Duration) -> Option<Instant> {
        for attempt in 0..TRANSMISSIONS_MAX {
            match (self.route)(from, to) {
                Some(delay) => return Some(Instant::now() + delay),
                None => sleep(wait * (1 << attempt)).await,
            }
        }
        None
    }

    async fn connect(self: Arc<Self>, ip: IpAddr, to: SocketAddr) -> io::Result<Stream> {
        let from = self.next_address(ip, TCP_PORTS);
        for (from, to) in [(from, to), (to, from)] {
            let arrival = self.transmit(from, to, SYN_TIMEOUT).await;
            sleep_until(arrival.ok_or(io::ErrorKind::TimedOut)?).await;
        }
        let (client, client_end) = duplex(TCP_BYTES);
        let (server, server_end) = duplex(TCP_BYTES);
        let backends = self.balancers.lock().get(&to).cloned();
        if let Some(backend) = backends.and_then(fastrand::choice) {
            self.clone().balance(server, to.ip(), backend);
        } else {
            let listener = self.listeners.lock().get(&to).cloned();
            let accepted =
                listener.and_then(|listener| listener.try_send((Box::new(server), from)).ok());
            accepted.ok_or(io::ErrorKind::ConnectionRefused)?;
        }
        let (from_client, to_client) = split(client_end);
        let (from_server, to_server) = split(server_end);
        // These tasks simulate the kernels, so they keep running when a simulated process is frozen or killed.
        tokio::spawn(self.clone().carry((from, from_client), (to, to_server)));
        tokio::spawn(self.carry((to, from_server), (from, to_client)));
        Ok(Box::new(client))
    }

    fn balance(self: Arc<Self>, mut client: DuplexStream, ip: IpAddr, backend: SocketAddr) {
        tokio::spawn(async move {
            let mut backend = self.connect(ip, backend).await?;
            tokio::io::copy_bidirectional(&mut client, &mut backend).await
        });
    }

    async fn carry(
        self: Arc<Self>,
        (from, mut reader): (SocketAddr, ReadHalf<DuplexStream>),
        (to, mut writer): (SocketAddr, WriteHalf<DuplexStream>),
    ) {
        let (sender, mut in_flight) = mpsc::channel(SEGMENTS_MAX);
        let sending = async move {
            loop {
                let mut segment = Vec::with_capacity(TCP_BYTES / 16);
                let length = reader.read_buf(&mut segment).await.ok()?;
                let arrival = self.transmit(from, to, RETRANSMISSION_TIMEOUT).await?;
                sender.send((arrival, segment)).await.ok()?;
                if length == 0 {
                    return Some(());
                }
            }
        };
        let delivering = async move {
            while let Some((arrival, segment)) = in_flight.recv().await {
                sleep_until(arrival).await;
                writer.write_all(&segment).await?;
            }
            writer.shutdown().await
        };
        let _ = tokio::join!(sending, delivering);
    }
}

/// Gives the simulated processes of this thread a new network.
pub fn install(route: Route) {
    NETWORK.set(Some(Arc::new(Network {
        route,
        sockets: Mutex::default(),
        listeners: Mutex::default(),
        balancers: Mutex::default(),
        ports: Mutex::default(),
    })));
}

/// Adds a TCP load balancer. It accepts every connection, and gives it to a random backend, even a dead one.
pub fn add_balancer(address: SocketAddr, backends: Vec<SocketAddr>) {
    if let Some(network) = NETWORK.with_borrow(Clone::clone) {
        network.balancers.lock().insert(address, backends);
    }
}

/// Whether a packet between these addresses belongs to a TCP connection.
pub fn is_tcp(from: SocketAddr, to: SocketAddr) -> bool {
    TCP_PORTS.contains(&from.port()) || TCP_PORTS.contains(&to.port())
}

/// Switches on the deliberate bug with this name in the simulated processes of this thread. `None` switches all bugs off.
pub fn plant(bug: Option<String>) {
    PLANTED.set(bug);
}

/// Whether [`plant`] has switched on `bug`.
pub fn is_planted(bug: &str) -> bool {
    PLANTED.with_borrow(|planted| planted.as_deref() == Some(bug))
}

/// Lowers the stream limit in a simulation. quinn prepares every permitted stream during the handshake, which would take
/// half of a simulation's running time.
pub(crate) fn limit_streams(config: &mut TransportConfig) {
    if Process::current().is_some() {
        config.max_concurrent_bidi_streams(256u32.into());
    }
}

/// Returns quinn's settings for the simulated network. Like the functions below, it returns `None` outside a simulation.
pub(crate) fn quic_settings() -> Option<(EndpointConfig, Arc<dyn Runtime>)> {
    Network::current()?;
    let mut config = EndpointConfig::default();
    config.rng_seed(Some(std::array::from_fn(|_| fastrand::u8(..))));
    Some((config, Arc::new(Simulated)))
}

pub(crate) async fn connect_tcp(
    addresses: &[SocketAddr],
) -> Option<io::Result<(Stream, SocketAddr)>> {
    let (network, ip) = Network::current()?;
    let stream = network.connect(ip, addresses[0]).await;
    Some(stream.map(|stream| (stream, addresses[0])))
}

pub(crate) fn listen_tcp(address: SocketAddr) -> Option<BoxStream<'static, (Stream, SocketAddr)>> {
    let (network, _) = Network::current()?;
    let (sender, backlog) = mpsc::channel(SEGMENTS_MAX);
    network.listeners.lock().insert(address, sender);
    Some(ReceiverStream::new(backlog).boxed())
}

pub(crate) fn bind_udp(port: u16) -> Option<Arc<dyn AsyncUdpSocket>> {
    let (network, ip) = Network::current()?;
    let address = match port {
        0 => network.next_address(ip, UDP_PORTS),
        port => SocketAddr::new(ip, port),
    };
    let socket = Arc::new(Socket {
        address,
        network: network.clone(),
        inbox: Mutex::new(Inbox {
            packets: BTreeMap::new(),
            count: 0,
            timer: Box::pin(sleep(Duration::ZERO)),
            reader: Waker::noop().clone(),
        }),
    });
    network
        .sockets
        .lock()
        .insert(address, Arc::downgrade(&socket));
    Some(socket)
}

struct Socket {
    address: SocketAddr,
    network: Arc<Network>,
    inbox: Mutex<Inbox>,
}

struct Inbox {
    /// The sender and the contents, by time of arrival and then in the order of sending.
    packets: BTreeMap<(Instant, u64), (SocketAddr, Vec<u8>)>,
    count: u64,
    timer: Pin<Box<Sleep>>,
    reader: Waker,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Simulated)
    }

    fn try_send(&self, packet: &Transmit<'_>) -> io::Result<()> {
        let Network { route, sockets, .. } = &*self.network;
        let target = sockets
            .lock()
            .get(&packet.destination)
            .and_then(Weak::upgrade);
        if let (Some(target), Some(delay)) = (target, route(self.address, packet.destination)) {
            let inbox = &mut *target.inbox.lock();
            let arrival = Instant::now() + delay;
            if inbox.packets.is_empty() || arrival < inbox.timer.deadline() {
                inbox.reader.wake_by_ref();
            }
            inbox.count += 1;
            let contents = (self.address, packet.contents.to_vec());
            inbox.packets.insert((arrival, inbox.count), contents);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let inbox = &mut *self.inbox.lock();
        inbox.reader.clone_from(context.waker());
        let Some(first) = inbox.packets.first_entry() else {
            return Poll::Pending;
        };
        if first.key().0 > Instant::now() {
            inbox.timer.as_mut().reset(first.key().0);
            std::task::ready!(Future::poll(inbox.timer.as_mut(), context));
        }
        let (addr, contents) = first.remove();
        let len = contents.len();
        buffers[0][..len].copy_from_slice(&contents);
        meta[0] = RecvMeta {
            addr,
            len,
            stride: len,
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// Runs quinn's tasks as a part of the process that starts them.
#[derive(Debug)]
struct Simulated;

impl Runtime for Simulated {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(inherit(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> std::time::Instant {
        TokioRuntime.now()
    }
}

impl UdpPoller for Simulated {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
