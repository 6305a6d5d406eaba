//! An HTTP proxy on loopback, through which this machine's member of the arbiter reaches the other members.
//!
//! The arbiter is a small etcd cluster across regions that decides on failovers. Its members are stock etcd, which cannot
//! use Meridian's routes by itself. But if `HTTPS_PROXY` is set, etcd sends `CONNECT` for each peer connection, and this
//! proxy then finds a path with the router. TLS runs end to end between the two members.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_runtime::{TaskGroup, accept, tls::provider};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{
    dial::Target,
    header::Service,
    port::{HEADER_TIMEOUT, STRANGERS_MAX, hang_up, splice},
    router::Router,
};
use crate::{
    pool::{Eviction, Pool},
    socket::Path,
    task,
    timeouts::TIMEOUTS,
};

const REQUEST_BYTES_MAX: u64 = 4096;

/// Serves the proxy until `tasks` stop. Returns the proxy's URL, with a random password that keeps the machine's other users out.
pub fn open_proxy(router: &Arc<Router>, tasks: &TaskGroup) -> io::Result<String> {
    let _threads = tasks.enter();
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listener = accept::bind(any_port).map_err(io::Error::other)?;
    let mut secret = [0; 16];
    let filled = provider().secure_random.fill(&mut secret);
    filled.map_err(|_| io::Error::other("no random numbers"))?;
    let login = format!("etcd:{:x}", u128::from_ne_bytes(secret));
    let url = format!("http://{login}@{}", listener.local_addr()?);
    let proxy = Arc::new(Proxy {
        router: router.clone(),
        authorization: format!("Proxy-Authorization: Basic {}", STANDARD.encode(login)),
        strangers: Pool::new(STRANGERS_MAX, Eviction::Oldest),
    });
    let group = tasks.clone();
    task::spawn_permanent(tasks, "proxy", async move {
        loop {
            let (stream, _) = accept::next_connection(|| listener.accept(), || {}).await;
            let proxy = proxy.clone();
            task::spawn(&group, "proxy connection", async move {
                if let Err(error) = proxy.serve(stream).await {
                    tracing::trace!(%error, "connection of the arbiter failed");
                }
            });
        }
    });
    Ok(url)
}

struct Proxy {
    router: Arc<Router>,
    /// The header line with the password, which each request must contain.
    authorization: String,
    strangers: Arc<Pool>,
}

impl Proxy {
    async fn serve(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(stream);
        let slot = self.strangers.take(String::new());
        let reading = (slot.evicted).run_until_cancelled(self.read_request(&mut stream));
        let Some(target) = timeout(HEADER_TIMEOUT, reading).await?.flatten() else {
            return stream
                .write_all(b"HTTP/1.1 403 Unknown member\r\n\r\n")
                .await;
        };
        drop(slot);
        let connected = tokio::select! {
            connected = target.connect_any() => connected,
            error = hang_up(&mut stream) => return Err(error),
        };
        let connection = match connected {
            Ok(connection) => connection,
            // The status line includes the error, because etcd logs that text.
            Err(error) => {
                return (stream.write_all(format!("HTTP/1.1 502 {error}\r\n\r\n").as_bytes()))
                    .await;
            }
        };
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        let is_detour = matches!(connection.path, Path::Detour(_));
        tokio::select! {
            result = splice(Box::new(stream), connection.stream) => result,
            // Close a connection on a detour as soon as the direct path works, so that etcd reconnects directly. Otherwise
            // the loss of the region in between would also separate the two other regions.
            () = wait_for_direct_path(&target), if is_detour => Ok(()),
        }
    }

    async fn read_request(&self, stream: &mut BufReader<TcpStream>) -> Option<Target> {
        let mut lines = stream.take(REQUEST_BYTES_MAX).lines();
        let first = lines.next_line().await.ok()??;
        let (address, _version) = first.strip_prefix("CONNECT ")?.split_once(' ')?;
        let mut is_authorized = false;
        loop {
            match lines.next_line().await.ok()??.as_str() {
                "" if is_authorized => return self.router.target(address, Service::ArbiterPeer),
                "" => return None,
                line => is_authorized |= line == self.authorization,
            }
        }
    }
}

async fn wait_for_direct_path(target: &Target) {
    loop {
        sleep(TIMEOUTS.arbiter_probe_interval).await;
        if let Ok(direct) = target.connect().await {
            return target.note_path(&direct.path);
        }
    }
}
