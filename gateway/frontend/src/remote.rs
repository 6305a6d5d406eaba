//! The HTTP server at one end of an import.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use meridian_conf::HostPort;
use meridian_runtime::{
    connect,
    http_client::{HttpClient, read_body, secure},
    tls,
};
use tokio::time::{sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The largest response is a list of all keys.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A request that a rate limit has rejected is sent this often, a second apart.
const ATTEMPTS_MAX: usize = 30;

/// A server, and the connection to it.
pub struct Remote {
    /// Its address.
    pub address: HostPort,
    tls: Option<Arc<rustls::ClientConfig>>,
    connection: Option<HttpClient>,
}

impl Remote {
    /// Checks the URL and the certificates. Without a scheme, it uses TLS if there is a `ca`.
    pub fn new(url: &str, ca: Option<&Path>, identity: Option<tls::Identity>) -> Result<Self> {
        let default = if ca.is_some() { "https" } else { "http" };
        let (scheme, address) = url.split_once("://").unwrap_or((default, url));
        ensure!(
            scheme == "https" || scheme == default,
            "{url} must start with {default}://"
        );
        let tls = (scheme == "https").then(|| tls::client_config(ca, identity));
        Ok(Self {
            address: address
                .trim_end_matches('/')
                .parse()
                .with_context(|| format!("{url:?}"))?,
            tls: tls.transpose()?.map(|config| config.current()),
            connection: None,
        })
    }

    /// Sends a request. An error means that no response has arrived.
    pub async fn send(&mut self, mut request: Request<Bytes>) -> Result<Response<Bytes>> {
        let host = self.address.to_string().parse()?;
        request.headers_mut().insert(header::HOST, host);
        let mut attempts = 0;
        loop {
            let response = timeout(REQUEST_TIMEOUT, self.exchange(request.clone())).await??;
            attempts += 1;
            if response.status() != StatusCode::TOO_MANY_REQUESTS || attempts == ATTEMPTS_MAX {
                return Ok(response);
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn exchange(&mut self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let mut connection = self.connection.take();
        if let Some(idle) = &mut connection
            && !idle.is_open().await
        {
            connection = None;
        }
        let mut connection = match connection {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let (head, body) = connection.send(request.map(Into::into)).await?.into_parts();
        let body = read_body(body, RESPONSE_BYTES_MAX).await?;
        self.connection = Some(connection);
        Ok(Response::from_parts(head, body))
    }

    async fn connect(&self) -> Result<HttpClient> {
        let socket = connect::tcp(self.address.to_string()).await?;
        socket.set_nodelay(true)?;
        Ok(match self.tls.clone() {
            Some(tls) => HttpClient::new(secure(socket, self.address.host(), tls).await?).await?,
            None => HttpClient::new(socket).await?,
        })
    }
}
