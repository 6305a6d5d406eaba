//! The frontend with etcd authentication enabled.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    expect,
    gateway::GatewayPlan,
    installation::{Installation, Plan},
    plain_http, ports,
    release::Release,
    request,
    users::{self, PASSWORD, enable},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

use crate::fixture::plan;

/// A gateway whose `[home]` has these lines.
fn with_home(home: &Cluster, lines: &str) -> GatewayPlan {
    let mut plan = plan(&home.endpoint(0), "dc1", 1);
    plan.home_lines = lines.to_owned();
    plan
}

/// Waits until a gateway has detected that authentication is enabled.
async fn wait_for_auth(admin: SocketAddr) -> Result<()> {
    eventually(TIMEOUT, "authentication is detected", || async {
        let status = plain_http::get(admin, "/status.json").await?.json()?;
        ensure!(status["mode"] == "authorizing", "{}", status["mode"]);
        anyhow::Ok(())
    })
    .await
}

async fn wait_until_readable(consul: Consul, path: &'static str) -> Result<()> {
    eventually(TIMEOUT, "reads succeed", || async {
        consul.get(path).await.map(|_| ())
    })
    .await
}

/// Uses the catalog, KV, a session, a lock, a transaction and a blocking query.
async fn exercise_api(consul: Consul) -> Result<()> {
    let service = json!({"Name": "web", "ID": "web", "Port": 80, "Check": {"TTL": "60s"}});
    consul
        .put("/v1/agent/service/register", &service.to_string())
        .await?;
    consul.put("/v1/agent/check/pass/service:web", "").await?;
    consul.expect_status("web", "passing").await?;
    let created = consul
        .put("/v1/session/create", r#"{"TTL": "10s", "LockDelay": "0s"}"#)
        .await?;
    let created: Value = serde_json::from_str(&created)?;
    let id = created["ID"].as_str().context("an id")?;
    let taken = consul
        .put(&format!("/v1/kv/lock?acquire={id}"), "x")
        .await?;
    expect::same("a lock", taken.as_str(), "true")?;
    consul.put(&format!("/v1/session/renew/{id}"), "").await?;
    consul.put(&format!("/v1/session/destroy/{id}"), "").await?;
    let at = consul.index("/v1/kv/lock").await?;
    let path = format!("/v1/kv/lock?index={at}&wait=30s");
    let waiting = tokio::spawn(async move { consul.get(&path).await });
    let txn = json!([{"KV": {"Verb": "set", "Key": "lock", "Value": "eQ=="}}]);
    consul.put("/v1/txn", &txn.to_string()).await?;
    let woken = waiting.await??;
    expect::same("woken with", &woken[0]["Value"], &json!("eQ=="))
}

#[tokio::test]
async fn frontend_with_an_etcd_user_works_with_authentication_enabled() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let directory = tempfile::tempdir().context("create a directory")?;
    let lines = users::login_config(directory.path(), "password", PASSWORD)?;
    for same_user in ["", &lines] {
        let open = format!("allow_open = true\n{same_user}");
        let open_gateway = ConsulGateway::start(&with_home(&home, &lines), &open).await;
        let error = format!(
            "{:#}",
            open_gateway
                .err()
                .context("anonymous clients act as the node")?
        );
        ensure!(error.contains("would act as this node"), "{error}");
    }
    users::add(&home.connect(0)?, "consul", "root").await?;
    let open = format!("allow_open = true\n{}", lines.replacen("root", "consul", 1));
    let gateway = ConsulGateway::start(&with_home(&home, &lines), &open).await?;
    exercise_api(gateway.consul).await.context("before")?;
    let root = enable(&home).await?;
    wait_for_auth(gateway.gateway.admin).await?;
    wait_until_readable(gateway.consul, "/v1/catalog/nodes").await?;
    exercise_api(gateway.consul)
        .await
        .context("a user of its own")?;
    let written = request::get("meridian/v1/consul/dc/dc1/lock");
    let found = root.range(written).await?;
    expect::same("at the home", found.kvs.len(), 1)?;
    // A gateway that starts later and requires a token. Its anonymous etcd clients still get nothing.
    let token = "tokens = [\"0c7d3a2e-1f0b\"]";
    let own = ConsulGateway::start(&with_home(&home, &lines), token).await?;
    // With authentication, a gateway is ready for etcd clients before it has logged in and loaded the ACLs.
    wait_until_readable(own.consul, "/v1/catalog/nodes?token=0c7d3a2e-1f0b").await?;
    let none = own
        .consul
        .request(Method::GET, "/v1/catalog/nodes", "")
        .await?;
    expect::same("without a token", none.status, StatusCode::FORBIDDEN)?;
    let stale = own
        .consul
        .get("/v1/kv/lock?stale&token=0c7d3a2e-1f0b")
        .await?;
    expect::same("stale", &stale[0]["Value"], &json!("eQ=="))?;
    let without_user = own.gateway.connect()?.range(request::get("x")).await;
    ensure!(
        without_user.is_err(),
        "an etcd client without a user was served"
    );
    Ok(())
}

