//! The agent endpoints and user events.

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::index,
    expect,
    wait::{TIMEOUT, eventually, within},
};
use serde_json::{Value, json};

use crate::fixture::single;

#[tokio::test]
async fn new_catalog_contains_the_consul_service() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    eventually(TIMEOUT, "the catalog has one service", || async {
        let services = consul.get("/v1/catalog/services").await?;
        expect::same("services", services, json!({"consul": []}))
    })
    .await?;
    let own = consul.get("/v1/agent/self").await?;
    let nodes = consul.get("/v1/catalog/nodes").await?;
    expect::same("nodes", nodes.as_array().map(Vec::len), Some(1))?;
    expect::same("its name", &nodes[0]["Node"], &own["Config"]["NodeName"])?;
    let id = own["Config"]["NodeID"].as_str().context("an id")?;
    expect::same("its id", nodes[0]["ID"].as_str(), Some(id))?;
    expect::same("length of its id", id.len(), 36)?;
    let healthy = consul.get("/v1/health/service/consul?passing").await?;
    let check = &healthy[0]["Checks"][0]["CheckID"];
    expect::same("its check", check, &json!("serfHealth"))?;
    let agents = consul.get("/v1/agent/services").await?;
    expect::same("services of the agent", agents, json!({}))?;
    let leader = consul.get("/v1/status/leader").await?;
    expect::same("leader", &leader, &own["Stats"]["consul"]["leader_addr"])?;
    let peers = consul.get("/v1/status/peers").await?;
    expect::same("peers", peers, json!([leader]))?;
    let servers = consul.get("/v1/operator/raft/configuration").await?;
    expect::same("server", &servers["Servers"][0]["ID"], &json!(id))
}

#[tokio::test]
async fn agent_services_are_current_and_can_be_watched_by_hash() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let service = |port: u16| json!({"Name": "web", "Port": port, "Check": {"TTL": "60s"}});
    let register = "/v1/agent/service/register";
    consul.put(register, &service(80).to_string()).await?;
    // The first heartbeat changes the status, the second only the output.
    for note in ["one", "two"] {
        let path = format!("/v1/agent/check/pass/service:web?note={note}");
        consul.put(&path, "").await?;
        eventually(TIMEOUT, "the output is current", || async {
            let checks = consul.get("/v1/agent/checks").await?;
            let output = &checks["service:web"]["Output"];
            expect::same("output", output, &json!(note))
        })
        .await?;
    }
    let body = consul.get("/v1/agent/service/web").await?;
    let hash = body["ContentHash"].as_str().context("a hash")?;
    let path = format!("/v1/agent/service/web?hash={hash}&wait=100ms");
    let same = consul.get(&path).await?;
    expect::same("after the wait", &same["Port"], &json!(80))?;
    let path = format!("/v1/agent/service/web?hash={hash}&wait=120s");
    let watching = tokio::spawn(async move { consul.get(&path).await });
    consul.put(register, &service(81).to_string()).await?;
    let changed = within(TIMEOUT, "the watch wakes", watching).await???;
    expect::same("after the change", &changed["Port"], &json!(81))?;
    let orphan = json!({"Name": "lone", "ServiceID": "none", "TTL": "60s"});
    let refused = consul
        .request(Method::PUT, "/v1/agent/check/register", &orphan.to_string())
        .await?;
    expect::same(
        "check of an unknown service",
        refused.status,
        StatusCode::NOT_FOUND,
    )
}

#[tokio::test]
async fn fired_event_is_listed_and_wakes_blocking_queries() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let fired = |text: String| -> Result<Value> { Ok(serde_json::from_str(&text)?) };
    let first = fired(consul.put("/v1/event/fire/deploy?tag=v1", "x").await?)?;
    let listed = eventually(TIMEOUT, "it is listed", || async {
        let listed = consul.request(Method::GET, "/v1/event/list", "").await?;
        expect::same("id", &listed.json()?[0]["ID"], &first["ID"])?;
        anyhow::Ok(listed)
    })
    .await?;
    let body = &listed.json()?[0];
    expect::same("payload", &body["Payload"], &json!("eA=="))?;
    expect::same("tag", &body["TagFilter"], &json!("v1"))?;
    let path = format!("/v1/event/list?index={}&wait=120s", index(&listed)?);
    let watching = tokio::spawn(async move { consul.get(&path).await });
    let second = fired(consul.put("/v1/event/fire/other", "").await?)?;
    let woken = within(TIMEOUT, "the watch wakes", watching).await???;
    expect::same("newest", &woken[1]["ID"], &second["ID"])?;
    let named = consul.get("/v1/event/list?name=deploy").await?;
    ensure!(
        named.as_array().is_some_and(|all| all.len() == 1),
        "{named}"
    );
    Ok(())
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
