//! The standby against the home: every event of every revision, every key in full, etcd's own hash.
//!
//! Invariant: it reads both clusters itself, as etcd's clients do; of the mirror's words it believes none.

use std::{collections::BTreeSet, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{HashKvRequest, LeaseLeasesRequest, RangeRequest, WatchCreateRequest},
    mvccpb::{Event, KeyValue},
};
use meridian_tests::{
    client::Client, cluster::Cluster, expect, mirror::Mirror, wait::eventually, watching::WatchStream,
};

use crate::{STUCK, world::World};

/// The key that the standby holds and the home does not.
const GUARD: &[u8] = b"meridian/v1/mirror/guard";

/// Bytes of a value that are shown.
const SHOWN: usize = 16;

/// Keys read at once.
const PAGE: i64 = 500;

/// Leases without keys go when the mirror next looks for them, and short ones when they expire.
const LEASES_GO: Duration = Duration::from_secs(90);

/// A standby's lease that is the mirror's own: the marker.
const OWN_LEASES: usize = 1;

/// Every key at `revision`, the guard left out.
async fn keys(client: &Client, revision: i64) -> Result<Vec<KeyValue>> {
    let mut keys: Vec<KeyValue> = Vec::new();
    let mut from = Bytes::from_static(b"\0");
    loop {
        let page = RangeRequest {
            key: from.clone(),
            range_end: Bytes::from_static(b"\0"),
            limit: PAGE,
            revision,
            ..Default::default()
        };
        let page = client.range(page).await.context("a page")?;
        let more = page.more;
        keys.extend(page.kvs);
        match keys.last() {
            Some(last) if more => from = [&last.key, &b"\0"[..]].concat().into(),
            Some(_) | None => break,
        }
    }
    keys.retain(|kv| kv.key != GUARD);
    Ok(keys)
}

/// Both hold the same keys with the same fields at `revision`; how many.
async fn same_keys(home: &Client, standby: &Client, revision: i64) -> Result<usize> {
    let (home, standby) = (keys(home, revision).await?, keys(standby, revision).await?);
    for (ours, theirs) in home.iter().zip(&standby) {
        if ours != theirs {
            bail!(
                "revision {revision}: {} at the home, {} on the standby",
                told(ours),
                told(theirs)
            );
        }
    }
    ensure!(
        home.len() == standby.len(),
        "revision {revision}: {} keys at the home, {} on the standby",
        home.len(),
        standby.len()
    );
    Ok(home.len())
}

fn told(kv: &KeyValue) -> String {
    format!(
        "\"{}\" ({} bytes \"{}\", create {}, mod {}, version {}, lease {})",
        kv.key.escape_ascii(),
        kv.value.len(),
        kv.value[..kv.value.len().min(SHOWN)].escape_ascii(),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease
    )
}

/// Every event of revisions `from` to `until`, the guard's left out.
async fn events(client: &Client, from: i64, until: i64) -> Result<Vec<Event>> {
    let watch = WatchCreateRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        start_revision: from,
        ..Default::default()
    };
    let (mut watching, _) = WatchStream::start(client, watch).await?;
    let mut events: Vec<Event> = Vec::new();
    let at = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    while events.last().map_or(0, at) < until {
        events.extend(watching.batch().await?.events);
    }
    events.retain(|event| {
        let is_guard = event.kv.as_ref().is_some_and(|kv| kv.key == GUARD);
        at(event) <= until && !is_guard
    });
    Ok(events)
}

