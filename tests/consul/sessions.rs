//! Sessions and locks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::Consul,
    expect,
    wait::{TIMEOUT, eventually},
    wan::Network,
};
use serde_json::{Value, json};

use crate::fixture::{TwoRegions, create_session, single};

/// A session with a TTL of 10 s expires after 20 s, as in Consul.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(40);

const LOCK_DELAY: Duration = Duration::from_secs(5);

async fn holder(consul: Consul, key: &str) -> Result<Value> {
    Ok(consul.get(&format!("/v1/kv/{key}")).await?[0]["Session"].clone())
}

#[tokio::test]
async fn expired_session_releases_its_locks() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let [one, two] = [regions.us[0].consul, regions.us[1].consul];
    let expiring = create_session(one, &json!({"TTL": "10s", "LockDelay": "0s"})).await?;
    let renewed = create_session(two, &json!({"TTL": "10s", "LockDelay": "0s"})).await?;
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
        "acquired",
        two.put(&format!("/v1/kv/kept?acquire={renewed}"), "y")
            .await?,
        "true".to_owned(),
    )?;
    eventually(
        EXPIRY_TIMEOUT,
        "the expired session's locks are released",
        || async {
            two.put(&format!("/v1/session/renew/{renewed}"), "").await?;
            let all = two.get("/v1/kv/locks/?recurse").await?;
            let held = all
                .as_array()
                .into_iter()
                .flatten()
                .filter(|pair| !pair["Session"].is_null());
            ensure!(held.count() == 0, "some are held");
            anyhow::Ok(())
        },
    )
    .await?;
    expect::same(
        "the renewed session's lock",
        holder(one, "kept").await?,
        json!(renewed),
    )?;
    let info = one.get(&format!("/v1/session/info/{expiring}")).await?;
    expect::same("session info", info, json!([]))?;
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
async fn critical_check_invalidates_sessions_and_starts_the_lock_delay() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let [one, two] = [regions.us[0].consul, regions.us[1].consul];
    let node = |status: &str| {
        let check = json!({"CheckID": "alive", "Name": "alive", "Status": status});
        json!({"Node": "n1", "Address": "10.0.0.1", "Check": check}).to_string()
    };
    one.put("/v1/catalog/register", &node("passing")).await?;
    let body = json!({"Node": "n1", "Checks": ["alive"], "LockDelay": format!("{LOCK_DELAY:?}"), "Behavior": "release"});
    let held = create_session(one, &body).await?;
    let next = create_session(two, &json!({})).await?;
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
    // On an overloaded machine the delay may be over already.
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
async fn concurrent_session_destroys_apply_once() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let [one, two] = [regions.us[0].consul, regions.us[1].consul];
    for behavior in ["release", "delete"] {
        let id = create_session(one, &json!({"LockDelay": "0s", "Behavior": behavior})).await?;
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

/// Locks `keys` keys, 100 per transaction.
async fn lock_all(consul: Consul, session: &str, keys: usize) -> Result<()> {
    for first in (0..keys).step_by(100) {
        let lock = |n| {
            json!({"KV": {"Verb": "lock", "Key": format!("many/{n:03}"), "Value": "eA==",
                          "Session": session}})
        };
        let locks: Vec<_> = (first..keys.min(first + 100)).map(lock).collect();
        consul
            .put("/v1/txn?dc=us", &json!(locks).to_string())
            .await?;
    }
    Ok(())
}

/// Counts the locked keys.
async fn held(consul: Consul) -> Result<usize> {
    let all = consul.get("/v1/kv/many/?recurse&stale&dc=us").await?;
    let pairs = all.as_array().into_iter().flatten();
    Ok(pairs.filter(|pair| !pair["Session"].is_null()).count())
}

#[tokio::test]
async fn another_gateway_finishes_an_interrupted_session_destroy() -> Result<()> {
    // Releasing this many takes long enough to kill the gateway halfway.
    const KEYS: usize = 1_500;
    let mut regions = TwoRegions::start().await?;
    let one = regions.us[0].consul;
    let eu = regions.eu.consul;
    let id = create_session(one, &json!({"LockDelay": "0s"})).await?;
    lock_all(eu, &id, KEYS).await?;
    eventually(TIMEOUT, "all are held", || async {
        expect::same("held", held(eu).await?, KEYS)
    })
    .await?;
    regions.wan.set(Network::Delay(Duration::from_millis(150)));
    let path = format!("/v1/session/destroy/{id}");
    let ending = tokio::spawn(async move { one.put(&path, "").await });
    eventually(TIMEOUT, "some locks are released", || async {
        let held = held(eu).await?;
        ensure!(held < KEYS, "none yet");
        anyhow::Ok(())
    })
    .await?;
    regions.us[0].gateway.process().kill();
    ending.abort();
    let left = held(eu).await?;
    ensure!(left > 0, "it was done before it could be killed");
    // The session is no longer visible and cannot acquire locks.
    let info = eu.get(&format!("/v1/session/info/{id}?dc=us")).await?;
    expect::same("session info", info, json!([]))?;
    let more = eu
        .request(Method::PUT, &format!("/v1/kv/more?dc=us&acquire={id}"), "")
        .await?;
    ensure!(more.body.starts_with(b"invalid session"), "{:?}", more.body);
    regions.wan.set(Network::Normal);
    eventually(
        EXPIRY_TIMEOUT,
        "another gateway releases the rest",
        || async {
            let held = held(eu).await?;
            ensure!(held == 0, "{held} are held, of {left}");
            anyhow::Ok(())
        },
    )
    .await?;
    let next = create_session(regions.us[1].consul, &json!({"LockDelay": "0s"})).await?;
    lock_all(eu, &next, KEYS).await?;
    eventually(TIMEOUT, "all are locked again", || async {
        expect::same("held", held(eu).await?, KEYS)
    })
    .await
}

#[tokio::test]
async fn lock_delay_below_one_second_is_ignored() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let mut taken = Vec::new();
    for _ in 0..2 {
        let session = create_session(consul, &json!({"LockDelay": "1ms"})).await?;
        let acquire = format!("/v1/kv/leader?acquire={session}");
        taken.push(consul.put(&acquire, "x").await?);
        let destroy = format!("/v1/session/destroy/{session}");
        consul.put(&destroy, "").await?;
    }
    expect::same("taken", taken, vec!["true".to_owned(); 2])
}
