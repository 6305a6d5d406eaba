//! Blocking reads of what is deleted: locks, semaphores and leaders are lost that way.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::{Consul, index},
    expect,
    plain_http::HttpResponse,
    wait::{TIMEOUT, within},
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::world::single;

/// Long enough for a request to be waited on; where it is not, the watch is told at once all the same.
const UNDER_WAY: Duration = Duration::from_millis(300);

struct Watch {
    path: String,
    known: u64,
    response: JoinHandle<Result<HttpResponse>>,
}

async fn watch(consul: Consul, path: &str) -> Result<Watch> {
    let known = consul.index(path).await?;
    let sign = if path.contains('?') { '&' } else { '?' };
    let blocking = format!("{path}{sign}index={known}&wait=120s");
    let response = tokio::spawn(async move { consul.request(Method::GET, &blocking, "").await });
    let path = path.to_owned();
    Ok(Watch {
        path,
        known,
        response,
    })
}

#[tokio::test]
async fn deletion_wakes_blocking_queries() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul.put("/v1/kv/one", "1").await?;
    consul.put("/v1/kv/many/one", "1").await?;
    let node = json!({"Node": "n1", "Address": "10.0.0.1"}).to_string();
    consul.put("/v1/catalog/register", &node).await?;
    let created = consul.put("/v1/session/create", "").await?;
    let created: Value = serde_json::from_str(&created)?;
    let session = created["ID"].as_str().context("an id")?;
    let info = format!("/v1/session/info/{session}");
    let mut watches = Vec::new();
    for (path, status, body) in [
        ("/v1/kv/one", StatusCode::NOT_FOUND, None),
        ("/v1/kv/many/?recurse", StatusCode::NOT_FOUND, None),
        ("/v1/kv/many/?keys", StatusCode::NOT_FOUND, None),
        ("/v1/catalog/node/n1", StatusCode::OK, Some(json!(null))),
        (info.as_str(), StatusCode::OK, Some(json!([]))),
    ] {
        watches.push((watch(consul, path).await?, status, body));
    }
    tokio::time::sleep(UNDER_WAY).await;
    consul.request(Method::DELETE, "/v1/kv/one", "").await?;
    consul.request(Method::DELETE, "/v1/kv/many/one", "").await?;
    let gone = json!({"Node": "n1"}).to_string();
    consul.put("/v1/catalog/deregister", &gone).await?;
    let destroy = format!("/v1/session/destroy/{session}");
    consul.put(&destroy, "").await?;
    for (watch, status, body) in watches {
        let woken = within(TIMEOUT, &watch.path, watch.response).await???;
        expect::same(&watch.path, woken.status, status)?;
        ensure!(index(&woken)? > watch.known, "{}: its index", watch.path);
        if let Some(body) = body {
            expect::same(&watch.path, woken.json()?, body)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn lock_delay_below_one_second_is_ignored() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let mut taken = Vec::new();
    for _ in 0..2 {
        let created = consul
            .put("/v1/session/create", r#"{"LockDelay": "1ms"}"#)
            .await?;
        let created: Value = serde_json::from_str(&created)?;
        let session = created["ID"].as_str().context("an id")?;
        let acquire = format!("/v1/kv/leader?acquire={session}");
        taken.push(consul.put(&acquire, "x").await?);
        let destroy = format!("/v1/session/destroy/{session}");
        consul.put(&destroy, "").await?;
    }
    expect::same("taken", taken, vec!["true".to_owned(); 2])
}
