//! A client of Consul's HTTP API.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use meridian_frontend::remote::Remote;
use meridian_runtime::tls;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

pub(super) struct Client {
    remote: Remote,
    pub(super) token: Option<String>,
    /// Whether a response has stated that the default ACL policy is `deny`.
    pub(super) denies_by_default: bool,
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
        let read = |file: &PathBuf| {
            meridian_runtime::text::read(file).map_err(|error| {
                anyhow::Error::msg(meridian_conf::values::unreadable(
                    "".as_ref(),
                    &file.to_string_lossy(),
                    &error,
                ))
            })
        };
        Ok(Self {
            remote: Remote::new(url, ca.as_deref(), identity.clone())?,
            token: token_file
                .as_ref()
                .map(read)
                .transpose()?
                .map(|token| token.trim().to_owned()),
            denies_by_default: false,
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
            result => {
                result.with_context(|| format!("cannot read {}/v1/{path}", self.remote.address))
            }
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
        let mut request = Request::builder().method(&method).uri(uri);
        if let Some(token) = &self.token {
            request = request.header("x-consul-token", token);
        }
        let response = self.remote.send(request.body(body)?).await;
        let failed = || format!("{method} {}/v1/{path} failed", self.remote.address);
        let (head, body) = response.with_context(failed)?.into_parts();
        let filtered = head.headers.get("x-consul-results-filtered-by-acls");
        ensure!(
            filtered.is_none_or(|value| value != "true"),
            "{}: the token may not read everything. Use a management token",
            failed()
        );
        let policy = head.headers.get("x-consul-default-acl-policy");
        self.denies_by_default |= policy.is_some_and(|policy| policy == "deny");
        if !head.status.is_success() {
            let text = String::from_utf8_lossy(&body[..body.len().min(500)])
                .trim()
                .to_owned();
            return Ok(Err(Refusal {
                status: head.status,
                text,
            }));
        } else if body.is_empty() {
            return Ok(Ok(Value::Null));
        }
        let invalid = || format!("{} does not respond like Consul", self.remote.address);
        Ok(Ok(serde_json::from_slice(&body).with_context(invalid)?))
    }
}
