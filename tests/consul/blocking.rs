//! Blocking queries and `X-Consul-Index`.

use anyhow::{Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::{Consul, ConsulGateway, index},
    expect,
    plain_http::HttpResponse,
    wait::{TIMEOUT, eventually, within},
};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::{
    fixture::{REGISTER, TwoRegions, create_session, plan, send, single},
    http_api::registration,
};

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
    let session = create_session(consul, &json!({})).await?;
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
    // A query that starts later and times out shows that the others are blocked by now.
    consul
        .index(&format!(
            "/v1/kv/one?index={}&wait=200ms",
            watches[0].0.known
        ))
        .await?;
    consul.request(Method::DELETE, "/v1/kv/one", "").await?;
    consul
        .request(Method::DELETE, "/v1/kv/many/one", "")
        .await?;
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
async fn reads_have_the_headers_that_the_go_client_needs() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    for path in [
        "/v1/kv/none",
        "/v1/kv/?recurse",
        "/v1/catalog/nodes",
        "/v1/catalog/services",
        "/v1/catalog/service/none",
        "/v1/health/service/none",
        "/v1/health/state/any",
        "/v1/session/list",
        "/v1/coordinate/nodes",
    ] {
        let response = gateway.consul.request(Method::GET, path, "").await?;
        for header in [
            "x-consul-index",
            "x-consul-lastcontact",
            "x-consul-knownleader",
        ] {
            ensure!(
                response.headers.contains_key(header),
                "{path} has no {header}"
            );
        }
        ensure!(index(&response)? > 0, "{path} has index 0");
    }
    Ok(())
}

#[tokio::test]
async fn service_watch_ignores_unrelated_changes() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul
        .put(
            "/v1/catalog/register",
            &registration("n1", "web", "passing"),
        )
        .await?;
    let at = consul.index("/v1/health/service/web").await?;
    for n in 0..5 {
        consul.put("/v1/kv/other", &n.to_string()).await?;
        consul
            .put(
                "/v1/catalog/register",
                &registration("n2", "db", ["passing", "critical"][n % 2]),
            )
            .await?;
        // An identical registration changes nothing.
        consul
            .put(
                "/v1/catalog/register",
                &registration("n1", "web", "passing"),
            )
            .await?;
    }
    expect::same(
        "index of web",
        consul.index("/v1/health/service/web").await?,
        at,
    )?;

    let path = format!("/v1/health/service/web?index={at}&wait=60s");
    let watching = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    consul
        .put(
            "/v1/catalog/register",
            &registration("n1", "web", "critical"),
        )
        .await?;
    let woken = within(TIMEOUT, "the watch wakes", watching).await???;
    ensure!(index(&woken)? > at, "the index has not moved");
    expect::same(
        "status",
        &woken.json()?[0]["Checks"][0]["Status"],
        &json!("critical"),
    )
}

#[tokio::test]
async fn watch_on_a_missing_key_ends_on_creation_or_timeout() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul.put("/v1/kv/a", "1").await?;
    let at = consul.index("/v1/kv/none").await?;
    let path = format!("/v1/kv/none?index={at}&wait=1500ms");
    let waiting = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    consul.put("/v1/kv/a", "2").await?;
    let ended = within(TIMEOUT, "the wait ends", waiting).await???;
    expect::same("status", ended.status, StatusCode::NOT_FOUND)?;
    let at = index(&ended)?;
    let path = format!("/v1/kv/none?index={at}&wait=60s");
    let waiting = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    consul.put("/v1/kv/none", "here").await?;
    let found = within(TIMEOUT, "the key is there", waiting).await???;
    expect::same("status", found.status, StatusCode::OK)
}

#[tokio::test]
async fn prefix_watch_sees_deletions() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul.put("/v1/kv/p/a", "1").await?;
    consul.put("/v1/kv/p/b", "1").await?;
    let at = consul.index("/v1/kv/p/?recurse").await?;
    let path = format!("/v1/kv/p/?recurse&index={at}&wait=60s");
    let watching = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    consul.request(Method::DELETE, "/v1/kv/p/a", "").await?;
    let woken = within(TIMEOUT, "the watch wakes", watching).await???;
    expect::same("keys left", woken.json()?.as_array().map(Vec::len), Some(1))
}

#[tokio::test]
async fn all_gateways_report_the_same_index_even_one_that_starts_later() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let us = [regions.us[0].consul, regions.us[1].consul];
    let web = json!({"Name": "web", "Check": {"TTL": "1h"}});
    send(us[0], "127.0.0.2", Method::PUT, REGISTER, &web).await?;
    let heartbeat = async |n: usize, verb: &str| {
        let path = format!("/v1/agent/check/{verb}/service:web");
        send(us[n % 2], "127.0.0.2", Method::PUT, &path, &json!({})).await
    };
    for (n, verb) in ["pass", "fail", "warn"].repeat(3).into_iter().enumerate() {
        heartbeat(n, verb).await?;
        let path = "/v1/health/checks/web";
        let written = us[0].get(path).await?[0]["ModifyIndex"].as_u64();
        // The same status at the other gateway is no change.
        heartbeat(n + 1, verb).await?;
        for consul in us {
            expect::same("index", Some(consul.index(path).await?), written)?;
        }
    }
    us[0].put("/v1/kv/a/b", "1").await?;
    us[0].put("/v1/kv/a/c", "1").await?;
    us[0].request(Method::DELETE, "/v1/kv/a/c", "").await?;
    let late = ConsulGateway::start(&plan(&regions.cluster.endpoint(0), "us", 3), "").await?;
    for path in [
        "health/service/web",
        "health/service/none",
        "health/state/any",
        "health/node/ip-127-0-0-2",
        "catalog/services",
        "catalog/nodes",
        "session/list",
        "query",
        "kv/a/",
        "kv/none/",
    ] {
        let path = format!("/v1/{path}?dc=us&recurse");
        eventually(TIMEOUT, &path, || async {
            for consul in [us[0], us[1], regions.eu.consul] {
                expect::same(
                    "index",
                    consul.index(&path).await?,
                    late.consul.index(&path).await?,
                )?;
            }
            anyhow::Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn any_kv_write_wakes_a_query_on_an_absent_prefix() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    for form in ["recurse", "keys"] {
        let path = format!("/v1/kv/absent/?{form}");
        let known = consul.index(&path).await?;
        let blocking = format!("{path}&index={known}&wait=120s");
        let write = async {
            consul
                .index(&format!("{path}&index={known}&wait=200ms"))
                .await?;
            consul.put("/v1/kv/other", form).await
        };
        let (woken, _) = tokio::try_join!(
            within(TIMEOUT, form, consul.request(Method::GET, &blocking, "")),
            write
        )?;
        ensure!(index(&woken?)? > known);
    }
    Ok(())
}
