//! Calls that cross a link: unknown outcomes, waiting for a hub, and keepalives.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest,
};
use meridian_tests::{
    client::Client,
    expect,
    installation::{Installation, Plan, TOLERANT},
    request,
    wait::{TIMEOUT, eventually},
    wan::{Conditions, Gate},
};
use tonic::{Code, Status};

use crate::STALL_TIMEOUT;

/// Starts a region with two nodes, and connects to the one that is not the delegate.
async fn start(link: &str) -> Result<(Installation, Client)> {
    let far = Conditions::half_of(Duration::from_millis(80));
    let regions =
        Installation::start(&Plan::one_site(&[("eu", 2)])?.with_wan(far).set(link)).await?;
    regions.wait_for_delegate("eu").await?;
    let member = regions.member("eu").await?;
    let client = regions.gateways[member].connect()?;
    Ok((regions, client))
}

const CONNECTION_LOST: &str = "etcdserver: request timed out, possibly due to connection lost";

fn is_unknown(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == CONNECTION_LOST
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_not_repeated_when_the_hub_dies() -> Result<()> {
    let (mut regions, client) = start(TOLERANT).await?;
    let home = regions.home()?;
    // Only responses are dropped, so the write succeeds but its outcome is unknown.
    for node in &regions.gateways {
        node.wan().set_uplink_directions(
            node.wan().conditions,
            node.wan().conditions.with_gate(Gate::Blackhole),
        );
    }
    let call = tokio::spawn(async move { client.put(request::put("once", "x")).await });
    let version = async || {
        let found = home.range(request::get("once")).await?;
        anyhow::Ok(found.kvs.first().context("the key")?.version)
    };
    eventually(TIMEOUT, "the home has the write", &version).await?;
    regions.hubs[0].process.kill();
    let status = call.await?.err().context("the put was acknowledged")?;
    ensure!(is_unknown(&status), "{status:?}");
    restore_wan(&regions);
    regions.hubs[0].process.launch()?;
    regions.hubs[0].process.ready().await?;
    regions.wait_for_delegate("eu").await?;
    expect::same("the key's version", version().await?, 1)
}

fn restore_wan(regions: &Installation) {
    let nodes = regions.gateways.iter();
    nodes.for_each(|node| node.wan().restore_uplink());
}

/// Kills the only hub and waits until `node` has noticed.
async fn kill_hub(regions: &mut Installation, node: usize) -> Result<()> {
    regions.hubs[0].process.kill();
    eventually(TIMEOUT, "the node notices", || async {
        let link = regions.gateways[node].process.link().await?;
        ensure!(link.at("hub").is_none(), "{link}");
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_waits_for_a_hub_and_then_fails() -> Result<()> {
    let (mut regions, _) = start("").await?;
    let member = regions.member("eu").await?;
    let client = regions.gateways[member].connect()?;
    kill_hub(&mut regions, member).await?;
    let started = Instant::now();
    let refused = client.put(request::put("never", "x")).await;
    let took = started.elapsed();
    let status = refused.err().context("it was acknowledged")?;
    println!("refused after {took:?}: {status:?}");
    ensure!(status.code() == Code::Unavailable, "{status:?}");
    // A call waits 5 s for a link.
    ensure!(took < Duration::from_secs(15), "{took:?}");
    // Serializable reads still work.
    let local = meridian_etcd_api::etcdserverpb::RangeRequest {
        serializable: true,
        ..request::get("never")
    };
    client.range(local).await?;
    // A waiting call succeeds if the hub returns in time.
    regions.gateways[member].wan().gate_uplink(Gate::Blackhole);
    regions.hubs[0].process.launch()?;
    regions.hubs[0].process.ready().await?;
    let call = tokio::spawn(async move { client.put(request::put("later", "x")).await });
    restore_wan(&regions);
    call.await??;
    let found = regions.home()?.range(request::get("never")).await?;
    ensure!(found.kvs.is_empty(), "a rejected write was applied");
    Ok(())
}

const TTL: i64 = 6;

/// Keepalives also survive the death of the delegate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_kept_alive_through_the_link() -> Result<()> {
    let (mut regions, client) = start(TOLERANT).await?;
    let id = client.lease_grant(request::lease(TTL)).await?.id;
    let home = regions.home()?;
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let mut stream = client.stream::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>(path);
    let started = Instant::now();
    let delegate = regions.delegate("eu").await?;
    let mut killed = false;
    while started.elapsed() < Duration::from_secs(4) {
        let sent = Instant::now();
        stream.send(LeaseKeepAliveRequest { id });
        let response = stream.next_within(STALL_TIMEOUT).await?;
        ensure!(response.ttl == TTL, "{response:?}");
        // etcd rounds the remaining TTL down.
        let lookup = LeaseTimeToLiveRequest { id, keys: false };
        let left = home.lease_time_to_live(lookup).await?.ttl;
        let passed = i64::try_from(sent.elapsed().as_secs())? + 2;
        ensure!(left + passed >= TTL, "{left} s are left at the home");
        if !killed && started.elapsed() > Duration::from_secs(2) {
            regions.gateways[delegate].process.kill();
            killed = true;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    drop(stream);
    eventually(TIMEOUT, "the lease ends", || async {
        let leases = home.lease_leases(meridian_etcd_api::etcdserverpb::LeaseLeasesRequest {});
        ensure!(
            leases.await?.leases.iter().all(|lease| lease.id != id),
            "the lease still exists"
        );
        anyhow::Ok(())
    })
    .await
}
