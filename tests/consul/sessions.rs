//! Sessions and locks: who holds, how they end, and that two reapers at once harm nothing.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::Consul,
    expect,
    wait::{TIMEOUT, eventually},
    wan::Network,
};
use serde_json::{Value, json};

use crate::world::TwoRegions;

/// A TTL of 10 s ends after 20 s, as in Consul, and a reaper comes round in a few more.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(40);

/// A lock-delay.
const LOCK_DELAY: Duration = Duration::from_secs(5);

async fn session(consul: Consul, body: &Value) -> Result<String> {
    let created: Value =
        serde_json::from_str(&consul.put("/v1/session/create", &body.to_string()).await?)?;
    Ok(created["ID"].as_str().context("an id")?.to_owned())
}

async fn holder(consul: Consul, key: &str) -> Result<Value> {
    Ok(consul.get(&format!("/v1/kv/{key}")).await?[0]["Session"].clone())
}

#[tokio::test]
async fn expired_session_releases_its_locks() -> Result<()> {
    let world = TwoRegions::start().await?;
    let [one, two] = [world.us[0].consul, world.us[1].consul];
    let expiring = session(one, &json!({"TTL": "10s", "LockDelay": "0s"})).await?;
    let renewed = session(two, &json!({"TTL": "10s", "LockDelay": "0s"})).await?;
    for n in 0..90 {
        one.put(&format!("/v1/kv/locks/{n}?acquire={expiring}"), "x")
            .await?;
    }
    expect::same(
        "taken twice",
        two.put(&format!("/v1/kv/locks/1?acquire={renewed}"), "y")
            .await?,
        "false".to_owned(),
    )?;
    expect::same(
        "lives",
        two.put(&format!("/v1/kv/kept?acquire={renewed}"), "y")
            .await?,
        "true".to_owned(),
    )?;
    eventually(EXPIRY_TIMEOUT, "all locks of the one are free", || async {
        two.put(&format!("/v1/session/renew/{renewed}"), "").await?;
        let all = two.get("/v1/kv/locks/?recurse").await?;
        let held = all
            .as_array()
            .into_iter()
            .flatten()
            .filter(|pair| !pair["Session"].is_null());
        ensure!(held.count() == 0, "some are held");
        anyhow::Ok(())
    })
    .await?;
    expect::same("the other's", holder(one, "kept").await?, json!(renewed))?;
    let info = one.get(&format!("/v1/session/info/{expiring}")).await?;
    expect::same("what is left of it", info, json!([]))?;
    let late = one
        .request(Method::PUT, &format!("/v1/session/renew/{expiring}"), "")
        .await?;
    expect::same("renewed too late", late.status, StatusCode::NOT_FOUND)?;
    let text = one
        .request(Method::PUT, &format!("/v1/kv/new?acquire={expiring}"), "")
        .await?;
    ensure!(text.body.starts_with(b"invalid session"), "{:?}", text.body);
    Ok(())
}

#[tokio::test]
async fn a_critical_check_ends_its_sessions_and_a_lock_delay_holds() -> Result<()> {
    let world = TwoRegions::start().await?;
    let [one, two] = [world.us[0].consul, world.us[1].consul];
    let node = |status: &str| {
        let check = json!({"CheckID": "alive", "Name": "alive", "Status": status});
        json!({"Node": "n1", "Address": "10.0.0.1", "Check": check}).to_string()
    };
    one.put("/v1/catalog/register", &node("passing")).await?;
    let body = json!({"Node": "n1", "Checks": ["alive"], "LockDelay": format!("{LOCK_DELAY:?}"), "Behavior": "release"});
    let held = session(one, &body).await?;
    let next = session(two, &json!({})).await?;
    one.put(&format!("/v1/kv/leader?acquire={held}"), "n1")
        .await?;
    let ends = Instant::now();
    one.put("/v1/catalog/register", &node("critical")).await?;
    eventually(TIMEOUT, "the lock is free", || async {
        ensure!(holder(two, "leader").await?.is_null(), "still held");
        anyhow::Ok(())
    })
    .await?;
    let early = two
        .put(&format!("/v1/kv/leader?acquire={next}"), "n2")
        .await?;
    // Unless the machine stood still until it was over.
    ensure!(
        early == "false" || ends.elapsed() >= LOCK_DELAY,
        "{early} inside the lock-delay"
    );
    eventually(TIMEOUT, "the delay is over", || async {
        let taken = two
            .put(&format!("/v1/kv/leader?acquire={next}"), "n2")
            .await?;
        ensure!(taken == "true", "not yet");
        anyhow::Ok(())
    })
    .await
}

