//! The virtual UDP socket under a QUIC endpoint, which lets a link run over UDP or TCP and change between them.
//!
//! Each link has a *carrier*: a UDP flow with its own source port, or a TCP connection with length-prefixed packets. quinn expects one
//! UDP socket, so this module gives each carrier an *alias*, a multicast address that exists only here:
//!
//! - A packet that quinn sends to an alias goes out through that alias's carrier.
//! - A packet that arrives on a carrier appears to quinn to come from the alias.
//! - To change a link's path, the dialling end assigns another carrier to the alias. The accepting end sees an ordinary
//!   QUIC migration (RFC 9000, section 9).
//! - An alias expires when nothing has been sent to it for some time, which closes its carrier.
//!
//! Sending on a carrier must never block, because that would stall all other links of the endpoint. Packets are dropped instead.

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use meridian_runtime::{connect::Stream, tick};
use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter},
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The largest UDP payload that quinn accepts.
const PACKET_BYTES_MAX: usize = 1472;

/// The length of each queue between QUIC and TCP. An outgoing entry has up to ten packets.
const QUEUED_MAX: usize = 256;

/// A packet that has waited this long for TCP is dropped, unless it is in the last entry of the queue and so delays no other packet.
/// QUIC needs such losses to detect congestion. Without them, it would let a snapshot queue up in front of the heartbeats.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);

const BUFFER_BYTES: usize = 32 << 10;

/// An alias ends after so many seconds without an outgoing packet. That is longer than a link's idle timeout.
const IDLE_SECONDS_MAX: u8 = 12;

/// The seconds that a released alias has left at most, so that the packet that closes its link can still be sent. The countdown ticks
/// once a second, so 2 means 1 to 2 s. A release never extends an alias that would expire sooner.
const RELEASED_SECONDS: u8 = 2;

/// How traffic reaches another machine. The better paths come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    /// UDP, directly to the machine.
    Udp,
    /// TCP, directly to the machine.
    Tcp,
    /// TCP, through another machine of the site, to which the site's load balancer has given the connection.
    Sibling,
    /// TCP, through the named machine or site.
    Detour(String),
}

/// A UDP flow or a TCP connection.
pub(crate) struct Carrier {
    pub(crate) path: Path,
    /// The address of the next machine on the path.
    pub(crate) remote: SocketAddr,
    /// The machine that has opened the carrier, or `None` if this machine has opened it.
    pub(crate) caller: Option<String>,
    /// Cancelled when the carrier should be replaced.
    pub(crate) failed: CancellationToken,
    /// The alias from which incoming packets seem to come.
    alias: Arc<Mutex<SocketAddr>>,
    output: Output,
}

enum Output {
    Udp(Arc<dyn AsyncUdpSocket>),
    Tcp {
        /// The queue of outgoing packets, with the time at which they were queued. Each packet has a length prefix of two bytes.
        queue: mpsc::Sender<(Instant, Vec<u8>)>,
        /// Closes the connection even if a write to it is stuck.
        _close: DropGuard,
    },
}

pub(crate) struct Socket {
    /// The real UDP socket, which serves the peers that have no alias.
    udp: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    aliases: Mutex<Aliases>,
    inbox: mpsc::Sender<(SocketAddr, Vec<u8>)>,
    inputs: Mutex<Inputs>,
}

#[derive(Default)]
struct Aliases {
    entries: BTreeMap<SocketAddr, Entry>,
    count: u32,
}

struct Entry {
    carrier: Arc<Carrier>,
    seconds_left: u8,
    is_released: bool,
}

struct Inputs {
    /// The packets of all TCP connections.
    inbox: mpsc::Receiver<(SocketAddr, Vec<u8>)>,
    flows: Vec<Weak<Carrier>>,
    /// The input that was read last. The inputs are read in turn, so that a busy input cannot starve the others.
    next: usize,
    reader: Waker,
}

impl Socket {
    pub(crate) fn new(udp: Arc<dyn AsyncUdpSocket>) -> io::Result<Arc<Self>> {
        let (sender, inbox) = mpsc::channel(QUEUED_MAX);
        Ok(Arc::new(Self {
            is_ipv6: udp.local_addr()?.is_ipv6(),
            udp,
            aliases: Mutex::default(),
            inbox: sender,
            inputs: Mutex::new(Inputs {
                inbox,
                flows: Vec::new(),
                next: 0,
                reader: Waker::noop().clone(),
            }),
        }))
    }

