//! Hostile Consul clients, and hostile records written directly to etcd.

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::ConsulGateway,
    expect, plain_http, request,
    wait::{TIMEOUT, eventually},
};
use serde_json::json;

use crate::fixture::{REGISTER, Target, plan, send, single};

const CATALOG: &str = "meridian/v1/catalog";
const CONSUL: &str = "meridian/v1/consul";

#[tokio::test]
async fn forbidden_checks_are_neither_registered_nor_run() -> Result<()> {
    let (cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let etcd = cluster.connect(0)?;
    let target = Target::start().await?;
    let url = format!("http://{}/", target.address);
    let mut checks = vec![
        ("HTTP", json!({"HTTP": url, "Method": "post"})),
        ("HTTP", json!({"HTTP": url, "Body": "x"})),
        (
            "HTTP",
            json!({"HTTP": url, "Header": {"Metadata-Flavor": ["Google"]}}),
        ),
    ];
    let own = [
        gateway.gateway.admin,
        gateway.gateway.client,
        consul.address,
        gateway.dns,
        cluster.address(0),
    ];
    let (_, peer_url) = &cluster.members()[0];
    let peer_port = peer_url.rsplit(':').next().context("a port")?.parse()?;
    for port in own.iter().map(|address| address.port()).chain([peer_port]) {
        for host in ["localhost", "0.0.0.0", "[::ffff:127.0.0.1]"] {
            checks.push(("HTTP", json!({"HTTP": format!("http://{host}:{port}/")})));
            checks.extend(
                ["TCP", "UDP", "GRPC", "H2PING"]
                    .map(|kind| (kind, json!({kind: format!("{host}:{port}")}))),
            );
        }
    }
    for (n, (kind, check)) in checks.iter_mut().enumerate() {
        check["Interval"] = json!("1s");
        let record = json!({"Node": "gw-1", "CheckID": n.to_string(), "Origin": "agent", "Type": kind.to_lowercase(), "Definition": check});
        etcd.put(request::put(
            format!("{CATALOG}/check/dc1/gw-1/{n}"),
            record.to_string(),
        ))
        .await?;
    }
    eventually(TIMEOUT, "every stored check is refused", || async {
        let all = consul.get("/v1/agent/checks").await?;
        for (n, (_, check)) in checks.iter().enumerate() {
            let output = all[n.to_string()]["Output"].to_string();
            ensure!(output.contains("not allowed"), "{check}: {output}");
        }
        Ok(())
    })
    .await?;
    for (_, check) in &checks {
        let service = json!({"Name": "x", "Check": check}).to_string();
        let response = consul.request(Method::PUT, REGISTER, &service).await?;
        expect::same(&service, response.status, StatusCode::BAD_REQUEST)?;
    }
    expect::same("requests", target.requests(), 0)?;

    let lines = "[gateway.consul.checks]\nallow_methods = [\"POST\"]\nallow_headers = [\"*\"]";
    let lenient = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), lines).await?;
    let check = json!({"HTTP": url, "Method": "POST", "Body": "x", "Header": {"X-Key": ["1"]}, "Interval": "1s"});
    lenient
        .consul
        .put(REGISTER, &json!({"Name": "x", "Check": check}).to_string())
        .await?;
    eventually(TIMEOUT, "an allowed POST passes", || {
        consul.expect_status("x", "passing")
    })
    .await
}

