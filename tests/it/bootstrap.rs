//! Loading and rebuilding the replica. A gateway never serves an incomplete one.

use std::time::Instant;

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::{CompactionRequest, RangeRequest, WatchCreateRequest};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    expect,
    gateway::Gateway,
    plain_http,
    release::Release,
    request,
    wait::{TIMEOUT, eventually},
    wan::{Network, TcpWan},
    watching::{self, WatchStream},
};
use tonic::Code;

use crate::region::{Region, local, plan};

const KEYS: i64 = 3_000;

async fn fill(client: &Client) -> Result<()> {
    for from in (0..KEYS).step_by(100) {
        let puts = (from..from + 100).map(|n| request::op_put(format!("k{n:05}"), vec![b'v'; 500]));
        client.txn(request::txn(puts.collect())).await?;
    }
    Ok(())
}

#[tokio::test]
async fn partial_replica_is_never_served() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    fill(&Client::connect(&cluster.endpoint(0))?).await?;
    let wan = TcpWan::start(cluster.address(0)).await?;
    // Loading 1.5 MB takes a few seconds at this rate.
    wan.set(Network::Slow(600_000));
    let gateway = Gateway::launch(&plan(&wan, ""))?;
    let count = |serializable| RangeRequest {
        serializable,
        count_only: true,
        ..request::list(&"k".into())
    };
    let client = gateway.connect()?;
    let mut refused = 0;
    let started = Instant::now();
    let first_count = loop {
        ensure!(
            started.elapsed() < TIMEOUT * 2,
            "still loading after {refused} refusals"
        );
        match client.range(count(true)).await {
            Ok(response) => break response.count,
            Err(status) => {
                expect::same("code", status.code(), Code::Unavailable)?;
                refused += 1;
                // `/readyz` must not succeed before reads do.
                let ready = plain_http::get(gateway.admin, "/readyz").await;
                let served = client.range(count(true)).await.is_ok();
                ensure!(
                    served || !ready.is_ok_and(|response| response.status.is_success()),
                    "ready, but not serving"
                );
            }
        }
    };
    expect::same("keys in the first response", first_count, KEYS)?;
    ensure!(
        refused > 0,
        "the replica loaded immediately, so the test is inconclusive"
    );
    expect::same(
        "linearizable",
        gateway.connect()?.range(count(false)).await?.count,
        KEYS,
    )
}

#[tokio::test]
async fn linearizable_calls_are_forwarded_while_the_replica_is_built() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    fill(&Client::connect(&cluster.endpoint(0))?).await?;
    let wan = TcpWan::start(cluster.address(0)).await?;
    // Loading 1.5 MB at this rate takes longer than the following calls.
    wan.set(Network::Slow(100_000));
    let gateway = Gateway::launch(&plan(&wan, ""))?;
    let client = gateway.connect()?;
    let read = || RangeRequest {
        count_only: true,
        ..request::list(&"k".into())
    };
    let response = eventually(TIMEOUT, "it is forwarded", || client.range(read())).await?;
    expect::same("count", response.count, KEYS)?;
    client.write("new", "v").await?;
    expect::same(
        "own write",
        client.range(request::get("new")).await?.count,
        1,
    )?;
    // There is still no replica, so serializable reads fail.
    expect::refused_with(
        client.range(local("new")).await,
        Code::Unavailable,
        |text| text.contains("replica"),
    )?;
    let ready = plain_http::get(gateway.admin, "/readyz").await?;
    ensure!(!ready.status.is_success(), "ready without a replica");
    wan.set(Network::Normal);
    let response = eventually(TIMEOUT, "the replica is loaded", || {
        client.range(local("new"))
    })
    .await?;
    expect::same("local count", response.count, 1)
}

