//! Compares the events, keys and leases of both clusters, independently of the mirror.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{LeaseLeasesRequest, RangeRequest, WatchCreateRequest},
    mvccpb::{Event, KeyValue},
};

use crate::{client::Client, cluster::Cluster, expect, wait::eventually, watching::WatchStream};

/// Only the standby has this key.
const GUARD: &[u8] = b"meridian/v1/mirror/guard";

const SHOWN_BYTES: usize = 16;

const PAGE_KEYS: i64 = 500;

/// Long enough for short leases to expire and for the mirror to sweep them.
const LEASES_TIMEOUT: Duration = Duration::from_secs(90);

/// The marker lease.
const MARKER_LEASES: usize = 1;

/// Returns all keys at `revision`, except the guard.
async fn keys(client: &Client, revision: i64) -> Result<Vec<KeyValue>> {
    let mut keys: Vec<KeyValue> = Vec::new();
    let mut from = Bytes::from_static(b"\0");
    loop {
        let page = RangeRequest {
            key: from.clone(),
            range_end: Bytes::from_static(b"\0"),
            limit: PAGE_KEYS,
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

/// Compares all keys at `revision` and returns their number.
async fn same_keys(home: &Client, standby: &Client, revision: i64) -> Result<usize> {
    let home = keys(home, revision).await?;
    let standby = keys(standby, revision).await?;
    for (ours, theirs) in home.iter().zip(&standby) {
        if ours != theirs {
            bail!(
                "revision {revision}: {} at the home, {} on the standby",
                describe(ours),
                describe(theirs)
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

fn describe(kv: &KeyValue) -> String {
    format!(
        "\"{}\" ({} bytes \"{}\", create {}, mod {}, version {}, lease {})",
        kv.key.escape_ascii(),
        kv.value.len(),
        kv.value[..kv.value.len().min(SHOWN_BYTES)].escape_ascii(),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease
    )
}

/// Returns the events of revisions `from` to `until`, except the guard's.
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

/// Compares the events and returns their number.
async fn same_history(home: &Client, standby: &Client, from: i64, until: i64) -> Result<usize> {
    let (home, standby) =
        tokio::try_join!(events(home, from, until), events(standby, from, until))?;
    for (ours, theirs) in home.iter().zip(&standby) {
        let describe = |event: &Event| {
            let key = event.kv.as_ref().map(describe).unwrap_or_default();
            format!("{:?} {key}", event.r#type())
        };
        ensure!(
            ours == theirs,
            "{} at the home, {} on the standby",
            describe(ours),
            describe(theirs)
        );
    }
    expect::same("events on the standby", standby.len(), home.len())?;
    Ok(home.len())
}

/// Compares the events in a range of revisions, and the keys at three of them. Returns a summary.
pub async fn equal(
    home: &Cluster,
    standby: &Cluster,
    from: i64,
    between: i64,
    until: i64,
) -> Result<String> {
    let home = home.connect(home.leader().await?)?;
    let standby = standby.connect(standby.leader().await?)?;
    let events = same_history(&home, &standby, from, until).await?;
    let mut last = 0;
    for revision in [between, until] {
        last = same_keys(&home, &standby, revision).await?;
    }
    Ok(format!(
        "revisions {from} to {until}: {events} events and {last} keys equal"
    ))
}

/// Waits until all members list the same leases, apart from the marker.
pub async fn equal_leases(home: &Cluster, standby: &Cluster) -> Result<usize> {
    eventually(LEASES_TIMEOUT, "both have the same leases", || async {
        let home = leases(home).await?;
        let standby = leases(standby).await?;
        let home = common_leases("home", &home)?;
        let standby = common_leases("standby", &standby)?;
        let missing: Vec<_> = home.difference(standby).collect();
        let more: Vec<_> = standby.difference(home).collect();
        ensure!(
            missing.is_empty() && more.len() == MARKER_LEASES,
            "missing {missing:x?}, extra {more:x?}"
        );
        Ok(home.len())
    })
    .await
}

/// Returns each member's list of leases, which may be stale.
async fn leases(cluster: &Cluster) -> Result<Vec<BTreeSet<i64>>> {
    let mut lists = Vec::new();
    for member in 0..cluster.size() {
        let client = cluster.connect(member)?;
        let leases = client.lease_leases(LeaseLeasesRequest {}).await?;
        lists.push(leases.leases.iter().map(|lease| lease.id).collect());
    }
    Ok(lists)
}

fn common_leases<'a>(side: &str, lists: &'a [BTreeSet<i64>]) -> Result<&'a BTreeSet<i64>> {
    let first = lists.first().context("the region has no other member")?;
    for list in lists {
        let differing: Vec<_> = first.symmetric_difference(list).collect();
        ensure!(
            differing.is_empty(),
            "members of the {side} disagree about {differing:x?}"
        );
    }
    Ok(first)
}
