//! Registering, reading, blocking, transactions; over two gateways of a region and another region.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    client::Client,
    consul::{Consul, ConsulGateway, index},
    expect,
    wait::{TIMEOUT, eventually, faster_than, within},
    wan::Network,
};
use serde_json::{Value, json};

use crate::world::{TwoRegions, plan, single};

fn node(name: &str, service: &str, status: &str) -> String {
    json!({
        "Node": name, "Address": "10.0.0.1",
        "Service": {"ID": service, "Service": service, "Port": 80},
        "Check": {"CheckID": format!("c-{service}"), "Name": "c", "Status": status, "ServiceID": service},
    })
    .to_string()
}

#[tokio::test]
async fn a_write_at_one_gateway_is_read_at_every_other() -> Result<()> {
    let world = TwoRegions::start().await?;
    let [one, two] = [world.us[0].consul, world.us[1].consul];
    for n in 0..20 {
        one.put("/v1/kv/shared", &n.to_string()).await?;
        for other in [two, world.eu.consul] {
            let read = other.request(Method::GET, "/v1/kv/shared?raw", "").await?;
            expect::same("value", &read.body[..], n.to_string().as_bytes())?;
        }
        let here = one.request(Method::GET, "/v1/kv/shared?raw&stale", "").await?;
        expect::same(
            "one's own write, stale",
            &here.body[..],
            n.to_string().as_bytes(),
        )?;
    }
    one.put("/v1/catalog/register", &node("n1", "web", "passing"))
        .await?;
    let there = world.eu.consul.get("/v1/health/service/web?dc=us").await?;
    expect::same(
        "instances of us, told by eu",
        there.as_array().map(Vec::len),
        Some(1),
    )?;
    let own = world.eu.consul.get("/v1/health/service/web").await?;
    expect::same("instances of eu", own.as_array().map(Vec::len), Some(0))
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
                "{path} tells no {header}"
            );
        }
        ensure!(index(&response)? > 0, "{path} tells index 0");
    }
    Ok(())
}

#[tokio::test]
async fn service_watch_ignores_unrelated_changes() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul
        .put("/v1/catalog/register", &node("n1", "web", "passing"))
        .await?;
    let at = consul.index("/v1/health/service/web").await?;
    for n in 0..5 {
        consul.put("/v1/kv/other", &n.to_string()).await?;
        consul
            .put(
                "/v1/catalog/register",
                &node("n2", "db", ["passing", "critical"][n % 2]),
            )
            .await?;
        // The same again changes nothing.
        consul
            .put("/v1/catalog/register", &node("n1", "web", "passing"))
            .await?;
    }
    expect::same(
        "index of web",
        consul.index("/v1/health/service/web").await?,
        at,
    )?;

    let path = format!("/v1/health/service/web?index={at}&wait=60s");
    let watching = tokio::spawn(async move { consul.request(Method::GET, &path, "").await });
    eventually(TIMEOUT, "the watch is under way", || async {
        ensure!(!watching.is_finished(), "it has ended");
        anyhow::Ok(())
    })
    .await?;
    consul
        .put("/v1/catalog/register", &node("n1", "web", "critical"))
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
async fn a_transaction_is_one_revision_or_none() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let set = |n: usize| json!({"KV": {"Verb": "set", "Key": format!("t/{n}"), "Value": "YQ=="}});
    let ops: Vec<Value> = (0..128).map(set).collect();
    let reported: Value = serde_json::from_str(&consul.put("/v1/txn", &json!(ops).to_string()).await?)?;
    let revisions: std::collections::BTreeSet<_> = reported["Results"]
        .as_array()
        .context("results")?
        .iter()
        .map(|result| result["KV"]["ModifyIndex"].as_u64())
        .collect();
    expect::same("revisions of 128 operations", revisions.len(), 1)?;
    let too_many: Vec<Value> = (0..129).map(set).collect();
    let refused = consul
        .request(Method::PUT, "/v1/txn", &json!(too_many).to_string())
        .await?;
    expect::same(
        "status of 129",
        refused.status,
        StatusCode::PAYLOAD_TOO_LARGE,
    )?;
    let mut failing = ops[..3].to_vec();
    failing.push(json!({"KV": {"Verb": "check-not-exists", "Key": "t/1"}}));
    failing[0] = json!({"KV": {"Verb": "set", "Key": "t/new", "Value": "YQ=="}});
    let refused = consul
        .request(Method::PUT, "/v1/txn", &json!(failing).to_string())
        .await?;
    expect::same("status", refused.status, StatusCode::CONFLICT)?;
    expect::same(
        "failing operation",
        &refused.json()?["Errors"][0]["OpIndex"],
        &json!(3),
    )?;
    let new = consul.request(Method::GET, "/v1/kv/t/new", "").await?;
    expect::same("what it would have set", new.status, StatusCode::NOT_FOUND)
}

