//! Links that other nodes make: handshakes beside each other, bounded.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use meridian_runtime::{TaskGroup, tls::Reloading};
use quinn::{Incoming, VarInt};
use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{HANDSHAKE_TIMEOUT, peers::Peers};
use crate::link::{
    connection::{CloseReason, Link},
    metrics,
    tls::TlsConfig,
};

/// Handshakes under way at once: at some 0.5 ms of CPU each, 256 are done in a tenth of a second
/// on one core; a region that restarts has some tens of nodes.
const HANDSHAKES_MAX: usize = 256;

/// How long links may take to say goodbye at a stop: two round trips of 220 ms.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// From so many on, a node must prove that it has the address it claims before work is done for it.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// Accepts until `token` is cancelled, then closes every link of the endpoint.
pub(super) async fn accept_links(
    endpoint: quinn::Endpoint,
    tls: Arc<Reloading<TlsConfig>>,
    peers: Arc<Peers>,
    accepted: mpsc::Sender<Link>,
    tasks: TaskGroup,
    token: CancellationToken,
) {
    let slots = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    loop {
        let incoming = tokio::select! {
            incoming = endpoint.accept() => incoming,
            () = token.cancelled() => None,
        };
        let Some(incoming) = incoming else { break };
        let in_flight = HANDSHAKES_MAX - slots.available_permits();
        if in_flight >= UNVALIDATED_HANDSHAKES_MAX && !incoming.remote_address_validated() {
            // An error gives it back, and dropping it refuses it.
            let _ = incoming.retry();
            continue;
        }
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            metrics::refused("busy");
            incoming.refuse();
            continue;
        };
        let (tls, peers, accepted) = (tls.clone(), peers.clone(), accepted.clone());
        let handshake = async move {
            let remote = incoming.remote_address();
            match complete_handshake(incoming, &tls, &peers).await {
                // A closed receiver says that we are stopping.
                Ok(link) => drop(accepted.send(link).await),
                Err(reason) => failed(remote, &reason),
            }
            drop(slot);
        };
        tasks.spawn("handshake", crate::until(token.clone(), handshake));
    }
    close(endpoint).await;
}

/// Closes every link of an endpoint once `token` is cancelled.
pub(super) async fn close_at(endpoint: quinn::Endpoint, token: CancellationToken) {
    token.cancelled().await;
    close(endpoint).await;
}

async fn close(endpoint: quinn::Endpoint) {
    endpoint.close(VarInt::from_u32(0), b"the node is stopping");
    // What is sent on closing must leave. A link that was cut before takes three of its timeouts, which
    // have grown to many seconds: nobody is there to hear it.
    let _late = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

async fn complete_handshake(
    incoming: Incoming,
    tls: &Reloading<TlsConfig>,
    peers: &Peers,
) -> Result<Link, String> {
    let server = tls.current().server.clone();
    let connecting = incoming.accept_with(server).map_err(|e| e.to_string())?;
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => peers.admit(connection),
        Ok(Err(error)) => Err(CloseReason::from(error).to_string()),
        Err(_) => Err(format!("no handshake within {HANDSHAKE_TIMEOUT:?}")),
    }
}

fn failed(remote: SocketAddr, reason: &str) {
    metrics::refused("handshake");
    tracing::info!(%remote, reason, "a link to this node was not made");
}
