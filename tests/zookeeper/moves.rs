//! Sessions and zxids when the home moves.

use std::{net::SocketAddr, time::Instant};

use anyhow::Result;
use meridian_gateway_zookeeper::proto::{ClientRequest, Error, EventType, Stat, WatchLists};
use meridian_testkit::ports;
use meridian_tests::installation::{Installation, Plan, SITES};

use crate::fixture::*;

/// Adds a gateway, and returns its ZooKeeper port.
pub(crate) async fn add_gateway(
    sites: &mut Installation,
    region: &str,
    max_session_timeout: &str,
) -> Result<SocketAddr> {
    let [address] = ports::free()?;
    let settings = format!(
        "[gateway.zookeeper]\nlisten = '{address}'\nmax_session_timeout = '{max_session_timeout}'"
    );
    sites.add_gateway(region, &settings).await?;
    sites.ready().await?;
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_survive_moves_unless_they_saw_lost_writes() -> Result<()> {
    let mut sites = Installation::start(&Plan::two_sites()?.without_gateways()).await?;
    let address = add_gateway(&mut sites, "sa", "20s").await?;
    let mut holder = connect(address).await?;
    run(&mut holder, &[create("/kept", EPHEMERAL)]).await?;

    sites
        .switch_over("us", "eu", &["--allow-direct-writes"])
        .await?;
    run(&mut holder, &[get("/kept"), create("/second", EPHEMERAL)]).await?;
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("eu").await?)
        .await?;

    // No standby receives the next write.
    sites.site_mut("us").process.kill();

    let mut loser = connect(address).await?;
    run(&mut loser, &[create("/lost", EPHEMERAL)]).await?;
    sites.site_mut("eu").process.kill();
    sites.site_mut("us").process.launch()?;
    sites.site("us").wait_for_stage("following").await?;
    let failover = Instant::now();
    sites
        .site("us")
        .run_move(&["failover", "--to", "us", "--accept-loss", "any"])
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
    let plan = Plan::automatic()?.managed().without_gateways();
    let mut sites =
        Installation::start(&plan.set(&format!("move.durability = {durability:?}"))).await?;
    let in_sync = sites.settle().await?.in_sync;
    let address = add_gateway(&mut sites, SITES[in_sync], max_session_timeout).await?;
    let mut writer = connect(address).await?;
    let mut holder = open(address, &new_session(6_000), false).await?;
    run(&mut holder, &[create("/lock", EPHEMERAL)]).await?;
    let session = holder.session.clone();
    drop(holder);
    let home = sites.settle().await?.home;
    sites.hubs[home].process.kill();

    let write = async {
        sites.gateways[0].write("after", "x").await?;
        run(
            &mut writer,
            &[create("/brief", PERSISTENT), delete("/brief")],
        )
        .await
    };
    let (mut holder, _) = tokio::try_join!(open(address, &session, false), write)?;
    let restore = ClientRequest::SetWatches2 {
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
