//! What is under way on one way of a UDP forwarder, and the thread that hands it out when it is due.
//!
//! One thread and one heap for all packets of a way: a condition variable is precise to some 0.1 ms, where
//! a timer of the async runtime is to 1 ms, and a busy test runtime delays nothing.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    net::SocketAddr,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use super::{counters::Counters, line::PathModel, udp::Socket};

/// Bytes under way on one way: 1 Gbit/s for 400 ms, above every delay tested.
const IN_FLIGHT_BYTES_MAX: usize = 50 << 20;

/// How often the thread looks whether it should end, when nothing is due.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A datagram, or a train of them with one arrival and one destination.
#[derive(Debug)]
pub(super) struct Packet {
    pub(super) socket: Arc<Socket>,
    pub(super) to: SocketAddr,
    pub(super) bytes: Vec<u8>,
    /// Length of each datagram of the train; the last may be shorter.
    pub(super) stride: usize,
    pub(super) packets: u64,
    pub(super) ecn: Option<quinn_udp::EcnCodepoint>,
}

#[derive(Debug)]
struct Due {
    at: Instant,
    /// What came first goes first among those due at one time.
    sequence: u64,
    packet: Packet,
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

/// What is under way, with the line it is on.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) line: PathModel,
    heap: BinaryHeap<Reverse<Due>>,
    bytes: usize,
    sequence: u64,
    stopped: bool,
}

impl InFlight {
    /// Takes a parcel that arrives `at`; gives it back when too much is under way.
    pub(super) fn push(&mut self, at: Instant, packet: Packet) -> Result<(), Packet> {
        if self.bytes + packet.bytes.len() > IN_FLIGHT_BYTES_MAX {
            return Err(packet);
        }
        self.bytes += packet.bytes.len();
        self.sequence += 1;
        let sequence = self.sequence;
        self.heap.push(Reverse(Due { at, sequence, packet }));
        Ok(())
    }

    fn take_due(&mut self, now: Instant) -> Option<Packet> {
        if self.heap.peek()?.0.at > now {
            return None;
        }
        let Reverse(due) = self.heap.pop()?;
        self.bytes -= due.packet.bytes.len();
        Some(due.packet)
    }
}

/// The queue of one way.
#[derive(Debug)]
pub(super) struct Queue {
    in_flight: Mutex<InFlight>,
    changed: Condvar,
}

impl Queue {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            in_flight: Mutex::new(InFlight {
                line: PathModel::new(seed),
                heap: BinaryHeap::new(),
                bytes: 0,
                sequence: 0,
                stopped: false,
            }),
            changed: Condvar::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, InFlight> {
        // No panic happens under the lock; if one did, the test has failed anyway.
        self.in_flight
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the handing-out thread that something was pushed.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Ends the handing-out thread.
    pub(super) fn stop(&self) {
        self.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Hands out what is due until the end; nothing while `is_cut`.
    pub(super) fn deliver_loop(&self, counters: &Counters, is_cut: impl Fn() -> bool) {
        while let Some(packet) = self.next() {
            if is_cut() {
                counters.lost(packet.packets, packet.bytes.len());
            } else {
                packet.socket.send(&packet);
                counters.delivered(packet.packets, packet.bytes.len());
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
                .heap
                .peek()
                .map_or(POLL_INTERVAL, |Reverse(due)| due.at - now);
            in_flight = self
                .changed
                .wait_timeout(in_flight, wait.min(POLL_INTERVAL))
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }
}
