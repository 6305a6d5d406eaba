//! A client of Consul's HTTP API.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use meridian_conf::HostPort;
use meridian_runtime::{
    connect,
    http_client::{HttpClient, read_body, secure},
    tls,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The largest response is the list of all keys of a datacenter.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A request that a rate limit has rejected is sent this often, a second apart.
const ATTEMPTS_MAX: usize = 30;

pub(super) struct Client {
    address: HostPort,
    tls: Option<Arc<rustls::ClientConfig>>,
    pub(super) token: Option<String>,
    /// Whether a response has stated that the default ACL policy is `deny`.
    pub(super) denies_by_default: bool,
    connection: Option<HttpClient>,
}

/// A response with a status other than success.
#[derive(Debug, thiserror::Error)]
#[error("{status}: {text}")]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    text: String,
}

/// Escapes a name for a URL.
pub(super) fn escape(name: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'/');
    utf8_percent_encode(name, ESCAPED).to_string()
}

impl Client {
    pub(super) fn new(
        url: &str,
        token_file: &Option<PathBuf>,
        ca: &Option<PathBuf>,
        identity: &Option<tls::Identity>,
    ) -> Result<Self> {
        let default = if ca.is_some() { "https" } else { "http" };
        let (scheme, address) = url.split_once("://").unwrap_or((default, url));
        ensure!(
            scheme == "https" || scheme == default,
            "{url} must start with {default}://"
        );
        let tls = (scheme == "https").then(|| tls::client_config(ca.as_deref(), identity.clone()));
        let read = |file: &PathBuf| {
            std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
        };
        Ok(Self {
            address: address
                .trim_end_matches('/')
                .parse()
                .with_context(|| format!("{url:?}"))?,
            tls: tls.transpose()?.map(|config| config.current()),
            token: token_file
                .as_ref()
                .map(read)
                .transpose()?
                .map(|token| token.trim().to_owned()),
            denies_by_default: false,
            connection: None,
        })
    }

    /// Reads a path under `/v1/`. What does not exist is `null`. An empty `datacenter` means the server's own.
    pub(super) async fn get(&mut self, path: &str, datacenter: &str) -> Result<Value> {
        match self
            .send(Method::GET, path, datacenter, Bytes::new())
            .await?
        {
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND => Ok(Value::Null),
            // Consul reports a missing token with the status 403.
            Err(refusal)
                if path.starts_with("acl/token/") && refusal.text.contains("ACL not found") =>
            {
                Ok(Value::Null)
            }
            result => result.with_context(|| format!("cannot read {}/v1/{path}", self.address)),
        }
    }

    /// Sends a request. The outer error means that no usable response arrived.
    pub(super) async fn send(
        &mut self,
        method: Method,
        path: &str,
        datacenter: &str,
        body: Bytes,
    ) -> Result<Result<Value, Refusal>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let uri = format!("/v1/{path}{separator}consistent&dc={}", escape(datacenter));
        let mut attempts = 0;
        loop {
            let result = timeout(REQUEST_TIMEOUT, self.exchange(&method, &uri, body.clone())).await;
            let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
            let (status, body) =
                result.with_context(|| format!("{method} {}/v1/{path} failed", self.address))?;
            attempts += 1;
            if status == StatusCode::TOO_MANY_REQUESTS && attempts < ATTEMPTS_MAX {
                tokio::time::sleep(Duration::from_secs(1)).await;
            } else if !status.is_success() {
                let text = String::from_utf8_lossy(&body[..body.len().min(500)])
                    .trim()
                    .to_owned();
                return Ok(Err(Refusal { status, text }));
            } else if body.is_empty() {
                return Ok(Ok(Value::Null));
            } else {
                let invalid = || format!("{} does not respond like Consul", self.address);
                return Ok(Ok(serde_json::from_slice(&body).with_context(invalid)?));
            }
        }
    }

    async fn exchange(
        &mut self,
        method: &Method,
        uri: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes)> {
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
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::HOST, self.address.to_string());
        if let Some(token) = &self.token {
            request = request.header("x-consul-token", token);
        }
        let (head, body) = connection
            .send(request.body(body.into())?)
            .await?
            .into_parts();
        ensure!(
            head.headers
                .get("x-consul-results-filtered-by-acls")
                .is_none_or(|value| value != "true"),
            "the token may not read everything. Use a management token"
        );
        let policy = head.headers.get("x-consul-default-acl-policy");
        self.denies_by_default |= policy.is_some_and(|policy| policy == "deny");
        let body = read_body(body, RESPONSE_BYTES_MAX).await?;
        self.connection = Some(connection);
        Ok((head.status, body))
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
