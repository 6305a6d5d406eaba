//! Prepared queries, and sorting by distance.

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::{Consul, ConsulGateway, index},
    expect,
    plain_http::HttpResponse,
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

use crate::fixture::{TwoRegions, plan, single, wait_for_regions};

/// Registers one instance of `web` in a region.
async fn register(consul: Consul, region: &str, node: &str) -> Result<()> {
    let body = json!({
        "Datacenter": region, "Node": node, "Address": "10.0.0.1",
        "Service": {"ID": "web", "Service": "web", "Port": 80, "Tags": ["v1"]},
        "Check": {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "web"},
    });
    consul
        .put("/v1/catalog/register", &body.to_string())
        .await?;
    Ok(())
}

async fn create(consul: Consul, query: &Value) -> Result<HttpResponse> {
    consul
        .request(Method::POST, "/v1/query", &query.to_string())
        .await
}

async fn created(consul: Consul, query: &Value) -> Result<String> {
    let response = create(consul, query).await?;
    ensure!(
        response.status == StatusCode::OK,
        "{query}: {:?}",
        response.body
    );
    let id = response.json()?["ID"].as_str().map(str::to_owned);
    id.context("no id")
}

/// Returns the region of the result and the number of failovers.
async fn execute(consul: Consul, name: &str) -> Result<(String, u64)> {
    let executed = consul.get(&format!("/v1/query/{name}/execute")).await?;
    let region = executed["Datacenter"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    let nodes = executed["Nodes"].as_array().map_or(0, Vec::len);
    ensure!(nodes > 0, "no instances for {name}: {executed}");
    Ok((region, executed["Failovers"].as_u64().unwrap_or(99)))
}

fn text(response: &HttpResponse) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

#[tokio::test]
async fn queries_are_written_and_read_with_consuls_statuses_and_texts() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let query = json!({"Name": "Geo", "Service": {"Service": "web"}, "DNS": {"TTL": "5s"}});
    let id = created(consul, &query).await?;
    let item = format!("/v1/query/{id}");
    let stored = consul.get(&item).await?;
    expect::same("name", stored[0]["Name"].as_str(), Some("Geo"))?;
    expect::same("unset list", &stored[0]["Service"]["Tags"], &Value::Null)?;
    ensure!(stored[0]["CreateIndex"].as_u64() > Some(0), "{stored}");
    for (method, path, body, status, message) in [
        (
            Method::GET,
            "/v1/query/geo",
            "",
            500,
            "UUID must be 36 characters",
        ),
        (
            Method::GET,
            "/v1/query/00000000-0000-4000-8000-000000000000",
            "",
            404,
            "Query not found",
        ),
        (
            Method::GET,
            "/v1/query/none/execute",
            "",
            404,
            "Query not found",
        ),
        (
            Method::GET,
            "/v1/query/geo/execute?limit=x",
            "",
            500,
            "Bad limit",
        ),
        (
            Method::GET,
            "/v1/query/geo/execute?connect=x",
            "",
            500,
            "'connect'",
        ),
        (
            Method::GET,
            "/v1/query/geo/execute?stale&consistent",
            "",
            400,
            "?stale",
        ),
        (
            Method::GET,
            "/v1/query/geo/execute?dc=mars",
            "",
            500,
            "No path to datacenter",
        ),
        (Method::PUT, "/v1/query", "{}", 405, ""),
        (Method::POST, "/v1/query", "{", 400, "Request decode failed"),
        (
            Method::POST,
            "/v1/query",
            r#"{"Foo":1}"#,
            400,
            "unknown field \"Foo\"",
        ),
        (
            Method::POST,
            "/v1/query",
            r#"{"Name":"GEO","Service":{"Service":"x"}}"#,
            500,
            "aliases an existing query name",
        ),
        (
            Method::POST,
            "/v1/query",
            r#"{"Name":"x"}"#,
            500,
            "Must provide a Service name",
        ),
        (
            Method::POST,
            "/v1/query",
            r#"{"Service":{"Service":"x"}}"#,
            500,
            "Must be bound to a session",
        ),
        (
            Method::POST,
            "/v1/query",
            r#"{"Session":"00000000-0000-4000-8000-000000000000","Service":{"Service":"x"}}"#,
            500,
            "invalid session",
        ),
        (
            Method::PUT,
            "/v1/query/00000000-0000-4000-8000-000000000000",
            r#"{"Name":"y","Service":{"Service":"x"}}"#,
            500,
            "Cannot modify non-existent prepared query",
        ),
        (
            Method::DELETE,
            "/v1/query/00000000-0000-4000-8000-000000000000",
            "",
            500,
            "non-existent",
        ),
    ] {
        let response = consul.request(method.clone(), path, body).await?;
        expect::same(path, response.status.as_u16(), status)?;
        ensure!(
            text(&response).contains(message),
            "{method} {path} {body}: {}",
            text(&response)
        );
    }
    consul
        .put(
            &item,
            &json!({"Name": "Moved", "Service": {"Service": "web"}}).to_string(),
        )
        .await?;
    created(consul, &query)
        .await
        .context("the old name is free again")?;
    let gone = consul.request(Method::DELETE, &item, "").await?;
    expect::same("delete", gone.status, StatusCode::OK)?;
    expect::same(
        "left",
        consul.get("/v1/query").await?.as_array().map(Vec::len),
        Some(1),
    )
}

