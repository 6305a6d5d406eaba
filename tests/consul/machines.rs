//! Every client machine has its own node, checks and health.

use std::time::Duration;

use anyhow::{Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    expect,
    namespaces::VethPair,
    plain_http,
    release::Release,
    wait::{TIMEOUT, eventually},
    wan::Network,
};
use serde_json::json;
use tokio::net::TcpListener;

use crate::fixture::{REGISTER, TwoRegions, plan, send, single};

const PROXIED: &str = "trusted_proxies = [\"127.0.0.1\"]";
const DETECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until exactly these nodes have a passing instance of `web`.
async fn passing_on(consul: Consul, nodes: &[&str]) -> Result<()> {
    eventually(DETECT_TIMEOUT, "the expected instances pass", || async {
        let found = consul.get("/v1/health/service/web?passing&stale").await?;
        let found = found.as_array().into_iter().flatten();
        let found: Vec<_> = found.map(|entry| &entry["Node"]["Node"]).collect();
        expect::same("nodes", json!(found), json!(nodes))
    })
    .await
}

#[tokio::test]
async fn agent_calls_affect_only_the_machine_that_sends_them() -> Result<()> {
    let (cluster, untrusting) = single().await?;
    let lines = format!("{PROXIED}\nclient_nodes = [\"named=127.0.0.3\"]");
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), &lines).await?;
    let consul = gateway.consul;
    let none = json!({});
    let web = |ttl| json!({"Name": "web", "Check": {"TTL": ttl}});
    for machine in ["127.0.0.2", "127.0.0.3"] {
        send(consul, machine, Method::PUT, REGISTER, &web("1h")).await?;
        send(
            consul,
            machine,
            Method::PUT,
            "/v1/agent/check/pass/service:web",
            &none,
        )
        .await?;
        // A changed definition keeps the status.
        send(consul, machine, Method::PUT, REGISTER, &web("2h")).await?;
    }
    let both = ["ip-127-0-0-2", "named"];
    for (path, passing) in [
        ("maintenance?enable=true", &both[..1]),
        ("maintenance?enable=false", &both),
        ("check/fail/service:web", &both[..1]),
        ("check/pass/service:web", &both),
        ("service/deregister/web", &both[..1]),
    ] {
        send(
            consul,
            "127.0.0.3",
            Method::PUT,
            &format!("/v1/agent/{path}"),
            &none,
        )
        .await?;
        passing_on(consul, passing).await?;
    }
    let services = send(
        consul,
        "127.0.0.3",
        Method::GET,
        "/v1/agent/services",
        &none,
    )
    .await?;
    expect::same("its services", &services, &none)?;
    send(
        consul,
        "127.0.0.3",
        Method::PUT,
        "/v1/session/create",
        &none,
    )
    .await?;
    expect::same(
        "the session's node",
        &consul.get("/v1/session/list").await?[0]["Node"],
        &json!("named"),
    )?;
    for (consul, node) in [(consul, "named"), (untrusting.consul, "gw-1")] {
        let own = send(
            consul,
            "127.0.0.3:4711",
            Method::GET,
            "/v1/agent/self",
            &none,
        )
        .await?;
        expect::same("node", &own["Config"]["NodeName"], &json!(node))?;
    }
    let sidecar = json!({"Name": "x", "Connect": {"SidecarService": {}}});
    let refused = consul
        .request(Method::PUT, REGISTER, &sidecar.to_string())
        .await?;
    expect::same("a sidecar", refused.status, StatusCode::BAD_REQUEST)
}

#[tokio::test]
async fn localhost_is_the_clients_machine_whichever_gateway_runs_the_check() -> Result<()> {
    let mut regions = TwoRegions::start().await?;
    let first = regions.us[0].consul;
    let second = regions.us[1].consul;
    let decoy = TcpListener::bind("127.0.0.1:0").await?;
    let port = decoy.local_addr()?.port();
    let service = TcpListener::bind(("127.0.0.2", port)).await?;
    let web =
        json!({"Name": "web", "Check": {"TCP": format!("localhost:{port}"), "Interval": "1s"}});
    for machine in ["127.0.0.2", "127.0.0.3"] {
        send(first, machine, Method::PUT, REGISTER, &web).await?;
    }
    passing_on(second, &["ip-127-0-0-2"]).await?;
    regions.wan.set(Network::Cut);
    drop(service);
    passing_on(first, &[]).await?;
    regions.us[0].gateway.process().kill();
    regions.wan.set(Network::Normal);
    let _service = TcpListener::bind(("127.0.0.3", port)).await?;
    eventually(
        DETECT_TIMEOUT,
        "the surviving gateway writes the results",
        || async {
            let checks = regions.eu.consul.get("/v1/health/checks/web?dc=us").await?;
            ensure!(
                checks[0]["Status"] == "critical" && checks[1]["Status"] == "passing",
                "{checks}"
            );
            Ok(())
        },
    )
    .await?;
    passing_on(second, &["ip-127-0-0-3"]).await
}

#[tokio::test]
async fn a_node_follows_its_gateway_and_its_configuration() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let observer = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 1), PROXIED).await?;
    let plan = plan(&cluster.endpoint(0), "dc1", 2);
    let mut gateway =
        ConsulGateway::start(&plan, "node_meta = [\"rack:1\"]\naddress = \"127.0.0.6\"").await?;
    gateway.consul.put(REGISTER, r#"{"Name": "web"}"#).await?;
    passing_on(observer.consul, &["gw-2"]).await?;
    gateway.gateway.process().kill();
    passing_on(observer.consul, &[]).await?;
    // A client at the dead gateway's address must not inherit its critical node.
    send(
        observer.consul,
        "127.0.0.6",
        Method::PUT,
        "/v1/session/create",
        &json!({}),
    )
    .await?;
    let _restarted =
        ConsulGateway::start(&plan, "node_meta = [\"rack:2\"]\naddress = \"127.0.0.7\"").await?;
    passing_on(observer.consul, &["gw-2"]).await?;
    let node = &observer.consul.get("/v1/catalog/node/gw-2").await?["Node"];
    ensure!(
        node["Address"] == "127.0.0.7" && node["Meta"]["rack"] == "2",
        "{node}"
    );
    Ok(())
}

#[tokio::test]
async fn a_dead_client_machine_is_noticed_without_any_check() -> Result<()> {
    let Some(cable) = VethPair::create()?.map(std::sync::Arc::new) else {
        return Ok(());
    };
    let shared = cable.clone();
    let test = move || async move {
        let cluster = Cluster::single(Release::newest()?).await?;
        let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 1), PROXIED).await?;
        let machine = shared.far.address.to_string();
        send(
            gateway.consul,
            &machine,
            Method::PUT,
            REGISTER,
            &json!({"Name": "web"}),
        )
        .await?;
        eventually(TIMEOUT, "the machine has answered a probe", || async {
            let metrics = plain_http::get(gateway.gateway.admin, "/metrics").await?;
            ensure!(String::from_utf8_lossy(&metrics.body).contains("consul_check_runs_total{"));
            Ok(())
        })
        .await?;
        passing_on(gateway.consul, &["ip-10-203-0-2"]).await?;
        shared.far.unplug()?;
        passing_on(gateway.consul, &[]).await
    };
    cable.near.inside(test).await
}
