//! Hubs and gateways that are not sites follow the topology record in the log.

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use meridian_tests::{
    client::Client,
    regions::{Regions, RegionsPlan},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

const FIRST_CLUSTER: u64 = 0x5eed_0dd5_ca1e;

/// Returns a record with one epoch for each of `bases`.
fn record(home: &str, bases: &[i64], cluster_id: u64) -> Value {
    let succession: Vec<Value> = (1..)
        .zip(bases)
        .map(|(epoch, base)| json!({"epoch": epoch, "base": base, "home": home, "lossy": false}))
        .collect();
    json!({
        "v": 1, "epoch": bases.len(), "home": home, "base": bases.last(), "cluster_id": cluster_id,
        "phase": "open", "succession": succession, "sites": {},
    })
}

async fn put(client: &Client, key: &str, value: &str) -> Result<i64> {
    let put = PutRequest {
        key: key.as_bytes().to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        ..PutRequest::default()
    };
    let response = client.put(put).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

async fn cluster_and_epoch(client: &Client, serializable: bool) -> Result<(u64, Option<String>)> {
    let range = RangeRequest {
        key: b"key".to_vec().into(),
        serializable,
        ..RangeRequest::default()
    };
    let path = "/etcdserverpb.KV/Range";
    let response = client.unary::<_, RangeResponse>(path, range).await?;
    let epoch = response.metadata().get("meridian-epoch");
    let epoch = epoch.map(|epoch| epoch.to_str().map(str::to_owned));
    let header = response.get_ref().header.as_ref();
    Ok((
        header.map_or(0, |header| header.cluster_id),
        epoch.transpose()?,
    ))
}

async fn hub_role(regions: &Regions) -> Result<Option<String>> {
    let link = regions.hubs[0].process.link().await?;
    let hub_role = link.at("hub_role").and_then(Value::as_str);
    Ok(hub_role.map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_home_keeps_the_first_cluster_id() -> Result<()> {
    let plan = RegionsPlan::new(&[])?;
    let mut regions = Regions::start_hubs(&plan).await?;
    regions.hubs[0].process.kill();
    let moved = record("us", &[2, 3], FIRST_CLUSTER).to_string();
    regions
        .authority
        .put_topology(&regions.home()?, &moved)
        .await?;
    regions.hubs[0].process.launch()?;
    let node = regions.add("eu")?;
    let client = regions.nodes[node].connect()?;
    let expected = (FIRST_CLUSTER, Some("2".to_owned()));
    // Checked both before and after the replica is loaded.
    let first = eventually(TIMEOUT, "the home answers", || {
        cluster_and_epoch(&client, false)
    })
    .await?;
    assert_eq!(first, expected);
    regions.ready().await?;
    for serializable in [false, true] {
        let result = eventually(TIMEOUT, "an answer", || {
            cluster_and_epoch(&client, serializable)
        })
        .await?;
        assert_eq!(result, expected);
    }
    put(&client, "key", "value").await?;
    assert_eq!(hub_role(&regions).await?.as_deref(), Some("leading"));
    let rebuilds = regions.nodes[node]
        .process
        .metric("meridian_replica_rebuilds_total");
    ensure!(rebuilds.await? == 0.0, "the replica was rebuilt");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_serves_until_a_record_names_another_home() -> Result<()> {
    let plan = RegionsPlan::new(&[("eu", 1)])?;
    let regions = Regions::start(&plan).await?;
    let client = regions.nodes[0].connect()?;
    let base = put(&client, "key", "value").await? + 1;
    let (own, epoch) = cluster_and_epoch(&client, false).await?;
    assert_eq!(epoch, None, "nothing has moved");
    assert_eq!(hub_role(&regions).await?, None);

    regions
        .authority
        .put_topology(&regions.home()?, &record("us", &[base], own).to_string())
        .await?;
    eventually(TIMEOUT, "responses carry the epoch", || async {
        let result = cluster_and_epoch(&client, true).await?;
        ensure!(result == (own, Some("1".to_owned())), "{result:?}");
        let role = hub_role(&regions).await?;
        ensure!(role.as_deref() == Some("leading"), "{role:?}");
        anyhow::Ok(())
    })
    .await?;
    let before = put(&client, "key", "again").await?;

    let moved = record("ap", &[base, before + 1], own).to_string();
    regions
        .authority
        .put_topology(&regions.home()?, &moved)
        .await?;
    eventually(TIMEOUT, "the hub becomes a standby", || async {
        let role = hub_role(&regions).await?;
        ensure!(role.as_deref() == Some("standby"), "{role:?}");
        anyhow::Ok(())
    })
    .await?;
    let with_timeout = client.with("grpc-timeout", "1S")?;
    let refused = put(&with_timeout, "key", "rejected").await;
    assert!(
        refused.is_err(),
        "the old home takes no writes: {refused:?}"
    );
    let home = regions.home()?;
    let range = RangeRequest {
        key: b"key".to_vec().into(),
        ..RangeRequest::default()
    };
    assert_eq!(home.range(range).await?.kvs[0].mod_revision, before);
    Ok(())
}