#[tokio::test]
async fn forged_records_are_reported_and_stop_nothing() -> Result<()> {
    let (cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let etcd = cluster.connect(0)?;
    let stranger = Target::start().await?;
    let target = Target::start().await?;
    let lease = etcd.lease_grant(request::lease(600)).await?.id;
    for n in 0..8 {
        let record =
            json!({"HTTP": stranger.address.to_string(), "Node": "gw-1", "IndexFloor": u64::MAX});
        let mut put = request::put(
            format!("{CATALOG}/gateway/dc1/fake-{n}"),
            record.to_string(),
        );
        put.lease = lease;
        etcd.put(put).await?;
    }
    let template = json!({"Name": "t", "Service": {"Service": "x"}, "Template": {"Type": "name_prefix_match", "Regexp": "(a{200}){200}"}}).to_string();
    let kinds = [
        "node/dc1/x",
        "service/dc1/x/x",
        "check/dc1/x/x",
        "session/dc1/x",
        "query/x",
        "region/x",
        "gateway/dc1/x",
        "coordinate/dc1/x",
        "other",
    ];
    let mut invalid = Vec::from(kinds.map(|key| (key, "{".to_owned())));
    invalid.extend([
        ("query/t", template.clone()),
        ("node/dc1/UPPER", json!({"Node": "UPPER"}).to_string()),
        ("session/dc1/one", json!({"ID": "another"}).to_string()),
        (
            "node/dc1/big",
            json!({"Node": "big", "Address": "x".repeat(300_000)}).to_string(),
        ),
    ]);
    for (key, value) in &invalid {
        let prefix = if key.starts_with("session/") {
            CONSUL
        } else {
            CATALOG
        };
        etcd.put(request::put(format!("{prefix}/{key}"), value.clone()))
            .await?;
    }
    etcd.put(request::put(
        format!("{CONSUL}/kv/{}", "k".repeat(1 << 20)),
        "",
    ))
    .await?;
    let thief = json!({"ID": "thief", "Lease": lease}).to_string();
    etcd.put(request::put(format!("{CONSUL}/session/dc1/thief"), thief))
        .await?;
    consul.put("/v1/session/destroy/thief", "").await?;
    let leased = etcd
        .range(request::get(format!("{CATALOG}/gateway/dc1/fake-0")))
        .await?;
    expect::same("keys on the lease that the session named", leased.count, 1)?;

    let checks = vec![json!({"TCP": target.address.to_string(), "Interval": "1s"}); 8];
    consul
        .put(
            REGISTER,
            &json!({"Name": "web", "Checks": checks}).to_string(),
        )
        .await?;
    eventually(TIMEOUT, "all checks run", || {
        consul.expect_status("web", "passing")
    })
    .await?;
    expect::same(
        "connections to the made-up gateways",
        stranger.requests(),
        0,
    )?;
    ensure!(consul.index("/v1/health/service/web").await? < 1000);
    let metrics = plain_http::get(gateway.gateway.admin, "/metrics").await?;
    let metrics = String::from_utf8_lossy(&metrics.body);
    let counter = metrics
        .lines()
        .find(|line| line.starts_with("meridian_consul_invalid_records_total"));
    ensure!(
        counter.is_some_and(|line| line.ends_with(&format!(" {}", invalid.len()))),
        "{counter:?}"
    );

    let many = ["Node+matches+a"; 17].join("+or+");
    for (method, path, body, problem) in [
        (Method::POST, "/v1/query", &*template, "size limit"),
        (
            Method::GET,
            "/v1/catalog/nodes?filter=Node+matches+%22(a%7B200%7D)%7B200%7D%22",
            "",
            "size limit",
        ),
        (
            Method::GET,
            &format!("/v1/catalog/nodes?filter={many}"),
            "",
            "regular expressions",
        ),
        (Method::POST, "/meridian/v1/consul/peer", "{}", "404"),
    ] {
        let response = consul.request(method, path, body).await?;
        let text = format!("{} {:?}", response.status, response.body);
        ensure!(text.contains(problem), "{path}: {text}");
    }
    Ok(())
}

#[tokio::test]
async fn names_cannot_escape_the_consul_prefix() -> Result<()> {
    let (cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let etcd = cluster.connect(0)?;
    etcd.put(request::put("meridian/v1/secret", "kept")).await?;
    for name in [
        "../../secret",
        "a%2f..%2f..%2f..%2fsecret",
        "/meridian/v1/secret",
    ] {
        let path = format!("/v1/kv/{name}");
        expect::same(
            name,
            consul.request(Method::GET, &path, "").await?.status,
            StatusCode::NOT_FOUND,
        )?;
        consul.put(&path, "x").await?;
        let node = json!({"Node": name, "Address": "x", "Service": {"Service": name}});
        consul
            .put("/v1/catalog/register", &node.to_string())
            .await?;
    }
    consul
        .put("/v1/txn", r#"[{"KV": {"Verb": "delete-tree", "Key": ""}}]"#)
        .await?;
    consul
        .request(Method::DELETE, "/v1/kv/?recurse", "")
        .await?;
    let kept = etcd.range(request::get("meridian/v1/secret")).await?;
    ensure!(
        kept.kvs.first().is_some_and(|found| found.version == 1),
        "{kept:?}"
    );
    Ok(())
}

#[tokio::test]
async fn flapping_checks_are_throttled_and_end_with_their_last_status() -> Result<()> {
    let target = Target::start().await?;
    let probed = json!({"HTTP": format!("http://{}/", target.address), "Interval": "1s"});
    for (check, rounds) in [(probed, 4), (json!({"TTL": "1h"}), 100)] {
        let (_cluster, gateway) = single().await?;
        let consul = gateway.consul;
        consul
            .put(
                REGISTER,
                &json!({"Name": "web", "Check": check}).to_string(),
            )
            .await?;
        for round in 0.. {
            ensure!(round <= rounds, "{check} is never throttled");
            for (code, verb, status) in [(500, "fail", "critical"), (200, "pass", "passing")] {
                target.set_status(code);
                if check["TTL"].is_string() {
                    consul
                        .put(&format!("/v1/agent/check/{verb}/service:web"), "")
                        .await?;
                }
                eventually(TIMEOUT * 2, status, || consul.expect_status("web", status)).await?;
            }
            let metrics = plain_http::get(gateway.gateway.admin, "/metrics").await?;
            let is_counted =
                |line: &str| line.contains("check_writes_deferred_total{") && !line.ends_with(" 0");
            if String::from_utf8_lossy(&metrics.body)
                .lines()
                .any(is_counted)
            {
                break;
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_check_without_room_for_its_output_still_changes_status() -> Result<()> {
    let (cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let etcd = cluster.connect(0)?;
    let check =
        json!({"Name": "big", "TTL": "1h", "Status": "passing", "Notes": "x".repeat(254 << 10)});
    consul
        .put("/v1/agent/check/register", &check.to_string())
        .await?;
    let update = json!({"Status": "warning", "Output": "x".repeat(4000)});
    consul
        .put("/v1/agent/check/update/big", &update.to_string())
        .await?;
    eventually(TIMEOUT, "the home has the status", || async {
        let found = etcd
            .range(request::get(format!("{CATALOG}/check/dc1/gw-1/big")))
            .await?;
        let record = found.kvs.first().context("the check")?;
        ensure!(String::from_utf8_lossy(&record.value).contains("warning"));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn no_catalog_entry_gives_a_client_the_loopback_of_a_gateway() -> Result<()> {
    let (cluster, _first) = single().await?;
    let lines = "trusted_proxies = [\"127.0.0.1\"]\naddress = \"127.0.0.6\"";
    let second = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), lines).await?;
    let consul = second.consul;
    let target = Target::start().await?;
    consul.put(REGISTER, r#"{"Name": "web"}"#).await?;
    eventually(TIMEOUT, "both gateways have a node", || async {
        let checks = consul.get("/v1/health/state/passing").await?;
        ensure!(checks[1]["Node"] == "gw-2", "{checks}");
        Ok(())
    })
    .await?;
    let client = "127.0.0.2";
    let forged = json!({"Node": "gw-1", "CheckID": "serfHealth", "Status": "passing", "Origin": "agent", "GatewayAddress": client});
    let node = |name| json!({"Node": name, "Address": client});
    let writes = [
        ("/v1/catalog/register", node("gw-1")),
        (
            "/v1/txn",
            json!([{"Node": {"Verb": "set", "Node": node("gw-2")}}]),
        ),
        (
            "/v1/txn",
            json!([{"Check": {"Verb": "set", "Check": forged}}]),
        ),
        (
            "/v1/catalog/register",
            json!({"Node": "gw-1", "Address": client, "Check": forged}),
        ),
    ];
    for (n, (path, body)) in writes.iter().enumerate() {
        send(consul, client, Method::PUT, path, body).await?;
        let check = json!({"HTTP": format!("http://{}/", target.address), "Interval": "1s"});
        let service = json!({"Name": format!("s{n}"), "Check": check});
        send(consul, client, Method::PUT, REGISTER, &service).await?;
        eventually(TIMEOUT, "the check asks the client's machine", || async {
            let check = &consul.get(&format!("/v1/health/checks/s{n}")).await?[0];
            ensure!(
                check["Node"] == "ip-127-0-0-2" && check["Output"] != "",
                "{check}"
            );
            Ok(())
        })
        .await?;
    }
    expect::same("requests", target.requests(), 0)
}
