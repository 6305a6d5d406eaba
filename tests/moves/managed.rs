//! Sites whose nodes run etcd themselves, and repair it without an operator.

use std::{fs, os::unix::fs::FileExt, path::PathBuf};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{LeaseTimeToLiveRequest, MemberListRequest, PutRequest};

use meridian_tests::{
    client::Client,
    installation::{Group, Installation, Machine, Plan, SITE_ETCD_PORT},
    plain_http, request,
    wait::{TIMEOUT, eventually, poll},
};
use serde_json::Value;

use crate::{assert_equal, permit};

fn member(machine: &Machine, path: &str) -> PathBuf {
    machine.dir.join("etcd/site").join(path)
}

async fn until(machine: &Machine, what: &str, check: impl AsyncFn() -> Result<()>) -> Result<()> {
    poll(what, || check())
        .await
        .with_context(|| machine.process.log_tail())
}

async fn status_is(machine: &Machine, what: &str, check: impl Fn(&Value) -> bool) -> Result<()> {
    until(machine, what, async || {
        let status = machine.status().await?;
        ensure!(check(&status), "{}", status["problems"]);
        Ok(())
    })
    .await
}

async fn reports(machine: &Machine, text: &str) -> Result<()> {
    status_is(machine, text, |status| {
        status["problems"].to_string().contains(text)
    })
    .await
}

/// Waits until the machine's member has a new write of `home`, and everything before it.
async fn follows(machine: &Machine, home: &Machine) -> Result<()> {
    let revision = home.write("marker", "1").await?;
    until(machine, "the member equals the home", async || {
        assert_equal(&machine.site_etcd()?, &home.site_etcd()?, revision).await
    })
    .await
}

async fn has_voters(machine: &Machine, count: usize) -> Result<()> {
    let etcd = machine.site_etcd()?;
    until(machine, "all members vote", async || {
        let members = etcd
            .member_list(MemberListRequest::default())
            .await?
            .members;
        let voters = members.iter().filter(|member| !member.is_learner);
        ensure!(voters.count() == count, "{members:?}");
        Ok(())
    })
    .await
}

