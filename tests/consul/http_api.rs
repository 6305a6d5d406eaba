//! KV, transactions, tokens and compression, across gateways and regions.

use std::{io::Read, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    consul::{Consul, ConsulGateway, index},
    expect,
    plain_http::{self, HttpResponse},
    release::Release,
    wait::{TIMEOUT, eventually, within},
    wan::Network,
};
use serde_json::{Value, json};

use crate::fixture::{TwoRegions, create_session, plan, single};

pub(crate) fn registration(name: &str, service: &str, status: &str) -> String {
    json!({
        "Node": name, "Address": "10.0.0.1",
        "Service": {"ID": service, "Service": service, "Port": 80},
        "Check": {"CheckID": format!("c-{service}"), "Name": "c", "Status": status, "ServiceID": service},
    })
    .to_string()
}

#[tokio::test]
async fn a_write_at_one_gateway_is_read_at_every_other() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let [one, two] = [regions.us[0].consul, regions.us[1].consul];
    for n in 0..20 {
        one.put("/v1/kv/shared", &n.to_string()).await?;
        for other in [two, regions.eu.consul] {
            let read = other
                .request(Method::GET, "/v1/kv/shared?raw&dc=us", "")
                .await?;
            expect::same("value", &read.body[..], n.to_string().as_bytes())?;
        }
        let here = one
            .request(Method::GET, "/v1/kv/shared?raw&stale", "")
            .await?;
        expect::same(
            "stale read of an own write",
            &here.body[..],
            n.to_string().as_bytes(),
        )?;
    }
    one.put(
        "/v1/catalog/register",
        &registration("n1", "web", "passing"),
    )
    .await?;
    let there = regions
        .eu
        .consul
        .get("/v1/health/service/web?dc=us")
        .await?;
    expect::same(
        "instances of us, read in eu",
        there.as_array().map(Vec::len),
        Some(1),
    )?;
    let own = regions.eu.consul.get("/v1/health/service/web").await?;
    expect::same("instances of eu", own.as_array().map(Vec::len), Some(0))
}

#[tokio::test]
async fn transactions_are_atomic() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let set = |n: usize| json!({"KV": {"Verb": "set", "Key": format!("t/{n}"), "Value": "YQ=="}});
    let ops: Vec<Value> = (0..128).map(set).collect();
    let reported: Value =
        serde_json::from_str(&consul.put("/v1/txn", &json!(ops).to_string()).await?)?;
    let revisions: std::collections::BTreeSet<_> = reported["Results"]
        .as_array()
        .context("results")?
        .iter()
        .map(|result| result["KV"]["ModifyIndex"].as_u64())
        .collect();
    expect::same("revisions of 128 operations", revisions.len(), 1)?;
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
    expect::same(
        "key of the failed transaction",
        new.status,
        StatusCode::NOT_FOUND,
    )
}

