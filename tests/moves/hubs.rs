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
    link::{NodeProcess, Site},
    pki::NodeCertificate,
    ports, request,
    sites::{REGIONS, STAGE_TIMEOUT, Sites, SitesPlan, cluster_revision},
    wait::{TIMEOUT, eventually, within},
    wan::TcpWan,
};
use tonic::Code;

use crate::{
    load::{WriteReport, Writer},
    permit, start_watchers,
    switchover::check_history,
};

/// Waits until both hubs are ready and agree on the elected one, and makes `site` refer to that one.
async fn select_elected(site: &mut Site) -> Result<()> {
    let is_selected = eventually(
        STAGE_TIMEOUT,
        "the hubs agree on the elected one",
        || async {
            let mut elections = Vec::new();
            for hub in site.processes() {
                let status = hub.status().await?;
                ensure!(
                    status["ready"] == true && status["site"]["election"]["hubs"][1].is_string(),
                    "{status}"
                );
                elections.push(status["site"]["election"].clone());
            }
            let (own, other) = (&elections[0], &elections[1]);
            ensure!(
                own["role"] != other["role"] && own["elected"] == other["elected"],
                "{elections:?}"
            );
            anyhow::Ok(own["role"] == "elected")
        },
    );
    if !is_selected.await.with_context(|| site.process.log_tail())? {
        site.swap_hubs();
    }
    Ok(())
}

