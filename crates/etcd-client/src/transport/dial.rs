//! Opens TCP, TLS and HTTP/2 connections to an endpoint.

use std::{io, path::PathBuf, sync::Arc};

use futures_util::future::OptionFuture;
use meridian_runtime::{
    address::{AddressError, Endpoint, HostPort, Scheme},
    connect::{self, Connector, Stream},
    dns, http_client,
    tls::{self, Identity, ReloadableClient, TlsError},
};
use rustls_pki_types::ServerName;
use tokio::{net::UnixStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

use super::{
    grpc::Client,
    http2::{Channel, Closed},
    pause::{GuardedSocket, PauseGuard},
    timeouts::DIAL_TIMEOUT,
};

/// Covers the bandwidth-delay product of 1 Gbit/s at 120 ms.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;

/// Allows two streams at full speed, and limits the memory of unread responses.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// Large frames need fewer reads for pages and watch batches.
const FRAME_BYTES: u32 = 1 << 20;

const HEADER_BYTES_MAX: u32 = 16 << 10;

/// The stream limit until the peer's settings arrive. etcd has no limit.
const STREAMS_INITIAL: usize = 1000;

/// TLS settings for connections to etcd.
#[derive(Clone, Debug, Default)]
pub struct RemoteTls {
    /// A PEM file with the trusted authorities. Defaults to the system's.
    pub ca: Option<PathBuf>,
    /// The client certificate. With `--client-cert-auth`, etcd uses its common name as a user name.
    pub identity: Option<Identity>,
}

/// A Unix socket that leads to a member on this machine. It has no TLS, so only the member's user may be able to open it.
#[derive(Clone, Debug)]
pub struct LocalSocket {
    /// The member's client port, which is used if the socket cannot be opened.
    pub member: HostPort,
    /// The socket's path.
    pub path: PathBuf,
}

/// Invalid endpoints or TLS files.
#[derive(Debug, thiserror::Error)]
pub enum RemoteConfigError {
    /// The list of endpoints is empty.
    #[error("no endpoints are configured; set at least one, such as http://127.0.0.1:2379")]
    NoEndpoints,
    /// An endpoint is not a valid URL.
    #[error("endpoint {0:?} {1}; write it like http://127.0.0.1:2379")]
    Url(String, AddressError),
    /// An `https` endpoint's host cannot appear in a certificate.
    #[error("endpoint {0}: its host is neither a DNS name nor an address")]
    ServerName(Endpoint),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("connect: {0}")]
    Connect(io::Error),
    #[error("TLS handshake: {}", meridian_runtime::tls::describe(.0))]
    Tls(io::Error),
    #[error("HTTP/2 handshake: {0}")]
    Http2(h2::Error),
    #[error("no connection within {} s", DIAL_TIMEOUT.as_secs())]
    TimedOut,
}

#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) url: Endpoint,
    /// The receive window of each stream.
    pub(crate) stream_window: u32,
    /// False if the connection carries only the stream of one client, which may stop reading it.
    pub(crate) is_shared: bool,
    /// How many of the host's addresses are tried last.
    pub(crate) skipped_addresses: usize,
    /// Tried before the URL.
    pub(crate) socket: Option<PathBuf>,
    pub(crate) connector: Option<Arc<dyn Connector>>,
    tls: Option<(Arc<ReloadableClient>, ServerName<'static>)>,
}

#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) channel: Channel,
    pub(crate) pause_guard: Arc<PauseGuard>,
}

pub(crate) type Socket = Either<Stream, TlsStream<Stream>>;

/// Creates a dialer for each endpoint. Reads the TLS files only if an endpoint uses `https`.
///
/// Set `forwards_clients` if the connections carry clients' calls. The certificate must then have no common
/// name, because etcd would use it as the user name for every call that has no token.
pub(crate) fn dialers(
    endpoints: &[String],
    files: Option<RemoteTls>,
    forwards_clients: bool,
) -> Result<Vec<Dialer>, RemoteConfigError> {
    if endpoints.is_empty() {
        return Err(RemoteConfigError::NoEndpoints);
    }
    let urls = endpoints.iter().map(|text| {
        text.parse()
            .map_err(|error| RemoteConfigError::Url(text.clone(), error))
    });
    let urls = urls.collect::<Result<Vec<Endpoint>, _>>()?;
    let RemoteTls { ca, identity } = files.unwrap_or_default();
    let load = if forwards_clients {
        tls::anonymous_client_config
    } else {
        tls::client_config
    };
    let is_https = |url: &Endpoint| url.scheme() == Scheme::Https;
    let config = if urls.iter().any(is_https) {
        Some(Arc::new(load(ca.as_deref(), identity)?))
    } else {
        None
    };
    let dialer = |url: Endpoint| {
        let name = if is_https(&url) {
            ServerName::try_from(url.host().to_owned()).map(Some)
        } else {
            Ok(None)
        };
        let name = name.map_err(|_| RemoteConfigError::ServerName(url.clone()))?;
        Ok(Dialer {
            url,
            stream_window: STREAM_WINDOW_BYTES,
            is_shared: true,
            skipped_addresses: 0,
            socket: None,
            connector: None,
            tls: config.clone().zip(name),
        })
    };
    urls.into_iter().map(dialer).collect()
}

