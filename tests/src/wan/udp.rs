//! The UDP proxy. All clients send to one socket, and each client has its own socket towards the server.
//!
//! One thread reads each socket, and one delivers in each direction. Batches and their ECN marks are preserved,
//! so 1 Gbit/s costs thousands of system calls per second instead of a hundred thousand.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use tokio::sync::watch;

use super::{
    counters::{Counters, Traffic},
    model::{Conditions, Delivery, Directions, FORWARD, Gate, REVERSE},
    queue::{Batch, InFlight, Packet, Queue, ReceiveBuffer, Socket},
};

/// Each client costs a thread. Each attempt to open a link is a new one.
const CLIENTS_MAX: usize = 256;

/// Longer than any QUIC idle timeout.
const SESSION_TIMEOUT: Duration = Duration::from_secs(12);

/// A UDP proxy for one server. Dropping it stops its threads.
#[derive(Debug)]
pub struct UdpWan {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    server: SocketAddr,
    listener: Arc<Socket>,
    directions: watch::Sender<Directions>,
    queues: [Queue; 2],
    counters: [Counters; 2],
    /// Each client's socket towards the server, and the time of its last datagram.
    sessions: Mutex<HashMap<SocketAddr, (Arc<Socket>, Instant)>>,

    stopped: AtomicBool,
}

impl UdpWan {
    /// Starts an unimpaired proxy for the server at `server`.
    pub fn start(server: SocketAddr, seed: u64) -> Result<Self> {
        Self::start_at(([127, 0, 0, 1], 0).into(), server, seed)
    }

    /// Like [`Self::start`], and listens at `address`.
    pub fn start_at(address: SocketAddr, server: SocketAddr, seed: u64) -> Result<Self> {
        let wan = Self::behind(Arc::new(Socket::bind_to(address)?), server, seed)?;
        let receiver = wan.shared.clone();
        spawn("wan-in", move || receiver.receive_loop())?;
        Ok(wan)
    }

    /// Starts a proxy that replies through `listener`. The caller reads that socket, and calls [`Self::accept`].
    pub(super) fn behind(listener: Arc<Socket>, server: SocketAddr, seed: u64) -> Result<Self> {
        let address = listener.address()?;
        let shared = Arc::new(Shared {
            server,
            listener,
            directions: watch::Sender::new([Conditions::default(); 2]),
            queues: [Queue::new(seed), Queue::new(!seed)],
            counters: [Counters::udp(), Counters::udp()],
            sessions: Mutex::default(),

            stopped: AtomicBool::new(false),
        });
        for direction in [FORWARD, REVERSE] {
            let shared = shared.clone();
            spawn("wan-out", move || shared.deliver_loop(direction))?;
        }
        Ok(Self { address, shared })
    }

    pub(super) fn accept(&self, batch: &Batch<'_>) {
        self.shared.accept(batch);
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the conditions of both directions.
    pub fn set(&self, both: impl Into<Conditions>) {
        let both = both.into();
        self.shared.directions.send_replace([both, both]);
    }

    pub fn set_directions(&self, forward: Conditions, reverse: Conditions) {
        self.shared.directions.send_replace([forward, reverse]);
    }

    /// Opens or blocks both directions, and keeps the other conditions.
    pub fn gate(&self, gate: Gate) {
        self.shared.directions.send_modify(|directions| {
            *directions = directions.map(|direction| direction.with_gate(gate))
        });
    }

    pub fn forward(&self) -> Traffic {
        self.shared.counters[FORWARD].traffic()
    }

    pub fn reverse(&self) -> Traffic {
        self.shared.counters[REVERSE].traffic()
    }

    pub fn clients(&self) -> usize {
        lock(&self.shared.sessions).len()
    }
}

impl Drop for UdpWan {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Release);
        self.shared.queues.iter().for_each(Queue::stop);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Forwards the datagrams of all clients.
    fn receive_loop(self: &Arc<Self>) {
        let mut buffer = ReceiveBuffer::default();
        while !self.is_stopped() {
            if let Some(batch) = self.listener.receive(&mut buffer) {
                self.accept(&batch);
            }
        }
    }

    fn accept(self: &Arc<Self>, batch: &Batch<'_>) {
        match self.session(batch.from) {
            Some(socket) => self.forward(FORWARD, batch, &socket, self.server),
            None => self.count_as_lost(FORWARD, batch),
        }
    }

    /// Returns the client's socket towards the server, or `None` if a new one cannot be opened.
    fn session(self: &Arc<Self>, client: SocketAddr) -> Option<Arc<Socket>> {
        let mut sessions = lock(&self.sessions);
        if let Some((socket, last_used)) = sessions.get_mut(&client) {
            *last_used = Instant::now();
            return Some(socket.clone());
        }
        if sessions.len() >= CLIENTS_MAX {
            return None;
        }
        let socket = Arc::new(Socket::bind().ok()?);
        let shared = self.clone();
        let reader = socket.clone();
        spawn("wan-reply", move || shared.reply_loop(client, &reader)).ok()?;
        sessions.insert(client, (socket.clone(), Instant::now()));
        Some(socket)
    }

    /// Forwards the server's datagrams to one client, until the session expires.
    fn reply_loop(&self, client: SocketAddr, socket: &Socket) {
        let mut buffer = ReceiveBuffer::default();
        while !self.is_stopped() {
            let Some(batch) = socket.receive(&mut buffer) else {
                let mut sessions = lock(&self.sessions);
                if sessions[&client].1.elapsed() > SESSION_TIMEOUT {
                    sessions.remove(&client);
                    return;
                }
                continue;
            };
            if batch.from == self.server {
                self.forward(REVERSE, &batch, &self.listener, client);
            }
        }
    }

    fn count_as_lost(&self, direction: usize, batch: &Batch<'_>) {
        self.counters[direction].sent(batch.packets(), batch.bytes.len());
        self.counters[direction].lost(batch.packets(), batch.bytes.len());
    }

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
        let mut surviving = Vec::with_capacity(batch.bytes.len());
        for datagram in batch.datagrams() {
            if in_flight.path.loses(conditions) {
                self.counters[direction].lost(1, datagram.len());
            } else {
                surviving.extend_from_slice(datagram);
            }
        }
        if !surviving.is_empty() {
            let due = in_flight.path.arrival(Instant::now(), conditions);
            self.push(direction, in_flight, due, packet(surviving));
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
        match in_flight
            .path
            .schedule(Instant::now(), datagram.len(), conditions)
        {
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

#[cfg(test)]
mod tests;