    /// Returns a new alias whose packets go from `flow` to `remote`.
    pub(crate) fn add_udp(&self, flow: Arc<dyn AsyncUdpSocket>, remote: SocketAddr) -> SocketAddr {
        let (alias, carrier) = self.add((Path::Udp, remote), None, Output::Udp(flow));
        let mut inputs = self.inputs.lock();
        inputs.flows.push(Arc::downgrade(&carrier));
        inputs.reader.wake_by_ref();
        alias
    }

    /// Returns a new alias whose packets travel in `stream`, and the task that carries them until just after `stop`.
    pub(crate) fn add_tcp(
        &self,
        stream: Stream,
        path: (Path, SocketAddr),
        caller: Option<String>,
        stop: CancellationToken,
    ) -> (SocketAddr, impl Future<Output = ()> + use<>) {
        let (queue, outgoing) = mpsc::channel(QUEUED_MAX);
        let stop = stop.child_token();
        let _close = stop.clone().drop_guard();
        let (alias, carrier) = self.add(path, caller, Output::Tcp { queue, _close });
        let (reader, writer) = tokio::io::split(stream);
        let reading = read_packets(reader, carrier.alias.clone(), self.inbox.clone());
        let failed = carrier.failed.clone().drop_guard();
        let carrying = async move {
            let _failed = failed;
            let stopped = async {
                stop.cancelled().await;
                // Keep running briefly, because the endpoint is about to send the packet that closes the link.
                sleep(QUEUE_DELAY_MAX).await;
            };
            tokio::select! {
                _ = reading => {}
                _ = write_packets(writer, outgoing) => {}
                () = stopped => {}
            }
        };
        (alias, carrying)
    }

    fn add(
        &self,
        (path, remote): (Path, SocketAddr),
        caller: Option<String>,
        output: Output,
    ) -> (SocketAddr, Arc<Carrier>) {
        let alias = self.new_alias();
        let carrier = Arc::new(Carrier {
            path,
            remote,
            caller,
            failed: CancellationToken::new(),
            alias: Arc::new(alias.into()),
            output,
        });
        self.assign(alias, carrier.clone());
        (alias, carrier)
    }

    /// Returns an unused alias. Aliases are multicast addresses, because no real packet has a multicast source.
    fn new_alias(&self) -> SocketAddr {
        let count = &mut self.aliases.lock().count;
        *count = count.wrapping_add(1);
        let [high, rest @ ..] = count.to_be_bytes();
        let ip = Ipv4Addr::new(239, rest[0], rest[1], rest[2]);
        let ip: IpAddr = if self.is_ipv6 {
            ip.to_ipv6_mapped().into()
        } else {
            ip.into()
        };
        SocketAddr::new(ip, 1 + u16::from(high))
    }

    fn assign(&self, alias: SocketAddr, carrier: Arc<Carrier>) -> Option<Entry> {
        let entry = Entry {
            carrier,
            seconds_left: IDLE_SECONDS_MAX,
            is_released: false,
        };
        self.aliases.lock().entries.insert(alias, entry)
    }

    pub(crate) fn carrier(&self, alias: SocketAddr) -> Option<Arc<Carrier>> {
        Some(self.aliases.lock().entries.get(&alias)?.carrier.clone())
    }

    /// Assigns `carrier` to `alias`. The alias that had this carrier before receives nothing from now on.
    pub(crate) fn switch(&self, alias: SocketAddr, carrier: Arc<Carrier>) {
        *carrier.alias.lock() = alias;
        if let Some(former) = self.assign(alias, carrier) {
            // Keep the former carrier open briefly under a temporary alias, because the peer uses it for another round trip.
            let holder = self.new_alias();
            self.assign(holder, former.carrier);
            self.release(holder);
        }
    }

    /// Makes `alias` expire within `RELEASED_SECONDS`, even if packets are still sent to it.
    pub(crate) fn release(&self, alias: SocketAddr) {
        if let Some(entry) = self.aliases.lock().entries.get_mut(&alias) {
            entry.is_released = true;
            entry.seconds_left = entry.seconds_left.min(RELEASED_SECONDS);
        }
    }

    /// Closes the carriers on which nothing has been sent for some time. Never returns.
    ///
    /// Dropping a link's handles is not enough to close its carrier, because streams can outlive every handle of their link.
    pub(crate) async fn expire_aliases(self: Arc<Self>) {
        loop {
            tick(Duration::from_secs(1)).await;
            self.aliases.lock().entries.retain(|_, entry| {
                entry.seconds_left -= 1;
                entry.seconds_left > 0
            });
            let flows = &mut self.inputs.lock().flows;
            flows.retain(|flow| flow.strong_count() > 0);
        }
    }

