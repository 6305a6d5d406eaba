//! Accepts admin connections. At the limit it closes an old connection instead of refusing the new
//! one, so that idle connections cannot block a health probe.

use std::{collections::HashMap, io, net::IpAddr, sync::Arc, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::{State, lines::Streaming, serve_connection};
use crate::TaskGroup;

/// Open connections per listener.
pub(super) const CONNECTIONS_MAX: usize = 128;

/// The pause after a failed accept, which usually means that no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

struct OpenConnection {
    /// `None` on the Unix socket.
    peer: Option<IpAddr>,
    action: Streaming,
    closed: CancellationToken,
}

/// Serves the connections that `accept` returns, until the future is dropped.
pub(super) async fn listen<S>(
    accept: impl AsyncFn() -> io::Result<(S, Option<IpAddr>)>,
    served: &Arc<State>,
    tasks: &TaskGroup,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut open: Vec<OpenConnection> = Vec::new();
    loop {
        let Ok((stream, peer)) = accept().await else {
            evict(&mut open);
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        open.retain(|connection| !connection.closed.is_cancelled());
        if open.len() >= CONNECTIONS_MAX {
            evict(&mut open);
        }
        let (action, closed) = (Streaming::default(), CancellationToken::new());
        let serving = serve_connection(stream, peer, Arc::clone(served), action.clone());
        open.push(OpenConnection {
            peer,
            action,
            closed: closed.clone(),
        });
        tasks.spawn("connection", async move {
            closed.run_until_cancelled(serving).await;
            closed.cancel();
        });
        // Answer requests that have arrived before a burst of connections can displace them.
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
        .filter(|&index| !open[index].action.get());
    if let Some(index) = candidates.max_by_key(|&index| counts[&open[index].peer]) {
        open.remove(index).closed.cancel();
    }
}
