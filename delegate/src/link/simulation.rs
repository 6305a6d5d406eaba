//! An in-memory network under the QUIC endpoints of simulated [`Process`]es. Only tests enable this module.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    io::{self, IoSliceMut},
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use meridian_runtime::simulation::{Process, inherit};
use parking_lot::Mutex;
use quinn::{
    AsyncTimer, AsyncUdpSocket, EndpointConfig, Runtime, ServerConfig, TokioRuntime,
    TransportConfig, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::time::{Instant, Sleep, sleep};

/// The first port for sockets that request none.
const EPHEMERAL_PORT: u16 = 10_000;

thread_local! {
    static NETWORK: RefCell<Option<Arc<Network>>> = const { RefCell::new(None) };
    static PLANTED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the delay of a packet from one address to another, or `None` if it is lost.
type Route = Box<dyn Fn(SocketAddr, SocketAddr) -> Option<Duration> + Send + Sync>;

struct Network {
    route: Route,
    sockets: Mutex<BTreeMap<SocketAddr, Weak<Socket>>>,
}

/// Gives the simulated processes of this thread a new network.
pub fn install(route: Route) {
    let sockets = Mutex::default();
    NETWORK.set(Some(Arc::new(Network { route, sockets })));
}

/// Switches on the bug with this name in the simulated processes of this thread, or none.
pub fn plant(bug: Option<String>) {
    PLANTED.set(bug);
}

pub(crate) fn is_planted(bug: &str) -> bool {
    PLANTED.with_borrow(|planted| planted.as_deref() == Some(bug))
}

/// quinn prepares every permitted stream during the handshake, which would take half of a simulation's time.
pub(super) fn limit_streams(config: &mut TransportConfig) {
    if Process::current().is_some() {
        config.max_concurrent_bidi_streams(256u32.into());
    }
}

/// Opens an endpoint at the address of the current process. Returns `None` outside a simulation.
pub(super) fn bind(
    port: u16,
    server: Option<ServerConfig>,
) -> Option<(quinn::Endpoint, SocketAddr)> {
    let socket = open(port)?;
    let address = socket.address;
    let mut config = EndpointConfig::default();
    config.rng_seed(Some(std::array::from_fn(|_| fastrand::u8(..))));
    let runtime = Arc::new(Simulated);
    let endpoint = quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime);
    Some((endpoint.expect("the socket has an address"), address))
}

fn open(port: u16) -> Option<Arc<Socket>> {
    let process = Process::current()?;
    let network = NETWORK.with_borrow(Clone::clone)?;
    let mut sockets = network.sockets.lock();
    let port = match port {
        0 => EPHEMERAL_PORT + sockets.len() as u16,
        port => port,
    };
    let address = SocketAddr::new(process.ip, port);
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
    sockets.insert(address, Arc::downgrade(&socket));
    Some(socket)
}

/// One end of a tunnel.
pub(super) struct ConnectedSocket {
    socket: Arc<Socket>,
    remote: SocketAddr,
}

impl ConnectedSocket {
    /// Returns `None` outside a simulation.
    pub(super) fn open(mut remote: SocketAddr) -> Option<Self> {
        let socket = open(0)?;
        if remote.ip().is_loopback() {
            remote.set_ip(socket.address.ip());
        }
        Some(Self { socket, remote })
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.socket.address
    }

    pub(super) fn send(&self, contents: &[u8]) -> io::Result<()> {
        self.socket.try_send(&Transmit {
            destination: self.remote,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: None,
        })
    }

    pub(super) async fn recv(&self, packet: &mut [u8]) -> io::Result<usize> {
        let mut meta = [RecvMeta::default()];
        let mut buffers = [IoSliceMut::new(packet)];
        std::future::poll_fn(|context| self.socket.poll_recv(context, &mut buffers, &mut meta))
            .await?;
        Ok(meta[0].len)
    }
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
        let Network { route, sockets } = &*self.network;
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
