//! Failovers to a standby that is behind the home.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    client::Client,
    expect,
    installation::{Installation, Plan, REGIONS},
    request,
    wait::{TIMEOUT, poll, retry_unavailable},
    watching::{self, WatchStream},
};
use serde_json::Value;
use tonic::Code;

use crate::{
    load::{PREFIX, Writer, Written},
    permit,
};

fn lost_keys(tail: &str) -> Result<Vec<Value>> {
    let mut keys = Vec::new();
    for line in tail.lines() {
        let revision: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        for key in revision["keys"].as_array().context("its keys")? {
            let mut key = key.clone();
            key["revision"] = revision["revision"].clone();
            keys.push(key);
        }
    }
    Ok(keys)
}

/// Revision, key and value of everything in a report of text keys.
fn parse_tail(tail: &str) -> Result<BTreeSet<(i64, String, String)>> {
    let of = |key: &Value| {
        let text = |name: &str| key[name].as_str().map(str::to_owned);
        Some((key["revision"].as_i64()?, text("key")?, text("new")?))
    };
    let keys = lost_keys(tail)?;
    keys.iter()
        .map(|key| of(key).with_context(|| key.to_string()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_watches_that_saw_a_lost_revision_are_cancelled() -> Result<()> {
    check_watch_cancellation(Plan::two_sites()?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_authenticated_watches_that_saw_a_lost_revision_are_cancelled() -> Result<()> {
    check_watch_cancellation(Plan::two_sites()?.with_users()).await
}

/// A gateway has applied revisions that no standby received, and must rewind.
async fn check_watch_cancellation(plan: Plan) -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&plan).await?;
    let kept = sites.write_marker("us").await?;
    sites.wait_for_revision(&sites.sites(), kept).await?;
    let gateway = sites.gateways[0].connect()?;
    let (mut saw, _) = WatchStream::start(&gateway, watching::of_prefix(&"lost/".into())).await?;
    let (mut quiet, _) =
        WatchStream::start(&gateway, watching::of_prefix(&"quiet/".into())).await?;
    sites.isolate("us", true);
    let put = gateway.put(request::put("lost/1", "x")).await?;
    let lost = expect::revision(put.header.as_ref())?;
    let seen = saw.batch().await?;
    expect::same("events seen", seen.events.len(), 1)?;
    sites.site_mut("us").process.kill();
    sites.cluster_mut("us").kill(0);
    sites.isolate("us", false);
    let eu = sites.site("eu");
    let moved = eu
        .run_move(&["failover", "--to", "eu", "--accept-loss", "1000revs,10m"])
        .await?;
    println!(
        "{}",
        moved.expect_success().with_context(|| sites.log_tails())?
    );
    let written = sites
        .write_marker("us")
        .await
        .with_context(|| sites.log_tails())?;

    let cancelled = saw.stream.next_within(TIMEOUT).await?;
    ensure!(
        cancelled.canceled && cancelled.cancel_reason.contains("was lost"),
        "{cancelled:?}"
    );
    ensure!(
        cancelled.compact_revision > 0 && cancelled.compact_revision <= lost,
        "wrong compact revision: {cancelled:?}"
    );
    let found = retry_unavailable(|| gateway.range(request::list(&"lost/".into()))).await?;
    ensure!(found.kvs.is_empty(), "a lost write is served: {found:?}");
    let position = gateway.with("meridian-min-revision", &format!("1:{lost}"))?;
    let refused = retry_unavailable(|| position.range(request::get("mark"))).await;
    expect::refused_with(refused, Code::FailedPrecondition, |report| {
        report.contains("was lost")
    })?;
    gateway.put(request::put("quiet/1", "y")).await?;
    let seen = quiet.batch().await?;
    expect::same(
        "events of a watch that saw nothing lost",
        seen.events.len(),
        1,
    )?;
    ensure!(
        expect::revision(seen.header.as_ref())? > written - 1,
        "{seen:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_tail_matches_acknowledged_writes_under_load() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let from = sites.write_marker("us").await?;
    let writers: Vec<Writer> = (0..3)
        .zip(&sites.gateways)
        .chain((3..6).map(|writer| (writer, &sites.gateways[0])))
        .map(|(writer, node)| Writer::start(&format!("client-{writer}"), &node.endpoint()))
        .collect();
    let kept = sites.write_marker("us").await? + 50;
    sites.wait_for_revision(&sites.sites(), kept).await?;
    sites.isolate("us", true);
    let cut = sites.revision("us").await?;
    sites.wait_for_revision(&["us"], cut + 50).await?;
    sites.site_mut("us").process.kill();
    sites.cluster_mut("us").kill(0);
    sites.isolate("us", false);
    let failover = ["failover", "--to", "eu", "--accept-loss", "any"];
    let moved = sites.site("eu").run_move(&failover).await?;
    println!(
        "{}",
        moved.expect_success().with_context(|| sites.log_tails())?
    );
    for region in REGIONS {
        let written = sites.write_marker(region).await;
        written.with_context(|| sites.log_tails())?;
    }
    let mut report = Vec::new();
    for writer in writers {
        report.push(writer.end().await?);
    }
    sites.cluster_mut("us").restart(0)?;
    sites.cluster_mut("us").wait_healthy(0).await?;
    sites.site_mut("us").process.launch()?;
    sites.site("us").wait_for_stage("following").await?;
    let list = || sites.site("us").run(&["lost-writes", "--json"]);
    let mut reported = parse_tail(&poll("the lost writes are listed", list).await?)?;
    reported.retain(|(_, key, _)| key.starts_with(PREFIX));

    let until = sites.write_marker("eu").await?;
    let home = sites.site("eu").site_etcd()?;
    let there = written_there(&home, from, until).await?;
    let of = |write: &Written| (write.revision, write.key.clone(), write.value.clone());
    let acknowledged = report
        .iter()
        .flat_map(|report| &report.acknowledged)
        .map(of);
    let lost: BTreeSet<_> = acknowledged
        .filter(|write| !there.contains(write))
        .collect();
    println!("{} writes lost, {} reported", lost.len(), reported.len());
    ensure!(
        !lost.is_empty(),
        "nothing was lost: the test is inconclusive"
    );
    // The tail also has writes that were applied but never acknowledged.
    let unknown: BTreeSet<_> = report.iter().flat_map(|report| &report.unknown).collect();
    reported.retain(|(revision, key, value)| {
        let is_known = lost.contains(&(*revision, key.clone(), value.clone()));
        is_known || !unknown.contains(&(key.clone(), value.clone()))
    });
    ensure!(reported == lost, "reported {reported:?}, lost {lost:?}");
    Ok(())
}

/// Returns all writes in a cluster's history.
async fn written_there(
    home: &Client,
    from: i64,
    until: i64,
) -> Result<BTreeSet<(i64, String, String)>> {
    let everything = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: from,
        ..WatchCreateRequest::default()
    };
    let (mut watching, _) = WatchStream::start(home, everything).await?;
    let mut there = BTreeSet::new();
    let mut at = from;
    while at < until {
        for kv in watching
            .batch()
            .await?
            .events
            .into_iter()
            .filter_map(|event| event.kv)
        {
            at = at.max(kv.mod_revision);
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            there.insert((kv.mod_revision, text(&kv.key), text(&kv.value)));
        }
    }
    Ok(there)
}
