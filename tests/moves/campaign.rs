//! Kills a hub, a gateway, an etcd member or the command during each of a series of switchovers.
//!
//! Every move must complete or roll back. No acknowledged write or watch event may be lost, registers must be
//! linearizable, the clusters must end up equal, and leases must keep their keys and TTLs.

use std::{collections::HashSet, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::LeaseTimeToLiveRequest;
use meridian_tests::{
    campaign::{Campaign, env_number},
    client::Client,
    cluster::Cluster,
    expect,
    installation::{Installation, Machine, Plan, REGIONS},
    registers::{self, Histories, Registers},
    request,
    wait::{TIMEOUT, eventually},
    watcher::{Watcher, compare, home_events},
};

use crate::{
    assert_equal,
    load::{PREFIX, WriteReport, Writer},
    permit, start_watchers,
};

const MOVES: u64 = 4;

/// Most moves take less time than this.
const KILL_DELAY_MAX_MS: u64 = 250;

/// Longer than the test, because nothing renews the leases.
const TTL: i64 = 3_600;

const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Victim {
    None,
    HomeHub,
    TargetHub,
    OtherHub,
    HomeMember,
    TargetMember,
    Gateway,
    Command,
}

const VICTIMS: [Victim; 8] = [
    Victim::HomeHub,
    Victim::TargetHub,
    Victim::Command,
    Victim::HomeMember,
    Victim::TargetMember,
    Victim::Gateway,
    Victim::OtherHub,
    Victim::None,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_any_process_during_a_switchover_loses_no_write() -> Result<()> {
    let _permit = permit().await;
    if !meridian_tests::linearize::can_check()? {
        return Ok(());
    }
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    let mut rng = fastrand::Rng::with_seed(campaign.seed);
    let mut sites =
        Installation::start(&Plan::three_sites()?.set("move.home_lease = '20s'")).await?;
    let from = sites.write_marker("us").await?;
    let followers = start_watchers(&sites, from);
    let leases = leased(&sites).await?;
    let urls: Vec<String> = sites.gateways.iter().map(|node| node.endpoint()).collect();
    let registers = Registers::new(urls, campaign.seed, 3, REGISTER_TIMEOUT);
    let clients: Vec<_> = (0..3)
        .map(|client| tokio::spawn(registers::run_client(Arc::clone(&registers), client)))
        .collect();
    let writers: Vec<Writer> = (sites.gateways.iter())
        .map(|node| Writer::start(&node.region, &node.endpoint()))
        .collect();
    let started = std::time::Instant::now();
    let moves =
        env_number("MERIDIAN_MOVES").unwrap_or(if campaign.is_timed() { u64::MAX } else { MOVES });
    let mut home = "us";
    for turn in 0..moves {
        if campaign.is_over(started) {
            break;
        }
        let others: Vec<&str> = REGIONS.into_iter().filter(|r| *r != home).collect();
        let to = others[rng.usize(..others.len())];
        let victim = match turn {
            // A short run covers the most important victims.
            0..4 => VICTIMS[usize::try_from(turn)?],
            _ => VICTIMS[rng.usize(..VICTIMS.len())],
        };
        let after = Duration::from_millis(rng.u64(..KILL_DELAY_MAX_MS));
        interrupted(&mut sites, (home, to), victim, after)
            .await
            .with_context(|| format!("{turn}: {home} to {to}, {victim:?} after {after:?}"))?;
        let now = wait_settled(&sites)
            .await
            .with_context(|| format!("{turn}: {home} to {to}, {victim:?} after {after:?}"))
            .with_context(|| sites.log_tails())?;
        println!("{turn}: {home} to {to}, {victim:?} killed after {after:?}: {now} is home");
        home = now;
        for region in REGIONS {
            sites
                .write_marker(region)
                .await
                .with_context(|| sites.log_tails())?;
        }
    }
    registers.stop();
    let mut history = Histories::new();
    for client in clients {
        for (key, operation) in client.await?? {
            history.entry(key).or_default().push(operation);
        }
    }
    registers::check_linearizable(&history, 50)?;
    let mut all = Vec::new();
    for writer in writers {
        all.push(writer.end().await?);
    }
    check_history(&sites, home, from, followers, &all).await?;
    assert_leases(&sites.gateways[0].connect()?, &leases).await
}

/// Creates a leased key through each gateway.
async fn leased(sites: &Installation) -> Result<Vec<i64>> {
    let mut leases = Vec::new();
    for node in &sites.gateways {
        let client = node.connect()?;
        let lease = client.lease_grant(request::lease(TTL)).await?.id;
        let mut put = request::put(format!("leased/{lease}"), "x");
        put.lease = lease;
        client.put(put).await?;
        leases.push(lease);
    }
    Ok(leases)
}

async fn assert_leases(home: &Client, leases: &[i64]) -> Result<()> {
    for id in leases {
        let request = LeaseTimeToLiveRequest {
            id: *id,
            keys: true,
        };
        let found = home.lease_time_to_live(request).await?;
        let key = format!("leased/{id}");
        expect::same("granted TTL", found.granted_ttl, TTL)?;
        expect::same("its keys", found.keys, vec![key])?;
    }
    Ok(())
}

/// Starts a move, then kills and restarts `victim`.
async fn interrupted(
    sites: &mut Installation,
    (home, to): (&str, &str),
    victim: Victim,
    after: Duration,
) -> Result<()> {
    let mut command = sites
        .site(home)
        .command(&["move", "switchover", "--to", to])
        .spawn()?;
    // The delay is part of the fault, not a wait for a state.
    tokio::time::sleep(after).await;
    let other = REGIONS.into_iter().find(|r| *r != home && *r != to);
    match victim {
        Victim::None => {}
        Victim::Command => command.kill().await?,
        Victim::HomeHub => restart_hub(sites.site_mut(home))?,
        Victim::TargetHub => restart_hub(sites.site_mut(to))?,
        Victim::OtherHub => restart_hub(sites.site_mut(other.context("a third region")?))?,
        Victim::HomeMember => restart_member(sites.cluster_mut(home)).await?,
        Victim::TargetMember => restart_member(sites.cluster_mut(to)).await?,
        Victim::Gateway => {
            let node = &mut sites.gateways[0].process;
            node.kill();
            node.launch()?;
        }
    }
    Ok(())
}

fn restart_hub(site: &mut Machine) -> Result<()> {
    site.process.kill();
    site.process.launch()
}

async fn restart_member(cluster: &mut Cluster) -> Result<()> {
    cluster.kill(0);
    cluster.restart(0)?;
    cluster.wait_healthy(0).await
}

/// Waits until one site leads and the others follow. Returns the home.
async fn wait_settled(sites: &Installation) -> Result<&'static str> {
    eventually(TIMEOUT, "one site leads and all others follow", || async {
        let mut leads = Vec::new();
        for region in REGIONS {
            let status = sites.site(region).site_status().await?;
            match status["stage"].as_str() {
                Some("leading") if status["record"]["phase"] == "open" => leads.push(region),
                Some("following") => {
                    let mirror = &status["mirror"]["state"];
                    ensure!(mirror == "following", "{region}: {status}");
                }
                _ => anyhow::bail!("{region}: {status}"),
            }
        }
        ensure!(leads.len() == 1, "{leads:?} lead");
        anyhow::Ok(leads[0])
    })
    .await
}

async fn check_history(
    sites: &Installation,
    home: &str,
    from: i64,
    followers: Vec<Watcher>,
    all: &[WriteReport],
) -> Result<()> {
    let until = sites.write_marker(home).await?;
    sites.wait_for_revision(&sites.sites(), until).await?;
    let client = sites.site(home).site_etcd()?;
    for region in REGIONS {
        let other = sites.site(region).site_etcd()?;
        let same = assert_equal(&client, &other, until).await;
        same.with_context(|| format!("{home} and {region}"))?;
    }
    let written = all.iter().flat_map(|report| &report.acknowledged);
    let last = written.clone().map(|write| write.revision).max();
    let truth = home_events(
        &client,
        PREFIX,
        from,
        last.context("no write was acknowledged")?,
    )
    .await?;
    let made: HashSet<i64> = truth.iter().map(|seen| seen.revision).collect();
    for write in written {
        ensure!(
            made.contains(&write.revision),
            "an acknowledged write is not in the log: {write:?}"
        );
    }
    for report in all {
        let acknowledged = report.acknowledged.len();
        ensure!(
            acknowledged > 10,
            "only {acknowledged} writes: the test is inconclusive"
        );
        println!(
            "{acknowledged} writes acknowledged, {} refused, {} with an unknown outcome, the longest took {:?}",
            report.refused.len(),
            report.unknown.len(),
            report.longest
        );
    }
    for follower in followers {
        follower.wait_for(last.unwrap_or_default(), TIMEOUT).await?;
        let name = follower.name.clone();
        compare(&name, &follower.stop().await?, &truth)?;
    }
    Ok(())
}
