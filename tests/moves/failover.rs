//! Failovers to a standby that is behind the home.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    client::Client,
    expect, request,
    sites::{REGIONS, STAGE_TIMEOUT, Sites, SitesPlan, cluster_revision},
    wait::{TIMEOUT, eventually, retry_unavailable},
    wan::Gate,
    watching::{self, WatchStream},
};
use serde_json::Value;
use tonic::Code;

use crate::{
    assert_equal,
    load::{PREFIX, Writer, Written},
    permit,
};

/// Writes that the standbys do not get.
const LOST: i64 = 7;

/// Writes that only one standby gets. More than the revisions that a takeover creates.
const AHEAD: i64 = 30;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_reports_exactly_the_lost_keys() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan::new(1)).await?;
    let kept = sites.write_marker("us").await?;
    sites.wait_for_revision(&REGIONS, kept).await?;
    // The home is cut off, but still acknowledges writes.
    sites.site("us").gate(Gate::Blackhole);
    let mut lost = BTreeSet::new();
    let home = sites.site("us").cluster.connect(0)?;
    for n in 0..LOST {
        let put = home.put(request::put(format!("lost/{n}"), format!("only at us {n}")));
        let revision = expect::revision(put.await?.header.as_ref())?;
        lost.insert((revision, format!("lost/{n}"), format!("only at us {n}")));
    }
    // A key that was there before and that the new home writes again.
    let put = home.put(request::put("mark", "at the old home")).await?;
    let revision = expect::revision(put.header.as_ref())?;
    lost.insert((revision, "mark".to_owned(), "at the old home".to_owned()));
    drop(home);
    sites.site_mut("us").process.kill();
    sites.site_mut("us").cluster.kill(0);

    let eu = sites.site("eu");
    let refused = eu.run_move(&["failover", "--to", "eu"]).await?;
    ensure!(
        !refused.success && refused.output.contains("--accept-loss"),
        "the failover was not refused: {}",
        refused.output
    );
    let report = eu
        .run_move(&[
            "failover",
            "--to",
            "eu",
            "--accept-loss",
            "1000revs,10m",
            "--dry-run",
        ])
        .await?;
    println!("{}", report.expect_success()?);
    let took = std::time::Instant::now();
    let failed_over = eu
        .run_move(&["failover", "--to", "eu", "--accept-loss", "1000revs,10m"])
        .await?;
    println!(
        "{}",
        failed_over
            .expect_success()
            .with_context(|| sites.log_tails())?
    );
    let written = sites.write_marker("ap").await?;
    println!(
        "first write at another region {:?} after the command",
        took.elapsed()
    );
    sites
        .site("eu")
        .wait_for_stage("leading", STAGE_TIMEOUT)
        .await?;
    sites.wait_for_revision(&["eu", "ap"], written).await?;

    // The former home returns as a standby and lists what was lost.
    sites.site("us").gate(Gate::Open);
    sites.site_mut("us").cluster.restart(0)?;
    sites.site_mut("us").cluster.wait_healthy(0).await?;
    sites.site_mut("us").process.launch()?;
    sites
        .site("us")
        .wait_for_stage("following", STAGE_TIMEOUT)
        .await?;
    let through_us = sites.nodes[0].connect()?;
    let found = retry_unavailable(|| through_us.range(request::get("lost/0"))).await?;
    ensure!(found.kvs.is_empty(), "a lost write is served: {found:?}");
    let tail = sites
        .site("us")
        .run_move(&["lost-tail", "--json"])
        .await?
        .expect_success()?;
    let reported = parse_tail(&tail)?;
    ensure!(reported == lost, "reported {reported:?}, lost {lost:?}");
    let mark = lost_keys(&tail)?
        .into_iter()
        .find(|key| key["key"] == "mark");
    let mark = mark.context("the key that both wrote")?;
    ensure!(
        mark["overwritten"] == true,
        "not marked as overwritten: {mark}"
    );

    let (eu, ap) = (
        sites.site("eu").cluster.connect(0)?,
        sites.site("ap").cluster.connect(0)?,
    );
    assert_equal(&eu, &ap, written).await?;
    eventually(TIMEOUT, "the gateway of us has what eu wrote", || async {
        let found = through_us.range(request::get("mark")).await?;
        ensure!(found.kvs.iter().all(|kv| *kv.value == *b"x"), "{found:?}");
        anyhow::Ok(())
    })
    .await
}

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

/// A gateway has applied revisions that no standby received, and must rewind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_watches_that_saw_a_lost_revision_are_cancelled() -> Result<()> {
    let _permit = permit().await;
    check_watch_cancellation(Sites::start(&SitesPlan::new(1)).await?).await
}

