//! Sites with two hubs: restarts, crashes, freezes, and interference with the election.
//!
//! The first test prints how long clients wait. `MERIDIAN_WRITERS` sets its load and `MERIDIAN_ROUNDS` its length.

use std::{fs, time::Instant};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest,
    alarm_request::AlarmAction,
};
use meridian_tests::{
    campaign::env_number,
    client::Client,
    installation::{Group, Installation, Plan, TOLERANT},
    node::NodeProcess,
    request,
    wait::{TIMEOUT, eventually, within},
    wan::TcpWan,
};
use tonic::Code;

use crate::{
    load::{WriteReport, Writer},
    permit, start_watchers,
    switchover::check_history,
};

fn hubs<'a>(sites: &'a Installation, region: &'a str) -> impl Iterator<Item = &'a NodeProcess> {
    let own = sites.hubs.iter().filter(move |hub| hub.region == region);
    own.map(|hub| &hub.process)
}

/// Makes [`Installation::site`] return the other hub of `region`.
fn swap_hubs(sites: &mut Installation, region: &str) {
    let own: Vec<_> = (0..sites.hubs.len())
        .filter(|n| sites.hubs[*n].region == region)
        .collect();
    sites.hubs.swap(own[0], own[1]);
}

/// Waits until both hubs are ready and agree on the elected one, and makes that the first hub of `region`.
async fn select_elected(sites: &mut Installation, region: &str) -> Result<()> {
    let is_selected = eventually(TIMEOUT, "the hubs agree on the elected one", || async {
        let mut elections = Vec::new();
        for hub in hubs(sites, region) {
            let status = hub.status().await?;
            ensure!(
                status["not_serving"].is_null()
                    && status["site"]["election"]["hubs"][1].is_string(),
                "{status}"
            );
            elections.push(status["site"]["election"].clone());
        }
        let own = &elections[0];
        let other = &elections[1];
        ensure!(
            own["role"] != other["role"] && own["elected"] == other["elected"],
            "{elections:?}"
        );
        anyhow::Ok(own["role"] == "elected")
    });
    if !is_selected.await.with_context(|| sites.log_tails())? {
        swap_hubs(sites, region);
    }
    Ok(())
}

/// Writers at another region's gateway, and one at the waiting hub of `us`.
async fn start_writers(sites: &mut Installation, name: &str) -> Result<Vec<Writer>> {
    let remote = vec![sites.gateways[2].endpoint(); env_number("MERIDIAN_WRITERS").unwrap_or(2)];
    select_elected(sites, "us").await?;
    swap_hubs(sites, "us");
    let urls = remote
        .into_iter()
        .chain([sites.site("us").endpoint()])
        .enumerate();
    swap_hubs(sites, "us");
    let writers: Vec<_> = urls
        .map(|(n, url)| Writer::start(&format!("{name}-{n}"), &url))
        .collect();
    let start = Instant::now();
    let from = sites.revision("us").await?;
    sites
        .wait_for_revision(&["us"], from + 20 * writers.len() as i64)
        .await?;
    let written = sites.revision("us").await? - from;
    println!(
        "{name}: {:.0} writes/s before",
        written as f64 / start.elapsed().as_secs_f64()
    );
    Ok(writers)
}

async fn end_writers(writers: Vec<Writer>, name: &str) -> Result<Vec<WriteReport>> {
    let reports = futures_util::future::try_join_all(writers.into_iter().map(Writer::end)).await?;
    let failed: usize = reports.iter().map(|report| report.refused.len()).sum();
    let longest = reports
        .iter()
        .map(|report| report.longest)
        .max()
        .unwrap_or_default();
    println!("{name}: {failed} writes failed, the longest took {longest:?}");
    Ok(reports)
}

