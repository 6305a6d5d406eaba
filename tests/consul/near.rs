//! `near`: the lists of catalog and health in the order of network coordinates.

use anyhow::{Context, Result};
use meridian_tests::{consul::Consul, expect};
use serde_json::{Value, json};

/// Nodes at so many milliseconds from the origin, on one axis.
const NODES: [(&str, f64); 4] = [("far", 80.0), ("here", 0.0), ("next", 5.0), ("there", 30.0)];

async fn set_coordinate(consul: Consul, node: &str, milliseconds: f64) -> Result<()> {
    let vec = [milliseconds / 1000.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
    let coord = json!({"Vec": vec, "Error": 1.5, "Adjustment": 0.0, "Height": 0.00001});
    let body = json!({"Node": node, "Segment": "", "Coord": coord}).to_string();
    consul.put("/v1/coordinate/update", &body).await?;
    Ok(())
}

fn names(response: &Value, pointer: &str) -> Vec<String> {
    let items = response.as_array().into_iter().flatten();
    let name = |item: &Value| item.pointer(pointer)?.as_str().map(str::to_owned);
    items.filter_map(name).collect()
}

/// What is told of the nodes above, in its order; the agent's own is in some lists too.
fn test_nodes(response: &Value, pointer: &str) -> Vec<String> {
    let ours = |name: &String| NODES.iter().any(|(node, _)| node == name);
    names(response, pointer).into_iter().filter(ours).collect()
}

#[tokio::test]
async fn lists_are_sorted_by_distance_from_a_node() -> Result<()> {
    let (_cluster, gateway) = crate::world::single().await?;
    let consul = gateway.consul;
    for (node, milliseconds) in NODES {
        let check = json!({"CheckID": "alive", "Name": "alive", "Status": "passing",
                           "ServiceID": "web"});
        let body = json!({"Node": node, "Address": "10.0.0.1", "Check": check,
                          "Service": {"Service": "web", "ID": "web", "Port": 80}});
        consul
            .put("/v1/catalog/register", &body.to_string())
            .await?;
        set_coordinate(consul, node, milliseconds).await?;
    }
    let lists = [
        ("/v1/catalog/nodes", "/Node"),
        ("/v1/catalog/service/web", "/Node"),
        ("/v1/health/service/web", "/Node/Node"),
        ("/v1/health/checks/web", "/Node"),
        ("/v1/health/state/passing", "/Node"),
    ];
    for (near, expected) in [
        ("here", ["here", "next", "there", "far"]),
        ("far", ["far", "there", "next", "here"]),
        ("THERE", ["there", "next", "here", "far"]),
    ] {
        for (path, pointer) in lists {
            let response = consul.get(&format!("{path}?near={near}")).await?;
            expect::same(
                &format!("{path} near {near}"),
                test_nodes(&response, pointer),
                expected,
            )?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn near_agent_sorts_from_the_clients_node() -> Result<()> {
    let (_cluster, gateway) = crate::world::single().await?;
    let consul = gateway.consul;
    let service = json!({"Name": "web", "ID": "web", "Port": 80}).to_string();
    consul.put("/v1/agent/service/register", &service).await?;
    let agent = consul.get("/v1/agent/self").await?;
    let agent = agent["Config"]["NodeName"].as_str().context("a name")?;
    for (node, milliseconds) in NODES {
        let body = json!({"Node": node, "Address": "10.0.0.1",
                          "Service": {"Service": "web", "ID": "web", "Port": 80}});
        consul
            .put("/v1/catalog/register", &body.to_string())
            .await?;
        set_coordinate(consul, node, milliseconds).await?;
    }
    set_coordinate(consul, agent, 31.0).await?;
    let expected = [agent, "there", "next", "here", "far"];
    let nodes = consul.get("/v1/catalog/nodes?near=_agent").await?;
    expect::same("nodes", names(&nodes, "/Node"), expected)?;
    let web = consul.get("/v1/health/service/web?near=_agent").await?;
    expect::same("web", names(&web, "/Node/Node"), expected)
}
