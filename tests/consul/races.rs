//! Many writers of the same keys, locks and trees: compared with a real Consul, and from three regions through a failover.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use http::Method;
use meridian_tests::{
    consul::Consul,
    expect::same,
    installation::{Installation, Plan, REGIONS},
    linearize, plain_http, ports,
    prerequisite::require,
    registers::{RegisterClients, Registers},
    release,
    wait::poll,
    wan::Conditions,
};
use serde_json::{Value, json};

use crate::{
    compatibility::oracle,
    fixture::{TwoRegions, create_session},
};

const KEYS: usize = 20;
const LOCKS: usize = 4;
const CLIENTS: usize = 24;

async fn session(consul: Consul) -> Result<String> {
    create_session(consul, &json!({"Checks": [], "NodeChecks": []})).await
}

/// Lets one client of each server race for each key. Returns what does not depend on who wins.
async fn race(servers: [Consul; 3], datacenter: &str) -> Result<Value> {
    let url = |path: &str| format!("/v1/{path}&dc={datacenter}");
    let mut sessions = Vec::new();
    for _ in servers {
        sessions.push(session(servers[0]).await?);
    }
    let race_for_key = async |key: usize| {
        let mut outcomes = Vec::new();
        for step in ["create", "swap", "transaction", "lock"] {
            let read = url(&format!("kv/race/{key}?consistent"));
            let old = servers[0].request(Method::GET, &read, "").await?;
            let index = old.json().unwrap_or_default()[0]["ModifyIndex"]
                .as_u64()
                .unwrap_or(0);
            let attempt = async |client: usize| {
                let flags = outcomes.len() * servers.len() + client;
                let entry = format!("kv/race/{key}?flags={flags}");
                let swap = json!([{"KV": {"Verb": "cas", "Key": format!("race/{key}"), "Index": index, "Flags": flags}}]);
                let (path, body) = match step {
                    "lock" => (
                        format!("{entry}&acquire={}", sessions[client]),
                        String::new(),
                    ),
                    "transaction" => ("txn?consistent".to_owned(), swap.to_string()),
                    _ => (format!("{entry}&cas={index}"), String::new()),
                };
                let response = servers[client]
                    .request(Method::PUT, &url(&path), &body)
                    .await?;
                let has_won = response.status == 200 && !response.body.starts_with(b"false");
                anyhow::Ok((response.status.as_u16(), has_won, flags))
            };
            let mut results = try_join_all((0..servers.len()).map(attempt)).await?;
            let new = servers[0].get(&read).await?[0].take();
            results.sort_unstable();
            let describe =
                |(status, has_won, flags)| json!([status, has_won, new["Flags"] == flags]);
            let results: Vec<_> = results.into_iter().map(describe).collect();
            outcomes.push(json!([step, results, new["LockIndex"]]));
        }
        anyhow::Ok(outcomes)
    };
    let outcomes = try_join_all((0..KEYS).map(race_for_key)).await?;
    let tree = url("kv/race/?recurse");
    let deletions = servers.map(async |server| server.request(Method::DELETE, &tree, "").await);
    let mut statuses = try_join_all(deletions).await?;
    statuses.push(servers[0].request(Method::GET, &tree, "").await?);
    let statuses: Vec<_> = statuses
        .iter()
        .map(|response| response.status.as_u16())
        .collect();
    Ok(json!([outcomes, statuses]))
}

#[tokio::test(flavor = "multi_thread")]
async fn races_end_as_in_a_real_consul() -> Result<()> {
    let Some(path) = require("Consul", release::consul())? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let (_process, theirs, _) = oracle(&path, dir.path(), "", "").await?;
    let regions = TwoRegions::start().await?;
    (regions.wan).set(Conditions::half_of(Duration::from_millis(60)));
    let ours = [&regions.eu, &regions.us[0], &regions.us[1]].map(|gateway| gateway.consul);
    same(
        "the outcomes",
        race(ours, "eu").await?,
        race([theirs; 3], "dc1").await?,
    )
}

/// What the clients of the locks and the tree have done.
#[derive(Default)]
struct Progress {
    is_held: [Cell<bool>; LOCKS],
    locks: Cell<usize>,
    /// The keys of the tree whose puts were acknowledged.
    stored: RefCell<BTreeSet<String>>,
    deletions: Cell<usize>,
}

