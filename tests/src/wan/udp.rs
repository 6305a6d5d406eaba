//! The forwarder of datagrams: one near socket for all clients, a far socket of its own for each.
//!
//! Threads, not tasks: one that takes in on each socket, one that hands out on each way. Datagrams that
//! the kernel hands over as a train leave as a train, with the same marks, so a sender at 1 Gbit/s costs
//! thousands of system calls a second, not a hundred thousand. It ends with its handle.

mod session;
mod severed;
mod socket;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool, atomic::Ordering},
    thread,
    time::Instant,
};

use anyhow::{Context, Result};
use tokio::sync::watch;

use super::{
    REVERSE, Conditions, Gate, FORWARD, Traffic, Directions,
    counters::Counters,
    line::Delivery,
    queue::{Packet, Queue, InFlight},
};
use session::Sessions;
use severed::Severed;
pub(super) use socket::Socket;
use socket::{Batch, ReceiveBuffer};

/// A forwarder on its own port, in front of one address.
#[derive(Debug)]
pub struct UdpWan {
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// What the threads of one forwarder share.
#[derive(Debug)]
struct Shared {
    far: SocketAddr,
    near: Arc<Socket>,
    directions: watch::Sender<Directions>,
    queues: [Queue; 2],
    counters: [Counters; 2],
    sessions: Sessions,
    severed: [Severed; 2],
    stopped: AtomicBool,
}

impl UdpWan {
    /// Starts a forwarder before `far`, in clear weather; its chances come from `seed`.
    ///
    /// # Errors
    /// When no port is free or no thread can be started.
    pub fn start(far: SocketAddr, seed: u64) -> Result<Self> {
        let near = Arc::new(Socket::bind()?);
        let address = near.address()?;
        let shared = Arc::new(Shared {
            far,
            near,
            directions: watch::Sender::new([Conditions::default(); 2]),
            // Two streams of chances of one seed.
            queues: [Queue::new(seed), Queue::new(!seed)],
            counters: [Counters::udp(), Counters::udp()],
            sessions: Sessions::default(),
            severed: Default::default(),
            stopped: AtomicBool::new(false),
        });
        for direction in [FORWARD, REVERSE] {
            let shared = shared.clone();
            spawn("wan-out", move || shared.deliver_loop(direction))?;
        }
        let taking = shared.clone();
        spawn("wan-in", move || taking.receive_loop())?;
        Ok(Self { address, shared })
    }

    /// Where to send to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// What it leads to.
    #[must_use]
    pub fn far(&self) -> SocketAddr {
        self.shared.far
    }

    /// Changes both ways.
    pub fn set(&self, both: impl Into<Conditions>) {
        let both = both.into();
        self.shared.directions.send_replace([both, both]);
    }

    /// Changes each way.
    pub fn set_directions(&self, forward: Conditions, reverse: Conditions) {
        self.shared.directions.send_replace([forward, reverse]);
    }

    /// Opens or shuts both ways, and leaves them else as they are.
    pub fn gate(&self, gate: Gate) {
        self.shared
            .directions
            .send_modify(|directions| *directions = directions.map(|direction| direction.with_gate(gate)));
    }

    /// Carries nothing more for the client of this address, either way; others are not touched.
    pub fn sever(&self, client: SocketAddr) {
        self.sever_directions(client, true, true);
    }

    /// Carries for it again.
    pub fn rejoin(&self, client: SocketAddr) {
        self.sever_directions(client, false, false);
    }

    /// Sets, for each direction, whether this client's datagrams are dropped.
    pub fn sever_directions(&self, client: SocketAddr, forward: bool, reverse: bool) {
        self.shared.severed[FORWARD].set(client, forward);
        self.shared.severed[REVERSE].set(client, reverse);
    }

    /// What went there so far.
    #[must_use]
    pub fn forward(&self) -> Traffic {
        self.shared.counters[FORWARD].traffic()
    }

    /// What came back so far.
    #[must_use]
    pub fn reverse(&self) -> Traffic {
        self.shared.counters[REVERSE].traffic()
    }

    /// How many clients it forwards for.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.shared.sessions.len()
    }
}

impl Drop for UdpWan {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Release);
        self.shared.queues.iter().for_each(Queue::stop);
    }
}

pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(work);
    thread.context("start a thread of the emulator").map(drop)
}

impl Shared {
    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    fn deliver_loop(&self, direction: usize) {
        let is_cut = || self.directions.borrow()[direction].gate == Gate::Cut;
        self.queues[direction].deliver_loop(&self.counters[direction], is_cut);
    }

