//! The form of answers: compressed where that is asked for, and plain words for what is not offered.

use std::io::Read;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header};
use meridian_tests::{
    consul::{Consul, index},
    expect,
    plain_http::{self, HttpResponse},
};
use serde_json::{Value, json};

use crate::world::single;

async fn get_encoded(consul: Consul, path: &str, encoding: &'static str) -> Result<HttpResponse> {
    let mut request = plain_http::request(consul.address, Method::GET, path, Bytes::new())?;
    let value = HeaderValue::from_static(encoding);
    request.headers_mut().insert(header::ACCEPT_ENCODING, value);
    plain_http::call(consul.address, request).await
}

#[tokio::test]
async fn large_responses_are_compressed_on_request() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    for n in 0..40 {
        let body = json!({"Node": format!("n{n}"), "Address": "10.0.0.1",
                          "Service": {"Service": "web", "ID": "web", "Port": 80}});
        consul
            .put("/v1/catalog/register", &body.to_string())
            .await?;
    }
    let path = "/v1/health/service/web?stale";
    let plain = get_encoded(consul, path, "identity").await?;
    let compressed = get_encoded(consul, path, "deflate, gzip").await?;
    let encoding = |response: &HttpResponse| response.headers.get(header::CONTENT_ENCODING).cloned();
    expect::same("identity", encoding(&plain), None)?;
    expect::same(
        "gzip",
        encoding(&compressed),
        Some(HeaderValue::from_static("gzip")),
    )?;
    ensure!(
        compressed.body.len() < plain.body.len() / 4,
        "{} of {} bytes",
        compressed.body.len(),
        plain.body.len()
    );
    let mut text = String::new();
    flate2::read::GzDecoder::new(&*compressed.body).read_to_string(&mut text)?;
    let shown: Value = serde_json::from_str(&text)?;
    expect::same("what is in it", shown, plain.json()?)?;
    expect::same("its index", index(&compressed)?, index(&plain)?)?;
    let short = get_encoded(consul, "/v1/status/leader", "gzip").await?;
    expect::same("a short one", encoding(&short), None)
}

#[tokio::test]
async fn unsupported_endpoints_name_an_alternative() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    for (method, path, instead) in [
        (
            Method::GET,
            "/v1/agent/metrics?format=prometheus",
            "admin port",
        ),
        (Method::PUT, "/v1/agent/leave", "stop the gateway"),
    ] {
        let response = gateway.consul.request(method, path, "").await?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        ensure!(
            response.status == StatusCode::NOT_IMPLEMENTED && text.contains(instead),
            "{path}: {} {text}",
            response.status
        );
    }
    for (path, status) in [
        ("/v1/acl/tokens", StatusCode::UNAUTHORIZED),
        ("/v1/snapshot", StatusCode::NOT_FOUND),
    ] {
        let response = gateway.consul.request(Method::GET, path, "").await?;
        expect::same(path, response.status, status)?;
    }
    Ok(())
}
