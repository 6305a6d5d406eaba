//! Direct writes to Meridian's own keys, damaged state files and replaced hub certificates.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use meridian_tests::{
    client::Client,
    installation::{Installation, Plan, REGIONS, SITES},
    plain_http, request,
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

use crate::{assert_equal, permit};

const TOPOLOGY: &str = "meridian/v1/topology";
const GUARD: &str = "meridian/v1/mirror/guard";
const PROMOTION: &str = "meridian/v1/mirror/promotion";
const PROMOTION_RECORD: &str = "meridian/v1/mirror/promotion/00000000";
const KEYS: [&str; 10] = [
    GUARD,
    TOPOLOGY,
    PROMOTION,
    PROMOTION_RECORD,
    "meridian/v1/mirror/promotion/4294967295",
    "meridian/v1/mirror/promotion/x",
    "meridian/v1/mirror/promoted/eu-1",
    "meridian/v1/mirror/logical/eu-1",
    "meridian/v1/mirror/mark",
    "meridian/v1/mirror/drill",
];
const MARKER_LEASES: [i64; 2] = [0x6d65_7269_6469_616e, 0x6d69_7272_6f72_6564];

async fn start() -> Result<Installation> {
    let sites = Installation::start(&Plan::two_sites()?).await?;
    // The standby was created for a standalone mirror, so its lease has another hold.
    let standby = etcd(&sites, "eu")?;
    let lease = standby.range(request::get("old/leased")).await?.kvs[0].lease;
    let id = lease ^ i64::from_be_bytes(*b"original");
    eventually(TIMEOUT, "the original TTL is recorded", || async {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        ensure!(standby.lease_time_to_live(request).await?.granted_ttl > 0);
        anyhow::Ok(())
    })
    .await?;
    Ok(sites)
}

fn etcd(sites: &Installation, region: &str) -> Result<Client> {
    sites.site(region).site_etcd()
}

fn state_file(sites: &Installation, region: &str) -> PathBuf {
    sites.site(region).dir.join("site/site.json")
}

fn forged(epoch: u64, phase: &Value) -> Value {
    json!({
        "v": 1, "epoch": epoch, "home": "nowhere", "base": 5, "cluster_id": 1, "phase": phase,
        "succession": [], "sites": {"nowhere": ["127.0.0.1:9"]},
    })
}

/// Waits until the topology key has a record that was signed for its current version.
async fn signed_record(etcd: &Client) -> Result<Value> {
    eventually(TIMEOUT, "a signed record", || async {
        let found = etcd.range(request::get(TOPOLOGY)).await?;
        let stored = found.kvs.first().context("no key")?;
        let record: Value = serde_json::from_slice(&stored.value)?;
        let key = json!({"create_revision": stored.create_revision, "version": stored.version});
        ensure!(record["signature"]["key"] == key, "{record}");
        anyhow::Ok(record)
    })
    .await
}

/// Every gateway accepts writes, every standby equals the home, and the lease has its own TTL.
async fn assert_healthy(sites: &Installation, home: &str, epoch: u64) -> Result<()> {
    let home_etcd = etcd(sites, home)?;
    let record = signed_record(&home_etcd)
        .await
        .with_context(|| sites.log_tails())?;
    ensure!(
        record["epoch"] == epoch && record["home"] == home,
        "{record}"
    );
    for region in REGIONS {
        let revision = sites
            .write_marker(region)
            .await
            .with_context(|| sites.log_tails())?;
        sites.wait_for_revision(&sites.sites(), revision).await?;
        assert_equal(
            &home_etcd,
            &etcd(sites, if home == "us" { "eu" } else { "us" })?,
            revision,
        )
        .await?;
    }
    sites.wait_settled(home).await?;
    let id = home_etcd.range(request::get("old/leased")).await?.kvs[0].lease;
    let gateway = sites.gateways[0].connect()?;
    let lease = gateway.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false });
    assert_eq!(lease.await?.granted_ttl, 3600);
    Ok(())
}

async fn switch(sites: &Installation, from: &str, to: &str) -> Result<()> {
    // A checkpoint looks like a logical mirror into the home, which is a direct writer.
    sites
        .switch_over(from, to, &["--allow-direct-writes"])
        .await
}