async fn restart(hub: &mut NodeProcess) -> Result<()> {
    hub.terminate()?;
    hub.wait_stopped().await?;
    hub.launch()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_when_the_elected_hub_restarts_crashes_or_freezes() -> Result<()> {
    let _permit = permit().await;
    let plan = Plan::two_sites()?
        .with(Group::site("us", 1))
        .with(Group::site("eu", 1));
    let mut sites = Installation::start(&plan.set(TOLERANT)).await?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(&sites, from);
    let mut reports = Vec::new();
    let rounds: usize = env_number("MERIDIAN_ROUNDS").unwrap_or(1);
    for name in (0..2 * rounds).map(|round| format!("restart-{round}")) {
        let writers = start_writers(&mut sites, &name).await?;
        restart(&mut sites.site_mut("us").process).await?;
        select_elected(&mut sites, "us").await?;
        reports.extend(end_writers(writers, &name).await?);
    }
    reports
        .iter()
        .try_for_each(WriteReport::assert_all_acknowledged)
        .with_context(|| sites.log_tails())?;
    for name in (0..rounds).map(|round| format!("kill-{round}")) {
        let writers = start_writers(&mut sites, &name).await?;
        let killed = Instant::now();
        sites.site_mut("us").process.kill();
        sites.write_marker("ap").await?;
        println!("{name}: writes continued after {:?}", killed.elapsed());
        reports.extend(end_writers(writers, &name).await?);
        sites.site_mut("us").process.launch()?;
    }

    // The standby's other hub continues the mirror.
    select_elected(&mut sites, "eu").await?;
    sites.site_mut("eu").process.kill();
    swap_hubs(&mut sites, "eu");
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("us").await?)
        .await?;
    swap_hubs(&mut sites, "eu");
    sites.site_mut("eu").process.launch()?;

    // A hub that is frozen during a switchover must not write to the former home afterwards.
    select_elected(&mut sites, "us").await?;
    let client = sites.site("us").connect()?;
    client.range(request::get("connect")).await?;
    sites.site("us").process.freeze()?;
    let late = tokio::spawn(async move { client.put(request::put("late", "x")).await });
    swap_hubs(&mut sites, "us");
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("ap").await?)
        .await?;
    // The checks would fail if a hub reported its predecessor's writes as direct writes.
    sites.switch_over("us", "eu", &[]).await?;
    swap_hubs(&mut sites, "us");
    sites.site("us").process.thaw()?;
    let is_acknowledged = within(TIMEOUT, "the late write ends", late).await??.is_ok();
    let found = sites
        .site("eu")
        .site_etcd()?
        .range(request::get("late"))
        .await?;
    ensure!(
        !is_acknowledged || found.count == 1,
        "an acknowledged write was lost"
    );

    // Waiting hubs relay commands.
    for region in ["us", "eu"] {
        select_elected(&mut sites, region).await?;
        swap_hubs(&mut sites, region);
    }
    sites.site("us").run_verify().await?.expect_success()?;
    sites.switch_over("eu", "us", &[]).await?;
    eventually(TIMEOUT, "both hubs have the same state file", || async {
        let [one, other] = ["us-1/site", "us-2/site"]
            .map(|dir| fs::read_to_string(sites.dir().join(dir).join("site.json")));
        let one = one?;
        ensure!(
            one.contains("\"promoted_epoch\":3") && one == other?,
            "{one}"
        );
        anyhow::Ok(())
    })
    .await?;
    check_history(&sites, "us", from, watchers, &reports).await?;

    // Both hubs report the problems of their site.
    sites.site("eu").site_etcd()?.write("direct", "x").await?;
    sites.write_marker("us").await?;
    for hub in hubs(&sites, "eu") {
        wait_for_status(hub, "mirror DIVERGED").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_leave_an_elected_hub_that_cannot_reach_etcd() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?.with(Group::site("us", 1))).await?;
    let proxy = TcpWan::start(sites.cluster("us").address(0)).await?;
    let settings = format!("home.endpoints = ['{}']", proxy.endpoint());
    sites.site_mut("us").restart_with(&settings).await?;
    swap_hubs(&mut sites, "us");
    sites.site_mut("us").process.kill();
    sites.write_marker("eu").await?;
    sites.site_mut("us").process.launch()?;
    select_elected(&mut sites, "us").await?;
    drop(proxy);
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("eu").await?)
        .await
}

async fn election_leases(client: &Client) -> Result<Vec<i64>> {
    let leases = client.lease_leases(LeaseLeasesRequest {}).await?.leases;
    Ok(leases
        .iter()
        .map(|lease| lease.id)
        .filter(|id| id.to_be_bytes().starts_with(b"hubs"))
        .collect())
}

async fn wait_for_status(hub: &NodeProcess, text: &str) -> Result<()> {
    eventually(TIMEOUT, text, || async {
        let status = hub.status().await?;
        ensure!(
            status["not_serving"].is_null() && status.to_string().contains(text),
            "{status}"
        );
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_election_survives_hostile_clients_and_a_full_etcd() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let direct = sites.site("us").site_etcd()?;
    let gateway = sites.gateways[1].connect()?;
    let id = *election_leases(&direct)
        .await?
        .first()
        .context("an election lease")?;
    ensure!(election_leases(&gateway).await?.is_empty());
    ensure!(
        !election_leases(&sites.site("eu").site_etcd()?)
            .await?
            .contains(&id),
        "it was mirrored"
    );
    let forged = LeaseGrantRequest {
        id,
        ttl: 9_000_000_000,
    };
    for error in [
        gateway.lease_grant(forged).await.err(),
        gateway.lease_revoke(LeaseRevokeRequest { id }).await.err(),
        gateway
            .put(PutRequest {
                lease: id,
                ..request::put("attached", "x")
            })
            .await
            .err(),
    ] {
        ensure!(
            error.as_ref().map(tonic::Status::code) == Some(Code::PermissionDenied),
            "{error:?}"
        );
    }

    // While the hub is down, a direct client forges the lease.
    sites.site_mut("us").process.kill();
    direct.lease_revoke(LeaseRevokeRequest { id }).await?;
    direct.lease_grant(forged).await?;

    sites.site_mut("us").process.launch()?;
    sites.write_marker("eu").await?;

    let member_id = direct
        .status(Default::default())
        .await?
        .header
        .unwrap_or_default()
        .member_id;
    let alarm = |action: AlarmAction| {
        direct.alarm(AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        })
    };
    alarm(AlarmAction::Activate).await?;
    restart(&mut sites.site_mut("us").process).await?;
    wait_for_status(&sites.site("us").process, "serves without an election").await?;
    alarm(AlarmAction::Deactivate).await?;
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("eu").await?)
        .await?;
    sites.wait_settled("us").await
}
