//! The form of answers: compressed where that is asked for, and plain words for what is not offered.

use std::io::Read;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header};
use meridian_tests::{
    consul::{Consul, index},
    expect,
    plain_http::{self, Answer},
};
use serde_json::{Value, json};

use crate::world::single;

async fn asked(consul: Consul, path: &str, encoding: &'static str) -> Result<Answer> {
    let mut request = plain_http::request(consul.address, Method::GET, path, Bytes::new())?;
    let value = HeaderValue::from_static(encoding);
    request.headers_mut().insert(header::ACCEPT_ENCODING, value);
    plain_http::call(consul.address, request).await
}

#[tokio::test]
async fn long_answers_are_compressed_for_who_takes_that() -> Result<()> {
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
    let plain = asked(consul, path, "identity").await?;
    let small = asked(consul, path, "deflate, gzip").await?;
    let encoding = |answer: &Answer| answer.headers.get(header::CONTENT_ENCODING).cloned();
    expect::same("identity", encoding(&plain), None)?;
    expect::same(
        "gzip",
        encoding(&small),
        Some(HeaderValue::from_static("gzip")),
    )?;
    ensure!(
        small.body.len() < plain.body.len() / 4,
        "{} of {} bytes",
        small.body.len(),
        plain.body.len()
    );
    let mut text = String::new();
    flate2::read::GzDecoder::new(&*small.body).read_to_string(&mut text)?;
    let shown: Value = serde_json::from_str(&text)?;
    expect::same("what is in it", shown, plain.json()?)?;
    expect::same("its index", index(&small)?, index(&plain)?)?;
    let short = asked(consul, "/v1/status/leader", "gzip").await?;
    expect::same("a short one", encoding(&short), None)
}

#[tokio::test]
async fn what_an_agent_here_does_not_offer_it_says() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    for (method, path, instead) in [
        (
            Method::GET,
            "/v1/agent/metrics?format=prometheus",
            "admin port",
        ),
        (Method::PUT, "/v1/agent/leave", "stop the gateway"),
    ] {
        let answer = gateway.consul.ask(method, path, "").await?;
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        ensure!(
            answer.status == StatusCode::NOT_IMPLEMENTED && text.contains(instead),
            "{path}: {} {text}",
            answer.status
        );
    }
    for (path, status) in [
        ("/v1/acl/tokens", StatusCode::UNAUTHORIZED),
        ("/v1/snapshot", StatusCode::NOT_FOUND),
    ] {
        let answer = gateway.consul.ask(Method::GET, path, "").await?;
        expect::same(path, answer.status, status)?;
    }
    Ok(())
}