impl Dialer {
    pub(crate) async fn dial(&self) -> Result<(Connection, Closed), DialError> {
        timeout(DIAL_TIMEOUT, self.connect())
            .await
            .unwrap_or(Err(DialError::TimedOut))
    }

    async fn connect(&self) -> Result<(Connection, Closed), DialError> {
        let local = OptionFuture::from(self.socket.as_ref().map(UnixStream::connect));
        let socket = GuardedSocket::new(match local.await {
            Some(Ok(socket)) => Either::Left(socket),
            Some(Err(_)) | None => Either::Right(self.open().await?),
        });
        let pause_guard = socket.guard();

        let (channel, closed) = Channel::open(socket, &self.settings())
            .await
            .map_err(DialError::Http2)?;
        let origin = self
            .url
            .to_string()
            .parse()
            .expect("an endpoint is a valid URI");
        let client = channel.clone().into_client(origin);
        Ok((
            Connection {
                client,
                channel,
                pause_guard,
            },
            closed,
        ))
    }

    fn settings(&self) -> h2::client::Builder {
        let mut settings = h2::client::Builder::new();
        settings
            .initial_window_size(self.stream_window)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .max_header_list_size(HEADER_BYTES_MAX)
            .initial_max_send_streams(STREAMS_INITIAL)
            .enable_push(false);
        if self.is_shared {
            // h2 takes late responses to cancelled calls for an attack, and would end the calls of all clients.
            // The window still limits the frames that wait for a reader.
            settings
                .max_local_error_reset_streams(None)
                .data_frame_budget(usize::MAX);
        }
        settings
    }

    /// Connects without the HTTP/2 handshake.
    pub(crate) async fn open(&self) -> Result<Socket, DialError> {
        let tcp = self.open_tcp().await.map_err(DialError::Connect)?;
        let Some((config, name)) = &self.tls else {
            return Ok(Either::Left(tcp));
        };
        let connector = TlsConnector::from(config.current());
        let tls = connector.connect(name.clone(), tcp).await;
        tls.map(Either::Right).map_err(DialError::Tls)
    }

    /// Like [`Self::open`], for a request in HTTP/1.1 to a port that also has HTTP/2.
    pub(crate) async fn open_http1(&self) -> io::Result<Socket> {
        let tcp = self.open_tcp().await?;
        let Some((config, _)) = &self.tls else {
            return Ok(Either::Left(tcp));
        };
        let tls = http_client::secure(tcp, self.url.host(), config.current()).await;
        tls.map(Either::Right)
    }

    async fn open_tcp(&self) -> io::Result<Stream> {
        let address = self.url.address().to_string();
        if let Some(connector) = &self.connector {
            return connector.connect(&address).await;
        }
        let mut addresses = dns::resolve(&address).await?;
        let skipped = self.skipped_addresses % addresses.len().max(1);
        addresses.rotate_left(skipped);
        let tcp = connect::tcp(&addresses[..]).await?;
        tcp.set_nodelay(true)?;
        Ok(Box::new(tcp))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::io::{AsyncWriteExt, copy, duplex, sink, split};

    use super::*;

    const DATA: [u8; 2] = [0, 0];
    const FINAL_HEADERS: [u8; 2] = [1, 5];
    const SETTINGS: [u8; 2] = [4, 0];
    const STATUS_200: &[u8] = &[0x88];

    fn frame(type_and_flags: [u8; 2], stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = [0, 0, payload.len() as u8];
        [&length[..], &type_and_flags, &stream.to_be_bytes(), payload].concat()
    }

    /// Returns whether a call succeeds although each of `calls` cancelled ones still receives `frames`.
    async fn survives(dialer: &Dialer, calls: u32, frames: usize) -> bool {
        let (socket, etcd) = duplex(1 << 20);
        let (mut requests, mut responses) = split(etcd);
        tokio::spawn(async move { copy(&mut requests, &mut sink()).await });
        responses.write_all(&frame(SETTINGS, 0, &[])).await.unwrap();
        let (channel, _) = Channel::open(socket, &dialer.settings()).await.unwrap();
        let call = || {
            let request = http::Request::post("http://etcd/").body(Default::default());
            channel.clone().send(request.unwrap())
        };
        let mut first = Box::pin(call());
        let pause = Duration::from_millis(1);
        assert!(timeout(pause, &mut first).await.is_err());
        join_all((0..calls).map(|_| timeout(pause, call()))).await;
        assert!(timeout(pause, &mut first).await.is_err());

        let late = (1..=calls).flat_map(|n| frame(DATA, 2 * n + 1, b"x").repeat(frames));
        let bytes: Vec<_> = late.chain(frame(FINAL_HEADERS, 1, STATUS_200)).collect();
        responses.write_all(&bytes).await.unwrap();
        first.await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn late_responses_to_cancelled_calls_do_not_end_a_shared_connection() {
        let dialer = &mut dialers(&["http://etcd:2379".into()], None, false).unwrap()[0];
        // h2 remembers 8,192 cancelled streams, and has one limit for those and one for the others.
        for (calls, frames) in [(10_000, 1), (1, 70_000)] {
            for is_shared in [true, false] {
                dialer.is_shared = is_shared;
                assert_eq!(survives(dialer, calls, frames).await, is_shared, "{calls}");
            }
        }
    }
}