    fn carrier_for_sending(&self, alias: SocketAddr) -> Option<Arc<Carrier>> {
        let mut aliases = self.aliases.lock();
        let entry = aliases.entries.get_mut(&alias)?;
        if !entry.is_released {
            entry.seconds_left = IDLE_SECONDS_MAX;
        }
        Some(entry.carrier.clone())
    }
}

impl Carrier {
    /// Sends the packets, or drops them if the queue is full, as a network router does. Waiting would stall the endpoint's
    /// other links.
    fn send(&self, transmit: &Transmit<'_>) {
        let size = transmit.segment_size.unwrap_or(PACKET_BYTES_MAX);
        match &self.output {
            Output::Udp(flow) => {
                // Check the batch size on each send, because a socket can discover at any time that its interface cannot
                // split batches.
                let batch_bytes = size * flow.max_transmit_segments();
                for contents in transmit.contents.chunks(batch_bytes) {
                    let is_batch = contents.len() > size;
                    let _ = flow.try_send(&Transmit {
                        destination: self.remote,
                        ecn: transmit.ecn,
                        contents,
                        segment_size: is_batch.then_some(size),
                        src_ip: None,
                    });
                }
            }
            Output::Tcp { queue, .. } => {
                let packets = transmit.contents.chunks(size);
                let mut frames = Vec::with_capacity(transmit.contents.len() + 2 * packets.len());
                for packet in packets {
                    frames.extend_from_slice(&(packet.len() as u16).to_be_bytes());
                    frames.extend_from_slice(packet);
                }
                let _ = queue.try_send((Instant::now(), frames));
            }
        }
    }

    fn poll_flow(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Output::Udp(flow) = &self.output else {
            return Poll::Pending;
        };
        let count = std::task::ready!(flow.poll_recv(context, buffers, meta))?;
        let alias = *self.alias.lock();
        for packet in &mut meta[..count] {
            packet.addr = alias;
        }
        Poll::Ready(Ok(count))
    }
}

impl Inputs {
    fn poll_inbox(
        &mut self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut count = 0;
        while count < buffers.len()
            && let Poll::Ready(Some((addr, packet))) = self.inbox.poll_recv(context)
        {
            buffers[count][..packet.len()].copy_from_slice(&packet);
            meta[count] = RecvMeta {
                addr,
                len: packet.len(),
                stride: packet.len(),
                ..RecvMeta::default()
            };
            count += 1;
        }
        match count {
            0 => Poll::Pending,
            count => Poll::Ready(Ok(count)),
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !transmit.destination.ip().to_canonical().is_multicast() {
            return self.udp.try_send(transmit);
        }
        if let Some(carrier) = self.carrier_for_sending(transmit.destination) {
            carrier.send(transmit);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let inputs = &mut *self.inputs.lock();
        inputs.reader.clone_from(context.waker());
        let count = 2 + inputs.flows.len();
        for _ in 0..count {
            inputs.next = (inputs.next + 1) % count;
            let received = match inputs.next {
                0 => self.udp.poll_recv(context, buffers, meta),
                1 => inputs.poll_inbox(context, buffers, meta),
                index => match inputs.flows[index - 2].upgrade() {
                    Some(carrier) => carrier.poll_flow(context, buffers, meta),
                    None => Poll::Pending,
                },
            };
            if received.is_ready() {
                return received;
            }
        }
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.udp.fmt(f)
    }
}

async fn read_packets(
    reader: impl AsyncRead + Unpin,
    alias: Arc<Mutex<SocketAddr>>,
    inbox: mpsc::Sender<(SocketAddr, Vec<u8>)>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    while let length @ 1..=PACKET_BYTES_MAX = usize::from(reader.read_u16().await?) {
        let mut packet = vec![0; length];
        reader.read_exact(&mut packet).await?;
        let from = *alias.lock();
        inbox.send((from, packet)).await.map_err(io::Error::other)?;
    }
    Err(io::ErrorKind::InvalidData.into())
}

async fn write_packets(
    writer: impl AsyncWrite + Unpin,
    mut outgoing: mpsc::Receiver<(Instant, Vec<u8>)>,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    while let Some((sent, frames)) = outgoing.recv().await {
        if sent.elapsed() < QUEUE_DELAY_MAX || outgoing.is_empty() {
            writer.write_all(&frames).await?;
        }
        if outgoing.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
