//! Upgrades etcd, and Meridian from an earlier release, as `docs/upgrade.md` describes.
//!
//! `MERIDIAN_BIN` is the earlier release, and `MERIDIAN_UPGRADE_BIN` the new one. The sites here have one machine and external etcd.
//! `tests/faults/sites/upgrade.rs` upgrades larger sites with managed etcd, under the load of all protocols.

use std::{
    env,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::StatusRequest;
use meridian_tests::{
    expect::same,
    gateway,
    installation::{Group, Installation, Machine, Plan, REGIONS, TOLERANT},
    prerequisite,
    release::Release,
    wait::poll,
};

use crate::{all_permits, load::Writer, start_watchers, switchover::check_history};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: cargo xtask suite upgrade"]
async fn upgrade_loses_no_write() -> Result<()> {
    let old = gateway::binary();
    let new = PathBuf::from(env::var("MERIDIAN_UPGRADE_BIN").context("MERIDIAN_UPGRADE_BIN")?);
    let sites =
        &mut Installation::start(&Plan::three_sites()?.set("move.home_lease = '20s'")).await?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(sites, from);
    let regions = sites.gateways.iter().zip(&sites.hubs);
    let writers: Vec<_> = regions
        .map(|(node, site)| Writer::balanced(&node.region, vec![node.endpoint(), site.endpoint()]))
        .collect();

    let result = go_back_and_upgrade(sites, &old, &new).await;
    sites.explain(result)?;

    let mut reports = Vec::new();
    for (writer, region) in writers.into_iter().zip(REGIONS) {
        let report = writer.end().await?;
        let count = report.acknowledged.len();
        let longest = report.longest;
        println!("{region}: {count} writes, the longest took {longest:?}");
        sites.explain(report.assert_all_acknowledged())?;
        reports.push(report);
    }
    check_history(sites, "us", from, watchers, &reports).await
}

fn previous_etcd() -> Result<&'static Release> {
    older_etcd(1)
}