#[tokio::test]
async fn replica_is_rebuilt_after_missing_compacted_history() -> Result<()> {
    let mut region = Region::start("").await?;
    let home = region.home()?;
    let client = region.gateway.connect()?;
    for n in 0..20 {
        home.write(format!("k{n}"), "before").await?;
    }
    // A linearizable read brings the replica up to date.
    client.range(request::get("k0")).await?;
    let (mut watch, _) = WatchStream::start(&client, watching::of_prefix(&"k".into())).await?;
    region.wan.set(Network::Cut);
    let mut last = 0;
    for n in 0..50 {
        last = home.write(format!("k{n}"), "away").await?;
    }
    home.delete(request::delete("k3")).await?;
    let last = last + 1;
    home.compact(CompactionRequest {
        revision: last,
        physical: true,
    })
    .await?;
    // The gateway continues to serve its old state.
    expect::same(
        "old value",
        &client.range(local("k5")).await?.kvs[0].value[..],
        &b"before"[..],
    )?;
    region.wan.set(Network::Normal);
    eventually(TIMEOUT, "the replica has caught up", || async {
        let response = client
            .range(RangeRequest {
                serializable: true,
                ..request::list(&"k".into())
            })
            .await?;
        ensure!(
            expect::revision(response.header.as_ref())? >= last,
            "not yet"
        );
        ensure!(
            response.kvs.iter().all(|kv| &kv.value[..] == b"away"),
            "a stale value"
        );
        expect::same("keys", response.count, 49)
    })
    .await?;
    // A watch that missed compacted history must be cancelled.
    let canceled = loop {
        let response = watch.next().await?;
        if response.canceled {
            break response;
        }
        ensure!(
            response.events.is_empty(),
            "events after a gap: {response:?}"
        );
    };
    expect::same("compaction", canceled.compact_revision, last)?;
    region.gateway.ready().await
}

#[tokio::test]
async fn log_resumes_without_a_gap_after_a_disconnect() -> Result<()> {
    let region = Region::start("").await?;
    let home = region.home()?;
    let client = region.gateway.connect()?;
    let (mut watch, created) =
        WatchStream::start(&client, watching::of_prefix(&"k".into())).await?;
    let first = expect::revision(created.header.as_ref())? + 1;
    for round in 0..5 {
        region.wan.set(if round % 2 == 0 {
            Network::Cut
        } else {
            Network::Normal
        });
        for n in 0..20 {
            home.write(format!("k{n}"), "").await?;
        }
    }
    region.wan.set(Network::Normal);
    let events = watch.events(100).await?;
    let found: Vec<i64> = events
        .iter()
        .filter_map(|event| Some(event.kv.as_ref()?.mod_revision))
        .collect();
    expect::same("revisions", found, (first..first + 100).collect::<Vec<_>>())
}

#[tokio::test]
async fn history_older_than_the_replicas_comes_from_the_home() -> Result<()> {
    let region = Region::start("history_revisions = 50").await?;
    let client = region.gateway.connect()?;
    let mut first = 0;
    for n in 0..600 {
        let at = client.write("k", n.to_string()).await?;
        first = if n == 0 { at } else { first };
    }
    let old = client
        .range(RangeRequest {
            revision: first,
            ..request::get("k")
        })
        .await?;
    expect::same("old value", &old.kvs[0].value[..], &b"0"[..])?;
    let request = WatchCreateRequest {
        start_revision: first,
        prev_kv: true,
        ..watching::of_key("k")
    };
    let (mut watch, _) = WatchStream::start(&client, request).await?;
    // The watch moves from the home to the replica while writes continue.
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            for n in 600..900 {
                client.write("k", n.to_string()).await?;
            }
            anyhow::Ok(())
        }
    });
    let events = watch.events(900).await?;
    writer.await??;
    for (n, event) in events.iter().enumerate() {
        let kv = event
            .kv
            .as_ref()
            .map(|kv| (kv.mod_revision, kv.value.clone()));
        expect::same(
            "event",
            kv,
            Some((first + i64::try_from(n)?, n.to_string().into())),
        )?;
        expect::same("prev_kv", event.prev_kv.is_some(), n > 0)?;
    }
    Ok(())
}

#[tokio::test]
async fn readiness_follows_staleness() -> Result<()> {
    let mut region = Region::start("ready_staleness = \"1s\"").await?;
    region.wan.set(Network::Blackhole);
    let admin = region.gateway.admin;
    eventually(TIMEOUT, "it is not ready", || async {
        let response = plain_http::get(admin, "/readyz").await?;
        ensure!(!response.status.is_success(), "still ready");
        Ok::<_, anyhow::Error>(())
    })
    .await?;
    let health = plain_http::get(admin, "/healthz").await?;
    ensure!(
        health.status.is_success(),
        "a stale gateway must stay healthy: {}",
        health.status
    );
    region.wan.set(Network::Normal);
    region.gateway.ready().await
}
