//! Checks consistency while etcd members and gateways are killed and frozen.
//!
//! Concurrent clients use two gateways of a three-member etcd. Their operations must be linearizable, no
//! connection may see the revision decrease, and watchers must receive exactly the home's history.
//!
//! `MERIDIAN_SEED` sets the seed, `MERIDIAN_SECONDS` the duration, and `MERIDIAN_MINUTES` an upper limit for it.
#![allow(clippy::print_stdout, reason = "tests report progress")]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::Cluster,
    compactions::{self, Outcome},
    gateway::{Gateway, GatewayPlan},
    registers::{self, Histories, PREFIX, Registers},
    release::Release,
    wait::{TIMEOUT, eventually},
    watcher::{Watcher, compare, home_events},
};
use rustix::process::Signal;
use tokio::time::sleep;

const DEFAULT_SECONDS: u64 = 14;
const REGISTERS: u64 = 5;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Length of a fault, and of the pause after it. Longer than the election timeout of 0.5 s.
const FAULT_INTERVAL: Duration = Duration::from_millis(1_200);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_are_linearizable_under_faults() -> Result<()> {
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    if !meridian_tests::linearize::can_check()? {
        return Ok(());
    }
    run(campaign)
        .await
        .with_context(|| format!("MERIDIAN_SEED={}", campaign.seed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compactions_are_linearizable_under_faults() -> Result<()> {
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    let (mut cluster, mut gateways) = start().await?;
    let urls = gateways.iter().map(Gateway::endpoint).collect();
    let registers = Registers::new(urls, campaign.seed, REGISTERS, CALL_TIMEOUT);
    let writers = [0, 1, 2, 3].map(|n| tokio::spawn(registers::run_client(registers.clone(), n)));
    let clients = [0, 1, 2, 3].map(|n| tokio::spawn(compactions::run_client(registers.clone(), n)));

    inject_faults(campaign, &mut cluster, &mut gateways).await?;
    registers.stop();

    for writer in writers {
        writer.await??;
    }
    let mut history = Vec::new();
    for client in clients {
        history.extend(client.await??);
    }
    let refused = history.iter().filter(|it| it.outcome == Outcome::Compacted);
    ensure!(refused.count() > 20, "too few operations met a compaction");
    compactions::check(&history)
}

async fn start() -> Result<(Cluster, Vec<Gateway>)> {
    let cluster = Cluster::triple(Release::newest()?).await?;
    let mut gateways = Vec::new();
    for node in ["gw-1", "gw-2"] {
        let plan = GatewayPlan {
            node: node.to_owned(),
            ..GatewayPlan::new(cluster.endpoints())
        };
        gateways.push(Gateway::start(&plan).await?);
    }
    Ok((cluster, gateways))
}

async fn run(campaign: Campaign) -> Result<()> {
    let (mut cluster, mut gateways) = start().await?;
    let urls: Vec<_> = gateways.iter().map(Gateway::endpoint).collect();

    let watchers = [0, 0, 1, 1].map(|n| Watcher::start(&urls[n], &urls[n], PREFIX, 1));
    let registers = Registers::new(urls, campaign.seed, REGISTERS, CALL_TIMEOUT);
    let clients =
        [0, 1, 2, 3, 4, 5].map(|n| tokio::spawn(registers::run_client(registers.clone(), n)));
    let readers =
        [0, 1].map(|n| tokio::spawn(registers::check_monotonic_reads(registers.clone(), n)));

    inject_faults(campaign, &mut cluster, &mut gateways).await?;
    registers.stop();

    let mut histories = Histories::new();
    for client in clients {
        for (key, operation) in client.await?? {
            histories.entry(key).or_default().push(operation);
        }
    }
    for reader in readers {
        reader.await??;
    }
    let home = cluster.connect(0)?;
    let last = eventually(TIMEOUT, "the final write", || {
        home.write(format!("{PREFIX}end"), "1")
    })
    .await?;
    let expected = home_events(&home, PREFIX, 1, last).await?;
    for watcher in watchers {
        let name = watcher.name.clone();
        let reached = watcher.wait_for(last, TIMEOUT).await;
        compare(&name, &watcher.stop().await?, &expected)?;
        reached?;
    }
    registers::check_linearizable(&histories, 500)
}

/// Cycles through five faults and undoes each.
async fn inject_faults(
    campaign: Campaign,
    cluster: &mut Cluster,
    gateways: &mut [Gateway],
) -> Result<()> {
    let seconds = env_number("MERIDIAN_SECONDS").unwrap_or(DEFAULT_SECONDS);
    let deadline = Instant::now() + campaign.at_most(Duration::from_secs(seconds));

    for round in (campaign.seed % 5..).take_while(|_| Instant::now() < deadline) {
        match round % 5 {
            0 => {
                let leader = cluster.leader().await?;
                cluster.kill(leader);
                sleep(FAULT_INTERVAL).await;
                cluster.restart(leader)?;
                cluster.wait_healthy(leader).await?;
            }
            fault @ (1 | 3) => {
                let gateway = &mut gateways[usize::from(fault == 3)];
                gateway.restart()?;
                gateway.ready().await?;
            }
            2 => {
                // The leader and a follower in turn.
                let member =
                    (cluster.leader().await? + usize::from(round % 2 == 1)) % cluster.size();
                cluster.pause(member)?;
                sleep(FAULT_INTERVAL).await;
                cluster.resume(member)?;
            }
            _ => {
                gateways[0].process().signal(Signal::STOP)?;
                sleep(FAULT_INTERVAL).await;
                gateways[0].process().signal(Signal::CONT)?;
            }
        }
        sleep(FAULT_INTERVAL).await;
    }
    Ok(())
}