/// Writers at another region's gateway, and one at the waiting hub of `us`.
async fn start_writers(sites: &mut Sites, name: &str) -> Result<Vec<Writer>> {
    let remote = vec![sites.nodes[2].endpoint(); env_number("MERIDIAN_WRITERS").unwrap_or(2)];
    let home = sites.site_mut("us");
    select_elected(home).await?;
    home.swap_hubs();
    let urls = remote.into_iter().chain([home.endpoint()]).enumerate();
    home.swap_hubs();
    let writers: Vec<_> = urls
        .map(|(n, url)| Writer::start(&format!("{name}-{n}"), &url))
        .collect();
    let (start, from) = (Instant::now(), cluster_revision(&home.cluster).await?);
    sites
        .wait_for_revision(&["us"], from + 20 * writers.len() as i64)
        .await?;
    let written = cluster_revision(&sites.site("us").cluster).await? - from;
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
    let move_lines = "max_pause = \"15s\"".to_owned();
    let mut sites = Sites::start(&SitesPlan {
        two_hubs: &["us", "eu"],
        link: meridian_tests::link::TOLERANT,
        move_lines,
        ..SitesPlan::new(1)
    })
    .await?;
    let from = sites.write_marker("us").await?;
    let (watchers, mut reports) = (start_watchers(&sites, from), Vec::new());
    let rounds: usize = env_number("MERIDIAN_ROUNDS").unwrap_or(1);
    for name in (0..2 * rounds).map(|round| format!("restart-{round}")) {
        let writers = start_writers(&mut sites, &name).await?;
        restart(&mut sites.site_mut("us").process).await?;
        select_elected(sites.site_mut("us")).await?;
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
    let standby = sites.site_mut("eu");
    select_elected(standby).await?;
    standby.process.kill();
    standby.swap_hubs();
    sites
        .wait_for_revision(&REGIONS, sites.write_marker("us").await?)
        .await?;
    sites.site_mut("eu").swap_hubs();
    sites.site_mut("eu").process.launch()?;

    // A hub that is frozen during a switchover must not write to the former home afterwards.
    select_elected(sites.site_mut("us")).await?;
    let client = Client::connect(&sites.site("us").endpoint())?;
    client.range(request::get("connect")).await?;
    sites.site("us").process.freeze()?;
    let late = tokio::spawn(async move { client.put(request::put("late", "x")).await });
    sites.site_mut("us").swap_hubs();
    sites
        .wait_for_revision(&REGIONS, sites.write_marker("ap").await?)
        .await?;
    switch_over(&sites, "us", "eu").await?;
    sites.site_mut("us").swap_hubs();
    sites.site("us").process.thaw()?;
    let is_acknowledged = within(TIMEOUT, "the late write ends", late).await??.is_ok();
    let found = sites
        .site("eu")
        .cluster
        .connect(0)?
        .range(request::get("late"))
        .await?;
    ensure!(
        !is_acknowledged || found.count == 1,
        "an acknowledged write was lost"
    );

    // Waiting hubs relay commands.
    for region in ["us", "eu"] {
        select_elected(sites.site_mut(region)).await?;
        sites.site_mut(region).swap_hubs();
    }
    sites.site("us").run_verify().await?.expect_success()?;
    switch_over(&sites, "eu", "us").await?;
    eventually(
        STAGE_TIMEOUT,
        "both hubs have the same state file",
        || async {
            let [one, other] = ["us-state", "us-state-1"]
                .map(|dir| fs::read_to_string(sites.dir().join(dir).join("site.json")));
            let one = one?;
            ensure!(
                one.contains("\"promoted_epoch\":3") && one == other?,
                "{one}"
            );
            anyhow::Ok(())
        },
    )
    .await?;
    check_history(&sites, "us", from, watchers, &reports).await?;

    // Both hubs report the problems of their site.
    sites
        .site("eu")
        .cluster
        .connect(0)?
        .write("direct", "x")
        .await?;
    sites.write_marker("us").await?;
    for hub in sites.site("eu").processes() {
        wait_for_status(hub, "mirror DIVERGED").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_leave_an_elected_hub_that_cannot_reach_etcd() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan {
        members: 1,
        two_hubs: &["us"],
        ..SitesPlan::new(1)
    })
    .await?;
    let home = sites.site_mut("us");
    let proxy = TcpWan::start(home.cluster.address(0)).await?;
    let config = fs::read_to_string(home.process.file())?;
    fs::write(
        home.process.file(),
        config.replace(&home.cluster.endpoint(0), &proxy.endpoint()),
    )?;
    restart(&mut home.process).await?;
    home.swap_hubs();
    home.process.kill();
    sites.write_marker("eu").await?;
    sites.site_mut("us").process.launch()?;
    select_elected(sites.site_mut("us")).await?;
    drop(proxy);
    sites
        .wait_for_revision(&REGIONS, sites.write_marker("eu").await?)
        .await
}

/// The checks would fail if a hub reported its predecessor's writes as direct writes.
async fn switch_over(sites: &Sites, from: &str, to: &str) -> Result<()> {
    let home = sites.site(from);
    eventually(STAGE_TIMEOUT, "the checks pass", || async {
        home.run_move(&["switchover", "--to", to, "--dry-run"])
            .await?
            .expect_success()
    })
    .await?;
    home.run_move(&["switchover", "--to", to])
        .await?
        .expect_success()?;
    sites.wait_settled(to).await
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
    eventually(STAGE_TIMEOUT, text, || async {
        let status = hub.status().await?;
        ensure!(
            status["ready"] == true && status.to_string().contains(text),
            "{status}"
        );
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_election_survives_hostile_clients_an_unlisted_hub_and_a_full_etcd() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan::new(1)).await?;
    let (direct, gateway) = (
        sites.site("us").cluster.connect(0)?,
        sites.nodes[1].connect()?,
    );
    let id = *election_leases(&direct)
        .await?
        .first()
        .context("an election lease")?;
    ensure!(election_leases(&gateway).await?.is_empty());
    ensure!(
        !election_leases(&sites.site("eu").cluster.connect(0)?)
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

    // While the hub is down, a direct client forges the lease and an unlisted hub gets elected.
    sites.site_mut("us").process.kill();
    direct.lease_revoke(LeaseRevokeRequest { id }).await?;
    direct.lease_grant(forged).await?;
    let unlisted = start_unlisted_hub(&sites)?;
    wait_for_status(&unlisted, r#""role":"elected""#).await?;
    sites.site_mut("us").process.launch()?;
    sites.write_marker("eu").await?;
    wait_for_status(&unlisted, "omits this hub").await?;
    drop(unlisted);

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
        .wait_for_revision(&REGIONS, sites.write_marker("eu").await?)
        .await?;
    sites.wait_settled("us").await
}

/// Starts a hub with the `[move.sites]` of the hub in `us`, but another name and other ports.
fn start_unlisted_hub(sites: &Sites) -> Result<NodeProcess> {
    let identity = sites
        .authority
        .issue_node(&NodeCertificate::hub("us", "extra"))?;
    let addresses = ports::free::<4>()?;
    let (mut free, mut config) = (addresses.iter(), String::new());
    for line in fs::read_to_string(sites.site("us").process.file())?.lines() {
        config += &match line.split(" = ").next() {
            Some("listen") => format!("listen = \"{}\"\n", free.next().context("a port")?),
            Some("cert") => format!("cert = {:?}\n", identity.cert),
            Some("key") => format!("key = {:?}\n", identity.key),
            _ => {
                line.replace("hub-0", "extra")
                    .replace("-state", "-extra-state")
                    + "\n"
            }
        };
    }
    let mut hub = NodeProcess::prepare(("us", "extra"), addresses[3], &config, sites.dir())?;
    hub.launch()?;
    Ok(hub)
}
