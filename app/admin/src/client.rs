//! Requests to an admin port: reads a document, or starts an action and streams its output.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use meridian_advice::Advice;
use meridian_conf::{Admin, AdminAddress, Endpoint, HostPort, Scheme};
use meridian_runtime::connect;
use meridian_runtime::http_client::{self, BodyLines, HttpClient};
use meridian_runtime::tls::{
    Identity, {self},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream, lookup_host},
};

use crate::server::{local, read_tokens};

const TIMEOUT: Duration = Duration::from_secs(5);

/// A node's status is a few kilobytes; a thousand nodes make a few megabytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The admin port did not respond in time. The node may still be running.
#[derive(Debug, thiserror::Error)]
#[error("no response within {} s", TIMEOUT.as_secs())]
struct TimedOut;

/// The node may be running, but the credentials or TLS settings are missing or wrong.
#[derive(Debug, thiserror::Error)]
#[error(
    "access failed (run this on the node's machine as the node's user, or check --admin-ca and \
     --admin-token-file or --admin-cert)"
)]
struct Denied;

#[derive(Debug, thiserror::Error)]
#[error("its admin port is unknown (pass the node's --dir as its user, or --admin)")]
struct NotFound;

/// Returns the document at `path`.
pub async fn get(admin: &AdminClient, path: &str) -> Result<String> {
    let request = async {
        let (_client, body) =
            exchange(admin.connect().await?, Method::GET, path, Vec::new()).await?;
        read_text(body).await
    };
    let response = tokio::time::timeout(TIMEOUT, request).await;
    response
        .unwrap_or_else(|_| Err(TimedOut.into()))
        .map_err(|error| {
            let hint = if error.is::<Denied>() || error.is::<NotFound>() {
                ""
            } else {
                "; check that the node is running, that this is its admin.listen, and that it runs the same release"
            };
            error.context(format!("cannot query {admin}{hint}"))
        })
}

/// Returns the JSON document at `path`, with all its strings safe to display.
pub async fn get_json<T: serde::de::DeserializeOwned>(
    admin: &AdminClient,
    path: &str,
) -> Result<T> {
    crate::printable::parse_printable(&get(admin, path).await?).with_context(|| {
        format!("{admin} sent an invalid {path}; check that it runs the same release")
    })
}

/// Starts the action at `path` and passes each line of its output to `each`.
pub async fn stream_lines(
    admin: &AdminClient,
    path: &str,
    each: &mut (dyn FnMut(&str) -> Result<()> + Send),
) -> Result<()> {
    post(admin, path, Vec::new(), each).await
}

/// Like [`stream_lines`], with a body. That may hold a password, so it goes only where a credential goes too.
pub async fn post(
    admin: &AdminClient,
    path: &str,
    body: Vec<u8>,
    each: &mut (dyn FnMut(&str) -> Result<()> + Send),
) -> Result<()> {
    let context = || format!("request to {admin} failed");
    let channel = tokio::time::timeout(TIMEOUT, admin.connect()).await;
    let channel = channel
        .unwrap_or_else(|_| Err(TimedOut.into()))
        .with_context(context)?;
    let body = if channel.token.is_some() || channel.is_tls {
        body
    } else {
        Vec::new()
    };
    let (_client, body) = exchange(channel, Method::POST, path, body)
        .await
        .with_context(context)?;
    let mut lines = BodyLines::new(body, RESPONSE_BYTES_MAX);
    while let Some(line) = lines
        .next()
        .await
        .context(format!(
            "cannot read the response. If the node has stopped, start it and check `{}`",
            Advice::Status
        ))
        .with_context(context)?
    {
        each(&line)?;
    }
    Ok(())
}

/// Sends one request. Returns the body of a successful response, and the connection that it needs.
async fn exchange(
    channel: Channel,
    method: Method,
    path: &str,
    body: Vec<u8>,
) -> Result<(HttpClient, Incoming)> {
    let mut client = HttpClient::new(channel.stream).await?;
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, channel.host);
    if let Some(token) = channel.token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    // In TLS 1.3 the rejection of a client certificate arrives here, after the handshake.
    let response = client
        .send(request.body(body.into())?)
        .await
        .context(NoResponse)?;
    let status = response.status();
    if status == StatusCode::OK {
        return Ok((client, response.into_body()));
    }
    let reason = read_text(response.into_body()).await?;
    let error = anyhow!("{} ({status})", reason.trim_end());
    Err(match status {
        StatusCode::UNAUTHORIZED => error.context(Denied),
        StatusCode::METHOD_NOT_ALLOWED => error.context(
            "this node does not support the command (use a machine of a site, or for `mirror verify` the \
             node that runs the mirror)",
        ),
        _ => error,
    })
}

async fn read_text(body: Incoming) -> Result<String> {
    let body = http_client::read_body(body, RESPONSE_BYTES_MAX).await;
    String::from_utf8(body.context("cannot read the response")?.into())
        .context("the response is not text")
}

#[derive(Debug, thiserror::Error)]
#[error("the connection ended (if the port uses TLS, check --admin-ca and --admin-cert)")]
struct NoResponse;

