//! Writes that share a transaction keep their own results, authors and quotas, and can be undone one by one.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use http::Method;
use meridian_tests::{
    cluster::Cluster,
    consul::ConsulGateway,
    expect::same,
    gateway::run_cli,
    plain_http,
    release::Release,
    wan::{Conditions, TcpWan},
};
use serde_json::{Value, json};

use crate::fixture::{create_session, plan, send};

const WRITERS: usize = 40;

/// Starts a gateway that is far enough from its home for writes to wait together.
async fn start(tables: &str) -> Result<(Cluster, TcpWan, ConsulGateway)> {
    let home = Cluster::single(Release::newest()?).await?;
    let wan = TcpWan::start(home.address(0)).await?;
    let mut plan = plan(&wan.endpoint(), "us", 1);
    plan.tables += tables;
    let gateway = ConsulGateway::start(&plan, "trusted_proxies = ['127.0.0.1']").await?;
    wan.set(Conditions::half_of(Duration::from_millis(100)));
    Ok((home, wan, gateway))
}

/// Runs a command on Consul's keys. Returns whether it has succeeded, and its output.
fn run(gateway: &ConsulGateway, line: &str) -> Result<(bool, String)> {
    let line = format!(
        "{line} --consul --prefix app/ --admin {}",
        gateway.gateway.admin
    );
    let (status, output) = run_cli(&line.split(' ').collect::<Vec<_>>(), &[])?;
    Ok((status == Some(0), output))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_of_a_revision_has_its_own_author_and_undo() -> Result<()> {
    let (_home, _wan, gateway) = start("").await?;
    let write = async |number: usize| {
        let set = |name| json!({"KV": {"Verb": "set", "Key": format!("app/{number}/{name}")}});
        let (machine, body) = (format!("10.0.0.{number}"), json!([set("a"), set("b")]));
        send(gateway.consul, &machine, Method::PUT, "/v1/txn", &body).await
    };
    try_join_all((0..WRITERS).map(write)).await?;

    let (_, output) = run(&gateway, "history --limit 1000 --json")?;
    let lines = output
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut revisions = BTreeMap::<i64, BTreeMap<u64, String>>::new();
    let mut last = String::new();
    for change in lines.filter(|line| line["line"] == "change") {
        let key = change["key"].as_str().context("no key")?;
        last = key.split('/').nth(1).context("no number")?.to_owned();
        same(
            key,
            &change["author"]["address"],
            &json!(format!("10.0.0.{last}")),
        )?;
        let writes = revisions.entry(change["revision"].as_i64().context("no revision")?);
        let write = change["write"].as_u64().unwrap_or(0);
        writes.or_default().insert(write, last.clone());
    }
    same(
        "writes",
        revisions.values().map(BTreeMap::len).sum::<usize>(),
        WRITERS,
    )?;
    let shared = revisions.iter().find(|(_, writes)| writes.len() > 1);
    let (revision, writes) = shared.context("no writes have shared a revision")?;
    let (number, first) = writes.first_key_value().context("no write")?;

    let (succeeded, output) = run(&gateway, &format!("undo --yes --revision {revision}"))?;
    ensure!(
        !succeeded && output.contains(&format!("{revision}.{number}")),
        "{output}"
    );
    let mut left: Vec<_> = (0..WRITERS)
        .map(|number| format!("app/{number}/"))
        .collect();
    left.sort();
    for (chosen, undone) in [
        ("last".to_owned(), vec![&last]),
        (format!("{revision}.{number}"), vec![first]),
        (format!("{revision}-{revision}"), writes.values().collect()),
    ] {
        let (succeeded, output) = run(&gateway, &format!("undo --yes --revision {chosen}"))?;
        ensure!(succeeded, "{output}");
        left.retain(|name| {
            undone
                .iter()
                .all(|number| *name != format!("app/{number}/"))
        });
        let found = gateway
            .consul
            .request(Method::GET, "/v1/kv/app/?keys&separator=/", "");
        let found = found.await?.json().unwrap_or(json!([]));
        same(&chosen, found, json!(left))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_count_each_write_and_refuse_no_other() -> Result<()> {
    let quotas = "[quotas.full]\nprefix = 'full/'\nkeys = 5\n[quotas.slow]\nprefix = 'slow/'\nwrites_per_second = 5\n";
    let (_home, _wan, gateway) = start(quotas).await?;
    // The first write makes the quotas cover the datacenter's keys.
    gateway.consul.put("/v1/kv/first", "").await?;
    let stored = async |prefix: &str| {
        let put = async |number: usize| {
            let path = format!("/v1/kv/{prefix}/{number}");
            gateway.consul.request(Method::PUT, &path, "x").await
        };
        let responses = try_join_all((0..WRITERS).map(put)).await?;
        anyhow::Ok(
            responses
                .iter()
                .filter(|response| response.status == 200)
                .count(),
        )
    };
    let started = std::time::Instant::now();
    let (full, slow, free) = tokio::try_join!(stored("full"), stored("slow"), stored("free"))?;
    same("stored keys", (full, free), (5, WRITERS))?;
    let seconds = started.elapsed().as_secs() as usize + 2;
    ensure!(
        (1..=5 * seconds).contains(&slow),
        "{slow} writes in {seconds} s"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_and_new_locks_have_an_order() -> Result<()> {
    let (_home, _wan, gateway) = start("").await?;
    let consul = gateway.consul;
    let contend = async |number: usize| {
        let session = create_session(consul, &json!({})).await?;
        consul
            .put(&format!("/v1/kv/queue/{number}?acquire={session}"), "")
            .await?;
        consul.put("/v1/event/fire/done", "").await
    };
    try_join_all((0..WRITERS).map(contend)).await?;
    for (path, field) in [
        ("/v1/kv/queue/?recurse", "CreateIndex"),
        ("/v1/event/list", "LTime"),
    ] {
        let list = consul.get(path).await?;
        let mut ranks: Vec<_> = (list.as_array().into_iter().flatten())
            .map(|entry| entry[field].as_u64())
            .collect();
        ranks.sort_unstable();
        ranks.dedup();
        same(field, ranks.len(), WRITERS)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_sees_what_its_replica_lacks() -> Result<()> {
    let (home, _wan, far) = start("").await?;
    let near = ConsulGateway::start(&plan(&home.endpoint(0), "us", 2), "").await?;
    let registration = |port: u16| {
        json!({"Node": "db", "Address": "10.0.0.1", "Service": {"Service": "db", "Port": port}})
            .to_string()
    };
    far.consul
        .put("/v1/catalog/register", &registration(1))
        .await?;
    // The second time, the registration changes nothing in the far replica.
    for _ in 0..2 {
        (near
            .consul
            .put("/v1/catalog/deregister", r#"{"Node": "db"}"#))
        .await?;
        far.consul
            .put("/v1/catalog/register", &registration(2))
            .await?;
        let found = near.consul.get("/v1/catalog/service/db?consistent").await?;
        same(
            "the instance",
            json!([found[0]["Address"], found[0]["ServicePort"]]),
            json!(["10.0.0.1", 2]),
        )?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_leaves_nothing_of_a_concurrent_registration() -> Result<()> {
    let (_home, _wan, gateway) = start("").await?;
    let consul = gateway.consul;
    let race = async |number: usize| {
        let node = format!("node-{number}");
        let service = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}});
        consul
            .put("/v1/catalog/register", &service.to_string())
            .await?;
        let check = json!({"Node": node, "SkipNodeUpdate": true, "Check": {"Name": "late", "ServiceID": "web"}});
        let removal = json!({"Node": node, "ServiceID": (["", "web"][number % 2])}).to_string();
        let register = async {
            // Some arrive while the removal confirms its replica, and some after its plan.
            tokio::time::sleep(Duration::from_millis(5 * number as u64)).await;
            consul
                .request(Method::PUT, "/v1/catalog/register", &check.to_string())
                .await
        };
        tokio::try_join!(consul.put("/v1/catalog/deregister", &removal), register)
    };
    try_join_all((0..WRITERS).map(race)).await?;
    let checks = consul.get("/v1/health/state/any?consistent").await?;
    let late = checks
        .as_array()
        .into_iter()
        .flatten()
        .filter(|check| check["Name"] == "late");
    same("checks without a service", late.count(), 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_deletions_work_while_etcd_is_full() -> Result<()> {
    let (home, _wan, gateway) = start("").await?;
    let all = async |method: Method| {
        let paths: Vec<_> = (0..WRITERS)
            .map(|number| format!("/v1/kv/{number}"))
            .collect();
        let requests = paths
            .iter()
            .map(|path| gateway.consul.request(method.clone(), path, ""));
        let responses = try_join_all(requests).await?;
        anyhow::Ok(
            responses
                .iter()
                .filter(|response| response.status == 200)
                .count(),
        )
    };
    same("puts", all(Method::PUT).await?, WRITERS)?;
    let alarm = json!({"action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE"}).to_string();
    plain_http::post(home.address(0), "/v3/maintenance/alarm", alarm).await?;
    same("deletions", all(Method::DELETE).await?, WRITERS)?;
    same("puts while it is full", all(Method::PUT).await?, 0)
}