impl Progress {
    /// Takes and releases a lock for ever. Both can be repeated after an unknown outcome.
    async fn lock(&self, consul: Consul, lock: usize) -> Result<()> {
        let session = session(consul).await?;
        let put = async |verb: &str| {
            let path = format!("/v1/kv/lock/{lock}?{verb}={session}");
            poll(verb, || consul.put(&path, "")).await
        };
        loop {
            if put("acquire").await?.starts_with("true") {
                ensure!(
                    !self.is_held[lock].replace(true),
                    "two clients hold lock {lock}"
                );
                let path = format!("/v1/kv/lock/{lock}?consistent");
                let entry = poll("a read of the lock", || consul.get(&path)).await?;
                same("the holder", &entry[0]["Session"], &json!(session))?;
                self.is_held[lock].set(false);
                put("release").await?;
                self.locks.set(self.locks.get() + 1);
            }
        }
    }

    async fn grow_tree(&self, consul: Consul, client: usize) -> Result<()> {
        for number in 0..u64::MAX {
            let key = format!("tree/{client}-{number}");
            if consul.put(&format!("/v1/kv/{key}"), "x").await.is_ok() {
                self.stored.borrow_mut().insert(key);
            }
        }
        Ok(())
    }

    async fn delete_tree(&self, consul: Consul) -> Result<()> {
        loop {
            let before = self.stored.borrow().clone();
            let deletion = consul
                .request(Method::DELETE, "/v1/kv/tree/?recurse", "")
                .await?;
            let keys = consul.get("/v1/kv/?keys&consistent").await;
            if let (200, Ok(keys)) = (deletion.status.as_u16(), keys) {
                let keys: BTreeSet<String> = serde_json::from_value(keys)?;
                same("deleted keys", keys.intersection(&before).next(), None)?;
                self.deletions.set(self.deletions.get() + 1);
            }
        }
    }

    /// Waits until locks were taken and the tree was deleted several more times.
    async fn advance(&self) -> Result<()> {
        for count in [&self.locks, &self.deletions] {
            let goal = count.get() + 12;
            poll("progress", || async {
                (count.get() >= goal).then_some(()).context("too little")
            })
            .await?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_of_three_regions_stay_linearizable_through_a_failover() -> Result<()> {
    if !linearize::can_check()? {
        return Ok(());
    }
    let wan = Conditions::half_of(Duration::from_millis(30));
    let mut sites =
        Installation::start(&Plan::automatic()?.without_gateways().with_wan(wan)).await?;
    let mut gateways = Vec::new();
    for region in REGIONS {
        let [address, dns] = ports::free()?;
        let settings =
            format!("[gateway.consul]\nhttp = '{address}'\ndns = '{dns}'\nglobal_prefixes = ['']");
        sites.add_gateway(region, &settings).await?;
        gateways.push(Consul { address });
    }
    sites.ready().await?;
    sites.settle().await?;
    for consul in &gateways {
        poll("the gateway's node is registered", || session(*consul)).await?;
    }

    let urls = gateways
        .iter()
        .map(|consul| format!("consul://{}", consul.address));
    let registers = Registers::new(urls.collect(), 134, KEYS as u64, Duration::from_secs(20));
    let registers = RegisterClients::start(registers, CLIENTS);
    let progress = Progress::default();
    let gateway = |client: usize| gateways[client % gateways.len()];
    let clients = async {
        tokio::try_join!(
            try_join_all(
                (0..3 * LOCKS).map(|client| progress.lock(gateway(client), client % LOCKS))
            ),
            try_join_all((0..6).map(|client| progress.grow_tree(gateway(client), client))),
            progress.delete_tree(gateways[2]),
        )
    };
    let failover = async {
        progress.advance().await?;
        sites.site_mut("us").kill().await?;
        sites.site("eu").wait_for_stage("leading").await?;
        progress.advance().await
    };
    let result = tokio::select! {
        result = clients => result.map(|_| unreachable!()),
        result = failover => result,
    };
    sites.explain(result)?;
    let violations =
        linearize::violations(&registers.stop().await?, &sites.dir().join("history.json"))?;
    same("violations", violations, Vec::<String>::new())?;
    let shared = plain_http::metric(
        sites.gateways[2].admin(),
        "meridian_consul_shared_writes_total",
    );
    ensure!(shared.await? > 0.0, "no writes have shared a transaction");
    Ok(())
}
