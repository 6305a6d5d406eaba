//! The TCP proxy.
//!
//! Each direction buffers a limited number of chunks, so backpressure reaches the sender. A byte stream
//! cannot lose packets, so the proxy models the effects of loss: a lost segment stalls the connection for one
//! round trip (fast retransmit), and throughput is limited to 1.22 segments / (RTT × sqrt(loss)), following
//! Mathis et al.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinHandle,
    time::sleep_until,
};

use super::{
    counters::{Counters, TCP_SEGMENT, Traffic},
    model::{Conditions, Directions, FORWARD, Gate, PathModel, REVERSE},
};

const CHUNK_BYTES: usize = 16 * 1024;

/// Buffer size per direction without delay: 4 MiB.
const BUFFER_CHUNKS: usize = 256;

/// Additional buffer per millisecond of delay: 125 kB, enough for 1 Gbit/s.
const CHUNKS_PER_MS: usize = 8;

/// The constant of the Mathis formula when every packet is acknowledged.
const MATHIS: f64 = 1.22;

/// A TCP proxy for one server.
#[derive(Debug)]
pub struct TcpWan {
    address: SocketAddr,
    directions: watch::Sender<Directions>,
    proxy: Proxy,
    accept_task: Option<JoinHandle<()>>,
}

impl TcpWan {
    /// Starts an unimpaired proxy for the server at `server`.
    pub async fn start(server: SocketAddr) -> Result<Self> {
        Self::start_at((Ipv4Addr::LOCALHOST, 0).into(), server, 0).await
    }

    pub async fn start_at(listen: SocketAddr, server: SocketAddr, seed: u64) -> Result<Self> {
        let listener = TcpListener::bind(listen).await.context("bind the proxy")?;
        let address = listener.local_addr().context("read the bound port")?;
        let mut wan = Self::behind(address, server);
        wan.accept_task = Some(tokio::spawn(wan.proxy.clone().accept(listener, seed)));
        Ok(wan)
    }

    /// Returns a proxy for which the caller listens at `address`, and calls [`Self::accept`].
    pub(super) fn behind(address: SocketAddr, server: SocketAddr) -> Self {
        let (directions, receiver) = watch::channel([Conditions::default(); 2]);
        let proxy = Proxy {
            server,
            directions: receiver,
            counters: Arc::new([Counters::tcp(), Counters::tcp()]),
        };
        Self {
            address,
            directions,
            proxy,
            accept_task: None,
        }
    }