#[tokio::test]
async fn counters_by_cas_lose_nothing_over_two_gateways() -> Result<()> {
    let world = TwoRegions::start().await?;
    let gateways: Vec<Consul> = world.us.iter().map(|gateway| gateway.consul).collect();
    gateways[0].put("/v1/kv/counter", "0").await?;
    let workers = (0..4usize).map(|n| {
        let consul = gateways[n % 2];
        tokio::spawn(async move {
            for _ in 0..10 {
                loop {
                    let found = consul.get("/v1/kv/counter").await?;
                    let raw = consul.request(Method::GET, "/v1/kv/counter?raw", "").await?;
                    let value: u64 = std::str::from_utf8(&raw.body)?.parse()?;
                    let at = &found[0]["ModifyIndex"];
                    let path = format!("/v1/kv/counter?cas={at}");
                    if consul.put(&path, &(value + 1).to_string()).await? == "true" {
                        break;
                    }
                }
            }
            anyhow::Ok(())
        })
    });
    for worker in workers.collect::<Vec<_>>() {
        within(Duration::from_secs(60), "a worker", worker).await???;
    }
    let sum = world
        .eu
        .consul
        .request(Method::GET, "/v1/kv/counter?raw", "")
        .await?;
    // A value may be read anew between the two reads of a turn, and then its cas fails.
    expect::same("sum", &sum.body[..], &b"40"[..])
}

#[tokio::test]
async fn etcd_clients_read_what_consul_clients_write() -> Result<()> {
    let (cluster, gateway) = single().await?;
    gateway.consul.put("/v1/kv/plain", "hello").await?;
    let home = Client::connect(&cluster.endpoint(0))?;
    let read = home
        .range(meridian_tests::ask::get("meridian/v1/consul/kv/plain"))
        .await?;
    expect::same("value", &read.kvs[0].value[..], &b"hello"[..])?;
    home.put(meridian_tests::ask::put(
        "meridian/v1/consul/kv/by-etcd",
        "there",
    ))
    .await?;
    let read = gateway
        .consul
        .request(Method::GET, "/v1/kv/by-etcd?raw", "")
        .await?;
    expect::same("value", &read.body[..], &b"there"[..])
}

#[tokio::test]
async fn configured_tokens_are_required() -> Result<()> {
    let (cluster, open) = single().await?;
    expect::same(
        "policy",
        open.consul
            .request(Method::GET, "/v1/agent/self", "")
            .await?
            .headers["x-consul-default-acl-policy"]
            .to_str()?,
        "allow",
    )?;
    let plan = plan(&cluster.endpoint(0), "dc2", 1);
    let closed = ConsulGateway::start(&plan, "tokens = [\"a-secret-token\"]").await?;
    let ask = |path: &'static str| closed.consul.request(Method::GET, path, "");
    expect::same(
        "without",
        ask("/v1/kv/a").await?.status,
        StatusCode::FORBIDDEN,
    )?;
    expect::same(
        "wrong",
        ask("/v1/kv/a?token=other").await?.status,
        StatusCode::FORBIDDEN,
    )?;
    let right = ask("/v1/kv/a?token=a-secret-token").await?;
    expect::same("right", right.status, StatusCode::NOT_FOUND)
}

#[tokio::test]
async fn a_replica_that_is_not_complete_answers_503() -> Result<()> {
    let world = TwoRegions::start().await?;
    world.us[0]
        .consul
        .put("/v1/catalog/register", &node("n1", "web", "passing"))
        .await?;
    world.wan.set(Network::Cut);
    let [http, dns] = meridian_tests::ports::free::<2>()?;
    let table = format!("[gateway.consul]\nhttp = \"{http}\"\ndns = \"{dns}\"\n");
    let plan = meridian_tests::gateway::GatewayPlan {
        tables: table,
        ..plan(&world.wan.endpoint(), "us", 3)
    };
    let _starting = meridian_tests::gateway::Gateway::launch(&plan)?;
    let consul = Consul { address: http };
    eventually(TIMEOUT, "it answers 503", || async {
        for path in [
            "/v1/health/service/web?stale",
            "/v1/catalog/services?stale",
            "/v1/kv/?recurse&stale",
        ] {
            let response = consul.request(Method::GET, path, "").await?;
            expect::same(path, response.status, StatusCode::SERVICE_UNAVAILABLE)?;
        }
        anyhow::Ok(())
    })
    .await
}

#[tokio::test]
async fn lookups_do_not_wait_for_a_failed_region() -> Result<()> {
    let mut world = TwoRegions::start().await?;
    let (us, eu) = (world.us[0].consul, world.eu.consul);
    eu.put("/v1/catalog/register", &node("n-eu", "web", "passing"))
        .await?;
    let query = json!({"Name": "near-web", "Service": {"Service": "web", "Failover": {"Datacenters": ["eu"]}}});
    us.request(Method::POST, "/v1/query", &query.to_string())
        .await?;
    let executed = || async {
        let response = us.get("/v1/query/near-web/execute?stale").await?;
        expect::same("region", &response["Datacenter"], &json!("eu"))?;
        expect::same(
            "instances",
            response["Nodes"].as_array().map(Vec::len),
            Some(1),
        )?;
        let here = us.get("/v1/health/service/web?dc=eu&stale").await?;
        expect::same("instances by dc", here.as_array().map(Vec::len), Some(1))?;
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "us knows the query and eu's instance", executed).await?;
    // Far below any time-out of anybody: who waits for somebody takes longer. What is fast is measured elsewhere.
    let at_once = || faster_than(Duration::from_secs(2), "an execution", executed);
    world
        .eu
        .gateway
        .process()
        .signal(rustix::process::Signal::STOP)?;
    for _ in 0..20 {
        at_once().await.context("eu frozen")?;
    }
    world.wan.set(Network::Cut);
    for _ in 0..20 {
        at_once().await.context("us cut from the home")?;
    }
    world.wan.set(Network::Normal);
    world.eu.gateway.process().kill();
    for _ in 0..20 {
        at_once().await.context("eu killed")?;
    }
    Ok(())
}