#[tokio::test]
async fn two_gateways_that_end_a_session_at_once_end_it_once() -> Result<()> {
    let world = TwoRegions::start().await?;
    let [one, two] = [world.us[0].consul, world.us[1].consul];
    for behavior in ["release", "delete"] {
        let id = session(one, &json!({"LockDelay": "0s", "Behavior": behavior})).await?;
        for n in 0..10 {
            one.put(&format!("/v1/kv/{behavior}/{n}?acquire={id}"), "x")
                .await?;
        }
        let path = format!("/v1/session/destroy/{id}");
        let (a, b) = tokio::join!(one.put(&path, ""), two.put(&path, ""));
        expect::same("both", (a?, b?), ("true".to_owned(), "true".to_owned()))?;
        let keys = one
            .request(Method::GET, &format!("/v1/kv/{behavior}/?recurse"), "")
            .await?;
        if behavior == "delete" {
            expect::same("keys", keys.status, StatusCode::NOT_FOUND)?;
        } else {
            let all = keys.json()?;
            let versions = all.as_array().into_iter().flatten();
            let held = versions.filter(|pair| !pair["Session"].is_null()).count();
            expect::same("held", held, 0)?;
        }
    }
    Ok(())
}

/// Locks `keys` of them in transactions of a hundred.
async fn lock_all(consul: Consul, session: &str, keys: usize) -> Result<()> {
    for first in (0..keys).step_by(100) {
        let lock = |n| {
            json!({"KV": {"Verb": "lock", "Key": format!("many/{n:03}"), "Value": "eA==",
                          "Session": session}})
        };
        let locks: Vec<_> = (first..keys.min(first + 100)).map(lock).collect();
        consul.put("/v1/txn", &json!(locks).to_string()).await?;
    }
    Ok(())
}

/// How many of them are held, as this gateway has it now.
async fn held(consul: Consul) -> Result<usize> {
    let all = consul.get("/v1/kv/many/?recurse&stale").await?;
    let pairs = all.as_array().into_iter().flatten();
    Ok(pairs.filter(|pair| !pair["Session"].is_null()).count())
}

#[tokio::test]
async fn another_gateway_finishes_an_interrupted_session_destroy() -> Result<()> {
    // Given back in seconds: in less the gateway could not be killed in the middle.
    const KEYS: usize = 1_500;
    let mut world = TwoRegions::start().await?;
    let (one, eu) = (world.us[0].consul, world.eu.consul);
    let id = session(one, &json!({"LockDelay": "0s"})).await?;
    lock_all(eu, &id, KEYS).await?;
    eventually(TIMEOUT, "all are held", || async {
        expect::same("held", held(eu).await?, KEYS)
    })
    .await?;
    world.wan.set(Network::Delay(Duration::from_millis(150)));
    let path = format!("/v1/session/destroy/{id}");
    let ending = tokio::spawn(async move { one.put(&path, "").await });
    eventually(TIMEOUT, "some are given back, not all", || async {
        let held = held(eu).await?;
        ensure!(held < KEYS, "none yet");
        anyhow::Ok(())
    })
    .await?;
    world.us[0].gateway.process().kill();
    ending.abort();
    let left = held(eu).await?;
    ensure!(left > 0, "it was done before it could be killed");
    // Its client finds it gone, and it takes no more.
    let info = eu.get(&format!("/v1/session/info/{id}?dc=us")).await?;
    expect::same("what is told of it", info, json!([]))?;
    let more = eu
        .request(Method::PUT, &format!("/v1/kv/more?acquire={id}"), "")
        .await?;
    ensure!(more.body.starts_with(b"invalid session"), "{:?}", more.body);
    world.wan.set(Network::Normal);
    eventually(EXPIRY_TIMEOUT, "another gateway gives the rest back", || async {
        let held = held(eu).await?;
        ensure!(held == 0, "{held} are held, of {left}");
        anyhow::Ok(())
    })
    .await?;
    let next = session(eu, &json!({"LockDelay": "0s"})).await?;
    lock_all(eu, &next, KEYS).await?;
    eventually(TIMEOUT, "all are taken anew", || async {
        expect::same("held", held(eu).await?, KEYS)
    })
    .await
}
