//! Nodes that start or fall behind catch up from history or a snapshot, without gaps.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::CompactionRequest;
use meridian_tests::{
    installation::{Installation, Plan, compare_replicas},
    node::LinkStatus,
    plain_http, request,
    wait::{TIMEOUT, eventually},
    wan::{Conditions, Gate},
    writers::PREFIX,
};

use crate::{STALL_TIMEOUT, verify_watchers, watch_all, write_marker};

/// Values are random and compress by at most a quarter.
const VALUE_BYTES: usize = 40_000;

/// Bytes per second.
const SLOW: u64 = 3_000_000;

async fn fill(regions: &Installation, prefix: &str, keys: usize) -> Result<i64> {
    let home = regions.home()?;
    let mut revision = 0;
    for n in 0..keys {
        let value: String = std::iter::repeat_with(fastrand::alphanumeric)
            .take(VALUE_BYTES)
            .collect();
        let response = home
            .put(request::put(format!("{prefix}{n:05}"), value))
            .await?;
        revision = response.header.context("a header")?.revision;
    }
    Ok(revision)
}

/// Waits until node `n` has this share of its snapshot. Returns the received and total keys.
async fn wait_for_snapshot(regions: &Installation, n: usize, share: f64) -> Result<(u64, u64)> {
    let what = format!("{share} of the snapshot has arrived");
    eventually(STALL_TIMEOUT, &what, || async {
        let link = regions.gateways[n].process.link().await?;
        let (done, total) = link.snapshot().context("no snapshot in progress")?;
        ensure!(done as f64 >= total as f64 * share, "{done} of {total}");
        anyhow::Ok((done, total))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_snapshot_resumes() -> Result<()> {
    const KEYS: usize = 700;
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    let revision = fill(&regions, "big/", KEYS).await?;
    let slow = Conditions {
        bytes_per_second: Some(SLOW),
        ..Conditions::half_of(Duration::from_millis(20))
    };
    let gateway = regions.new_gateway("eu", None, &[]).await?;
    gateway.wan().set_uplink(slow);
    let node = regions.add(gateway).await?;
    let (before, total) = wait_for_snapshot(&regions, node, 0.2).await?;
    ensure!(total >= KEYS as u64, "{total} keys in all");
    regions.gateways[node].wan().gate_uplink(Gate::Cut);
    let cut = Instant::now();
    eventually(STALL_TIMEOUT, "the node notices", || async {
        let link = regions.gateways[node].process.link().await?;
        ensure!(link.source()? == "none", "{}", link.source()?);
        anyhow::Ok(())
    })
    .await?;
    println!("the cut was noticed after {:?}", cut.elapsed());
    let name = regions.gateways[node].process.name.clone();
    eventually(STALL_TIMEOUT, "both ends close the link", || async {
        for process in [&regions.gateways[node].process, &regions.hubs[0].process] {
            let link = process.link().await?;
            let peers = link.at("peers").and_then(serde_json::Value::as_array);
            let peers = peers.context("no list of peers")?;
            let ended = peers.iter().all(|peer| {
                peer["peer"] != name.as_str()
                    && peer["peer"] != regions.hubs[0].process.name.as_str()
            });
            ensure!(ended, "{} lists {peers:?}", process.name);
        }
        anyhow::Ok(())
    })
    .await?;
    println!("both ends closed the link after {:?}", cut.elapsed());
    let carried = regions.gateways[node].wan().received();
    regions.gateways[node].wan().gate_uplink(Gate::Open);
    let (after, _) = wait_for_snapshot(&regions, node, 0.0).await?;
    ensure!(
        after >= before,
        "the snapshot restarted: {after} keys after {before}"
    );
    regions
        .wait_for_replica(node, revision, STALL_TIMEOUT)
        .await?;
    regions.gateways[node].process.ready().await?;
    let rest = regions.gateways[node].wan().received() - carried;
    let all = (KEYS * VALUE_BYTES) as f64;
    println!(
        "{before} of {total} keys before the cut, {after} after it; {:.1} MB arrived before, {:.1} MB after, of {:.1} MB",
        carried.bytes as f64 / 1e6,
        rest.bytes as f64 / 1e6,
        all / 1e6
    );
    let share = (carried + rest).bytes as f64 / all;
    ensure!(share < 1.1, "{share:.2} times the keyspace was transferred");
    let (keys, _) = compare_replicas(&regions, STALL_TIMEOUT).await?;
    ensure!(keys >= KEYS, "{keys} keys");
    Ok(())
}

async fn log_advances_during_snapshot(regions: &Installation, node: usize) -> Result<bool> {
    let process = &regions.gateways[node].process;
    let at = |link: &LinkStatus| link.at("position").and_then(serde_json::Value::as_i64);
    let is_loading = eventually(STALL_TIMEOUT, "a snapshot starts", || async {
        let is_ready = plain_http::get(process.admin, "/readyz").await?;
        let link = process.link().await?;
        let is_loading = link.snapshot().is_some_and(|(done, _)| done > 0);
        ensure!(is_loading || is_ready.status.is_success(), "{link}");
        anyhow::Ok(is_loading)
    });
    if !is_loading.await? {
        return Ok(false);
    }
    let written = write_marker(regions).await?;
    eventually(STALL_TIMEOUT, "the log advances", || async {
        let link = process.link().await?;
        ensure!(at(&link) >= Some(written), "{link}, and not {written}");
        anyhow::Ok(link.snapshot().is_some())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_received_during_a_snapshot() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    fill(&regions, "big/", 300).await?;
    let gateway = regions.new_gateway("eu", None, &[]).await?;
    gateway.wan().set_uplink(Conditions {
        bytes_per_second: Some(SLOW),
        ..Conditions::half_of(Duration::from_millis(20))
    });
    let node = regions.add(gateway).await?;
    let mut tries = 1;
    while !log_advances_during_snapshot(&regions, node).await? {
        // The snapshot may have ended before the test could observe it.
        ensure!(tries < 5, "the log never advanced during the snapshot");
        tries += 1;
        regions.gateways[node].process.kill();
        regions.gateways[node].process.launch()?;
    }
    regions.gateways[node].process.ready().await?;
    compare_replicas(&regions, STALL_TIMEOUT).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_becomes_ready_over_a_lossy_wan() -> Result<()> {
    const STARTS: usize = 2;
    let mut regions = Installation::start(&Plan::one_site(&[])?).await?;
    fill(&regions, "big/", 12).await?;
    let gateway = regions.new_gateway("eu", None, &[]).await?;
    gateway
        .wan()
        .set_uplink(Conditions::half_of(Duration::from_millis(220)).with_loss(0.01));
    let node = regions.add(gateway).await?;
    for _ in 0..STARTS {
        let started = Instant::now();
        regions.gateways[node].process.ready().await?;
        println!("ready after {:?}", started.elapsed());
        regions.gateways[node].process.kill();
        regions.gateways[node].process.launch()?;
    }
    Ok(())
}

/// Gives the smallest window, which has 8 MiB.
const MEMORY_BYTES: u64 = 256 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_all_history_takes_a_snapshot() -> Result<()> {
    let plan = Plan::one_site(&[("eu", 2)])?.set(&format!("node.memory_bytes = {MEMORY_BYTES}"));
    let mut regions = Installation::start(&plan).await?;
    let (delegate, member, head) = fall_behind(&regions).await?;
    // Remove all history: compact the home and restart the hub.
    let compact = CompactionRequest {
        revision: head,
        physical: false,
    };
    regions.home()?.compact(compact).await?;
    regions.hubs[0].process.kill();
    regions.hubs[0].process.launch()?;
    regions.hubs[0].process.ready().await?;
    regions.gateways[member].wan().gate_uplink(Gate::Open);
    regions
        .wait_for_replica(member, head, STALL_TIMEOUT)
        .await?;
    let rebuilds = regions.gateways[member]
        .process
        .metric("meridian_replica_rebuilds_total");
    ensure!(rebuilds.await? > 0.0, "the replica was not rebuilt");
    regions.rejoin(delegate, member);
    compare_replicas(&regions, STALL_TIMEOUT).await?;
    Ok(())
}

/// Isolates a member while the log advances past the window. Returns the delegate, the member and the new
/// revision.
async fn fall_behind(regions: &Installation) -> Result<(usize, usize, i64)> {
    let delegate = regions.wait_for_delegate("eu").await?;
    let member = regions.member("eu").await?;
    regions.gateways[member].wan().gate_uplink(Gate::Cut);
    regions.partition(delegate, member);
    // 18 MB after compression, more than twice the window.
    fill(regions, &format!("{PREFIX}big/"), 600).await?;
    let head = write_marker(regions).await?;
    regions
        .wait_for_replica(delegate, head, STALL_TIMEOUT)
        .await?;
    Ok((delegate, member, head))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_resume_after_node_restart() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[("eu", 2)])?).await?;
    let (watchers, from) = watch_all(&regions).await?;
    for n in 0..2 {
        regions.gateways[n].process.kill();
        fill(&regions, &format!("{PREFIX}{n}/"), 20).await?;
        regions.gateways[n].process.launch()?;
        regions.gateways[n].process.ready().await?;
    }
    regions.wait_for_delegate("eu").await?;
    verify_watchers(&regions, watchers, from).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_below_a_compaction_is_refused_as_etcd_does() -> Result<()> {
    use meridian_tests::watching::{WatchStream, of_prefix};
    let regions = Installation::start(&Plan::one_site(&[("eu", 1)])?).await?;
    let first = write_marker(&regions).await?;
    for _ in 0..5 {
        write_marker(&regions).await?;
    }
    let last = write_marker(&regions).await?;
    let compact = CompactionRequest {
        revision: last,
        physical: false,
    };
    regions.home()?.compact(compact).await?;
    let watch = || async {
        let mut request = of_prefix(&PREFIX.into());
        request.start_revision = first;
        let mut watching = WatchStream::open(&regions.gateways[0].connect()?);
        watching.create(request);
        let responses = [watching.next().await?, watching.next().await?];
        let refused = responses
            .iter()
            .any(|response| response.canceled && response.compact_revision == last);
        ensure!(refused, "{responses:?}");
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "the compaction is known", watch).await
}