/// Whether the node may be running although a request failed with `error`.
pub fn is_inconclusive(error: &anyhow::Error) -> bool {
    error.is::<TimedOut>() || error.is::<Denied>() || error.is::<NoResponse>()
}

/// Where `meridian init` and `join` set a node up, unless `--dir` is given.
pub const DEFAULT_DIR: &str = "/var/lib/meridian";

// Selects a node on this machine. A doc comment would appear in `--help`.
#[allow(missing_docs, reason = "see above")]
#[derive(Args, Clone, Debug, Default)]
pub struct NodeDir {
    /// The node's directory [default: /var/lib/meridian, or /etc/meridian if only that has a meridian.toml]
    #[arg(long, value_name = "DIR", env = "MERIDIAN_DIR")]
    dir: Option<PathBuf>,
}

impl NodeDir {
    /// Returns the directory that `meridian init` or `join` sets up, which need not exist.
    pub fn installed(&self) -> &Path {
        self.dir.as_deref().unwrap_or(DEFAULT_DIR.as_ref())
    }

    /// Returns the node's configuration file, which need not exist.
    pub fn config(&self) -> PathBuf {
        let [installed, packaged] =
            [self.installed(), "/etc/meridian".as_ref()].map(|dir| dir.join("meridian.toml"));
        let is_absent = self.dir.is_none() && matches!(installed.try_exists(), Ok(false));
        if is_absent && packaged.exists() {
            packaged
        } else {
            installed
        }
    }
}

// The address of an admin port and the credentials for it. A doc comment would appear in `--help`.
#[allow(missing_docs, reason = "see above")]
#[derive(Args, Clone, Debug, Default)]
pub struct AdminClient {
    #[command(flatten)]
    pub dir: NodeDir,
    /// Admin port of another node than that of --dir: HOST:PORT, a URL or unix:PATH. HOST:PORT uses TLS
    /// unless it is a loopback address
    #[arg(long, value_name = "ADDRESS", env = "MERIDIAN_ADMIN")]
    admin: Option<AdminTarget>,
    /// File with an operator token; not needed as the node's user on its machine
    #[arg(long, value_name = "FILE", env = "MERIDIAN_ADMIN_TOKEN_FILE")]
    admin_token_file: Option<PathBuf>,
    /// CA of the admin port's certificate [default: the system's CAs]
    #[arg(long, value_name = "FILE", env = "MERIDIAN_ADMIN_CA")]
    admin_ca: Option<PathBuf>,
    /// Client certificate of an operator
    #[arg(
        long,
        value_name = "FILE",
        env = "MERIDIAN_ADMIN_CERT",
        requires = "admin_key"
    )]
    admin_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(
        long,
        value_name = "FILE",
        env = "MERIDIAN_ADMIN_KEY",
        requires = "admin_cert"
    )]
    admin_key: Option<PathBuf>,
}

/// The value of `--admin`.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names are enough")]
pub enum AdminTarget {
    Url(Endpoint),
    HostPort(HostPort),
    Unix(PathBuf),
}

impl FromStr for AdminTarget {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed = match text.strip_prefix("unix:") {
            Some(path) => Ok(Self::Unix(path.into())),
            None if text.contains("://") => text.parse().map(Self::Url),
            None => format!("http://{text}")
                .parse()
                .map(|url: Endpoint| Self::HostPort(url.address().clone())),
        };
        parsed.map_err(|error| anyhow!("the address {error}; give HOST:PORT, a URL or unix:PATH"))
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An open connection, with the `Host` header and the token that may be sent on it.
struct Channel {
    stream: Box<dyn Stream>,
    is_tls: bool,
    host: String,
    token: Option<String>,
}

impl AdminClient {
    /// Selects the node on this machine that has the directory `dir`.
    pub fn of_dir(dir: PathBuf) -> Self {
        Self {
            dir: NodeDir { dir: Some(dir) },
            ..Self::default()
        }
    }

    /// Returns the configuration file of the selected node. `None` with `--admin`, and if this user cannot read the default one.
    pub fn config(&self) -> Option<PathBuf> {
        if self.admin.is_some() {
            return None;
        }
        let file = self.dir.config();
        if self.dir.dir.is_some() || std::fs::File::open(&file).is_ok() {
            Some(file)
        } else {
            None
        }
    }

    /// Unless `--admin` was given, selects the node on this machine that has this configuration.
    pub fn or_configured(&self, admin: &Admin) -> Result<Self> {
        let target = match (&self.admin, &admin.listen) {
            (Some(given), _) => given.clone(),
            (None, AdminAddress::Unix(path)) => AdminTarget::Unix(path.clone()),
            (None, AdminAddress::Tcp(listen)) => {
                let ip = match listen.ip() {
                    ip if !ip.is_unspecified() => ip,
                    IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                };
                let scheme = if admin.tls.is_some() { "https" } else { "http" };
                let url = format!("{scheme}://{}", SocketAddr::new(ip, listen.port()));
                url.parse().ok().context(
                    "admin.listen has port 0, so the node cannot be found; give it a fixed port",
                )?
            }
        };
        Ok(Self {
            admin: Some(target),
            ..self.clone()
        })
    }

