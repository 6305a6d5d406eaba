//! Tests of the UDP proxy with real sockets.

use std::{
    collections::BTreeSet,
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::wan::{Conditions, Gate, UdpWan};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Fixture {
    wan: UdpWan,
    client: UdpSocket,
    server: UdpSocket,
}

impl Fixture {
    fn start() -> Result<Self> {
        let client = UdpSocket::bind("127.0.0.1:0")?;
        let server = UdpSocket::bind("127.0.0.1:0")?;
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        let wan = UdpWan::start(server.local_addr()?, 11)?;
        client.connect(wan.address())?;
        Ok(Self {
            wan,
            client,
            server,
        })
    }

    /// Returns the round-trip time of one datagram.
    fn echo(&self, text: &[u8]) -> Result<Duration> {
        let started = Instant::now();
        let mut buffer = [0; 2_000];
        self.client.send(text)?;
        let (len, from) = self
            .server
            .recv_from(&mut buffer)
            .context("receive the request")?;
        ensure!(&buffer[..len] == text, "the request was corrupted");
        self.server.send_to(&buffer[..len], from)?;
        let len = self
            .client
            .recv(&mut buffer)
            .context("receive the response")?;
        ensure!(&buffer[..len] == text, "the response was corrupted");
        Ok(started.elapsed())
    }

    /// Sends `n` numbered datagrams and returns the numbers that arrive.
    fn burst(&self, n: u64) -> Result<Vec<u64>> {
        self.server
            .set_read_timeout(Some(Duration::from_millis(20)))?;
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = Vec::new();
        for k in 0..n {
            let mut datagram = [0; 500];
            datagram[..8].copy_from_slice(&k.to_le_bytes());
            self.client.send(&datagram)?;
            // Read between small bursts, so that the socket buffer does not overflow.
            if k % 50 == 49 || k + 1 == n {
                self.receive_all(k + 1, &mut seen, deadline)?;
            }
        }
        Ok(seen)
    }

    /// Receives until `n` datagrams have been delivered or lost.
    fn receive_all(&self, n: u64, seen: &mut Vec<u64>, deadline: Instant) -> Result<()> {
        while {
            let forward = self.wan.forward();
            let distinct: BTreeSet<u64> = seen.iter().copied().collect();
            let twice = (seen.len() - distinct.len()) as u64;
            let deliveries = forward.lost.packets + forward.delivered.packets - twice;
            deliveries < n || (seen.len() as u64) < forward.delivered.packets
        } {
            ensure!(
                Instant::now() < deadline,
                "{:?}, seen {}",
                self.wan.forward(),
                seen.len()
            );
            self.receive_pending(seen);
        }
        Ok(())
    }

    fn receive_pending(&self, seen: &mut Vec<u64>) {
        let mut buffer = [0; 2_000];
        while let Ok(len) = self.server.recv(&mut buffer) {
            assert_eq!(len, 500);
            let number = buffer[..8].try_into().expect("the slice has eight bytes");
            seen.push(u64::from_le_bytes(number));
        }
    }
}

#[test]
fn bytes_and_packets_are_counted_per_direction() -> Result<()> {
    let fixture = Fixture::start()?;
    for len in [1, 100, 1_400] {
        fixture.echo(&vec![7; len])?;
    }
    for traffic in [fixture.wan.forward(), fixture.wan.reverse()] {
        assert_eq!(traffic.sent.packets, 3);
        assert_eq!(traffic.sent.bytes, 1_501);
        assert_eq!(traffic.sent.wire_bytes, 1_501 + 3 * 28);
        assert_eq!(traffic.lost.packets, 0);
    }
    Ok(())
}

/// The tests of the model check the exact time at which a packet is due.
#[test]
fn round_trip_takes_at_least_the_delay() -> Result<()> {
    let fixture = Fixture::start()?;
    let round_trip = Duration::from_millis(40);
    fixture.wan.set(Conditions::half_of(round_trip));
    for _ in 0..25 {
        let time = fixture.echo(b"how far is it?")?;
        ensure!(time >= round_trip, "too early: {time:?}");
    }
    Ok(())
}

#[test]
fn drops_duplicates_and_reorders() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.wan.set(Conditions {
        loss: 0.1,
        duplicate: 0.1,
        reorder: 0.1,
        ..Conditions::default()
    });
    let seen = fixture.burst(2_000)?;
    let forward = fixture.wan.forward();
    assert_eq!(forward.sent.packets, 2_000);
    assert!((120..280).contains(&forward.lost.packets), "{forward:?}");
    let twice = forward.delivered.packets + forward.lost.packets - 2_000;
    assert!((110..260).contains(&twice), "{forward:?}");
    assert!(
        seen.windows(2).any(|two| two[0] > two[1]),
        "nothing was reordered"
    );
    Ok(())
}

#[test]
fn jitter_preserves_order() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.wan.set(Conditions {
        delay: Duration::from_millis(5),
        jitter: Duration::from_millis(5),
        ..Conditions::default()
    });
    let seen = fixture.burst(500)?;
    assert_eq!(seen, (0..500).collect::<Vec<_>>());
    Ok(())
}

#[test]
fn bandwidth_is_limited() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.wan.set(Conditions {
        bytes_per_second: Some(500_000),
        ..Conditions::default()
    });
    let started = Instant::now();
    // 200 x 500 bytes: 0.2 s.
    let seen = fixture.burst(200)?;
    assert_eq!(seen.len(), 200);
    ensure!(
        started.elapsed() >= Duration::from_millis(195),
        "{:?}",
        started.elapsed()
    );
    Ok(())
}

#[test]
fn closed_gate_drops_everything_until_reopened() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.echo(b"before")?;
    for gate in [Gate::Cut, Gate::Blackhole] {
        fixture.wan.gate(gate);
        let seen = fixture.count_delivered(5)?;
        ensure!(seen == 0, "{seen} datagrams passed the closed gate");
        fixture.wan.gate(Gate::Open);
        fixture.echo(b"after")?;
    }
    Ok(())
}

impl Fixture {
    /// Sends `n` datagrams and returns how many were delivered.
    fn count_delivered(&self, n: u64) -> Result<u64> {
        let before = self.wan.forward();
        for _ in 0..n {
            self.client.send(b"lost")?;
        }
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let forward = self.wan.forward();
            let lost = forward.lost - before.lost;
            let through = forward.delivered - before.delivered;
            if lost.packets + through.packets >= n {
                return Ok(through.packets);
            }
            ensure!(Instant::now() < deadline, "{forward:?}");
            std::thread::yield_now();
        }
    }
}

#[test]
fn clients_have_separate_sockets() -> Result<()> {
    let fixture = Fixture::start()?;
    let other = UdpSocket::bind("127.0.0.1:0")?;
    let mut buffer = [0; 100];
    fixture.client.send(b"one")?;
    let (_, first) = fixture.server.recv_from(&mut buffer)?;
    other.send_to(b"two", fixture.wan.address())?;
    let (_, second) = fixture.server.recv_from(&mut buffer)?;
    assert_ne!(first, second);
    assert_eq!(fixture.wan.clients(), 2);

    Ok(())
}