    /// Serves `client` after the time that TCP's handshake would have taken, unless that could not have passed.
    pub(super) fn accept(&self, client: TcpStream, seed: u64) {
        let directions = *self.directions.borrow();
        if directions
            .iter()
            .all(|direction| direction.gate == Gate::Open)
        {
            let established = Instant::now() + round_trip(&directions);
            let serving = self.proxy.clone().serve(client, [seed, !seed]);
            tokio::spawn(async move {
                sleep_until(established.into()).await;
                serving.await;
            });
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sets the conditions of both directions, also for open connections.
    pub fn set(&self, both: impl Into<Conditions>) {
        let both = both.into();
        self.directions.send_replace([both, both]);
    }

    pub fn set_directions(&self, forward: Conditions, reverse: Conditions) {
        self.directions.send_replace([forward, reverse]);
    }

    pub fn forward(&self) -> Traffic {
        self.proxy.counters[FORWARD].traffic()
    }

    pub fn reverse(&self) -> Traffic {
        self.proxy.counters[REVERSE].traffic()
    }
}

impl Drop for TcpWan {
    fn drop(&mut self) {
        let cut = Conditions::default().with_gate(Gate::Cut);
        self.directions.send_replace([cut, cut]);
        self.accept_task.iter().for_each(JoinHandle::abort);
    }
}

fn is_cut(directions: &Directions) -> bool {
    directions
        .iter()
        .any(|direction| direction.gate == Gate::Cut)
}

#[derive(Clone, Debug)]
struct Proxy {
    server: SocketAddr,
    directions: watch::Receiver<Directions>,
    counters: Arc<[Counters; 2]>,
}

impl Proxy {
    async fn accept(self, listener: TcpListener, seed: u64) {
        let mut seeds = fastrand::Rng::with_seed(seed);
        loop {
            let Ok((client, _)) = listener.accept().await else {
                return;
            };
            if !is_cut(&self.directions.borrow()) {
                tokio::spawn(self.clone().serve(client, [seeds.u64(..), seeds.u64(..)]));
            }
        }
    }

    async fn serve(self, client: TcpStream, seeds: [u64; 2]) {
        let Ok(server) = TcpStream::connect(self.server).await else {
            return;
        };
        // Nagle's algorithm would add delay of its own.
        drop((client.set_nodelay(true), server.set_nodelay(true)));
        let (client_in, client_out) = client.into_split();
        let (server_in, server_out) = server.into_split();
        let forward = self.pump(FORWARD, seeds[FORWARD], client_in, server_out);
        let reverse = self.pump(REVERSE, seeds[REVERSE], server_in, client_out);
        let mut directions = self.directions.clone();
        tokio::select! {
            ((), ()) = async { tokio::join!(forward, reverse) } => {}
            _ = directions.wait_for(is_cut) => {}
        }
    }

    async fn pump(
        &self,
        direction: usize,
        seed: u64,
        from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
    ) {
        let delay_ms =
            usize::try_from(self.directions.borrow()[direction].delay.as_millis()).unwrap_or(0);
        let (sender, receiver) = mpsc::channel(BUFFER_CHUNKS + delay_ms * CHUNKS_PER_MS);
        tokio::join!(
            self.receive_loop(direction, PathModel::new(seed), from, sender),
            self.deliver_loop(direction, to, receiver)
        );
    }

    async fn receive_loop(
        &self,
        direction: usize,
        mut path: PathModel,
        mut from: impl AsyncRead + Unpin,
        to: mpsc::Sender<Chunk>,
    ) {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            let Ok(1..) = from.read_buf(&mut buffer).await else {
                return;
            };
            let bytes = buffer.split().freeze();
            self.counters[direction].sent(segments(bytes.len()), bytes.len());
            let directions = *self.directions.borrow();
            let due = path.arrival(Instant::now(), &directions[direction]);
            let stall =
                retransmission_delay(&mut path, segments(bytes.len()), direction, &directions);
            if to.send(Chunk { due, stall, bytes }).await.is_err() {
                return;
            }
        }
    }

    async fn deliver_loop(
        &self,
        direction: usize,
        mut to: impl AsyncWrite + Unpin,
        mut from: mpsc::Receiver<Chunk>,
    ) {
        let mut directions = self.directions.clone();
        let mut free_at = Instant::now();
        while let Some(chunk) = from.recv().await {
            sleep_until(chunk.due.into()).await;
            let was_blocked = directions.borrow()[direction].gate == Gate::Blackhole;
            let open =
                directions.wait_for(|directions| directions[direction].gate != Gate::Blackhole);
            let Ok(conditions) = open.await.map(|conditions| *conditions) else {
                return;
            };
            if was_blocked {
                free_at = free_at.max(Instant::now());
            }
            if let Some(rate) = rate(direction, &conditions) {
                let transmit_time = Duration::from_secs_f64(chunk.bytes.len() as f64 / rate);
                // Count from the due time, not from now. The timer rounds up to milliseconds, which would
                // throttle small chunks.
                free_at = free_at.max(chunk.due) + transmit_time;
                sleep_until(free_at.into()).await;
            }
            // Retransmissions overlap: two losses in one window cost one round trip.
            sleep_until((chunk.due + chunk.stall).into()).await;
            self.counters[direction].delivered(segments(chunk.bytes.len()), chunk.bytes.len());
            if to.write_all(&chunk.bytes).await.is_err() {
                return;
            }
        }
        drop(to.shutdown().await);
    }
}

struct Chunk {
    due: Instant,
    /// Retransmission delay. It also blocks the chunks that follow.
    stall: Duration,
    bytes: Bytes,
}

fn segments(bytes: usize) -> u64 {
    u64::try_from(bytes)
        .unwrap_or(u64::MAX)
        .div_ceil(TCP_SEGMENT)
}

fn round_trip(directions: &Directions) -> Duration {
    directions.iter().map(|direction| direction.delay).sum()
}

fn retransmission_delay(
    path: &mut PathModel,
    segments: u64,
    direction: usize,
    directions: &Directions,
) -> Duration {
    let lost = (0..segments).any(|_| path.happens(directions[direction].loss));
    if lost {
        round_trip(directions)
    } else {
        Duration::ZERO
    }
}

/// Returns a connection's throughput limit in bytes per second, given bandwidth and loss.
fn rate(direction: usize, directions: &Directions) -> Option<f64> {
    let path = directions[direction]
        .bytes_per_second
        .map(|rate| rate.max(1) as f64);
    let loss = directions[direction].loss;
    let seconds = round_trip(directions).as_secs_f64();
    if loss <= 0.0 || seconds <= 0.0 {
        return path;
    }
    let lossy = MATHIS * TCP_SEGMENT as f64 / (seconds * loss.sqrt());
    Some(path.map_or(lossy, |path| path.min(lossy)))
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::{super::model::Network, *};

    async fn connect() -> Result<(TcpWan, TcpStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let wan = TcpWan::start(listener.local_addr()?).await?;
        let client = TcpStream::connect(wan.address()).await?;
        let (server, _) = listener.accept().await?;
        Ok((wan, client, server))
    }

    #[tokio::test]
    async fn bytes_are_counted_per_direction() -> Result<()> {
        let (wan, mut client, mut server) = connect().await?;
        client.write_all(&[1; 3_000]).await?;
        server.read_exact(&mut [0; 3_000]).await?;
        server.write_all(&[2; 10]).await?;
        client.read_exact(&mut [0; 10]).await?;
        assert_eq!(wan.forward().sent.bytes, 3_000);
        assert_eq!(wan.reverse().sent.bytes, 10);
        assert_eq!(wan.reverse().sent.wire_bytes, 62);
        Ok(())
    }

    #[tokio::test]
    async fn lost_segment_stalls_the_stream_for_a_round_trip() -> Result<()> {
        let (wan, mut client, mut server) = connect().await?;
        let half = Conditions::half_of(Duration::from_millis(60));
        wan.set(half.with_loss(1.0));
        let started = Instant::now();
        client.write_all(&[1; 100]).await?;
        server.read_exact(&mut [0; 100]).await?;
        ensure!(
            started.elapsed() >= Duration::from_millis(90),
            "{:?}",
            started.elapsed()
        );
        Ok(())
    }

    #[tokio::test]
    async fn cut_closes_open_connections() -> Result<()> {
        let (wan, mut client, _server) = connect().await?;
        wan.set(Network::Cut);
        ensure!(
            !matches!(client.read(&mut [0; 1]).await, Ok(1..)),
            "received data after the cut"
        );
        Ok(())
    }
}