#[tokio::test]
async fn frontend_without_user_password_or_tokens_serves_nothing() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let directory = tempfile::tempdir().context("create a directory")?;
    let right = users::login_config(directory.path(), "right", PASSWORD)?;
    let wrong = users::login_config(directory.path(), "wrong", "not that one")?;
    let without_user = ConsulGateway::start(&with_home(&home, ""), "").await?;
    let wrong = format!("{}\nallow_open = true", wrong.replacen("root", "consul", 1));
    let wrong_password = ConsulGateway::start(&with_home(&home, &right), &wrong).await?;
    // Without tokens, anyone could act as its user.
    let without_tokens = ConsulGateway::start(&with_home(&home, &right), "").await?;
    let all = [&without_user, &wrong_password, &without_tokens];
    for gateway in all {
        gateway.consul.put("/v1/kv/a", "1").await?;
    }
    enable(&home).await?;
    for gateway in all {
        eventually(TIMEOUT, "reads are refused", || async {
            for path in ["/v1/kv/a", "/v1/kv/a?stale", "/v1/catalog/nodes?stale"] {
                let response = gateway.consul.request(Method::GET, path, "").await?;
                let status = response.status;
                ensure!(
                    status == StatusCode::SERVICE_UNAVAILABLE,
                    "{path}: {status}"
                );
            }
            anyhow::Ok(())
        })
        .await?;
        let response = gateway.consul.request(Method::PUT, "/v1/kv/a", "2").await?;
        ensure!(!response.status.is_success(), "a write succeeded");
        eventually(TIMEOUT, "the status has a problem", || async {
            let status = plain_http::get(gateway.gateway.admin, "/status.json").await?;
            let problems = status.json()?["problems"].to_string();
            ensure!(problems.contains("password"), "{problems}");
            anyhow::Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn frontend_behind_a_hub_uses_its_own_user() -> Result<()> {
    let directory = tempfile::tempdir().context("create a directory")?;
    let lines = users::login_config(directory.path(), "password", PASSWORD)?;
    let mut regions =
        Installation::start(&Plan::one_site(&[])?.set(&format!("[home]\n{lines}"))).await?;
    let [http] = ports::free::<1>()?;
    let settings = format!("[gateway.consul]\nhttp = '{http}'\nallow_open = true\n{lines}");
    regions.add_gateway("eu", &settings).await?;
    regions.ready().await?;
    let node = &regions.gateways[0];
    let consul = Consul { address: http };
    exercise_api(consul).await.context("before")?;
    enable(regions.cluster("us")).await?;
    wait_for_auth(node.process.admin).await?;
    wait_until_readable(consul, "/v1/catalog/nodes").await?;
    exercise_api(consul).await.context("over the link")?;
    let without_user = node.connect()?.range(request::get("x")).await;
    ensure!(
        without_user.is_err(),
        "an etcd client without a user was served"
    );
    Ok(())
}

#[tokio::test]
async fn changed_passwords_are_reported_until_their_files_have_them() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let root = enable(&home).await?;
    let directory = tempfile::tempdir()?;
    let write = |user, password| {
        let lines = users::login_config(directory.path(), user, password)?;
        anyhow::Ok(lines.replacen("root", user, 1))
    };
    let names = ["node", "consul"];
    for user in names {
        users::add(&root, user, "root").await?;
    }
    let frontend = write("consul", PASSWORD)? + "\nallow_open = true";
    let plan = with_home(&home, &write("node", PASSWORD)?);
    let gateway = ConsulGateway::start(&plan, &frontend).await?;
    let admin = gateway.gateway.admin;
    let reports = |rejected: usize, mode: &'static str| {
        eventually(TIMEOUT, "the status", move || async move {
            let status = plain_http::admin_json(admin, "/status.json").await?;
            let problems = status["problems"].as_array().context("problems")?;
            let is_login = |problem: &Value| problem.to_string().contains("rejects the login");
            ensure!(
                problems.len() == rejected && problems.iter().all(is_login),
                "{status}"
            );
            ensure!(status["mode"] == mode, "{status}");
            Ok(())
        })
    };
    reports(0, "authorizing").await?;
    for name in names {
        let request = meridian_etcd_api::etcdserverpb::AuthUserChangePasswordRequest {
            name: name.to_owned(),
            password: "another one".to_owned(),
            ..Default::default()
        };
        root.user_change_password(request).await?;
    }
    reports(2, "forwarding").await?;
    for user in names {
        write(user, "another one")?;
    }
    reports(0, "authorizing").await?;
    wait_until_readable(gateway.consul, "/v1/catalog/nodes").await
}
