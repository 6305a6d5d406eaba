//! Connects to a host that has several addresses, of which any may be silent (RFC 8305).
//!
//! hyper's connector divides one timeout among the addresses. With many addresses or a short timeout, none then
//! has enough time. Here the attempts overlap, and the caller's deadline applies to all of them.

use std::{fmt::Debug, io, net::SocketAddr, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, ToSocketAddrs, lookup_host},
    time::timeout,
};

/// The delay between connection attempts that RFC 8305 recommends.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// A connection, whatever carries it.
pub type Stream = Box<dyn Duplex>;

/// See [`Stream`].
pub trait Duplex: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Duplex for T {}

/// Reaches addresses that cannot simply be dialled, such as those in another region's private network.
pub trait Connector: Debug + Send + Sync {
    /// Connects to `HOST:PORT`. The caller must set a deadline. Cancel-safe.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
}

/// Connects to the first address of `target` that accepts. If all fail, returns the last error.
///
/// The caller must set a deadline. Cancel-safe.
pub async fn tcp(target: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let addresses: Vec<_> = lookup_host(target).await?.collect();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    let stream = first(addresses, TcpStream::connect, |error| last = error).await;
    stream.ok_or(last)
}

/// Returns the first connection that `attempt` establishes, or `None` after it has failed for every address.
///
/// The next attempt starts when one fails, or after 250 ms. The caller must set a deadline.
pub async fn first<T, E, F: Future<Output = Result<T, E>>>(
    addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
    mut on_error: impl FnMut(E),
) -> Option<T> {
    let mut remaining = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        if let Some(address) = remaining.next() {
            attempts.push(attempt(address));
        }
        match timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
            Ok(Some(Ok(connection))) => return Some(connection),
            Ok(Some(Err(error))) => on_error(error),
            Ok(None) => return None,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    fn bound_socket() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    #[tokio::test]
    async fn silent_and_refusing_addresses_do_not_hide_one_that_accepts() {
        // A listener with a full backlog drops further connection attempts.
        let full = bound_socket().listen(0).unwrap();
        let silent = full.local_addr().unwrap();
        let _queued = tcp(silent).await.unwrap();
        let closed = bound_socket();
        let refusing = closed.local_addr().unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let accepting = open.local_addr().unwrap();

        let addresses = [silent, refusing, silent, accepting];
        let stream = timeout(Duration::from_secs(30), tcp(&addresses[..])).await;
        assert_eq!(stream.unwrap().unwrap().peer_addr().unwrap(), accepting);
        let error = tcp(&[refusing; 2][..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
