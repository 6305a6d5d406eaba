//! Gateways start from their neighbours while the region is cut off.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use meridian_tests::{
    consul::Consul,
    expect::same,
    installation::{Installation, Plan, RELAY_PORT, compare_replicas},
    ports,
    request::get,
    users,
    wait::{TIMEOUT, eventually},
    wan::Gate,
    watching::{WatchStream, of_key},
};
use tonic::Response;

use crate::STALL_TIMEOUT;

async fn stale_read(regions: &Installation, node: usize) -> Result<Response<RangeResponse>> {
    let request = RangeRequest {
        serializable: true,
        ..get("key")
    };
    let client = regions.gateways[node]
        .connect_anonymously()?
        .with("grpc-timeout", "500m")?;
    Ok(client.unary("/etcdserverpb.KV/Range", request).await?)
}

/// Waits until the first node has a link to the last one.
pub(crate) async fn wait_for_link(regions: &Installation) -> Result<()> {
    let last = &regions.gateways.last().context("no nodes")?.process.name;
    eventually(TIMEOUT, "the nodes are neighbours", || async {
        let link = regions.gateways[0].process.link().await?;
        let all = link.at("neighbours").and_then(|all| all.as_array());
        ensure!(
            all.is_some_and(|all| all.iter().any(|name| name == last)),
            "{link}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_in_a_cut_from_a_neighbours_history() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[("eu", 2)])?).await?;
    let client = regions.gateways[0].connect()?;
    let first = client.write("key", "1").await?;
    // These need several responses.
    for _ in 0..8 {
        client.write("other", vec![0; 400_000]).await?;
    }
    client.write("key", "2").await?;
    let last = client.remove("key").await?;
    regions.wait_for_replica(1, last, TIMEOUT).await?;
    wait_for_link(&regions).await?;
    (regions.gateways.iter()).for_each(|node| node.wan().gate_uplink(Gate::Cut));
    regions.gateways[0].process.kill();
    regions.gateways[0].process.launch()?;
    eventually(TIMEOUT, "a stale read", || stale_read(&regions, 0)).await?;

    let request = WatchCreateRequest {
        start_revision: first + 1,
        prev_kv: true,
        ..of_key("key")
    };
    let (mut watch, _) = WatchStream::start(&regions.gateways[0].connect()?, request).await?;
    let events = watch.events(2).await?.into_iter();
    let previous: Vec<_> = events
        .filter_map(|event| Some(event.prev_kv?.value))
        .collect();
    ensure!(previous == ["1", "2"], "{previous:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_start_in_a_cut_at_their_old_address_and_at_a_new_one() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[("eu", 2)])?).await?;
    let home = regions.home()?;
    let written = regions.gateways[0].connect()?.write("key", "old").await?;
    regions.wait_for_replica(1, written, TIMEOUT).await?;
    wait_for_link(&regions).await?;
    (regions.gateways.iter()).for_each(|node| node.wan().gate_uplink(Gate::Cut));
    let cut = Instant::now();
    let cluster = home.range(get("key")).await?.header.context("no header")?;

    // The second node to restart has only a copy to copy from.
    let mut watches = Vec::new();
    for node in [0, 1, 2] {
        if node == 2 {
            let seed = regions.gateways[0].address;
            let gateway = regions.new_gateway("eu", None, &[]).await?;
            gateway.set(&format!("link.neighbours = ['{seed}:{RELAY_PORT}']"))?;
            gateway.wan().gate_uplink(Gate::Cut);
            regions.add(gateway).await?;
        } else {
            regions.gateways[node].process.kill();
            regions.gateways[node].process.launch()?;
        }
        let started = Instant::now();
        let (age, response) = eventually(TIMEOUT, "a stale read", || async {
            anyhow::Ok((cut.elapsed(), stale_read(&regions, node).await?))
        })
        .await?;
        println!("node {node} serves after {:?}", started.elapsed());
        let staleness = response.metadata().get("meridian-staleness-ms");
        let staleness: u128 = staleness.context("no staleness")?.to_str()?.parse()?;
        ensure!(staleness >= age.as_millis(), "{staleness} ms after {age:?}");
        let RangeResponse { header, kvs, .. } = response.into_inner();
        same("value", &kvs[0].value, "old")?;
        same(
            "cluster",
            header.context("no header")?.cluster_id,
            cluster.cluster_id,
        )?;
        let mut watch = WatchStream::open(&regions.gateways[node].connect()?);
        let request = WatchCreateRequest {
            start_revision: written + 1,
            ..of_key("key")
        };
        watch.create_and_confirm(request).await?;
        watches.push(watch);
    }

    home.write("key", "new").await?;
    (regions.gateways.iter()).for_each(|node| node.wan().gate_uplink(Gate::Open));
    for watch in &mut watches {
        let event = watch.events(1).await?.remove(0);
        same("event", &event.kv.context("no key")?.value, "new")?;
    }
    compare_replicas(&regions, STALL_TIMEOUT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_that_starts_in_a_cut_serves_nobody_whom_its_neighbour_would_refuse() -> Result<()>
{
    let mut regions = Installation::start(&Plan::one_site(&[])?.with_users()).await?;
    let login = users::login_config(regions.dir(), "password", users::PASSWORD)?;
    regions.home()?.write("key", "secret").await?;

    let consuls = ports::free::<2>()?.map(|address| Consul { address });
    for Consul { address } in consuls {
        let consul = format!("[gateway.consul]\nhttp = '{address}'\nallow_open = true\n{login}");
        regions.add_gateway("eu", &consul).await?;
    }
    let path = "/v1/kv/up?stale";
    eventually(TIMEOUT, "a write", || consuls[0].put("/v1/kv/up", "")).await?;
    for consul in &consuls {
        eventually(TIMEOUT, "a read", || consul.get(path)).await?;
    }
    wait_for_link(&regions).await?;
    (regions.gateways.iter()).for_each(|node| node.wan().gate_uplink(Gate::Cut));

    let node = &mut regions.gateways[1].process;
    node.kill();
    node.launch()?;
    eventually(TIMEOUT, "a read with the same user", || {
        consuls[1].get(path)
    })
    .await?;
    ensure!(stale_read(&regions, 1).await.is_err(), "anonymous read");

    let node = &mut regions.gateways[1];
    node.set("gateway.consul.user = 'other'")?;
    node.restart().await?;
    eventually(TIMEOUT, "the replica is copied", || async {
        same("mode", &node.status().await?["mode"], "forwarding")
    })
    .await?;
    ensure!(consuls[1].get(path).await.is_err(), "read as another user");
    Ok(())
}
