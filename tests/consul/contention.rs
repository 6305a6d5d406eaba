//! Many writers of the same keys, at gateways near the home and far from it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures_util::future::try_join_all;
use http::Method;
use meridian_tests::{consul::Consul, expect::same, wait::poll, wan::Conditions};
use serde_json::{Value, json};

use crate::fixture::{TwoRegions, create_session};

const WRITERS: usize = 60;

/// The first gateway is beside the home, and the others are `round_trip_ms` away.
async fn start(round_trip_ms: u64) -> Result<(TwoRegions, [Consul; 3])> {
    let regions = TwoRegions::start().await?;
    (regions.wan).set(Conditions::half_of(Duration::from_millis(round_trip_ms)));
    let gateways = [&regions.eu, &regions.us[0], &regions.us[1]].map(|gateway| gateway.consul);
    Ok((regions, gateways))
}

async fn put(consul: Consul, key_and_query: &str, value: &str) -> Result<bool> {
    let path = format!("/v1/kv/{key_and_query}&dc=eu");
    Ok(consul.put(&path, value).await?.trim().parse()?)
}

async fn entry(consul: Consul, key: &str) -> Result<Value> {
    let path = format!("/v1/kv/{key}?dc=eu&consistent");
    Ok(consul.get(&path).await?[0].take())
}

fn text_of(entry: &Value) -> Result<String> {
    let encoded = entry["Value"].as_str().context("no value")?;
    Ok(String::from_utf8(BASE64_STANDARD.decode(encoded)?)?)
}

