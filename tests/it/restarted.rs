//! Leases, watches and reads across a crash and restart of the gateway.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    etcdserverpb::{
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, PutRequest,
        WatchCreateRequest,
    },
    mvccpb::Event,
};
use meridian_tests::{
    client::Client,
    expect, request,
    stream::GrpcStream,
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};

use crate::region::Region;

/// Long enough for a restart.
const TTL: i64 = 10;

type KeepAlive = GrpcStream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>;

fn keep_alive(client: &Client) -> KeepAlive {
    client.stream("/etcdserverpb.Lease/LeaseKeepAlive")
}

async fn renewed(stream: &mut KeepAlive, id: i64) -> Result<i64> {
    stream.send(LeaseKeepAliveRequest { id });
    Ok(stream.next().await?.ttl)
}

async fn renewed_on(mut stream: KeepAlive, id: i64) -> Result<(KeepAlive, i64)> {
    let ttl = renewed(&mut stream, id).await?;
    Ok((stream, ttl))
}

#[tokio::test]
async fn lease_is_kept_alive_across_a_restart() -> Result<()> {
    let mut region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let id = client.grant(TTL).await?;
    let leased = PutRequest {
        lease: id,
        ..request::put("tied", "v")
    };
    client.put(leased).await?;
    let mut stream = keep_alive(&client);
    expect::same("ttl", renewed(&mut stream, id).await?, TTL)?;
    region.gateway.restart()?;
    // clientv3 opens a new stream after this error.
    stream.send(LeaseKeepAliveRequest { id });
    ensure!(stream.next().await.is_err(), "a dead gateway answered");
    let client = region.gateway.connect()?;
    let home = region.home()?;
    let mut open_stream = None;
    // Continue for more than half of the TTL, to detect renewals that do not reach the home.
    for _ in 0..6 {
        let lookup = LeaseTimeToLiveRequest { id, keys: false };
        let (again, sent_at) = eventually(TIMEOUT, "the lease is renewed", || {
            let stream = open_stream.take().unwrap_or_else(|| keep_alive(&client));
            let sent_at = Instant::now();
            async move { anyhow::Ok((renewed_on(stream, id).await?, sent_at)) }
        })
        .await?;
        expect::same("ttl", again.1, TTL)?;
        open_stream = Some(again.0);
        let left = home.lease_time_to_live(lookup).await?.ttl;
        // etcd rounds the remaining TTL down.
        let passed = i64::try_from(sent_at.elapsed().as_secs())? + 2;
        ensure!(
            left + passed >= TTL,
            "renewed {:?} ago, and {left} s are left at the home",
            sent_at.elapsed()
        );
        tokio::time::sleep(Duration::from_millis(900)).await;
    }
    expect::same(
        "tied keys",
        client.range(request::get("tied")).await?.count,
        1,
    )?;
    // When the client stops, the gateway must stop renewing, although its stream to the home stays open.
    drop(open_stream);
    eventually(TIMEOUT, "the lease expires", || async {
        ensure!(
            home.range(request::get("tied")).await?.count == 0,
            "the key still exists"
        );
        anyhow::Ok(())
    })
    .await
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Collects the events of `first..=last`, resuming as clients do. Also returns how often the stream broke.
async fn follow(url: String, first: i64, last: i64) -> Result<(Vec<Event>, usize)> {
    let mut events = Vec::<Event>::new();
    let mut breaks = 0;
    while events.last().map_or(0, revision) < last {
        let request = WatchCreateRequest {
            start_revision: events.last().map_or(first, |event| revision(event) + 1),
            prev_kv: true,
            ..watching::of_prefix(&"k".into())
        };
        let client = Client::connect(&url)?;
        let Ok((mut watch, _)) = WatchStream::start(&client, request).await else {
            continue;
        };
        while let Ok(response) = watch.next().await {
            ensure!(!response.canceled, "cancelled: {response:?}");
            events.extend(response.events);
            if events.last().map_or(0, revision) >= last {
                return Ok((events, breaks));
            }
        }
        breaks += 1;
    }
    Ok((events, breaks))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_watch_has_no_gap_and_no_duplicate() -> Result<()> {
    const WRITES: i64 = 600;
    let mut region = Region::start("history_revisions = 100").await?;
    let home = region.home()?;
    let put = home.put(request::put("before", "")).await?;
    let first = expect::revision(put.header.as_ref())? + 1;
    let last = first + WRITES - 1;
    let mut followers = Vec::new();
    for _ in 0..4 {
        followers.push(tokio::spawn(follow(region.gateway.endpoint(), first, last)));
    }
    for n in 0..WRITES {
        // Reuse the keys, so that events have a `prev_kv`.
        home.write(format!("k{}", n % 7), n.to_string()).await?;
        if n % 200 == 100 {
            region.gateway.restart()?;
        }
    }
    region.gateway.ready().await?;
    let mut breaks = 0;
    for follower in followers {
        let (events, broken) = follower.await??;
        breaks += broken;
        let seen: Vec<i64> = events.iter().map(revision).collect();
        expect::same("revisions", seen, (first..=last).collect::<Vec<_>>())?;
        for (n, event) in events.iter().enumerate() {
            let before = event.prev_kv.as_ref().map(|kv| kv.mod_revision);
            let expected = n.checked_sub(7).map(|n| revision(&events[n]));
            expect::same("prev_kv", before, expected)?;
        }
    }
    ensure!(breaks > 0, "no stream broke, so the test is inconclusive");
    Ok(())
}

#[tokio::test]
async fn reads_are_monotonic_across_a_restart() -> Result<()> {
    let mut region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let mut last_revision = 0;
    for round in 0..3 {
        let put = client.put(request::put("k", round.to_string())).await?;
        last_revision = last_revision.max(expect::revision(put.header.as_ref())?);
        region.gateway.restart()?;
        let local = eventually(TIMEOUT, "the gateway serves requests again", || {
            client.range(crate::region::local("k"))
        });
        let response = local.await?;
        let revision = expect::revision(response.header.as_ref())?;
        ensure!(
            revision >= last_revision,
            "revision {revision} after {last_revision}"
        );
        let kv = response.kvs.first().context("the key is gone")?;
        expect::same("value", &kv.value[..], round.to_string().as_bytes())?;
    }
    Ok(())
}