/// Returns the release that is `distance` minor versions older than the newest.
fn older_etcd(distance: u32) -> Result<&'static Release> {
    let minor = Release::newest()?.version.1 - distance;
    let found = Release::installed()?
        .iter()
        .find(|release| release.version.1 == minor);
    found.with_context(|| format!("etcd 3.{minor} is not installed"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_is_upgraded_member_by_member_under_load() -> Result<()> {
    if prerequisite::require("the previous release of etcd", previous_etcd())?.is_none() {
        return Ok(());
    }
    let _permits = all_permits().await;
    let groups = [
        Group::site("us", 3),
        Group::site("eu", 1),
        Group::witness("ap"),
        Group::gateways("sa", 1),
    ];
    let mut plan = Plan::new(&groups).set(TOLERANT);
    plan.initial_etcd = Some(previous_etcd()?);
    let sites = &mut Installation::launch(&plan, Vec::new()).await?;
    let result = upgrade_etcd(sites).await;
    sites.explain(result)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_does_not_skip_a_minor_version_of_etcd() -> Result<()> {
    let Some(oldest) = prerequisite::require("two older releases of etcd", older_etcd(2))? else {
        return Ok(());
    };
    let _permits = all_permits().await;
    let mut plan = Plan::new(&[Group::site("us", 1)]);
    plan.initial_etcd = Some(oldest);
    let mut sites = Installation::launch(&plan, Vec::new()).await?;
    sites.fully_ready().await?;
    let machine = sites.machine_mut("us/us-1");
    let mut revision = machine.write("key", "first").await?;

    let restart_with = async |machine: &mut Machine, release| {
        machine.process.terminate()?;
        machine.process.wait_stopped().await?;
        machine.install_etcd(release)?;
        machine.start()
    };
    restart_with(machine, Release::newest()?).await?;
    poll("the node refuses the newest etcd", || async {
        ensure!(machine.log().contains("cannot be replaced by"));
        Ok(())
    })
    .await?;

    // The former etcd can still use the data, and the upgrade works in two steps.
    for release in [oldest, previous_etcd()?, Release::newest()?] {
        restart_with(machine, release).await?;
        machine.process.fully_ready().await?;
        let next = machine.write("key", "again").await?;
        ensure!(next > revision, "{} has lost the data", release.version);
        revision = next;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_warns_of_another_minor_version_of_etcd() -> Result<()> {
    let Some(old) = prerequisite::require("the previous release of etcd", previous_etcd())? else {
        return Ok(());
    };
    let _permits = all_permits().await;
    let mut sites = Installation::launch(&Plan::new(&[Group::site("us", 1)]), Vec::new()).await?;
    sites.fully_ready().await?;
    let hub = sites.site("us");
    for (role, release, warns) in [
        ("--site", old, true),
        ("--witness", old, true),
        ("--gateway", old, false),
        ("--site", Release::newest()?, false),
    ] {
        let printed = hub.run_json(&["token", role, "eu"]).await?;
        let token = printed["tokens"][0]["token"].as_str().context("no token")?;
        let dir = format!("--dir={}", sites.dir().join("new").display());
        let address = format!("--address={}", Ipv4Addr::from(hub.address.to_bits() + 1));
        let etcd = format!("--etcd={}", release.etcd.display());
        let command = ["join", token, "--dry-run", &dir, &address, &etcd];
        let output = hub.attempt(&command).await?.expect_success()?;
        ensure!(
            output.contains("but the hub has") == warns,
            "{role}: {output}"
        );
    }
    Ok(())
}

async fn upgrade_etcd(sites: &mut Installation) -> Result<()> {
    sites.fully_ready().await?;
    sites.wait_for_protection("eu/eu-1").await?;
    let new = Release::newest()?;
    let from = sites.write_marker("us").await?;
    let watchers = start_watchers(sites, from);
    let writer = Writer::start("sa", &sites.gateways[0].endpoint());
    let wait_for_load = async |sites: &Installation| {
        let revision = sites.write_marker("us").await?;
        sites
            .wait_for_revision(&sites.sites(), revision + 100)
            .await
    };
    let wait_for_version = async |machine: &Machine, release: &Release| {
        poll(&format!("the version of {}", machine.id), || async {
            let member = if machine.region == "ap" {
                machine.arbiter()?
            } else {
                machine.site_etcd()?
            };
            same(
                "version",
                member.status(StatusRequest {}).await?.version,
                release.version.to_string(),
            )
        })
        .await
    };
    for machine in sites.hubs.iter().chain([sites.machine("ap/ap-1")]) {
        wait_for_version(machine, previous_etcd()?).await?;
    }
    // A package's etcd starts with its node.
    for id in ["eu/eu-1", "ap/ap-1", "us/us-3"] {
        let machine = sites.machine_mut(id);
        machine.process.terminate()?;
        machine.process.wait_stopped().await?;
        machine.install_etcd(new)?;
        machine.start()?;
        machine.process.fully_ready().await?;
        wait_for_version(machine, new).await?;
        wait_for_load(sites).await?;
    }
    // The home can return to the older release, as it must to an adopted cluster.
    sites.wait_for_protection("eu/eu-1").await?;
    sites.switch_over("us", "eu", &[]).await?;
    wait_for_load(sites).await?;
    sites.wait_for_protection("eu/eu-1").await?;
    sites.switch_over("eu", "us", &[]).await?;
    wait_for_load(sites).await?;
    // Any other starts when it is its member's turn.
    let rest = ["us/us-1", "us/us-2"].map(|id| sites.machine(id));
    for machine in rest {
        machine.install_etcd(new)?;
    }
    for machine in rest {
        wait_for_version(machine, new).await?;
    }
    poll("the cluster has the new format", || async {
        let status = sites
            .site("us")
            .site_etcd()?
            .status(StatusRequest {})
            .await?;
        same(
            "format",
            status.storage_version,
            format!("3.{}.0", new.version.1),
        )
    })
    .await?;
    wait_for_load(sites).await?;
    sites.wait_for_protection("eu/eu-1").await?;
    sites.switch_over("us", "eu", &[]).await?;
    wait_for_load(sites).await?;
    check_history(sites, "eu", from, watchers, &[writer.end().await?]).await
}

/// The operator can go back only while some machine has the old release, so this returns from half-way.
async fn go_back_and_upgrade(sites: &mut Installation, old: &Path, new: &Path) -> Result<()> {
    // A new gateway is behind an old hub in `us`, and old gateways are behind a new hub while `eu` is the home.
    for program in [new, old] {
        replace(&mut sites.gateways[0], program).await?;
        replace_site(sites, "eu", program).await?;
    }
    for region in ["eu", "ap", "us"] {
        replace_site(sites, region, new).await?;
    }
    for node in 0..sites.gateways.len() {
        replace(&mut sites.gateways[node], new).await?;
        wait_for_writes(sites, "us").await?;
    }
    sites
        .site("eu")
        .run_verify()
        .await?
        .expect_success()
        .map(drop)
}

async fn replace_site(sites: &mut Installation, region: &str, program: &Path) -> Result<()> {
    replace(sites.site_mut(region), program).await?;
    wait_for_writes(sites, "us").await?;
    if region == "eu" {
        // Each release hands over to the other, and writes state that the other reads later.
        switch_over(sites, "us", "eu").await?;
        switch_over(sites, "eu", "us").await?;
    }
    Ok(())
}

/// Restarts a node with another binary, and the same directory.
async fn replace(machine: &mut Machine, program: &Path) -> Result<()> {
    machine.process.program = program.to_owned();
    machine.restart_with("").await
}

async fn switch_over(sites: &Installation, from: &str, to: &str) -> Result<()> {
    sites.switch_over(from, to, &[]).await?;
    wait_for_writes(sites, to).await
}

/// Waits until every region has written, and 100 more writes have reached every site.
async fn wait_for_writes(sites: &Installation, home: &str) -> Result<()> {
    sites.wait_settled(home).await?;
    let mut revision = 0;
    for region in REGIONS {
        revision = sites.write_marker(region).await?;
    }
    sites
        .wait_for_revision(&sites.sites(), revision + 100)
        .await
}