pub(crate) async fn check_watch_cancellation(mut sites: Sites) -> Result<()> {
    let kept = sites.write_marker("us").await?;
    sites.wait_for_revision(&REGIONS, kept).await?;
    let gateway = sites.nodes[0].connect()?;
    let (mut saw, _) = WatchStream::start(&gateway, watching::of_prefix(&"lost/".into())).await?;
    let (mut quiet, _) =
        WatchStream::start(&gateway, watching::of_prefix(&"quiet/".into())).await?;
    isolate_home(&sites);
    let put = gateway.put(request::put("lost/1", "x")).await?;
    let lost = expect::revision(put.header.as_ref())?;
    let seen = saw.batch().await?;
    expect::same("events seen", seen.events.len(), 1)?;
    sites.site_mut("us").process.kill();
    sites.site_mut("us").cluster.kill(0);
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

    let cancelled = saw.stream.next_within(STAGE_TIMEOUT).await?;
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

/// The loser steps down when the partition heals. Its watches are cancelled even though the winner's epoch
/// started at a higher revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_concurrent_failovers_wins() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan::new(1)).await?;
    let kept = sites.write_marker("us").await?;
    sites.wait_for_revision(&REGIONS, kept).await?;
    cut_off(&sites, 2);
    let home = sites.site("us").cluster.connect(0)?;
    for n in 0..AHEAD {
        home.put(request::put(format!("more/{n}"), "x")).await?;
    }
    sites.wait_for_revision(&["eu"], kept + AHEAD).await?;
    drop(home);
    sites.site_mut("us").process.kill();
    sites.site_mut("us").cluster.kill(0);
    let taken = ["eu", "ap"];
    for region in taken {
        sites.site(region).gate(Gate::Blackhole);
    }
    for region in taken {
        let failover = ["failover", "--to", region, "--accept-loss", "any"];
        let moved = sites.site(region).run_move(&failover).await?;
        println!(
            "{}",
            moved.expect_success().with_context(|| sites.log_tails())?
        );
    }
    for region in taken {
        sites
            .site(region)
            .wait_for_stage("leading", STAGE_TIMEOUT)
            .await?;
    }
    let [eu, ap] = taken.map(|region| sites.site(region));
    let [at_eu, at_ap] = [
        Client::connect(&eu.endpoint())?,
        Client::connect(&ap.endpoint())?,
    ];
    let (mut saw, _) = WatchStream::start(&at_ap, watching::of_prefix(&"lost/".into())).await?;
    let put = retry_unavailable(|| at_ap.put(request::put("lost/1", "x"))).await?;
    let lost = expect::revision(put.header.as_ref())?;
    expect::same("events seen", saw.batch().await?.events.len(), 1)?;
    ensure!(
        lost < kept + AHEAD,
        "the test is inconclusive at revision {lost}"
    );
    retry_unavailable(|| at_eu.put(request::put("kept/1", "x"))).await?;

    for site in [eu, ap] {
        site.gate(Gate::Open);
    }
    ap.wait_for_stage("following", STAGE_TIMEOUT).await?;
    let statuses = [eu.status().await?, ap.status().await?];
    ensure!(statuses[0]["stage"] == "leading", "{statuses:?}");
    ensure!(statuses[0]["epoch"] == statuses[1]["epoch"], "{statuses:?}");
    let cancelled = saw.stream.next_within(STAGE_TIMEOUT).await?;
    ensure!(
        cancelled.canceled && cancelled.cancel_reason.contains("was lost"),
        "{cancelled:?}"
    );
    eventually(TIMEOUT, "ap serves what eu has", || async {
        let kept = at_ap.range(request::get("kept/1")).await?;
        let lost = at_ap.range(request::get("lost/1")).await?;
        ensure!(
            (kept.kvs.len(), lost.kvs.len()) == (1, 0),
            "{kept:?} {lost:?}"
        );
        anyhow::Ok(())
    })
    .await?;
    let tail = ap
        .run_move(&["lost-tail", "--json"])
        .await?
        .expect_success()?;
    ensure!(tail.contains("lost/1"), "{tail}");
    Ok(())
}

/// Only the gateway in the home's region can still reach the home.
fn isolate_home(sites: &Sites) {
    cut_off(sites, 1);
    cut_off(sites, 2);
}

/// Cuts `REGIONS[at]` off from the home.
fn cut_off(sites: &Sites, at: usize) {
    let (site, node) = (&sites.sites[at], &sites.nodes[at]);
    let addresses = [site.process.udp_addresses(), node.process.udp_addresses()];
    for address in addresses.into_iter().flatten() {
        sites.site("us").wan.sever(address);
    }
    // The gateway may also use its configured hub address.
    node.wans[0].gate(Gate::Blackhole);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_tail_matches_acknowledged_writes_under_load() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan::new(1)).await?;
    let from = sites.write_marker("us").await?;
    let writers: Vec<Writer> = (0..3)
        .zip(&sites.nodes)
        .chain((3..6).map(|writer| (writer, &sites.nodes[0])))
        .map(|(writer, node)| Writer::start(&format!("client-{writer}"), &node.endpoint()))
        .collect();
    let kept = sites.write_marker("us").await? + 50;
    sites.wait_for_revision(&REGIONS, kept).await?;
    isolate_home(&sites);
    let cut = cluster_revision(&sites.site("us").cluster).await?;
    sites.wait_for_revision(&["us"], cut + 50).await?;
    sites.site_mut("us").process.kill();
    sites.site_mut("us").cluster.kill(0);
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
    sites.site_mut("us").cluster.restart(0)?;
    sites.site_mut("us").cluster.wait_healthy(0).await?;
    sites.site_mut("us").process.launch()?;
    sites
        .site("us")
        .wait_for_stage("following", STAGE_TIMEOUT)
        .await?;
    let tail = sites.site("us").run_move(&["lost-tail", "--json"]).await?;
    let mut reported = parse_tail(&tail.expect_success()?)?;
    reported.retain(|(_, key, _)| key.starts_with(PREFIX));

    let until = sites.write_marker("eu").await?;
    let home = sites.site("eu").cluster.connect(0)?;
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
    let (mut there, mut at) = (BTreeSet::new(), from);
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
