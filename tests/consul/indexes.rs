//! `X-Consul-Index` is the home's revision, on every gateway.

use anyhow::{Result, ensure};
use http::Method;
use meridian_tests::{
    consul::{ConsulGateway, index},
    expect,
    wait::{TIMEOUT, eventually, within},
};
use serde_json::json;

use crate::{
    machines::{REGISTER, send},
    world::{TwoRegions, plan, single},
};

#[tokio::test]
async fn all_gateways_report_the_same_index_even_one_that_starts_later() -> Result<()> {
    let world = TwoRegions::start().await?;
    let us = [world.us[0].consul, world.us[1].consul];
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
    let late = ConsulGateway::start(&plan(&world.cluster.endpoint(0), "us", 3), "").await?;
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
            for consul in [us[0], us[1], world.eu.consul] {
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
