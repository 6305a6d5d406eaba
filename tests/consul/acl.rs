//! ACLs across gateways and regions, and the lifetime of tokens.

mod verdicts;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::rr::RecordType;
use meridian_tests::{
    cluster::Cluster,
    consul::{self, Consul, ConsulGateway},
    expect,
    plain_http::{self, HttpResponse},
    release::Release,
    request,
    wait::{TIMEOUT, eventually, within},
    wan::{Network, TcpWan},
};
use serde_json::{Value, json};

use crate::{
    dns::{over_udp, question},
    fixture::{plan, single, wait_for_regions},
};

const ROOT: &str = "root-secret";
const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";
const FILTERED: &str = "x-consul-results-filtered-by-acls";

/// Sends `METHOD PATH [BODY]` with a token.
async fn call(consul: Consul, token: &str, step: &str) -> Result<HttpResponse> {
    let mut parts = step.splitn(3, ' ');
    let method = parts.next().context("a method")?;
    let path = parts.next().context("a path")?;
    let body = parts.next().unwrap_or_default().to_owned();
    let mut request = plain_http::request(consul.address, method.parse()?, path, body.into())?;
    request
        .headers_mut()
        .insert("x-consul-token", token.parse()?);
    plain_http::call(consul.address, request).await
}

/// Sends a request that must have this status.
async fn expect_status(
    status: u16,
    consul: Consul,
    token: &str,
    step: &str,
) -> Result<HttpResponse> {
    let response = call(consul, token, step).await?;
    ensure!(
        response.status == status,
        "{step}: {} {:?}",
        response.status,
        response.body
    );
    Ok(response)
}

/// Waits until a gateway without ACLs in its configuration has the settings that another one stores at its start.
async fn wait_for_acls(consul: Consul) -> Result<()> {
    let is_denied = || expect_status(403, consul, "", "GET /v1/kv/a");
    eventually(TIMEOUT, "ACLs are enforced", is_denied)
        .await
        .map(drop)
}

async fn create(consul: Consul, kind: &str, body: Value) -> Result<Value> {
    expect_status(200, consul, ROOT, &format!("PUT /v1/acl/{kind} {body}"))
        .await?
        .json()
}

/// Creates a token, and returns its accessor id and secret.
async fn token(consul: Consul, body: Value) -> Result<(String, String)> {
    let token = create(consul, "token", body).await?;
    let field = |name: &str| token[name].as_str().map(str::to_owned).context("a token");
    Ok((field("AccessorID")?, field("SecretID")?))
}