#[tokio::test]
async fn a_template_is_found_by_the_longest_prefix_and_rendered() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    register(consul, "dc1", "n1").await?;
    for (name, service) in [("", "none"), ("geo-", "${match(1)}")] {
        let template = json!({"Type": "name_prefix_match", "Regexp": "^geo-(.*?)-(.*)$", "RemoveEmptyTags": true});
        let service = json!({"Service": service, "Tags": ["${match(2)}", "${match(3)}"]});
        created(
            consul,
            &json!({"Name": name, "Template": template, "Service": service}),
        )
        .await?;
    }
    expect::same(
        "rendered",
        execute(consul, "GEO-web-v1").await.is_err(),
        true,
    )?;
    expect::same(
        "rendered",
        execute(consul, "geo-web-v1").await?.0,
        "dc1".to_owned(),
    )?;
    let explained = consul.get("/v1/query/geo-web-v1/explain").await?;
    expect::same(
        "service",
        explained["Query"]["Service"]["Service"].as_str(),
        Some("web"),
    )?;
    expect::same(
        "tags",
        &explained["Query"]["Service"]["Tags"],
        &json!(["v1"]),
    )?;
    let other = consul.get("/v1/query/other/explain").await?;
    expect::same(
        "catch-all",
        other["Query"]["Service"]["Service"].as_str(),
        Some("none"),
    )
}

#[tokio::test]
async fn a_global_query_serves_all_regions_and_each_prefers_itself() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let us = regions.us[0].consul;
    let eu = regions.eu.consul;
    let service = json!({"Service": "web", "Failover": {"NearestN": 3}});
    created(
        us,
        &json!({"Name": "q", "Service": service, "Meridian": {"Global": true}}),
    )
    .await?;
    // The same name in two datacenters is no conflict, and neither sees the other's query.
    let ids = [
        created(us, &json!({"Name": "own", "Service": service})).await?,
        created(eu, &json!({"Name": "own", "Service": service})).await?,
    ];
    expect::same(
        "in eu",
        &eu.get("/v1/query/own/explain").await?["Query"]["ID"],
        &json!(ids[1]),
    )?;
    ensure!(
        eu.request(Method::GET, &format!("/v1/query/{}", ids[0]), "")
            .await?
            .status
            == 404
    );
    register(us, "eu", "e1").await?;
    let expect_region = |consul, region: &'static str, failovers| async move {
        expect::same(
            "answered by",
            execute(consul, "q").await?,
            (region.to_owned(), failovers),
        )
    };
    eventually(TIMEOUT, "eu answers for us", || expect_region(us, "eu", 1)).await?;
    eventually(TIMEOUT, "eu answers for itself", || {
        expect_region(eu, "eu", 0)
    })
    .await?;
    register(eu, "us", "u1").await?;
    eventually(TIMEOUT, "us answers for itself", || {
        expect_region(us, "us", 0)
    })
    .await?;
    eventually(
        TIMEOUT,
        "the second gateway of us returns local instances",
        || expect_region(regions.us[1].consul, "us", 0),
    )
    .await?;
    let result = eu.get("/v1/query/q/execute?dc=us").await?;
    expect::same("dc", result["Datacenter"].as_str(), Some("us"))
}