async fn take_over(machine: &Machine) -> Result<()> {
    let failover = [
        "move",
        "failover",
        "--to",
        &machine.region,
        "--accept-loss=any",
    ];
    until(machine, "the failover succeeds", async || {
        machine.run(&failover).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn former_home_saves_its_lost_writes_and_rewinds_although_it_is_killed() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?.managed().without_gateways()).await?;
    let gateway = sites.new_gateway("us", None, &[]).await?.dir.join("node");
    let [us, eu] = &mut sites.hubs[..] else {
        unreachable!()
    };
    us.write("first", "1").await?;
    let lease = us.connect()?.grant(600).await?;
    us.connect()?
        .put(PutRequest {
            lease,
            ..request::put("leased", "1")
        })
        .await?;
    follows(eu, us).await?;
    let stranger = Client::connect(&format!(
        "https://{}:{SITE_ETCD_PORT}#{}",
        us.address,
        gateway.display()
    ))?;
    ensure!(
        stranger.revision().await.is_err(),
        "any certificate of the CA opens etcd"
    );

    eu.kill().await?;
    us.connect()?.revoke(lease).await?;
    us.write("lost", "1").await?;
    us.kill().await?;
    eu.process.launch()?;
    take_over(eu).await?;
    eu.write("new", "1").await?;

    eu.run(&["move", "pause"]).await?;
    us.process.launch()?;
    reports(us, "waits: repairs are paused").await?;
    eu.run(&["move", "resume"]).await?;
    for step in ["work/rewind/snapshot.db", "previous"] {
        us.process.launch()?;
        let is_reached = || member(us, step).exists() || member(us, "previous").exists();
        eventually(TIMEOUT, step, async || {
            is_reached().then_some(()).context("missing")
        })
        .await?;
        us.kill().await?;
    }
    us.process.launch()?;
    follows(us, eu).await?;
    let keys = us
        .site_etcd()?
        .lease_time_to_live(LeaseTimeToLiveRequest {
            id: lease,
            keys: true,
        })
        .await?
        .keys;
    ensure!(
        keys == ["leased"],
        "the revoked lease has the keys {keys:?}"
    );
    reports(us, "lost-writes-").await?;
    let tail = us.attempt(&["lost-writes"]).await?.expect_success()?;
    ensure!(
        tail.contains("\"lost\": (absent) -> \"1\"") && tail.contains("2 revisions are lost"),
        "{tail}"
    );
    us.run(&["lost-writes", "--acknowledge"]).await?;
    status_is(us, "nothing is wrong", |status| {
        status["problems"] == Value::Array(Vec::new())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_lost_disk_is_replaced_but_never_by_an_empty_home() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?.managed().without_gateways()).await?;
    let [us, eu] = &mut sites.hubs[..] else {
        unreachable!()
    };
    follows(eu, us).await?;

    eu.kill().await?;
    let database = fs::File::options()
        .write(true)
        .open(member(eu, "data/member/snap/db"))?;
    database.write_all_at(&[0xff; 16384], 0)?;
    eu.process.launch()?;
    follows(eu, us).await?;
    reports(eu, "kept-1").await?;

    us.kill().await?;
    fs::remove_dir_all(us.dir.join("etcd"))?;
    us.process.launch()?;
    reports(us, "it is still the home").await?;
    ensure!(!member(us, "data").exists(), "an empty home has started");
    take_over(eu).await?;
    follows(us, eu).await
}

#[tokio::test(flavor = "multi_thread")]
async fn site_of_three_members_is_in_sync_again_after_an_automatic_failover() -> Result<()> {
    let _permit = permit().await;
    let mut plan = Plan::automatic()?.managed().without_gateways();
    plan.groups[0].machines = 3;
    let sites = Installation::start(&plan).await?;
    let (eu, us) = sites.hubs.split_last().context("no machine")?;
    let is_in_sync = |region| move |status: &Value| status["site"]["failover"]["in_sync"] == region;
    has_voters(&us[0], 3).await?;
    follows(eu, &us[0]).await?;
    status_is(eu, "eu is in sync", is_in_sync("eu")).await?;

    // Like a write that was in flight when the hubs stopped.
    us.iter().try_for_each(|machine| machine.process.freeze())?;
    us[0].site_etcd()?.write("unseen", "1").await?;
    eu.write("new", "1").await?;
    us.iter().try_for_each(|machine| machine.process.thaw())?;
    status_is(eu, "us is in sync", is_in_sync("us")).await?;
    let is_saved = |file: &fs::DirEntry| {
        file.file_name()
            .to_string_lossy()
            .starts_with("lost-writes-")
            && fs::read_to_string(file.path()).is_ok_and(|text| text.contains("unseen"))
    };
    let files = us
        .iter()
        .flat_map(|machine| fs::read_dir(machine.dir.join("site")));
    ensure!(
        files.flatten().flatten().any(|file| is_saved(&file)),
        "the repair has dropped a write without saving it"
    );
    for machine in us {
        follows(machine, eu).await?;
        has_voters(machine, 3).await?;
        status_is(machine, "nothing waits", |status| {
            status["repairs"] == Value::Array(Vec::new())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn last_site_that_waits_for_a_standby_writes_after_the_advised_commands() -> Result<()> {
    const ADVICE: &str = "config set move.on_standby_loss=continue";
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::automatic()?.managed().without_gateways()).await?;
    sites
        .site("us")
        .run(&["config", "set", "move.on_standby_loss=wait"])
        .await?;
    sites.settle().await?;
    sites.kill(&["us/us-1", "ap/ap-1"]).await?;
    let eu = sites.site("eu");
    until(eu, "the recovery is accepted", async || {
        eu.run(&["recover", "--dry-run"]).await.map(drop)
    })
    .await?;
    let output = eu.run(&["recover", "--yes"]).await?;
    ensure!(output.contains(ADVICE), "{output}");
    until(eu, "the status has the same advice", async || {
        let overview = eu.overview().await?.to_string();
        ensure!(overview.contains(ADVICE), "{overview}");
        Ok(())
    })
    .await?;
    eu.run(&ADVICE.split(' ').collect::<Vec<_>>()).await?;
    eu.write("alone", "1").await?;
    eu.run(&["remove", "us/us-1"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_appear_in_the_metrics_the_log_and_the_status() -> Result<()> {
    let _permit = permit().await;
    let plan = Plan::automatic()?
        .with(Group::site("us", 2))
        .managed()
        .without_gateways();
    let mut sites = Installation::start(&plan).await?;
    for (machine, clusters) in [
        (sites.machine("eu/eu-1"), &["site-eu", "arbiter"][..]),
        (&sites.witnesses[0], &["arbiter"]),
    ] {
        until(machine, "the node has its members' metrics", async || {
            let page = plain_http::get(machine.admin(), "/metrics").await?.body;
            for cluster in clusters {
                let series = format!("\netcd_server_has_leader{{etcd_cluster=\"{cluster}\"}} 1\n");
                ensure!(
                    str::from_utf8(&page)?.contains(&series),
                    "{series} is missing"
                );
            }
            Ok(())
        })
        .await?;
    }

    has_voters(sites.machine("us/us-1"), 3).await?;
    sites.machine_mut("us/us-3").kill().await?;
    let us = sites.machine("us/us-1");
    until(us, "the loss is one item", async || {
        let status = us.run(&["status"]).await?;
        for part in [
            "2 of 3 healthy  us-",
            " of 8.00 GiB",
            "Backup: None",
            "ATTENTION\n✕ us/us-3 does not respond",
            "`meridian remove us/us-3`",
        ] {
            ensure!(status.contains(part), "{part} is not in\n{status}");
        }
        ensure!(!status.contains("degraded"), "{status}");
        let doctor = us.attempt(&["doctor"]).await?.output;
        ensure!(
            doctor.contains("us/us-3 does not respond") && doctor.contains("errors: 1,"),
            "{doctor}"
        );
        ensure!(
            us.process
                .log()
                .contains("etcd: lost TCP streaming connection"),
            "etcd's warning is missing"
        );
        Ok(())
    })
    .await
}
