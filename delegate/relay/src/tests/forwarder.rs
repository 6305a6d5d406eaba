//! A UDP forwarder that tests put between a node and its hub, to cut and restore the network path.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    task::{AbortHandle, JoinHandle},
};

struct State {
    target: Mutex<SocketAddr>,
    cut: AtomicBool,
    response_bytes: AtomicU64,
    cut_after: AtomicU64,
}

pub(crate) struct Forwarder {
    pub(crate) address: String,
    state: Arc<State>,
    task: JoinHandle<()>,
}

impl Forwarder {
    pub(crate) async fn open(target: &str) -> Self {
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
        let state = Arc::new(State {
            target: Mutex::new(target.parse().unwrap()),
            cut: AtomicBool::new(false),
            response_bytes: AtomicU64::new(0),
            cut_after: AtomicU64::new(u64::MAX),
        });
        Self {
            address: socket.local_addr().unwrap().to_string(),
            task: tokio::spawn(run(socket, Arc::clone(&state))),
            state,
        }
    }

    /// Drops everything from now on.
    pub(crate) fn cut(&self) {
        self.state.cut.store(true, Ordering::SeqCst);
    }

    /// Cuts the path after this many response bytes.
    pub(crate) fn cut_after(&self, bytes: u64) {
        self.state.cut_after.store(bytes, Ordering::SeqCst);
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.state.cut.load(Ordering::SeqCst)
    }

    pub(crate) fn restore(&self) {
        self.state.cut_after.store(u64::MAX, Ordering::SeqCst);
        self.state.cut.store(false, Ordering::SeqCst);
    }

    pub(crate) fn set_target(&self, target: &str) {
        *self.state.target.lock() = target.parse().unwrap();
    }

    pub(crate) fn response_bytes(&self) -> u64 {
        self.state.response_bytes.load(Ordering::SeqCst)
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl State {
    fn admits(&self, bytes: usize) -> bool {
        if self.cut.load(Ordering::SeqCst) {
            return false;
        }
        let response_bytes = self
            .response_bytes
            .fetch_add(bytes as u64, Ordering::SeqCst);
        if response_bytes > self.cut_after.load(Ordering::SeqCst) {
            self.cut.store(true, Ordering::SeqCst);
        }
        true
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn run(socket: Arc<UdpSocket>, state: Arc<State>) {
    let mut upstreams: HashMap<(SocketAddr, SocketAddr), (Arc<UdpSocket>, AbortOnDrop)> =
        HashMap::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        let Ok((len, client)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        if state.cut.load(Ordering::SeqCst) {
            continue;
        }
        let target = *state.target.lock();
        let upstream = match upstreams.entry((client, target)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(entry) => {
                let upstream = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
                upstream.connect(target).await.unwrap();
                let back = forward_responses(
                    Arc::clone(&upstream),
                    Arc::clone(&socket),
                    client,
                    Arc::clone(&state),
                );
                entry.insert((upstream, AbortOnDrop(tokio::spawn(back).abort_handle())))
            }
        };
        let _ = upstream.0.send(&buffer[..len]).await;
    }
}

async fn forward_responses(
    upstream: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    client: SocketAddr,
    state: Arc<State>,
) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match upstream.recv(&mut buffer).await {
            Ok(len) if state.admits(len) => {
                let _ = socket.send_to(&buffer[..len], client).await;
            }
            Ok(_) | Err(_) => {}
        }
    }
}
