//! `/v1/txn` up to what Consul and the home's etcd take.

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{consul::Consul, expect};
use serde_json::{Value, json};

use crate::world::single;

fn op(verb: &str, n: usize, session: &str) -> Value {
    json!({"KV": {"Verb": verb, "Key": format!("txn/{n:03}"), "Value": "eA==", "Session": session}})
}

/// The status and what was said, of a transaction of these.
async fn transact(consul: Consul, ops: &[Value]) -> Result<(StatusCode, String)> {
    let body = json!(ops).to_string();
    let response = consul.request(Method::PUT, "/v1/txn", &body).await?;
    let text = String::from_utf8_lossy(&response.body).into_owned();
    Ok((response.status, text))
}

async fn session(consul: Consul) -> Result<String> {
    let created = consul.put("/v1/session/create", "{}").await?;
    let created: Value = serde_json::from_str(&created)?;
    Ok(created["ID"].as_str().context("an id")?.to_owned())
}

#[tokio::test]
async fn transactions_up_to_consuls_limit_succeed() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let id = session(consul).await?;
    let all = |verb: &'static str, range: std::ops::Range<usize>| {
        let id = id.clone();
        range.map(move |n| op(verb, n, &id))
    };
    let cases: [(&str, Vec<Value>); 8] = [
        ("64 writes", all("set", 0..64).collect()),
        ("128 writes", all("set", 0..128).collect()),
        ("64 locks", all("lock", 0..64).collect()),
        (
            "64 looks at locks, 64 writes",
            all("check-session", 0..64)
                .chain(all("set", 64..128))
                .collect(),
        ),
        (
            "64 unlocks, 60 locks of keys that are there",
            all("unlock", 0..64).chain(all("lock", 64..124)).collect(),
        ),
        ("127 locks of new keys", all("lock", 200..327).collect()),
        (
            "128 looks at locks",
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
        // What was written was written at one index.
        let written = results
            .iter()
            .filter_map(|one| one["KV"]["ModifyIndex"].as_u64());
        let written: std::collections::BTreeSet<u64> = written.filter(|at| *at > before).collect();
        ensure!(written.len() <= 1, "{what}: {written:?}");
    }
    Ok(())
}

#[tokio::test]
async fn oversized_transactions_are_refused_with_the_limit() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    let id = session(consul).await?;
    let sets: Vec<_> = (0..129).map(|n| op("set", n, "")).collect();
    let refused = transact(consul, &sets).await?;
    let expected = "Transaction contains too many operations (129 > 128)";
    expect::same(
        "129 writes",
        refused,
        (StatusCode::PAYLOAD_TOO_LARGE, expected.to_owned()),
    )?;
    // Each lock is a write, and their session's count of them is one more.
    let locks: Vec<_> = (0..128).map(|n| op("lock", n, &id)).collect();
    let (status, text) = transact(consul, &locks).await?;
    expect::same("128 locks", status, StatusCode::PAYLOAD_TOO_LARGE)?;
    ensure!(
        text.starts_with("Transaction contains too many operations (129 > 128")
            && text.contains("--max-txn-ops"),
        "{text}"
    );
    let none = consul.request(Method::GET, "/v1/kv/txn/?recurse", "").await?;
    expect::same("nothing is written", none.status, StatusCode::NOT_FOUND)
}