/// Runs `work` while three clients of `near` keep writing the keys that `path` makes from a number.
async fn while_written<T>(
    near: Consul,
    path: impl Fn(usize) -> String,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let write_for_ever = async |client: usize| {
        for number in (client..).step_by(3) {
            ensure!(put(near, &path(number), &number.to_string()).await?);
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = try_join_all((0..3).map(write_for_ever)) => result.map(|_| unreachable!()),
        result = work => result,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_without_a_condition_all_succeed() -> Result<()> {
    let (_regions, gateways) = start(100).await?;
    let write = async |number: usize| {
        let consul = gateways[number % 3];
        let value = format!("machine {number}");
        ensure!(put(consul, "plain?flags=0", &value).await?);
        // These depend on the key's revision, and so take turns.
        ensure!(put(consul, &format!("flagged?flags={number}"), &value).await?);
        let set =
            json!([{"KV": {"Verb": "set", "Key": "set", "Value": BASE64_STANDARD.encode(&value)}}]);
        let results = consul.put("/v1/txn?dc=eu", &set.to_string()).await?;
        let results: Value = serde_json::from_str(&results)?;
        let index = results["Results"][0]["KV"]["ModifyIndex"].as_u64();
        anyhow::Ok((index.context("no index")?, value))
    };
    let mut sets = try_join_all((0..WRITERS).map(write)).await?;
    sets.sort();
    sets.dedup_by_key(|(index, _)| *index);
    same("writes with an index of their own", sets.len(), WRITERS)?;
    let last = text_of(&entry(gateways[1], "set").await?)?;
    same("the value", &last, &sets[WRITERS - 1].1)?;
    let flagged = entry(gateways[1], "flagged").await?;
    same(
        "the flags' value",
        text_of(&flagged)?,
        format!("machine {}", flagged["Flags"]),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn far_writer_gets_its_turn() -> Result<()> {
    let (_regions, [near, far, _]) = start(300).await?;
    let writing = async {
        for _ in 0..3 {
            ensure!(put(far, "state?flags=0", "far").await?);
            // No entry has this index.
            ensure!(!put(far, "state?cas=1", "far").await?);
        }
        Ok(())
    };
    while_written(
        near,
        |number| format!("state?flags={}", number + 1),
        writing,
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_check_and_set_that_succeeds_is_counted() -> Result<()> {
    let (_regions, gateways) = start(20).await?;
    put(gateways[0], "counter?cas=0", "0").await?;
    let increment = async |number: usize| loop {
        let consul = gateways[number % 3];
        let old = entry(consul, "counter").await?;
        let new = text_of(&old)?.parse::<usize>()? + 1;
        if put(
            consul,
            &format!("counter?cas={}", old["ModifyIndex"]),
            &new.to_string(),
        )
        .await?
        {
            return anyhow::Ok(new);
        }
    };
    let mut counts = try_join_all((0..WRITERS).map(increment)).await?;
    counts.sort_unstable();
    same("the counts", counts, Vec::from_iter(1..=WRITERS))
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_puts_keep_a_lock_that_their_replica_lacks() -> Result<()> {
    let (_regions, [near, far, _]) = start(40).await?;
    let session = create_session(near, &json!({})).await?;
    let locking = async {
        for count in 1..=5 {
            ensure!(put(near, &format!("lock?acquire={session}"), "held").await?);
            ensure!(put(far, "lock?flags=0", "far").await?);
            let held = entry(near, "lock").await?;
            same(
                "the lock",
                json!([held["Session"], held["LockIndex"]]),
                json!([session, count]),
            )?;
            ensure!(put(near, &format!("lock?release={session}"), "free").await?);
        }
        Ok(())
    };
    while_written(far, |_| "lock?flags=0".to_owned(), locking).await
}

#[tokio::test(flavor = "multi_thread")]
async fn tree_is_deleted_while_it_grows() -> Result<()> {
    let (_regions, [near, far, _]) = start(300).await?;
    let deleting = async {
        // A transaction depends on the whole tree.
        let txn = json!([{"KV": {"Verb": "delete-tree", "Key": "junk/"}}]).to_string();
        for (method, path, body) in [
            (Method::DELETE, "/v1/kv/junk/?recurse&dc=eu", ""),
            (Method::PUT, "/v1/txn?dc=eu", &txn),
        ] {
            put(far, "junk/old?flags=0", "x").await?;
            same(path, far.request(method, path, body).await?.status, 200)?;
            let old = far.request(Method::GET, "/v1/kv/junk/old?dc=eu&consistent", "");
            same("the old key", old.await?.status, 404)?;
        }
        Ok(())
    };
    while_written(near, |number| format!("junk/{number}?flags=0"), deleting).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_session_takes_many_locks_at_once_and_loses_them_all() -> Result<()> {
    let (_regions, gateways) = start(300).await?;
    let session = create_session(gateways[0], &json!({"Behavior": "delete"})).await?;
    let acquire = async |number: usize| {
        put(
            gateways[number % 3],
            &format!("locks/{number}?acquire={session}"),
            "",
        )
        .await
    };
    same(
        "acquired",
        try_join_all((0..WRITERS).map(acquire)).await?,
        vec![true; WRITERS],
    )?;
    gateways[0]
        .put(&format!("/v1/session/destroy/{session}"), "")
        .await?;
    let left = gateways[0].request(Method::GET, "/v1/kv/locks/?keys&consistent", "");
    same("the locks", left.await?.status, 404)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_events_all_succeed_and_the_newest_remain() -> Result<()> {
    let (_regions, gateways) = start(300).await?;
    let fire = async |number: usize| gateways[number % 3].put("/v1/event/fire/a?dc=eu", "").await;
    for _ in 0..5 {
        try_join_all((0..WRITERS).map(fire)).await?;
    }
    let last: Value = serde_json::from_str(&fire(0).await?)?;
    poll("the last event is listed", || async {
        let events = gateways[0].get("/v1/event/list").await?;
        same("the 256th", &events[255]["ID"], &last["ID"])?;
        same("the 257th", &events[256], &Value::Null)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn session_ends_although_its_values_exceed_one_request() -> Result<()> {
    let (_home, gateway) = crate::fixture::single().await?;
    let consul = gateway.consul;
    let session = create_session(consul, &json!({})).await?;
    let value = "x".repeat(450_000);
    for number in 0..4 {
        consul
            .put(&format!("/v1/kv/large/{number}?acquire={session}"), &value)
            .await?;
    }
    consul
        .put(&format!("/v1/session/destroy/{session}"), "")
        .await?;
    for number in 0..4 {
        let entry = consul.get(&format!("/v1/kv/large/{number}")).await?[0].take();
        ensure!(entry["Session"].is_null() && text_of(&entry)? == value);
    }
    Ok(())
}
