//! A UDP socket that takes in and sends whole trains of datagrams, for a thread that may block on it.

use std::{
    io::{self, IoSliceMut},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context, Result};
use quinn_udp::{EcnCodepoint, RecvMeta, Transmit, UdpSocketState};

use crate::wan::queue::Packet;

/// How long a read blocks before its thread looks whether it should end.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Kernel buffers: 30 ms at 1 Gbit/s, so that a thread that waits for a core loses nothing.
const KERNEL_BYTES: usize = 4 << 20;

/// A train is at most what the length field of IP can say.
const BATCH_BYTES: usize = 65_536;

/// Where a train is received.
#[derive(Debug)]
pub(super) struct ReceiveBuffer(Vec<u8>);

impl Default for ReceiveBuffer {
    fn default() -> Self {
        Self(vec![0; BATCH_BYTES])
    }
}

/// A train of datagrams from one sender, all of one length but the last.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    pub(super) from: SocketAddr,
    pub(super) bytes: &'a [u8],
    pub(super) stride: usize,
    pub(super) ecn: Option<EcnCodepoint>,
}

impl Batch<'_> {
    /// How many datagrams these many bytes of it are.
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

/// The socket.
#[derive(Debug)]
pub(in crate::wan) struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl Socket {
    pub(super) fn bind() -> Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).context("bind a datagram port")?;
        let state = UdpSocketState::new((&socket).into()).context("prepare a datagram port")?;
        state.set_recv_buffer_size((&socket).into(), KERNEL_BYTES)?;
        state.set_send_buffer_size((&socket).into(), KERNEL_BYTES)?;
        // The state makes it non-blocking, for the async runtimes it is meant for.
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        Ok(Self { socket, state })
    }

    pub(super) fn address(&self) -> Result<SocketAddr> {
        self.socket.local_addr().context("read the bound port")
    }

    /// The next train; `None` when none came for a while.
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

    /// Sends a train; what the kernel refuses is lost, as on any network.
    pub(in crate::wan) fn send(&self, packet: &Packet) {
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