    /// Selects this user's running `meridian dev`, unless a node was named or the machine's own node may be running.
    pub async fn or_dev(&self) -> Option<Self> {
        if self.admin.is_some() || self.dir.dir.is_some() {
            return None;
        }
        let dev = local::find_dev().await?.to_string().parse().ok()?;
        let own = tokio::time::timeout(TIMEOUT, self.connect()).await.ok()?;
        own.is_err_and(|error| !is_inconclusive(&error))
            .then(|| Self {
                admin: Some(dev),
                ..self.clone()
            })
    }

    /// Returns the token that the selected node has created for operators. The node must run on this machine.
    pub async fn local_token(&self) -> Result<String> {
        let socket = match self.target()? {
            AdminTarget::Unix(path) => Some(path),
            AdminTarget::Url(url) => find_socket(url.address()).await,
            AdminTarget::HostPort(address) => find_socket(&address).await,
        };
        let read = socket.map(|socket| first_token(&local::token_path(&socket)));
        read.unwrap_or_else(|| Err(anyhow!("no node on this machine listens at {self}")))
            .context("cannot read the local token. Run this on the node's machine, as the node's user or as root")
    }

    fn target(&self) -> Result<AdminTarget> {
        match (&self.admin, self.config()) {
            (Some(given), _) => Ok(given.clone()),
            (None, Some(file)) => {
                let admin = meridian_conf::load_admin(&file).map_err(|error| anyhow!("{error}"));
                self.or_configured(&admin.context(NotFound)?)?.target()
            }
            (None, None) => "127.0.0.1:19379".parse(),
        }
    }

    async fn connect(&self) -> Result<Channel> {
        let token = self
            .admin_token_file
            .as_deref()
            .map(first_token)
            .transpose()
            .context(Denied)?;
        let (scheme, endpoint) = match self.target()? {
            AdminTarget::Url(url) => (Some(url.scheme()), url.address().clone()),
            AdminTarget::HostPort(address) => (None, address),
            AdminTarget::Unix(path) => {
                let stream =
                    UnixStream::connect(&path)
                        .await
                        .map_err(|error| match error.kind() {
                            std::io::ErrorKind::PermissionDenied => anyhow!(error).context(Denied),
                            _ => anyhow!(error).context("cannot connect"),
                        })?;
                return Ok(unix_channel(stream, &path, token));
            }
        };
        let host = endpoint.host();
        let addresses: Vec<_> = lookup_host((host, endpoint.port()))
            .await
            .context("cannot resolve the host name")?
            .collect();
        if token.is_none() && self.admin_cert.is_none() {
            for address in &addresses {
                if let Some((stream, path)) = local::find(*address).await {
                    return Ok(unix_channel(stream, &path, None));
                }
            }
        }
        // Decided by what the user typed, so that a forged DNS answer cannot turn TLS off.
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let use_tls = match scheme {
            Some(scheme) => scheme == Scheme::Https,
            None => !is_loopback || self.admin_ca.is_some() || self.admin_cert.is_some(),
        };
        ensure!(
            use_tls || is_loopback || token.is_none(),
            "refusing to send the operator token without TLS; use https://"
        );
        let stream = connect::tcp(&addresses[..])
            .await
            .context("cannot connect")?;
        let stream = if use_tls {
            self.handshake(host, stream).await.context(Denied)?
        } else {
            Box::new(stream)
        };
        Ok(Channel {
            stream,
            is_tls: use_tls,
            host: endpoint.to_string(),
            token,
        })
    }

    async fn handshake(&self, host: &str, stream: TcpStream) -> Result<Box<dyn Stream>> {
        let identity = self.admin_cert.clone().zip(self.admin_key.clone());
        let identity = identity.map(|(cert, key)| Identity { cert, key });
        let config = tls::client_config(self.admin_ca.as_deref(), identity)?.current();
        let stream = http_client::secure(stream, host, config).await;
        Ok(Box::new(stream.context("TLS handshake failed")?))
    }
}

impl fmt::Display for AdminClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.target() {
            Ok(AdminTarget::Url(url)) => url.fmt(f),
            Ok(AdminTarget::HostPort(address)) => address.fmt(f),
            Ok(AdminTarget::Unix(path)) => write!(f, "unix:{}", path.display()),
            Err(_) => f.write_str("the local node"),
        }
    }
}

fn unix_channel(stream: UnixStream, path: &Path, token: Option<String>) -> Channel {
    Channel {
        token: token.or_else(|| local::token(&stream, path)),
        stream: Box::new(stream),
        is_tls: false,
        host: "localhost".to_owned(),
    }
}

/// Returns the Unix socket of the node on this machine whose admin port is at `address`.
async fn find_socket(address: &HostPort) -> Option<PathBuf> {
    for resolved in lookup_host(address.to_string()).await.ok()? {
        if let Some((_, path)) = local::find(resolved).await {
            return Some(path);
        }
    }
    None
}

fn first_token(file: &Path) -> Result<String> {
    let first = read_tokens(file)?.current().first().cloned();
    first.with_context(|| format!("{} contains no token", file.display()))
}