#[tokio::test]
async fn concurrent_cas_on_two_gateways_loses_no_updates() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let gateways: Vec<Consul> = regions.us.iter().map(|gateway| gateway.consul).collect();
    gateways[0].put("/v1/kv/counter", "0").await?;
    let workers = (0..4usize).map(|n| {
        let consul = gateways[n % 2];
        tokio::spawn(async move {
            for _ in 0..10 {
                loop {
                    let found = consul.get("/v1/kv/counter").await?;
                    let raw = consul
                        .request(Method::GET, "/v1/kv/counter?raw", "")
                        .await?;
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
    let sum = regions
        .eu
        .consul
        .request(Method::GET, "/v1/kv/counter?raw&dc=us", "")
        .await?;
    expect::same("sum", &sum.body[..], &b"40"[..])
}

#[tokio::test]
async fn etcd_clients_read_what_consul_clients_write() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let gateway = ConsulGateway::start(
        &plan(&cluster.endpoint(0), "dc1", 1),
        "kv_prefix = 'shared/'",
    )
    .await?;
    gateway.consul.put("/v1/kv/plain", "hello").await?;
    let home = Client::connect(&cluster.endpoint(0))?;
    let read = home
        .range(meridian_tests::request::get("shared/plain"))
        .await?;
    expect::same("value", &read.kvs[0].value[..], &b"hello"[..])?;
    home.put(meridian_tests::request::put("shared/by-etcd", "there"))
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
    let fetch = |path: &'static str| closed.consul.request(Method::GET, path, "");
    expect::same(
        "without",
        fetch("/v1/kv/a").await?.status,
        StatusCode::FORBIDDEN,
    )?;
    expect::same(
        "wrong",
        fetch("/v1/kv/a?token=other").await?.status,
        StatusCode::FORBIDDEN,
    )?;
    let right = fetch("/v1/kv/a?token=a-secret-token").await?;
    expect::same("right", right.status, StatusCode::NOT_FOUND)
}

#[tokio::test]
async fn a_replica_that_is_not_complete_answers_503() -> Result<()> {
    let regions = TwoRegions::start().await?;
    regions.us[0]
        .consul
        .put(
            "/v1/catalog/register",
            &registration("n1", "web", "passing"),
        )
        .await?;
    regions.wan.set(Network::Cut);
    let [http, dns] = meridian_tests::ports::free::<2>()?;
    let table = format!("[gateway.consul]\nhttp = \"{http}\"\ndns = \"{dns}\"\n");
    let plan = meridian_tests::gateway::GatewayPlan {
        tables: table,
        ..plan(&regions.wan.endpoint(), "us", 3)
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
    let mut regions = TwoRegions::start().await?;
    let us = regions.us[0].consul;
    let eu = regions.eu.consul;
    eu.put(
        "/v1/catalog/register",
        &registration("n-eu", "web", "passing"),
    )
    .await?;
    let query = json!({"Name": "near-web", "Service": {"Service": "web", "Failover": {"Datacenters": ["eu"]}}});
    us.request(Method::POST, "/v1/query", &query.to_string())
        .await?;
    let executed = || async {
        // Prepared queries must work without the home even if the client does not send `?stale`.
        let response = us.get("/v1/query/near-web/execute").await?;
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
    eventually(TIMEOUT, "us has the query and eu's instance", executed).await?;

    regions
        .eu
        .gateway
        .process()
        .signal(rustix::process::Signal::STOP)?;
    executed().await.context("eu frozen")?;
    regions.wan.set(Network::Cut);
    executed().await.context("us cut from the home")?;
    regions.wan.set(Network::Normal);
    regions.eu.gateway.process().kill();
    executed().await.context("eu killed")
}

fn op(verb: &str, n: usize, session: &str) -> Value {
    json!({"KV": {"Verb": verb, "Key": format!("txn/{n:03}"), "Value": "eA==", "Session": session}})
}

async fn transact(consul: Consul, ops: &[Value]) -> Result<(StatusCode, String)> {
    let body = json!(ops).to_string();
    let response = consul.request(Method::PUT, "/v1/txn", &body).await?;
    let text = String::from_utf8_lossy(&response.body).into_owned();
    Ok((response.status, text))
}

#[tokio::test]
async fn transactions_up_to_consuls_limit_succeed() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let id = create_session(consul, &json!({})).await?;
    let all = |verb: &'static str, range: std::ops::Range<usize>| {
        let id = id.clone();
        range.map(move |n| op(verb, n, &id))
    };
    let cases: [(&str, Vec<Value>); 8] = [
        ("64 writes", all("set", 0..64).collect()),
        ("128 writes", all("set", 0..128).collect()),
        ("64 locks", all("lock", 0..64).collect()),
        (
            "64 session checks, 64 writes",
            all("check-session", 0..64)
                .chain(all("set", 64..128))
                .collect(),
        ),
        (
            "64 unlocks, 60 locks of existing keys",
            all("unlock", 0..64).chain(all("lock", 64..124)).collect(),
        ),
        ("127 locks of new keys", all("lock", 200..327).collect()),
        (
            "127 session checks",
            all("check-session", 200..327).collect(),
        ),
        ("127 unlocks", all("unlock", 200..327).collect()),
    ];
    for (what, ops) in cases {
        let before = consul
            .index("/v1/kv/txn/?recurse")
            .await
            .unwrap_or_default();
        let (status, text) = transact(consul, &ops).await?;
        ensure!(status == StatusCode::OK, "{what}: {status} {text}");
        let response: Value = serde_json::from_str(&text)?;
        let results = response["Results"].as_array().context("results")?;
        expect::same(what, results.len(), ops.len())?;
        // All writes have the same index.
        let written = results
            .iter()
            .filter_map(|result| result["KV"]["ModifyIndex"].as_u64());
        let written: std::collections::BTreeSet<u64> = written.filter(|at| *at > before).collect();
        ensure!(written.len() <= 1, "{what}: {written:?}");
    }
    Ok(())
}

#[tokio::test]
async fn oversized_transactions_are_refused_with_the_limit() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let id = create_session(consul, &json!({})).await?;
    let sets: Vec<_> = (0..129).map(|n| op("set", n, "")).collect();
    let refused = transact(consul, &sets).await?;
    let expected = "Transaction contains too many operations (129 > 128)";
    expect::same(
        "129 writes",
        refused,
        (StatusCode::PAYLOAD_TOO_LARGE, expected.to_owned()),
    )?;
    // The session's lock counter is the 129th write.
    let locks: Vec<_> = (0..128).map(|n| op("lock", n, &id)).collect();
    let (status, text) = transact(consul, &locks).await?;
    expect::same("128 locks", status, StatusCode::PAYLOAD_TOO_LARGE)?;
    ensure!(
        text.starts_with("Transaction contains too many operations (129 > 128")
            && text.contains("--max-txn-ops"),
        "{text}"
    );
    let none = consul
        .request(Method::GET, "/v1/kv/txn/?recurse", "")
        .await?;
    expect::same("nothing is written", none.status, StatusCode::NOT_FOUND)
}

#[tokio::test]
async fn transactions_can_read_and_write_where_they_have_deleted() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let node = |verb| json!({"Node": {"Verb": verb, "Node": {"Node": "n", "Address": "10.0.0.1"}}});
    let service = |verb, id| json!({"Service": {"Verb": verb, "Node": "n", "Service": {"ID": id, "Service": "s"}}});
    let delete_tree = || json!({"KV": {"Verb": "delete-tree", "Key": "txn/"}});
    let key = |verb, n| op(verb, n, "");
    let applied = StatusCode::OK;
    let refused = StatusCode::CONFLICT;
    for (ops, expected) in [
        (
            vec![node("set"), service("set", "a"), service("set", "b")],
            applied,
        ),
        (vec![node("delete"), service("get", "a")], refused),
        (
            vec![node("delete"), node("set"), service("set", "a")],
            applied,
        ),
        (vec![service("get", "a")], applied),
        (vec![service("get", "b")], refused),
        (vec![service("set", "c"), node("delete")], applied),
        (vec![service("get", "c")], refused),
        ((0..100).map(|n| key("set", n)).collect(), applied),
        (vec![delete_tree(), key("get", 1)], refused),
        (vec![delete_tree(), key("set", 1)], applied),
        (vec![key("get", 2)], refused),
        ((2..130).map(|n| key("set", n)).collect(), applied),
        (vec![key("set", 200), delete_tree()], applied),
        (
            vec![key("check-not-exists", 1), key("check-not-exists", 200)],
            applied,
        ),
    ] {
        let (status, text) = transact(consul, &ops).await?;
        ensure!(status == expected, "{}: {status} {text}", json!(ops));
    }
    let (_, text) = transact(consul, &[key("get-or-empty", 1)]).await?;
    let entry = &serde_json::from_str::<Value>(&text)?["Results"][0]["KV"];
    expect::same(
        "missing key",
        json!([entry["Key"], entry["Value"]]),
        json!(["txn/001", null]),
    )?;
    let (_, text) = transact(consul, &[key("get-or-empty", 1), key("set", 1)]).await?;
    let body: Value = serde_json::from_str(&text)?;
    for field in ["CreateIndex", "ModifyIndex"] {
        let [missing, written] = [0_usize, 1].map(|n| body["Results"][n]["KV"][field].as_u64());
        ensure!(missing == Some(0) && written > Some(0), "{field}: {text}");
    }
    Ok(())
}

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
    let encoding =
        |response: &HttpResponse| response.headers.get(header::CONTENT_ENCODING).cloned();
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
    let decoded: Value = serde_json::from_str(&text)?;
    expect::same("body", decoded, plain.json()?)?;
    expect::same("its index", index(&compressed)?, index(&plain)?)?;
    let short = get_encoded(consul, "/v1/status/leader", "gzip").await?;
    expect::same("small response", encoding(&short), None)
}

#[tokio::test]
async fn trailing_slashes_are_significant() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    consul.put("/v1/kv/a", "1").await?;
    let response = consul.request(Method::DELETE, "/v1/kv?recurse", "").await?;
    expect::same("status", response.status, StatusCode::MOVED_PERMANENTLY)?;
    ensure!(response.headers[header::LOCATION] == "/v1/kv/?recurse");
    expect::same("keys", consul.get("/v1/kv/?keys").await?, json!(["a"]))?;
    let response = consul.request(Method::GET, "/v1/agent/self/", "").await?;
    expect::same("status", response.status, StatusCode::NOT_FOUND)
}

#[tokio::test]
async fn durability_header_is_rejected_without_a_standby() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = (gateway.consul.address, Method::PUT, "/v1/kv/k");
    let etcd = (gateway.gateway.client, Method::POST, "/v3/kv/put");
    for (address, method, path) in [consul, etcd] {
        for (value, error) in [
            ("standby", "no standby site"),
            ("sync", "home or standby"),
            ("home", ""),
        ] {
            let mut request =
                plain_http::request(address, method.clone(), path, r#"{"key": "aw=="}"#.into())?;
            request
                .headers_mut()
                .insert("meridian-durability", HeaderValue::from_static(value));
            let response = plain_http::call(address, request).await?;
            let body = String::from_utf8_lossy(&response.body);
            ensure!(
                response.status.is_success() == error.is_empty() && body.contains(error),
                "{path}, {value}: {body}"
            );
        }
    }
    Ok(())
}
