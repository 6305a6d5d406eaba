//! A TCP proxy that delays data by half a round trip in each direction.
//!
//! It uses threads, because Tokio's timer would round every delay up to a millisecond.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

const CHUNK_BYTES: usize = 64 << 10;
/// Limits the data in transit to 64 MiB per direction.
const CHUNKS: usize = 1024;

/// Dropping the proxy closes its connections.
#[derive(Debug)]
pub(crate) struct DelayProxy {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    stopped: bool,
    sockets: Vec<TcpStream>,
}

impl DelayProxy {
    /// Listens on a free loopback port and forwards to `target`.
    pub(crate) fn start(target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        Self::start_at((Ipv4Addr::LOCALHOST, 0).into(), target, round_trip)
    }

    pub(crate) fn start_at(
        listen: SocketAddr,
        target: SocketAddr,
        round_trip: Duration,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(listen)?;
        let address = listener.local_addr()?;
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        thread::spawn(move || accept_loop(&listener, target, round_trip / 2, &shared));
        Ok(Self { address, state })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.stopped = true;
            for socket in &state.sockets {
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        // Wake the accept loop so that it stops.
        let _ = TcpStream::connect(self.address);
    }
}

fn accept_loop(listener: &TcpListener, target: SocketAddr, delay: Duration, state: &Mutex<State>) {
    for client in listener.incoming() {
        let Ok(mut state) = state.lock() else { return };
        if state.stopped {
            return;
        }
        let Ok(client) = client else { continue };
        let Ok(server) = TcpStream::connect(target) else {
            continue;
        };
        if let Ok(sockets) = connect(&client, &server, delay) {
            state.sockets.extend(sockets);
        }
    }
}

fn connect(client: &TcpStream, server: &TcpStream, delay: Duration) -> io::Result<[TcpStream; 2]> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    forward(client.try_clone()?, server.try_clone()?, delay);
    forward(server.try_clone()?, client.try_clone()?, delay);
    Ok([client.try_clone()?, server.try_clone()?])
}

/// Copies one direction: one thread reads and timestamps the data, another writes it when it is due.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (queue, arrivals) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length) = from.read(&mut buffer) {
            let chunk = (Instant::now() + delay, buffer[..length].to_vec());
            if length == 0 || queue.send(chunk).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in arrivals {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                return;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