#[tokio::test]
async fn response_header_reports_a_stale_region() -> Result<()> {
    let (cluster, _) = single().await?;
    let home = cluster.endpoint(0);
    let lines = "[gateway.consul.query]\nstaleness_max = \"2s\"";
    let us = ConsulGateway::start(&plan(&home, "us", 1), lines).await?;
    let mut eu = ConsulGateway::start(&plan(&home, "eu", 1), lines).await?;
    let consul = us.consul;
    wait_for_regions(consul, &["us", "eu"]).await?;
    created(
        consul,
        &json!({"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 3}}}),
    )
    .await?;
    register(consul, "eu", "e1").await?;
    let reported = || async {
        let response = consul
            .request(Method::GET, "/v1/query/q/execute", "")
            .await?;
        let reported = response.headers.get("x-meridian-regions").cloned();
        anyhow::Ok(
            reported.map(|reported| String::from_utf8_lossy(reported.as_bytes()).into_owned()),
        )
    };
    // A gateway starts to report a few seconds after it starts.
    let reporting = || async {
        let explained = consul.get("/v1/query/q/explain").await?;
        let regions = explained["Meridian"]["Regions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let eu = regions.iter().find(|region| region["Region"] == "eu");
        ensure!(
            eu.is_some_and(|eu| eu["HasReported"] == true && eu["TooOld"] == false),
            "{explained}"
        );
        Ok(())
    };
    eventually(TIMEOUT, "eu has reported", reporting).await?;
    // An overloaded machine can make it stale for a moment.
    let fresh = || async { expect::same("stale regions", reported().await?, None) };
    eventually(TIMEOUT, "eu is not too old", fresh).await?;
    eu.gateway.process().kill();
    let silent = || async {
        let reported = reported().await?;
        ensure!(
            reported
                .as_deref()
                .is_some_and(|reported| reported.starts_with("eu;served;age=")),
            "{reported:?}"
        );
        Ok(())
    };
    eventually(TIMEOUT, "eu is reported as stale", silent).await
}

#[tokio::test]
async fn a_query_ends_with_its_session_and_its_name_is_free() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    register(consul, "dc1", "n1").await?;
    let session = consul
        .put(
            "/v1/session/create",
            "{\"Node\": \"n1\", \"NodeChecks\": []}",
        )
        .await?;
    let session: Value = serde_json::from_str(&session)?;
    let session = session["ID"].as_str().context("no session")?.to_owned();
    let query = json!({"Name": "bound", "Session": session, "Service": {"Service": "web"}});
    created(consul, &query).await?;
    execute(consul, "bound").await?;
    consul
        .put(&format!("/v1/session/destroy/{session}"), "")
        .await?;
    let gone = || async {
        let response = consul
            .request(Method::GET, "/v1/query/bound/execute", "")
            .await?;
        expect::same("status", response.status, StatusCode::NOT_FOUND)
    };
    eventually(TIMEOUT, "the query is gone", gone).await?;
    created(
        consul,
        &json!({"Name": "bound", "Service": {"Service": "web"}}),
    )
    .await?;
    Ok(())
}

#[tokio::test]
async fn a_watched_query_answers_when_its_instances_change() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    register(consul, "dc1", "n1").await?;
    created(
        consul,
        &json!({"Name": "w", "Service": {"Service": "web"}, "Meridian": {"Watch": true}}),
    )
    .await?;
    created(
        consul,
        &json!({"Name": "plain", "Service": {"Service": "web"}}),
    )
    .await?;
    let plain = consul
        .request(Method::GET, "/v1/query/plain/execute?index=5&wait=60s", "")
        .await?;
    expect::same("an unwatched query does not wait", index(&plain)?, 1)?;
    let known = consul.index("/v1/query/w/execute").await?;
    let path = format!("/v1/query/w/execute?index={known}&wait=60s");
    let waiting = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    tokio::task::yield_now().await;
    register(consul, "dc1", "n2").await?;
    let woken = tokio::time::timeout(TIMEOUT, waiting)
        .await
        .context("not woken")???;
    ensure!(index(&woken)? > known, "woken without a change");
    let nodes = woken.json()?["Nodes"].as_array().map(Vec::len);
    expect::same("nodes", nodes, Some(2))
}

/// Each node's distance from the origin in milliseconds, on one axis.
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

/// Like [`names`], without the gateway's own node.
fn test_nodes(response: &Value, pointer: &str) -> Vec<String> {
    let ours = |name: &String| NODES.iter().any(|(node, _)| node == name);
    names(response, pointer).into_iter().filter(ours).collect()
}

#[tokio::test]
async fn lists_are_sorted_by_distance_from_a_node() -> Result<()> {
    let (_cluster, gateway) = single().await?;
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
    let (_cluster, gateway) = single().await?;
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
