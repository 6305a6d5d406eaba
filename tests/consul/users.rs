//! A home with authentication enabled: the door has a user there, its clients have its token.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    ask,
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    expect,
    gateway::GatewayPlan,
    link::{Hub, HubPlan, Node, NodePlan},
    pki::Authority,
    plain_http, ports,
    release::Release,
    users::{self, PASSWORD, enable},
    wait::{SOON, eventually},
};
use serde_json::{Value, json};

use crate::world::plan;

/// A gateway whose `[home]` has these lines.
fn with_home(home: &Cluster, lines: &str) -> GatewayPlan {
    let mut plan = plan(&home.endpoint(0), "dc1", 1);
    plan.home_lines = lines.to_owned();
    plan
}

/// Waits until a gateway knows that authentication is enabled.
async fn forwards(admin: SocketAddr) -> Result<()> {
    eventually(SOON, "authentication is known of", || async {
        let status = plain_http::get(admin, "/status.json").await?.json()?;
        ensure!(status["mode"] == "authorizing", "{}", status["mode"]);
        anyhow::Ok(())
    })
    .await
}

async fn answers(consul: Consul, path: &'static str) -> Result<()> {
    eventually(SOON, "the door answers", || async {
        consul.get(path).await.map(|_| ())
    })
    .await
}

/// Everything a client does: catalog, KV, a session with a TTL, a lock, a transaction, a blocking read.
async fn works(consul: Consul) -> Result<()> {
    let service = json!({"Name": "web", "ID": "web", "Port": 80, "Check": {"TTL": "60s"}});
    consul
        .put("/v1/agent/service/register", &service.to_string())
        .await?;
    consul.put("/v1/agent/check/pass/service:web", "").await?;
    consul.all_are("web", "passing").await?;
    let made = consul
        .put("/v1/session/create", r#"{"TTL": "10s", "LockDelay": "0s"}"#)
        .await?;
    let made: Value = serde_json::from_str(&made)?;
    let id = made["ID"].as_str().context("an id")?;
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
async fn a_door_with_a_user_serves_its_clients_while_the_home_wants_users() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let folder = tempfile::tempdir().context("make a folder")?;
    let lines = users::lines(folder.path(), "password", PASSWORD)?;
    for same_user in ["", &lines] {
        let open = format!("allow_open = true\n{same_user}");
        let lent = ConsulGateway::start(&with_home(&home, &lines), &open).await;
        let error = format!(
            "{:#}",
            lent.err().context("anonymous clients act as the node")?
        );
        ensure!(error.contains("would act as this node"), "{error}");
    }
    users::add(&home.connect(0)?, "consul", "root").await?;
    let open = format!("allow_open = true\n{}", lines.replacen("root", "consul", 1));
    let of_home = ConsulGateway::start(&with_home(&home, &lines), &open).await?;
    works(of_home.consul).await.context("before")?;
    let root = enable(&home).await?;
    forwards(of_home.gateway.admin).await?;
    answers(of_home.consul, "/v1/catalog/nodes").await?;
    works(of_home.consul).await.context("a user of its own")?;
    let written = ask::get("meridian/v1/consul/kv/lock");
    let found = root.range(written).await?;
    expect::same("at the home", found.kvs.len(), 1)?;
    // One that starts now, with a user of the door's own and a token, whose etcd clients see nothing.
    let token = "tokens = [\"0c7d3a2e-1f0b\"]";
    let own = ConsulGateway::start(&with_home(&home, &lines), token).await?;
    let none = own.consul.ask(Method::GET, "/v1/catalog/nodes", "").await?;
    expect::same("without a token", none.status, StatusCode::FORBIDDEN)?;
    answers(own.consul, "/v1/catalog/nodes?token=0c7d3a2e-1f0b").await?;
    let stale = own
        .consul
        .get("/v1/kv/lock?stale&token=0c7d3a2e-1f0b")
        .await?;
    expect::same("stale", &stale[0]["Value"], &json!("eQ=="))?;
    let nobody = own.gateway.connect()?.range(ask::get("x")).await;
    ensure!(nobody.is_err(), "an etcd client without a user was served");
    Ok(())
}

#[tokio::test]
async fn a_door_without_a_user_a_right_password_or_a_token_shows_nothing() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let folder = tempfile::tempdir().context("make a folder")?;
    let right = users::lines(folder.path(), "right", PASSWORD)?;
    let wrong = users::lines(folder.path(), "wrong", "not that one")?;
    let nobody = ConsulGateway::start(&with_home(&home, ""), "").await?;
    let wrong = format!("{}\nallow_open = true", wrong.replacen("root", "consul", 1));
    let mistaken = ConsulGateway::start(&with_home(&home, &right), &wrong).await?;
    // It has a user, and would let anybody be that.
    let anybodys = ConsulGateway::start(&with_home(&home, &right), "").await?;
    let all = [&nobody, &mistaken, &anybodys];
    for gateway in all {
        gateway.consul.put("/v1/kv/a", "1").await?;
    }
    enable(&home).await?;
    for gateway in all {
        eventually(SOON, "nothing is shown", || async {
            for path in ["/v1/kv/a", "/v1/kv/a?stale", "/v1/catalog/nodes?stale"] {
                let answer = gateway.consul.ask(Method::GET, path, "").await?;
                let status = answer.status;
                ensure!(
                    status == StatusCode::SERVICE_UNAVAILABLE,
                    "{path}: {status}"
                );
            }
            anyhow::Ok(())
        })
        .await?;
        let answer = gateway.consul.ask(Method::PUT, "/v1/kv/a", "2").await?;
        ensure!(!answer.status.is_success(), "a write was made");
    }
    Ok(())
}

#[tokio::test]
async fn a_door_behind_a_hub_is_a_user_of_its_own() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let folder = tempfile::tempdir().context("make a folder")?;
    let lines = users::lines(folder.path(), "password", PASSWORD)?;
    let authority = Authority::new(folder.path(), "link-ca")?;
    let plan = HubPlan {
        home_lines: lines.clone(),
        ..HubPlan::before(home.endpoints())
    };
    let hub = Hub::start(&plan, &authority, folder.path()).await?;
    let [http] = ports::free::<1>()?;
    let plan = NodePlan {
        // The table that follows.
        replica: format!("[gateway.consul]\nhttp = \"{http}\"\nallow_open = true\n{lines}"),
        ..NodePlan::of("eu", "gw-0")
    };
    let mut node = Node::launch(&plan, &[hub.listen], &authority, folder.path())?;
    node.machine.ready().await?;
    let consul = Consul { address: http };
    works(consul).await.context("before")?;
    enable(&home).await?;
    forwards(node.machine.admin).await?;
    answers(consul, "/v1/catalog/nodes").await?;
    works(consul).await.context("over the link")?;
    let nobody = node.connect()?.range(ask::get("x")).await;
    ensure!(nobody.is_err(), "an etcd client without a user was served");
    Ok(())
}
