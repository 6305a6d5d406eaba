//! A hub without `[move]` does not serve a home that can move.

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use meridian_tests::{
    client::Client,
    regions::{Regions, RegionsPlan},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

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
async fn lone_hub_stops_serving_at_a_topology_record_and_says_why() -> Result<()> {
    let plan = RegionsPlan::new(&[("eu", 1)])?;
    let mut regions = Regions::start(&plan).await?;
    let client = regions.nodes[0].connect()?;
    let before = put(&client, "key", "value").await?;
    let (own, epoch) = cluster_and_epoch(&client, false).await?;
    assert_eq!(epoch, None, "nothing has moved");
    assert_eq!(hub_role(&regions).await?, None);

    let record = record("us", &[before + 1], own).to_string();
    regions
        .authority
        .put_topology(&regions.home()?, &record)
        .await?;
    for has_restarted in [false, true] {
        if has_restarted {
            regions.hubs[0].process.kill();
            regions.hubs[0].process.launch()?;
        }
        eventually(TIMEOUT, "the hub asks for [move]", || async {
            let status = regions.hubs[0].process.status().await?.to_string();
            ensure!(
                status.contains("only hubs with [move] may serve"),
                "{status}"
            );
            anyhow::Ok(())
        })
        .await?;
        let refused = put(&client.with("grpc-timeout", "1S")?, "key", "rejected").await;
        assert!(refused.is_err(), "{refused:?}");
    }
    let home = regions.home()?;
    let range = RangeRequest {
        key: b"key".to_vec().into(),
        ..RangeRequest::default()
    };
    assert_eq!(home.range(range).await?.kvs[0].mod_revision, before);
    Ok(())
}
