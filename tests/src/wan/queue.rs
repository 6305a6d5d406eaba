//! The sockets of the UDP proxy, and its queue of datagrams in flight.
//!
//! A thread delivers the datagrams, because a condition variable is precise to about 0.1 ms. Tokio's timer has a
//! resolution of 1 ms, and a busy test runtime would add delay.

use std::{
    collections::BTreeMap,
    io::{self, IoSliceMut},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use quinn_udp::{EcnCodepoint, RecvMeta, Transmit, UdpSocketState};

use super::{counters::Counters, model::PathModel};

/// Socket buffer size: 30 ms at 1 Gbit/s, so that nothing is lost while a thread waits for a core.
const KERNEL_BYTES: usize = 4 << 20;

/// The IP length field limits the size of a batch.
const BATCH_BYTES: usize = 65_536;

/// Per direction: 400 ms at 1 Gbit/s, which exceeds every tested delay.
const IN_FLIGHT_BYTES_MAX: usize = 50 << 20;

/// How often an idle thread checks whether the proxy has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One or more datagrams with the same destination and arrival time.
#[derive(Debug)]
pub(super) struct Packet {
    pub(super) socket: Arc<Socket>,
    pub(super) to: SocketAddr,
    pub(super) bytes: Vec<u8>,
    /// Length of each datagram. The last may be shorter.
    pub(super) stride: usize,
    pub(super) packets: u64,
    pub(super) ecn: Option<quinn_udp::EcnCodepoint>,
}

#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) path: PathModel,
    /// Ordered by arrival time, then by sequence number.
    packets: BTreeMap<(Instant, u64), Packet>,
    bytes: usize,
    sequence: u64,
    stopped: bool,
}

impl InFlight {
    /// Schedules a packet. Returns it if too many bytes are in flight.
    pub(super) fn push(&mut self, at: Instant, packet: Packet) -> Result<(), Packet> {
        if self.bytes + packet.bytes.len() > IN_FLIGHT_BYTES_MAX {
            return Err(packet);
        }
        self.bytes += packet.bytes.len();
        self.sequence += 1;
        self.packets.insert((at, self.sequence), packet);
        Ok(())
    }

    fn take_due(&mut self, now: Instant) -> Option<Packet> {
        let packet = self
            .packets
            .first_entry()
            .filter(|first| first.key().0 <= now)?
            .remove();
        self.bytes -= packet.bytes.len();
        Some(packet)
    }
}

#[derive(Debug)]
pub(super) struct Queue {
    in_flight: Mutex<InFlight>,
    changed: Condvar,
}

impl Queue {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            in_flight: Mutex::new(InFlight {
                path: PathModel::new(seed),
                packets: BTreeMap::new(),
                bytes: 0,
                sequence: 0,
                stopped: false,
            }),
            changed: Condvar::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, InFlight> {
        self.in_flight
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    pub(super) fn stop(&self) {
        self.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Sends packets when they are due, until the queue is stopped. Drops them while `is_cut`.
    pub(super) fn deliver_loop(&self, counters: &Counters, is_cut: impl Fn() -> bool) {
        while let Some(packet) = self.next() {
            if is_cut() {
                counters.lost(packet.packets, packet.bytes.len());
            } else {
                // In this order, the counters include every packet that has been received.
                counters.delivered(packet.packets, packet.bytes.len());
                packet.socket.send(&packet);
            }
        }
    }

    fn next(&self) -> Option<Packet> {
        let mut in_flight = self.lock();
        loop {
            if in_flight.stopped {
                return None;
            }
            let now = Instant::now();
            if let Some(packet) = in_flight.take_due(now) {
                return Some(packet);
            }
            let wait = in_flight
                .packets
                .keys()
                .next()
                .map_or(POLL_INTERVAL, |(at, _)| *at - now);
            in_flight = self
                .changed
                .wait_timeout(in_flight, wait.min(POLL_INTERVAL))
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }
}

#[derive(Debug)]
pub(super) struct ReceiveBuffer(Vec<u8>);

impl Default for ReceiveBuffer {
    fn default() -> Self {
        Self(vec![0; BATCH_BYTES])
    }
}

/// Datagrams from one sender that the kernel coalesced (GRO). All but the last have length `stride`.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    pub(super) from: SocketAddr,
    pub(super) bytes: &'a [u8],
    pub(super) stride: usize,
    pub(super) ecn: Option<EcnCodepoint>,
}

impl Batch<'_> {
    pub(super) fn packets_in(&self, bytes: usize) -> u64 {
        u64::try_from(bytes.div_ceil(self.stride.max(1)).max(1)).unwrap_or(u64::MAX)
    }

    pub(super) fn packets(&self) -> u64 {
        self.packets_in(self.bytes.len())
    }

    pub(super) fn datagrams(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.chunks(self.stride.max(1))
    }
}

/// A blocking UDP socket that sends and receives batches.
#[derive(Debug)]
pub(super) struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl Socket {
    pub(super) fn bind() -> Result<Self> {
        Self::bind_to((Ipv4Addr::LOCALHOST, 0).into())
    }

    pub(super) fn bind_to(address: SocketAddr) -> Result<Self> {
        let socket = UdpSocket::bind(address).context("bind a datagram port")?;
        let state = UdpSocketState::new((&socket).into()).context("prepare a datagram port")?;
        state.set_recv_buffer_size((&socket).into(), KERNEL_BYTES)?;
        state.set_send_buffer_size((&socket).into(), KERNEL_BYTES)?;
        // `UdpSocketState::new` made the socket non-blocking.
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        Ok(Self { socket, state })
    }

    pub(super) fn address(&self) -> Result<SocketAddr> {
        self.socket.local_addr().context("read the bound port")
    }

    /// Returns the next batch, or `None` after a timeout.
    pub(super) fn receive<'a>(&self, buffer: &'a mut ReceiveBuffer) -> Option<Batch<'a>> {
        let mut meta = [RecvMeta::default()];
        let received = {
            let mut bufs = [IoSliceMut::new(&mut buffer.0)];
            self.state.recv((&self.socket).into(), &mut bufs, &mut meta)
        };
        let [meta] = meta;
        let is_valid = received.is_ok_and(|batches| batches == 1) && meta.len > 0;
        is_valid.then(|| Batch {
            from: meta.addr,
            bytes: &buffer.0[..meta.len],
            stride: meta.stride,
            ecn: meta.ecn,
        })
    }

    /// Ignores errors: datagrams that the kernel rejects are lost.
    pub(super) fn send(&self, packet: &Packet) {
        let transmit = |contents, segment_size| Transmit {
            destination: packet.to,
            ecn: packet.ecn,
            contents,
            segment_size,
            src_ip: None,
        };
        let send = |transmit: &Transmit<'_>| -> io::Result<()> {
            self.state.try_send((&self.socket).into(), transmit)
        };
        if packet.bytes.len() <= packet.stride {
            drop(send(&transmit(&packet.bytes, None)));
            return;
        }
        let at_once = self.state.max_gso_segments().max(1) * packet.stride;
        for part in packet.bytes.chunks(at_once) {
            drop(send(&transmit(part, Some(packet.stride))));
        }
    }
}
