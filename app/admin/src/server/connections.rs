//! Accepts admin connections. At the limit it closes an old connection instead of refusing the new
//! one, so that idle connections cannot block a health probe.

use std::{
    collections::HashMap,
    io,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use meridian_runtime::{TaskGroup, accept::next_connection};
use tokio_util::sync::CancellationToken;

/// Open connections per listener.
pub(super) const CONNECTIONS_MAX: usize = 128;

struct OpenConnection {
    /// `None` on the Unix socket.
    peer: Option<IpAddr>,
    streaming: Streaming,
    closed: CancellationToken,
}

/// Serves the connections that `accept` returns, until the future is dropped.
pub(super) async fn listen<S, A, F>(
    accept: impl Fn() -> A,
    tasks: &TaskGroup,
    serve: impl Fn(S, Option<IpAddr>, Streaming) -> F,
) where
    A: Future<Output = io::Result<(S, Option<IpAddr>)>>,
    F: Future<Output = ()> + Send + 'static,
{
    let mut open: Vec<OpenConnection> = Vec::new();
    loop {
        let (stream, peer) = next_connection(&accept, || evict(&mut open)).await;
        open.retain(|connection| !connection.closed.is_cancelled());
        if open.len() >= CONNECTIONS_MAX {
            evict(&mut open);
        }
        let streaming = Streaming::default();
        let closed = CancellationToken::new();
        let serving = serve(stream, peer, streaming.clone());
        open.push(OpenConnection {
            peer,
            streaming,
            closed: closed.clone(),
        });
        tasks.spawn("connection", async move {
            closed.run_until_cancelled(serving).await;
            closed.cancel();
        });
        // Yield so that pending requests are answered. Otherwise a burst of new connections could evict them.
        tokio::task::yield_now().await;
    }
}

/// Closes the oldest connection of the client that has the most. Never closes a running action.
fn evict(open: &mut Vec<OpenConnection>) {
    let mut counts = HashMap::new();
    for connection in &*open {
        *counts.entry(connection.peer).or_insert(0_usize) += 1;
    }
    let candidates = (0..open.len())
        .rev()
        .filter(|&index| !open[index].streaming.is_set());
    if let Some(index) = candidates.max_by_key(|&index| counts[&open[index].peer]) {
        open.remove(index).closed.cancel();
    }
}

/// Set while a connection streams an action's output. Such a connection is never timed out or evicted.
#[derive(Clone, Debug, Default)]
pub(super) struct Streaming {
    is_set: Arc<AtomicBool>,
    is_prolonged: Arc<AtomicBool>,
}

impl Streaming {
    pub(super) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    pub(super) fn is_prolonged(&self) -> bool {
        self.is_prolonged.load(Ordering::Relaxed)
    }

    /// Gives the connection more time, without setting the flag. It can still be evicted.
    pub(super) fn prolong(&self) {
        self.is_prolonged.store(true, Ordering::Relaxed);
    }

    /// Sets the flag until the result is dropped.
    pub(super) fn start(self) -> StreamingGuard {
        self.is_set.store(true, Ordering::Relaxed);
        StreamingGuard(self)
    }
}

pub(super) struct StreamingGuard(Streaming);

impl Drop for StreamingGuard {
    fn drop(&mut self) {
        self.0.is_set.store(false, Ordering::Relaxed);
    }
}