#[tokio::test]
async fn acls_apply_on_every_gateway_and_during_a_cut() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let wan = TcpWan::start(cluster.address(0)).await?;
    let lines = format!(
        "tokens = [{ROOT:?}]\nglobal_prefixes = [\"app/all/\"]\n[gateway.acl]\ndns_token = \"dns-secret\""
    );
    let us_gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "us", 1), &lines).await?;
    // Its configuration does not mention ACLs.
    let eu_gateway = ConsulGateway::start(&plan(&wan.endpoint(), "eu", 1), "").await?;
    let us = us_gateway.consul;
    let eu = eu_gateway.consul;
    for consul in [eu, us] {
        wait_for_regions(consul, &["us", "eu"]).await?;
    }
    wait_for_acls(eu).await?;
    expect_status(403, eu, "", "PUT /v1/acl/bootstrap").await?;

    let rules = r#"key_prefix "app/" { policy = "write" }"#;
    create(us, "policy", json!({"Name": "app", "Rules": rules})).await?;
    let links =
        json!({"Policies": [{"Name": "app"}], "ServiceIdentities": [{"ServiceName": "web"}]});
    let (_, app) = token(us, links).await?;
    expect_status(200, eu, &app, "PUT /v1/kv/app/a 1").await?;
    for key in ["app/a", "other"] {
        expect_status(200, us, ROOT, &format!("PUT /v1/kv/{key} 1")).await?;
    }
    for (token, is_told) in [(app.as_str(), true), ("", false), (ROOT, false)] {
        let response = call(us, token, "GET /v1/kv/?recurse").await?;
        expect::same(FILTERED, response.headers.contains_key(FILTERED), is_told)?;
    }

    // Rules for one datacenter do not reach another, whichever way a request names it.
    let rules = r#"acl = "write" node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }"#;
    create(
        us,
        "policy",
        json!({"Name": "eu", "Rules": rules, "Datacenters": ["eu"]}),
    )
    .await?;
    let (_, scoped) = token(us, json!({"Policies": [{"Name": "eu"}]})).await?;
    let register = r#"PUT /v1/catalog/register?dc=eu {"Node":"n","Address":"10.0.0.1""#;
    expect_status(200, us, &scoped, &format!("{register}}}")).await?;
    expect_status(
        403,
        us,
        &scoped,
        &format!(r#"{register},"Datacenter":"us"}}"#),
    )
    .await?;
    expect_status(
        403,
        us,
        &scoped,
        r#"PUT /v1/agent/service/register?dc=eu {"Name":"a"}"#,
    )
    .await?;
    expect_status(403, eu, &scoped, "PUT /v1/acl/token {}").await?;
    let (_, local) = token(us, json!({"Policies": [{"Name": "app"}], "Local": true})).await?;
    expect_status(200, us, &local, "GET /v1/kv/app/a").await?;
    expect_status(403, us, &local, "GET /v1/kv/app/a?dc=eu").await?;
    expect_status(403, eu, &local, "GET /v1/kv/app/a").await?;

    // One datacenter's rules do not open a shared key, but they do manage its local tokens.
    let rules = r#"key_prefix "app/" { policy = "deny" }"#;
    create(
        us,
        "policy",
        json!({"Name": "not-us", "Rules": rules, "Datacenters": ["us"]}),
    )
    .await?;
    let (_, denied) = token(
        us,
        json!({"Policies": [{"Name": "app"}, {"Name": "not-us"}]}),
    )
    .await?;
    let (global_id, _) = token(us, json!({})).await?;
    let id = "aaaaaaaa-0000-4000-8000-000000000001";
    for (status, secret, step) in [
        (200, &app, "PUT /v1/kv/app/all/a 1".to_owned()),
        (200, &local, "GET /v1/kv/app/all/a".to_owned()),
        (403, &local, "PUT /v1/kv/app/all/a 2".to_owned()),
        (403, &local, "DELETE /v1/kv/app/?recurse".to_owned()),
        (200, &denied, "GET /v1/kv/app/a?dc=eu".to_owned()),
        (403, &denied, "GET /v1/kv/app/all/a?dc=eu".to_owned()),
        (
            200,
            &scoped,
            format!(r#"PUT /v1/acl/token?dc=eu {{"AccessorID":"{id}","Local":true}}"#),
        ),
        (200, &scoped, format!("DELETE /v1/acl/token/{id}?dc=eu")),
        (
            403,
            &scoped,
            format!("DELETE /v1/acl/token/{global_id}?dc=eu"),
        ),
        (
            403,
            &scoped,
            format!("PUT /v1/acl/token/{global_id}/clone?dc=eu"),
        ),
        (
            403,
            &scoped,
            format!(r#"PUT /v1/acl/token/{global_id}?dc=eu {{"Local":true}}"#),
        ),
        (403, &scoped, "DELETE /v1/acl/settings?dc=eu".to_owned()),
    ] {
        expect_status(status, us, secret, &step).await?;
    }

    expect_status(
        200,
        us,
        &app,
        r#"PUT /v1/agent/service/register {"Name":"web"}"#,
    )
    .await?;
    let lookup = question("web.service.consul.", RecordType::A, true)?;
    expect::same(
        "an unknown DNS token",
        over_udp(us_gateway.dns, &lookup).await?.answers.len(),
        0,
    )?;
    token(
        us,
        json!({"SecretID": "dns-secret", "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}),
    )
    .await?;
    expect::same(
        "the DNS token",
        over_udp(us_gateway.dns, &lookup).await?.answers.len(),
        1,
    )?;

    let etcd = us_gateway.gateway.connect()?;
    let key = format!("meridian/v1/catalog/acl/token/{ANONYMOUS}");
    ensure!(
        etcd.range(request::get(key)).await.is_err(),
        "an etcd client reads ACL records"
    );
    let status = plain_http::admin_json(us_gateway.gateway.admin, "/status.json").await?;
    ensure!(
        status["problems"]
            .to_string()
            .contains("Enable etcd authentication"),
        "{status}"
    );

    wan.set(Network::Cut);
    expect_status(
        200,
        eu,
        &app,
        r#"PUT /v1/agent/service/register {"Name":"web"}"#,
    )
    .await?;
    expect_status(200, eu, &app, "GET /v1/kv/app/a?stale").await?;
    expect_status(200, eu, &app, "GET /v1/acl/token/self").await?;
    expect_status(
        403,
        eu,
        &app,
        r#"PUT /v1/agent/service/register {"Name":"db"}"#,
    )
    .await?;
    expect_status(403, eu, "unknown", "GET /v1/catalog/services")
        .await
        .map(drop)
}

#[tokio::test]
async fn blocking_queries_end_with_their_token() -> Result<()> {
    let (cluster, open) = single().await?;
    let lines = format!("tokens = [{ROOT:?}]\n[gateway.acl]");
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), &lines).await?;
    let admin = gateway.consul;
    let other = open.consul;
    wait_for_acls(other).await?;
    let rules = r#"key_prefix "" { policy = "read" }"#;
    let policy = create(admin, "policy", json!({"Name": "read", "Rules": rules})).await?;
    expect_status(200, admin, ROOT, "PUT /v1/kv/a 1").await?;
    let index = consul::index(&call(admin, ROOT, "GET /v1/kv/a").await?)?;
    let delete_policy = format!(
        "DELETE /v1/acl/policy/{}",
        policy["ID"].as_str().context("an id")?
    );
    for (ttl, revoke, path, status) in [
        ("1s", "GET /v1/status/leader", "a?", 403),
        ("1h", "DELETE /v1/acl/token/$id", "?recurse&", 403),
        ("1h", &delete_policy, "?recurse&", 404),
    ] {
        let (id, secret) = token(
            admin,
            json!({"Policies": [{"Name": "read"}], "ExpirationTTL": ttl}),
        )
        .await?;
        let step = format!("GET /v1/kv/{path}index={index}&wait=5m");
        let mut query = Box::pin(expect_status(status, other, &secret, &step));
        ensure!(
            ttl == "1s"
                || within(Duration::from_millis(200), "", &mut query)
                    .await
                    .is_err(),
            "it did not block"
        );
        expect_status(200, admin, ROOT, &revoke.replace("$id", &id)).await?;
        if status == 404 {
            // The token is still valid, so the query goes on. It must not show the change.
            expect_status(200, admin, ROOT, "PUT /v1/kv/a 2").await?;
        }
        within(TIMEOUT, "the query's end", query).await??;
    }
    let tokens = call(admin, ROOT, "GET /v1/acl/tokens").await?.json()?;
    expect::same(
        "the anonymous and the last token",
        tokens.as_array().map(Vec::len),
        Some(2),
    )
}

#[tokio::test]
async fn bootstrap_works_once_and_records_follow_the_api() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let gateway = ConsulGateway::start(
        &plan(&cluster.endpoint(0), "dc1", 1),
        "[gateway.acl]\n[gateway.limits.response_bytes]\nper_client = 16777216",
    )
    .await?;
    let consul = gateway.consul;
    let bootstrap = || call(consul, "", "PUT /v1/acl/bootstrap");
    let mut both = <[_; 2]>::from(tokio::try_join!(bootstrap(), bootstrap())?);
    both.sort_by_key(|response| response.status);
    expect::same(
        "two bootstraps",
        both.each_ref().map(|response| response.status.as_u16()),
        [200, 403],
    )?;
    let first = both[0].json()?;
    let body = json!({"SecretID": ROOT, "Policies": first["Policies"]});
    expect_status(
        200,
        consul,
        first["SecretID"].as_str().context("a secret")?,
        &format!("PUT /v1/acl/token {body}"),
    )
    .await?;

    let rules = r#"service_prefix "" { policy = "write" } service "db" { policy = "read" } service "Pay" { policy = "deny" }"#;
    let policy = create(
        consul,
        "policy",
        json!({"Name": "services", "Rules": rules}),
    )
    .await?;
    let role = create(
        consul,
        "role",
        json!({"Name": "role", "Policies": [{"Name": "services"}]}),
    )
    .await?;
    let body = json!({
        "Roles": [{"Name": "role"}], "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
        "ExpirationTime": "2100-01-01T02:30:00.5+02:30",
    });
    let created = create(consul, "token", body).await?;
    expect::same(
        "expiration",
        &created["ExpirationTime"],
        &json!("2100-01-01T00:00:00.500000000Z"),
    )?;
    let [id, secret] =
        ["AccessorID", "SecretID"].map(|field| created[field].as_str().unwrap_or_default());
    let get = async |token: &str, path: &str| {
        expect_status(200, consul, token, &format!("GET /v1/acl/{path}"))
            .await?
            .json()
    };
    expect::same("self", &get(secret, "token/self").await?, &created)?;
    expect::same(
        "by name",
        &get(ROOT, "policy/name/Services").await?,
        &policy,
    )?;
    let expanded = get(ROOT, &format!("token/{id}?expanded=true")).await?;
    expect::same(
        "expanded",
        [
            &expanded["ExpandedPolicies"][0],
            &expanded["ExpandedRoles"][0],
        ],
        [&policy, &role],
    )?;
    let (_, reader) = token(
        consul,
        json!({"Policies": [{"Name": "builtin/global-read-only"}]}),
    )
    .await?;
    let listed = get(
        &reader,
        &format!("tokens?role={}", role["ID"].as_str().context("an id")?),
    )
    .await?;
    expect::same(
        "listed",
        json!([listed[0]["AccessorID"], listed[0]["SecretID"], listed[1]]),
        json!([id, "<hidden>", null]),
    )?;
    create(consul, &format!("token/{id}"), listed[0].clone()).await?;

    for (status, token, step) in [
        (
            200,
            secret,
            r#"PUT /v1/catalog/register {"Node":"n1","Address":"10.0.0.1"}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/catalog/register {"Node":"n2","Address":"10.0.0.2"}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/agent/service/register {"Name":"DB"}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/agent/service/register {"Name":"a","Check":{"CheckID":"c","AliasNode":"n2"}}"#,
        ),
        (
            200,
            ROOT,
            r#"PUT /v1/agent/service/register {"Name":"db","Check":{"CheckID":"c","TTL":"1h"}}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/agent/service/register {"Name":"a","Check":{"CheckID":"c","TTL":"1h"}}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/catalog/deregister {"Node":"gw-1","ServiceID":"db"}"#,
        ),
        (
            403,
            secret,
            r#"PUT /v1/agent/service/register {"Name":"pay"}"#,
        ),
        (500, ROOT, r#"PUT /v1/acl/policy {"Name":"SERVICES"}"#),
        (500, ROOT, r#"PUT /v1/acl/token {"SecretID":"anonymous"}"#),
        (
            500,
            ROOT,
            r#"PUT /v1/acl/policy/00000000-0000-0000-0000-000000000001 {"Name":"global-management"}"#,
        ),
        (500, ROOT, &format!("DELETE /v1/acl/token/{ANONYMOUS}")),
        (200, ROOT, &format!("DELETE /v1/acl/token/{id}")),
        (404, ROOT, &format!("DELETE /v1/acl/token/{id}")),
        (403, secret, "GET /v1/catalog/nodes"),
    ] {
        expect_status(status, consul, token, step).await?;
    }

    // What a client without a token can store or have scanned is bounded.
    let step = r#"PUT /v1/session/create {"Node":"n1","Checks":[],"NodeChecks":[]}"#;
    let session = expect_status(200, consul, ROOT, step).await?.json()?;
    for (status, secret, bytes) in [(200, "", 10), (403, "", 5000), (200, ROOT, 5000)] {
        let service = json!({"Service": "a", "Tags": ["t".repeat(bytes)]});
        let query = json!({"Session": session["ID"], "Service": service});
        expect_status(status, consul, secret, &format!("POST /v1/query {query}")).await?;
    }
    for batch in 0..5 {
        let set = |n: u32| json!({"KV": {"Verb": "set", "Key": format!("{batch}/{n}")}});
        let sets: Value = (0..32).map(set).collect();
        expect_status(200, consul, ROOT, &format!("PUT /v1/txn {sets}")).await?;
    }
    for (status, count) in [(200, 1), (429, 128)] {
        let scans = Value::from(vec![json!({"KV": {"Verb": "get-tree", "Key": ""}}); count]);
        expect_status(status, consul, "", &format!("PUT /v1/txn {scans}")).await?;
    }
    Ok(())
}
