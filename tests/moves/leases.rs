//! Locks, elections and leases across a switchover.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest},
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use meridian_tests::{
    client::Client,
    expect,
    installation::{Installation, Plan},
    request,
    stream::GrpcStream,
    wait::{TIMEOUT, eventually, within},
};

use crate::{permit, without_faults};

/// Longer than a move takes on a busy machine.
const TTL: i64 = 12;
const RENEW_FOR: Duration = Duration::from_secs(TTL as u64 + 2);

type KeepAlive = GrpcStream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_elections_and_leases_survive_a_switchover() -> Result<()> {
    let _permit = permit().await;
    without_faults(Plan::two_sites()?.managed(), hold).await
}

async fn hold(sites: &Installation) -> Result<()> {
    let client = sites.gateways[2].connect()?;
    let lease = |ttl| {
        let client = client.clone();
        async move { anyhow::Ok(client.lease_grant(request::lease(ttl)).await?.id) }
    };
    let holder = lease(600).await?;
    let waiter = lease(600).await?;
    let election = lease(600).await?;
    let kept = lease(TTL).await?;
    let left = lease(TTL).await?;
    let lock = |lease| LockRequest {
        name: "mutex".into(),
        lease,
    };
    let held = client.lock(lock(holder)).await?;
    let second = lock(waiter);
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock(second).await }
    });
    eventually(TIMEOUT, "the second client waits", || async {
        let found = client.range(request::list(&"mutex/".into())).await?;
        ensure!(found.kvs.len() == 2, "not yet");
        anyhow::Ok(())
    })
    .await?;
    let campaign = CampaignRequest {
        name: "election".into(),
        lease: election,
        value: "first".into(),
    };
    let elected = client.campaign(campaign).await?;
    for (key, lease) in [("held/kept", kept), ("held/left", left)] {
        let mut put = request::put(key, "x");
        put.lease = lease;
        client.put(put).await?;
    }
    let mut renewals = keep_alive(&client);
    renewed(&mut renewals, kept).await?;
    renewed(&mut renewals, left).await?;
    // Leases without keys do not appear in the log. Keep granting them during the move.
    let moved = Arc::new(AtomicBool::new(false));
    let granting = tokio::spawn({
        let client = client.clone();
        let moved = moved.clone();
        async move {
            let mut fresh = Vec::new();
            while !moved.load(Ordering::Relaxed) {
                fresh.push(client.lease_grant(request::lease(600)).await?.id);
            }
            anyhow::Ok(fresh)
        }
    });

    sites.switch_over("us", "eu", &[]).await?;

    moved.store(true, Ordering::Relaxed);
    for fresh in within(TIMEOUT, "leases are granted", granting).await??? {
        let mut put = request::put("held/fresh", "x");
        put.lease = fresh;
        client
            .put(put)
            .await
            .context("a lease without keys exists")?;
    }

    // The lock holder and the leader are unchanged.
    let found = client.range(request::get(held.key.clone())).await?;
    expect::same(
        "the lock's lease",
        found.kvs.first().map(|kv| kv.lease),
        Some(holder),
    )?;
    let leader = LeaderRequest {
        name: "election".into(),
    };
    let leads = client.election_leader(leader).await?;
    let leads = leads.kv.context("no leader")?;
    expect::same("the election's lease", leads.lease, election)?;
    let proclaim = ProclaimRequest {
        leader: elected.leader,
        value: "still".into(),
    };
    client.proclaim(proclaim).await?;
    ensure!(!waiting.is_finished(), "two clients hold the lock");
    client.unlock(UnlockRequest { key: held.key }).await?;
    let second = within(TIMEOUT, "the second client has the lock", waiting).await???;
    let found = client.range(request::get(second.key)).await?;
    expect::same(
        "the lock's lease",
        found.kvs.first().map(|kv| kv.lease),
        Some(waiter),
    )?;

    // One lease is renewed past its TTL. The other expires at the new home.
    if let Err(end) = renewed(&mut renewals, kept).await {
        // With authentication, the new home rejects the stream's token.
        ensure!(end.to_string().contains("invalid auth token"), "{end}");
        renewals = keep_alive(&client);
    }
    let start = Instant::now();
    while start.elapsed() < RENEW_FOR {
        renewed(&mut renewals, kept).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let found = client.range(request::get("held/kept")).await?;
    expect::same("the renewed lease's key", found.count, 1)?;
    eventually(
        TIMEOUT,
        "the other lease has expired at the new home",
        || async {
            let home: Client = sites.site("eu").site_etcd()?;
            let leases = home.lease_leases(LeaseLeasesRequest {}).await?.leases;
            ensure!(leases.iter().all(|lease| lease.id != left), "not expired");
            let found = client.range(request::get("held/left")).await?;
            ensure!(found.count == 0, "the lease's key still exists");
            anyhow::Ok(())
        },
    )
    .await
}

fn keep_alive(client: &Client) -> KeepAlive {
    client.stream("/etcdserverpb.Lease/LeaseKeepAlive")
}

async fn renewed(renewals: &mut KeepAlive, id: i64) -> Result<()> {
    renewals.send(LeaseKeepAliveRequest { id });
    let response = renewals.next_within(TIMEOUT).await?;
    expect::same(
        "the lease and its TTL",
        (response.id, response.ttl),
        (id, TTL),
    )
}
