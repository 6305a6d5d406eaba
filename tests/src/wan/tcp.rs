//! The forwarder of TCP connections.
//!
//! Every connection has two pumps; a pump keeps a bounded number of chunks under way, so a far end that
//! does not read is felt by the near one, as on a real link. A byte stream cannot lose a packet here: what
//! loss does to TCP is modelled, each lost segment holding its connection for one round trip (that of a
//! fast retransmission), and the rate bounded as Mathis et al. found it, 1.22 segments / (RTT sqrt(loss)).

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
    REVERSE, Conditions, Gate, FORWARD, Traffic, Directions,
    counters::{Counters, TCP_SEGMENT},
    line::PathModel,
};

/// Bytes read at once.
const CHUNK_BYTES: usize = 16 * 1024;

/// Chunks under way in one direction on loopback as it is: 4 MiB.
const BUFFER_CHUNKS: usize = 256;

/// And this many more for each millisecond of delay: 125 kB, what 1 Gbit/s brings in that time.
const CHUNKS_PER_MS: usize = 8;

/// Mathis' constant for acknowledgements of every packet.
const MATHIS: f64 = 1.22;

/// A proxy on its own port, in front of one address.
#[derive(Debug)]
pub struct Wan {
    address: SocketAddr,
    directions: watch::Sender<Directions>,
    counters: Arc<[Counters; 2]>,
    accepting: JoinHandle<()>,
}

impl Wan {
    /// Starts a proxy before `far`, in clear weather.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn start(far: SocketAddr) -> Result<Self> {
        Self::start_seeded(far, 0).await
    }

    /// The same with its chances from `seed`.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn start_seeded(far: SocketAddr, seed: u64) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .context("bind the proxy")?;
        let address = listener.local_addr().context("read the bound port")?;
        let (directions, seen) = watch::channel([Conditions::default(); 2]);
        let counters = Arc::new([Counters::tcp(), Counters::tcp()]);
        let proxy = Proxy {
            far,
            directions: seen,
            counters: counters.clone(),
        };
        let accepting = tokio::spawn(proxy.accept(listener, seed));
        Ok(Self {
            address,
            directions,
            counters,
            accepting,
        })
    }

    /// Where to connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The same as a URL.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Changes both ways, for open connections too.
    pub fn set(&self, both: impl Into<Conditions>) {
        let both = both.into();
        self.directions.send_replace([both, both]);
    }

    /// Changes each way, for open connections too.
    pub fn set_directions(&self, forward: Conditions, reverse: Conditions) {
        self.directions.send_replace([forward, reverse]);
    }

    /// What went there so far.
    #[must_use]
    pub fn forward(&self) -> Traffic {
        self.counters[FORWARD].traffic()
    }

    /// What came back so far.
    #[must_use]
    pub fn reverse(&self) -> Traffic {
        self.counters[REVERSE].traffic()
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        let cut = Conditions::default().with_gate(Gate::Cut);
        self.directions.send_replace([cut, cut]);
        self.accepting.abort();
    }
}

fn is_cut(directions: &Directions) -> bool {
    directions.iter().any(|direction| direction.gate == Gate::Cut)
}

/// What the connections of one proxy share.
#[derive(Clone, Debug)]
struct Proxy {
    far: SocketAddr,
    directions: watch::Receiver<Directions>,
    counters: Arc<[Counters; 2]>,
}

impl Proxy {
    async fn accept(self, listener: TcpListener, seed: u64) {
        let mut seeds = fastrand::Rng::with_seed(seed);
        loop {
            let Ok((near, _)) = listener.accept().await else {
                return;
            };
            if !is_cut(&self.directions.borrow()) {
                tokio::spawn(self.clone().serve(near, [seeds.u64(..), seeds.u64(..)]));
            }
        }
    }

    async fn serve(self, near: TcpStream, seeds: [u64; 2]) {
        let Ok(far) = TcpStream::connect(self.far).await else {
            return;
        };
        // Small packets must not wait for each other: the delay is ours to make.
        drop((near.set_nodelay(true), far.set_nodelay(true)));
        let (near_in, near_out) = near.into_split();
        let (far_in, far_out) = far.into_split();
        let (forward, reverse) = (
            self.pump(FORWARD, seeds[FORWARD], near_in, far_out),
            self.pump(REVERSE, seeds[REVERSE], far_in, near_out),
        );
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
        let delay_ms = usize::try_from(self.directions.borrow()[direction].delay.as_millis()).unwrap_or(0);
        let (sender, receiver) = mpsc::channel(BUFFER_CHUNKS + delay_ms * CHUNKS_PER_MS);
        tokio::join!(
            self.receive_loop(direction, PathModel::new(seed), from, sender),
            self.deliver_loop(direction, to, receiver)
        );
    }

    async fn receive_loop(
        &self,
        direction: usize,
        mut line: PathModel,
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
            let due = line.arrival(Instant::now(), &directions[direction]);
            let stall = retransmission_delay(&mut line, segments(bytes.len()), direction, &directions);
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
        // What leaves the narrow part leaves it one after the other.
        let mut free_at = Instant::now();
        while let Some(chunk) = from.recv().await {
            sleep_until(chunk.due.into()).await;
            // Its sender is gone only when the proxy is, and then the connection is, too.
            let was_shut = directions.borrow()[direction].gate == Gate::Blackhole;
            let open = directions.wait_for(|directions| directions[direction].gate != Gate::Blackhole);
            let Ok(now) = open.await.map(|now| *now) else {
                return;
            };
            if was_shut {
                free_at = free_at.max(Instant::now());
            }
            if let Some(rate) = rate(direction, &now) {
                let fraction = Duration::from_secs_f64(chunk.bytes.len() as f64 / rate);
                // From when it was due, not from now: the timer counts whole milliseconds, and a chunk
                // of a hundred bytes must not take one.
                free_at = free_at.max(chunk.due) + fraction;
                sleep_until(free_at.into()).await;
            }
            // What is lost is sent again at once, whatever else was: two losses of one flight cost one
            // round trip, not two.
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
    /// How long it holds what comes behind it.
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

/// How long these segments hold their connection: a round trip, if one of them is lost.
fn retransmission_delay(line: &mut PathModel, segments: u64, direction: usize, directions: &Directions) -> Duration {
    let lost = (0..segments).any(|_| line.happens(directions[direction].loss));
    if lost {
        round_trip(directions)
    } else {
        Duration::ZERO
    }
}

/// Bytes a second of a connection: what the line lets through, and what loss leaves of it.
fn rate(direction: usize, directions: &Directions) -> Option<f64> {
    let line = directions[direction].bytes_per_second.map(|rate| rate.max(1) as f64);
    let (loss, seconds) = (directions[direction].loss, round_trip(directions).as_secs_f64());
    if loss <= 0.0 || seconds <= 0.0 {
        return line;
    }
    let lossy = MATHIS * TCP_SEGMENT as f64 / (seconds * loss.sqrt());
    Some(line.map_or(lossy, |line| line.min(lossy)))
}