    /// The near end: what clients send.
    fn receive_loop(self: &Arc<Self>) {
        let mut buffer = ReceiveBuffer::default();
        while !self.is_stopped() {
            let Some(arrived) = self.near.receive(&mut buffer) else {
                continue;
            };
            if self.severed[FORWARD].has(arrived.from) {
                self.lose(FORWARD, &arrived);
                continue;
            }
            // Without a session there is no socket to go on from: too many clients, and so lost.
            let Some(session) = self.sessions.of(arrived.from, || self.open(arrived.from)) else {
                self.lose(FORWARD, &arrived);
                continue;
            };
            session.touch();
            self.forward(FORWARD, &arrived, session.far(), self.far);
        }
    }

    /// A far socket for a new client, and the thread that reads it.
    fn open(self: &Arc<Self>, client: SocketAddr) -> Result<Arc<Socket>> {
        let far = Arc::new(Socket::bind()?);
        let (shared, reading) = (self.clone(), far.clone());
        spawn("wan-back", move || shared.reply_loop(client, &reading))?;
        Ok(far)
    }

    /// The far end: what comes back for `client`, until it has been quiet for long.
    fn reply_loop(&self, client: SocketAddr, far: &Arc<Socket>) {
        let mut buffer = ReceiveBuffer::default();
        while !self.is_stopped() && !self.sessions.forget_if_quiet(client) {
            let Some(arrived) = far.receive(&mut buffer) else {
                continue;
            };
            if self.severed[REVERSE].has(client) {
                self.lose(REVERSE, &arrived);
            } else if arrived.from == self.far {
                self.sessions.touch(client);
                self.forward(REVERSE, &arrived, &self.near, client);
            }
        }
    }

    fn lose(&self, direction: usize, batch: &Batch<'_>) {
        self.counters[direction].sent(batch.packets(), batch.bytes.len());
        self.counters[direction].lost(batch.packets(), batch.bytes.len());
    }

    /// Puts a train on a way.
    fn forward(&self, direction: usize, batch: &Batch<'_>, socket: &Arc<Socket>, to: SocketAddr) {
        let conditions = self.directions.borrow()[direction];
        self.counters[direction].sent(batch.packets(), batch.bytes.len());
        let packet = |bytes: Vec<u8>| Packet {
            packets: batch.packets_in(bytes.len()),
            socket: socket.clone(),
            to,
            bytes,
            stride: batch.stride,
            ecn: batch.ecn,
        };
        let queue = &self.queues[direction];
        let mut in_flight = queue.lock();
        if conditions.preserves_batches() {
            self.forward_batch(direction, &mut in_flight, &conditions, batch, packet);
        } else {
            for datagram in batch.datagrams() {
                self.forward_one(direction, &mut in_flight, &conditions, datagram, packet);
            }
        }
        drop(in_flight);
        queue.wake();
    }

    fn forward_batch(
        &self,
        direction: usize,
        in_flight: &mut InFlight,
        conditions: &Conditions,
        batch: &Batch<'_>,
        packet: impl Fn(Vec<u8>) -> Packet,
    ) {
        let mut left = Vec::with_capacity(batch.bytes.len());
        for datagram in batch.datagrams() {
            if in_flight.line.loses(conditions) {
                self.counters[direction].lost(1, datagram.len());
            } else {
                left.extend_from_slice(datagram);
            }
        }
        if !left.is_empty() {
            let due = in_flight.line.arrival(Instant::now(), conditions);
            self.push(direction, in_flight, due, packet(left));
        }
    }

    fn forward_one(
        &self,
        direction: usize,
        in_flight: &mut InFlight,
        conditions: &Conditions,
        datagram: &[u8],
        packet: impl Fn(Vec<u8>) -> Packet,
    ) {
        match in_flight.line.schedule(Instant::now(), datagram.len(), conditions) {
            Delivery::Lost => self.counters[direction].lost(1, datagram.len()),
            Delivery::Once(due) => self.push(direction, in_flight, due, packet(datagram.to_vec())),
            Delivery::Twice(due, again) => {
                self.push(direction, in_flight, due, packet(datagram.to_vec()));
                self.push(direction, in_flight, again, packet(datagram.to_vec()));
            }
        }
    }

    fn push(&self, direction: usize, in_flight: &mut InFlight, due: Instant, packet: Packet) {
        if let Err(packet) = in_flight.push(due, packet) {
            self.counters[direction].lost(packet.packets, packet.bytes.len());
        }
    }
}