/// Writes a promotion of `region`'s cluster that could never finish.
async fn forge_promotion(sites: &Installation, home: &Client, region: &str) -> Result<()> {
    let leased = etcd(sites, region)?
        .range(request::get("old/leased"))
        .await?;
    let cluster_id = leased.header.context("a header")?.cluster_id;
    let intent = json!({"cluster_id": cluster_id, "hold_s": 1, "stage": "granting"});
    let id = format!("{:x}", leased.kvs[0].lease);
    let record = json!({"leases": [{"id": id, "ttl": 5, "standby_ttl": 3600, "keys": []}]});
    home.put(request::put(PROMOTION, intent.to_string()))
        .await?;
    home.put(request::put(PROMOTION_RECORD, record.to_string()))
        .await?;
    Ok(())
}

fn restart(sites: &mut Installation, region: &str) -> Result<()> {
    let hub = &mut sites.site_mut(region).process;
    hub.kill();
    hub.launch()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_writes_to_reserved_keys_stop_no_node_mirror_or_move() -> Result<()> {
    let _permit = permit().await;
    let mut sites = start().await?;
    let us = etcd(&sites, "us")?;
    let eu = etcd(&sites, "eu")?;
    let handed = json!({"handed_over": {"to": "eu", "id": "x"}});
    let values = [
        Bytes::new(),
        vec![b'['; 100_000].into(),
        forged(u64::MAX, &json!("open")).to_string().into(),
        forged(1, &handed).to_string().into(),
        signed_record(&us).await?.to_string().into(),
        Bytes::from_static(b"\xff not JSON"),
    ];
    for value in values {
        for key in KEYS {
            us.delete(request::delete(key)).await?;
        }
        for key in KEYS {
            us.put(request::put(key, value.clone())).await?;
        }
        // The standby drops its guard with this write, and the home keeps its own.
        let both = [GUARD, TOPOLOGY].map(|key| request::op_put(key, value.clone()));
        us.txn(request::txn(both.into())).await?;
    }
    for id in MARKER_LEASES {
        us.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await?;
    }
    assert_healthy(&sites, "us", 1).await?;
    for process in [&sites.site("us").process, &sites.site("eu").process] {
        let status = process.status().await?;
        ensure!(
            status["rejected_topology_records"]["count"].as_u64() > Some(0),
            "{status}"
        );
        ensure!(process.log().contains("topology record ignored"));
        let metrics = plain_http::get(process.admin, "/metrics").await?.body;
        let is_counted = |line: &str| {
            line.starts_with("meridian_topology_rejected_total{") && !line.ends_with(" 0")
        };
        ensure!(str::from_utf8(&metrics)?.lines().any(is_counted));
    }
    switch(&sites, "us", "eu").await?;
    assert_healthy(&sites, "eu", 2).await?;

    // The authentic handover record, written again.
    let mut before = request::get(TOPOLOGY);
    before.revision = signed_record(&eu).await?["base"]
        .as_i64()
        .context("a base")?
        - 1;
    let handover = eu.range(before).await?.kvs[0].value.clone();
    eu.put(request::put(TOPOLOGY, handover.clone())).await?;
    assert_healthy(&sites, "eu", 2).await?;

    // The home's hub finds forged keys when it starts, and again when it becomes a standby.
    sites.site_mut("eu").process.kill();
    eu.put(request::put(TOPOLOGY, handover)).await?;
    forge_promotion(&sites, &eu, "eu").await?;
    sites.site_mut("eu").process.launch()?;
    assert_healthy(&sites, "eu", 2).await?;
    switch(&sites, "eu", "us").await?;
    assert_healthy(&sites, "us", 3).await?;

    // A standby finds them when it starts, and keeps them when it takes over.
    forge_promotion(&sites, &us, "eu").await?;
    assert_healthy(&sites, "us", 3).await?;
    restart(&mut sites, "eu")?;
    assert_healthy(&sites, "us", 3).await?;
    switch(&sites, "us", "eu").await?;
    assert_healthy(&sites, "eu", 4).await?;

    // The home is lost, and a forged record is the last revision on both sides.

    for region in SITES {
        sites.site_mut(region).process.kill();
    }
    let forgery = [
        request::op_put(TOPOLOGY, "x"),
        request::op_delete(request::delete(GUARD)),
    ];
    for etcd in [&eu, &us] {
        etcd.txn(request::txn(forgery.to_vec())).await?;
    }
    eu.put(request::put("only-at-eu", "x")).await?;
    sites.site_mut("us").process.launch()?;
    sites.site("us").wait_for_stage("following").await?;
    let args = ["failover", "--to", "us", "--accept-loss", "any"];
    sites.site("us").run_move(&args).await?.expect_success()?;
    sites.write_marker("us").await?;
    sites.site_mut("eu").process.launch()?;
    eventually(TIMEOUT, "the lost write is listed", || async {
        let listed = sites
            .site("eu")
            .attempt(&["lost-writes"])
            .await?
            .expect_success()?;
        ensure!(listed.contains("only-at-eu"), "{listed}");
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_certificate_signs_the_record_and_damaged_sites_heal() -> Result<()> {
    let _permit = permit().await;
    let mut sites = start().await?;
    switch(&sites, "us", "eu").await?;
    assert_healthy(&sites, "eu", 2).await?;
    let eu = etcd(&sites, "eu")?;
    let old = signed_record(&eu).await?["signature"]["certificates"].take();
    // The hub issues itself another one.
    fs::remove_file(sites.site("eu").dir.join("node.crt"))?;
    eventually(TIMEOUT, "a standby stores the new signature", || async {
        let state: Value = serde_json::from_slice(&fs::read(state_file(&sites, "us"))?)?;
        ensure!(state["epoch"] == 2 && state["record"]["signature"]["certificates"] != old);
        anyhow::Ok(())
    })
    .await?;

    // What an attack can leave: no signature, and a forged epoch everywhere.
    let mut unsigned = signed_record(&eu).await?;
    unsigned["signature"].take();
    let absurd = forged(u64::MAX, &json!("open"));
    sites
        .gateways
        .iter_mut()
        .for_each(|node| node.process.kill());
    for region in SITES {
        sites.site_mut(region).process.kill();
        let state = json!({"v": 2, "epoch": u64::MAX, "record": absurd,  "promoted_epoch": 0});
        fs::write(state_file(&sites, region), state.to_string())?;
    }

    eu.delete(request::delete(TOPOLOGY)).await?;
    for record in [unsigned, absurd] {
        eu.put(request::put(TOPOLOGY, record.to_string())).await?;
    }
    sites.site_mut("eu").process.launch()?;
    eventually(TIMEOUT, "the home waits for the other sites", || async {
        let status = sites.site("eu").site_status().await?.to_string();
        ensure!(status.contains("meridian recover"), "{status}");
        anyhow::Ok(())
    })
    .await?;
    sites.site_mut("eu").process.kill();
    sites.repair()?;
    assert_healthy(&sites, "eu", 2).await?;

    let file = state_file(&sites, "eu");
    for path in [file.with_file_name(""), file] {
        assert_eq!(
            fs::metadata(&path)?.permissions().mode() & 0o077,
            0,
            "{path:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_that_crashed_at_the_hand_over_does_not_lead_after_its_record_is_deleted()
-> Result<()> {
    let _permit = permit().await;
    let mut sites = start().await?;
    let before = fs::read(state_file(&sites, "us"))?;
    switch(&sites, "us", "eu").await?;
    // No other node can report the new epoch.
    sites
        .gateways
        .iter_mut()
        .for_each(|node| node.process.kill());
    for region in SITES {
        sites.site_mut(region).process.kill();
    }
    fs::write(state_file(&sites, "us"), before)?;
    etcd(&sites, "us")?
        .delete(request::delete(TOPOLOGY))
        .await?;
    sites.site_mut("us").process.launch()?;
    sites.site("us").wait_for_stage("following").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_rejects_only_the_writes_that_a_standby_could_not_store() -> Result<()> {
    let _permit = permit().await;
    let sites = start().await?;
    sites.write_marker("eu").await?;
    let client = sites.site("eu").connect()?;
    // etcd itself accepts both. The first is the largest that etcd accepts with its default flags.
    client.put(request::put("k", vec![0; 1_572_840])).await?;
    let rejected = client.put(request::put("k", vec![0; 1_576_900])).await;
    let message = rejected.as_ref().err().map(tonic::Status::message);
    ensure!(
        message == Some("etcdserver: request is too large"),
        "{rejected:?}"
    );
    let revision = sites.write_marker("eu").await?;
    sites.wait_for_revision(&sites.sites(), revision).await
}