/// Both made the same events, in the same order, in the same revisions.
async fn same_history(home: &Client, standby: &Client, from: i64, until: i64) -> Result<usize> {
    let (home, standby) =
        tokio::try_join!(events(home, from, until), events(standby, from, until))?;
    for (ours, theirs) in home.iter().zip(&standby) {
        let told = |event: &Event| {
            let key = event.kv.as_ref().map(told).unwrap_or_default();
            format!("{:?} {key}", event.r#type())
        };
        ensure!(
            ours == theirs,
            "{} at the home, {} on the standby",
            told(ours),
            told(theirs)
        );
    }
    expect::same("events on the standby", standby.len(), home.len())?;
    Ok(home.len())
}

/// Everything from `from` to `until`, and the keys at both and at a revision between; what was
/// compared, in words.
pub(crate) async fn equal(world: &World, from: i64, between: i64, until: i64) -> Result<String> {
    let home = world.home.connect(world.home.leader().await?)?;
    let standby = world.standby.connect(world.standby.leader().await?)?;
    let events = same_history(&home, &standby, from, until).await?;
    let mut last = 0;
    for revision in [between, until] {
        last = same_keys(&home, &standby, revision).await?;
    }
    Ok(format!(
        "revisions {from} to {until}: {events} events and {last} keys equal"
    ))
}

/// Etcd's own hash is one on all members, by the mirror's word, by etcd's call and by its tool.
pub(crate) async fn equal_hashes(world: &World, mirror: &Mirror) -> Result<String> {
    let report = mirror.verify(&["--hashkv"]).await?;
    let told = report.to_string();
    let hashes = &report["hashkv"];
    let revision = hashes["revision"].as_i64().with_context(|| told.clone())?;
    let mut seen = BTreeSet::new();
    for cluster in [&world.home, &world.standby] {
        for member in 0..cluster.size() {
            let client = cluster.connect(member)?;
            // One that lags for a moment has no such revision.
            let hashed = || client.hash_kv(HashKvRequest { revision });
            let answer = eventually(STUCK, "a member's hash", hashed).await?;
            seen.insert((answer.hash, answer.compact_revision));
        }
        seen.insert(by_etcdctl(cluster, revision)?);
    }
    ensure!(seen.len() == 1, "hashes of {revision}: {seen:?}\n{told}");
    Ok(format!(
        "HashKV of revision {revision} is one on all members"
    ))
}

/// What `etcdctl endpoint hashkv` prints, as (hash, compacted revision).
fn by_etcdctl(cluster: &Cluster, revision: i64) -> Result<(u32, i64)> {
    let ran = Command::new(&cluster.release().etcdctl)
        .env("ETCDCTL_API", "3")
        .args(["endpoint", "hashkv", "--write-out=json"])
        .args(["--dial-timeout=30s", "--command-timeout=30s"])
        .arg(format!("--rev={revision}"))
        .arg(format!("--endpoints={}", cluster.endpoints().join(",")))
        .output()
        .context("start etcdctl")?;
    let said = String::from_utf8_lossy(&ran.stdout);
    ensure!(
        ran.status.success(),
        "etcdctl: {said}{}",
        String::from_utf8_lossy(&ran.stderr)
    );
    let rows: serde_json::Value = serde_json::from_str(&said).with_context(|| said.to_string())?;
    let mut seen = BTreeSet::new();
    for row in rows.as_array().context("rows")? {
        let hash = &row["HashKV"];
        let number = |name: &str| hash[name].as_i64().with_context(|| said.to_string());
        seen.insert((u32::try_from(number("hash")?)?, number("compact_revision")?));
    }
    let only = seen.pop_first().context("a row")?;
    ensure!(seen.is_empty(), "etcdctl: {said}");
    Ok(only)
}

/// Both have the same leases, beside the mirror's own, as every member tells them.
pub(crate) async fn equal_leases(world: &World) -> Result<usize> {
    eventually(LEASES_GO, "both have the same leases", || async {
        let (home, standby) = (leases(&world.home).await?, leases(&world.standby).await?);
        let home = agreed("home", &home)?;
        let standby = agreed("standby", &standby)?;
        let missing: Vec<_> = home.difference(standby).collect();
        let more: Vec<_> = standby.difference(home).collect();
        ensure!(
            missing.is_empty() && more.len() == OWN_LEASES,
            "missing {missing:x?}, more than the home's {more:x?}"
        );
        Ok(home.len())
    })
    .await
}

/// What each member lists: its own, which may lag.
async fn leases(cluster: &Cluster) -> Result<Vec<BTreeSet<i64>>> {
    let mut lists = Vec::new();
    for member in 0..cluster.size() {
        let client = cluster.connect(member)?;
        let leases = client.lease_leases(LeaseLeasesRequest {}).await?;
        lists.push(leases.leases.iter().map(|lease| lease.id).collect());
    }
    Ok(lists)
}

fn agreed<'a>(side: &str, lists: &'a [BTreeSet<i64>]) -> Result<&'a BTreeSet<i64>> {
    let first = lists.first().context("a member")?;
    for list in lists {
        let apart: Vec<_> = first.symmetric_difference(list).collect();
        ensure!(
            apart.is_empty(),
            "members of the {side} do not agree over {apart:x?}"
        );
    }
    Ok(first)
}
