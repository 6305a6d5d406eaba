//! Sessions and zxids when the home moves.

use std::time::Instant;

use anyhow::Result;
use meridian_gateway_zookeeper::proto::{Error, EventType, Request, Stat, WatchLists};
use meridian_testkit::ports;
use meridian_tests::{
    deployment::{Component, Deployment, Roles},
    link::{Node, NodePlan},
    sites::{REGIONS, STAGE_TIMEOUT, Sites, SitesPlan},
};

use crate::fixture::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_survive_moves_unless_they_saw_lost_writes() -> Result<()> {
    let (mut sites, [address]) = (Sites::start(&SitesPlan::new(1)).await?, ports::free()?);
    let hubs = Vec::from_iter(sites.sites.iter().map(|site| site.listen));
    let plan = NodePlan {
        replica: format!(
            "[gateway.zookeeper]\nlisten = \"{address}\"\nmax_session_timeout = \"20s\""
        ),
        ..NodePlan::new("sa", "gw-0")
    };
    let _gateway = Node::launch(&plan, &hubs, &sites.authority, sites.dir())?;
    let mut holder = connect(address).await?;
    run(&mut holder, &[create("/kept", EPHEMERAL)]).await?;

    sites
        .site("us")
        .run_move(&["switchover", "--to", "eu", "--allow-direct-writes"])
        .await?
        .expect_success()?;
    run(&mut holder, &[get("/kept"), create("/second", EPHEMERAL)]).await?;
    sites
        .wait_for_revision(&REGIONS, sites.write_marker("eu").await?)
        .await?;

    // No standby receives the next write.
    sites.site_mut("us").process.kill();
    sites.site_mut("ap").process.kill();
    let mut loser = connect(address).await?;
    run(&mut loser, &[create("/lost", EPHEMERAL)]).await?;
    sites.site_mut("eu").process.kill();
    sites.site_mut("ap").process.launch()?;
    sites
        .site("ap")
        .wait_for_stage("following", STAGE_TIMEOUT)
        .await?;
    let failover = Instant::now();
    sites
        .site("ap")
        .run_move(&["failover", "--to", "ap", "--accept-loss", "any"])
        .await?
        .expect_success()?;

    assert_eq!(
        open(address, &loser.session, false)
            .await?
            .session
            .timeout_ms,
        0
    );
    run(
        &mut connect(address).await?,
        &[create("/persistent", PERSISTENT)],
    )
    .await?;
    assert!(
        failover.elapsed().as_secs() < 21,
        "the grace period delayed a persistent node"
    );
    let mut holder = open(address, &holder.session, false).await?;
    assert!(
        failover.elapsed().as_secs() >= 21,
        "an owner reconnected during the grace period"
    );
    assert_eq!(
        holder
            .call(watch("/second"))
            .await?
            .parse::<Stat>()?
            .ephemeral_owner,
        holder.session.session
    );
    assert_eq!(code(&mut holder, get("/lost")).await?, Error::NoNode as i32);
    assert!(holder.session.last_zxid >> 32 > loser.session.last_zxid >> 32);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_holder_keeps_its_node_and_misses_no_event_in_an_automatic_failover() -> Result<()> {
    // The grace period is longer than twice the holder's timeout, for which events are normally replayed.
    hold_lock_during_failover("home", "20s").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn synchronous_failover_has_no_grace_period() -> Result<()> {
    // It would outlast the test.
    hold_lock_during_failover("standby", "10m").await
}

async fn hold_lock_during_failover(durability: &str, max_session_timeout: &str) -> Result<()> {
    let mut sites = Deployment::start(1, &format!("durability = {durability:?}"), None).await?;
    let Roles { home, in_sync, .. } = sites.settle().await?;
    let [address] = ports::free()?;
    let gateway = sites.server(in_sync, Component::Gateway);
    gateway.command.envs([
        (
            "MERIDIAN__GATEWAY__ZOOKEEPER__LISTEN",
            &*address.to_string(),
        ),
        (
            "MERIDIAN__GATEWAY__ZOOKEEPER__MAX_SESSION_TIMEOUT",
            max_session_timeout,
        ),
    ]);
    gateway.restart().await?;
    let mut writer = connect(address).await?;
    let mut holder = open(address, &new_session(6_000), false).await?;
    run(&mut holder, &[create("/lock", EPHEMERAL)]).await?;
    let session = holder.session.clone();
    drop(holder);
    sites.settle().await?;
    for part in sites.hubs().chain([Component::Etcd]) {
        sites.server(home, part).kill();
    }

    let write = async {
        sites.write(in_sync, "after", "x").await?;
        run(
            &mut writer,
            &[create("/brief", PERSISTENT), delete("/brief")],
        )
        .await
    };
    let (mut holder, _) = tokio::try_join!(open(address, &session, false), write)?;
    let restore = Request::SetWatches2 {
        lists: WatchLists {
            last_zxid: session.last_zxid,
            ..WatchLists::default()
        },
        persistent: vec!["/brief".to_owned()],
        recursive: Vec::new(),
    };
    let replies = run(
        &mut holder,
        &[restore, watch("/lock"), create("/next", EPHEMERAL)],
    )
    .await?;
    assert_eq!(replies[1].parse::<Stat>()?.ephemeral_owner, session.session);
    assert!(holder.session.last_zxid > session.last_zxid);
    let expected =
        [EventType::Created, EventType::Deleted].map(|kind| (kind as i32, "/brief".to_owned()));
    assert_eq!(holder.events, expected);
    Ok(())
}
