//! The options that select an admin port, and the connection to it.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use meridian_conf::{Admin, AdminAddress, Endpoint, HostPort, Scheme};
use meridian_runtime::{
    admin::{local, read_tokens},
    tls::{self, Identity},
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream, lookup_host},
};
use tokio_rustls::TlsConnector;

use super::Denied;

// The address of an admin port and the credentials for it.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct AdminClient {
    /// Admin port of the node: HOST:PORT, a URL or unix:PATH. HOST:PORT uses TLS unless it is a
    /// loopback address [default: admin.listen of the given configuration, or 127.0.0.1:19379]
    #[arg(long, value_name = "ADDRESS", env = "MERIDIAN_ADMIN")]
    admin: Option<Target>,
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
pub(crate) enum Target {
    Url(Endpoint),
    HostPort(HostPort),
    Unix(PathBuf),
}

impl FromStr for Target {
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

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An open connection, with the `Host` header and the token that may be sent on it.
pub(super) struct Channel {
    pub(super) stream: Box<dyn Stream>,
    pub(super) host: String,
    pub(super) token: Option<String>,
}

impl AdminClient {
    pub(crate) fn new(target: Target) -> Self {
        Self {
            admin: Some(target),
            ..Self::default()
        }
    }

    /// Unless `--admin` was given, selects the node on this machine that has this configuration.
    pub(crate) fn or_configured(&self, admin: &Admin) -> Result<Self> {
        let target = match (&self.admin, &admin.listen) {
            (Some(given), _) => given.clone(),
            (None, AdminAddress::Unix(path)) => Target::Unix(path.clone()),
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

    fn target(&self) -> Target {
        let default = || {
            "127.0.0.1:19379"
                .parse()
                .expect("the constant is an address")
        };
        self.admin.clone().unwrap_or_else(default)
    }

    pub(super) async fn connect(&self) -> Result<Channel> {
        let token = self
            .admin_token_file
            .as_deref()
            .map(first_token)
            .transpose()
            .context(Denied)?;
        let (scheme, endpoint) = match self.target() {
            Target::Url(url) => (Some(url.scheme()), url.address().clone()),
            Target::HostPort(address) => (None, address),
            Target::Unix(path) => {
                let stream =
                    UnixStream::connect(&path)
                        .await
                        .map_err(|error| match error.kind() {
                            std::io::ErrorKind::PermissionDenied => anyhow!(error).context(Denied),
                            _ => anyhow!(error).context("connect"),
                        })?;
                return Ok(unix_channel(stream, &path, token));
            }
        };
        let host = endpoint.host();
        let addresses: Vec<_> = lookup_host((host, endpoint.port()))
            .await
            .context("resolve the host name")?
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
        let stream = TcpStream::connect(&addresses[..])
            .await
            .context("connect")?;
        let stream = match use_tls {
            true => self.handshake(host, stream).await.context(Denied)?,
            false => Box::new(stream),
        };
        Ok(Channel {
            stream,
            host: endpoint.to_string(),
            token,
        })
    }

    async fn handshake(&self, host: &str, stream: TcpStream) -> Result<Box<dyn Stream>> {
        let identity = self.admin_cert.clone().zip(self.admin_key.clone());
        let identity = identity.map(|(cert, key)| Identity { cert, key });
        let mut config = tls::client_config(self.admin_ca.as_deref(), identity)?.current();
        Arc::make_mut(&mut config).alpn_protocols = vec!["http/1.1".into()];
        let name = ServerName::try_from(host.to_owned())?;
        let stream = TlsConnector::from(config).connect(name, stream).await;
        Ok(Box::new(stream.context("TLS handshake failed")?))
    }
}

impl fmt::Display for AdminClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.target() {
            Target::Url(url) => url.fmt(f),
            Target::HostPort(address) => address.fmt(f),
            Target::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

fn unix_channel(stream: UnixStream, path: &Path, token: Option<String>) -> Channel {
    Channel {
        token: token.or_else(|| local::token(&stream, path)),
        stream: Box::new(stream),
        host: "localhost".to_owned(),
    }
}

fn first_token(file: &Path) -> Result<String> {
    let first = read_tokens(file)?.into_iter().next();
    first.with_context(|| format!("{} contains no token", file.display()))
}
