//! Checks consistency while etcd members and gateways are killed and frozen.
//!
//! Concurrent clients use two gateways of a three-member etcd. Their operations must be linearizable, no
//! connection may see the revision decrease, and watchers must receive exactly the home's history.
//!
//! `MERIDIAN_SEED` sets the seed, `MERIDIAN_SECONDS` the duration, and `MERIDIAN_MINUTES` an upper limit for it.
#![allow(clippy::print_stdout, reason = "tests report progress")]

use std::{ops::Range, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::Cluster,
    compactions::{self, Outcome},
    gateway::{Gateway, GatewayPlan},
    installation::{Installation, Plan},
    registers::{self, PREFIX, RegisterClients, Registers},
    release::Release,
    runner::{Action::*, End, Fault, Preset, Round, Runner, Target, World},
    wait::{TIMEOUT, eventually},
    watcher::{Watcher, home_events},
};

const DEFAULT_SECONDS: u64 = 14;
const REGISTERS: u64 = 5;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Length of a fault, and of the pause after it. Longer than the election timeout of 0.5 s.
const HOLD_MS: Range<u64> = 1_200..1_201;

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
    let mut world = start().await?;
    let urls = world
        .direct_gateways
        .iter()
        .map(Gateway::endpoint)
        .collect();
    let registers = Registers::new(urls, campaign.seed, REGISTERS, CALL_TIMEOUT);
    let writers = RegisterClients::start(registers.clone(), 4);
    let clients = [0, 1, 2, 3].map(|n| tokio::spawn(compactions::run_client(registers.clone(), n)));

    inject_faults(&mut world).await?;

    writers.stop().await?;
    let mut history = Vec::new();
    for client in clients {
        history.extend(client.await??);
    }
    let refused = history
        .iter()
        .filter(|operation| operation.outcome == Outcome::Compacted);
    ensure!(refused.count() > 20, "too few operations met a compaction");
    compactions::check(&history)
}

async fn start() -> Result<World> {
    let cluster = Cluster::triple(Release::newest()?).await?;
    let mut gateways = Vec::new();
    for node in ["gw-1", "gw-2"] {
        let plan = GatewayPlan {
            node: node.to_owned(),
            ..GatewayPlan::new(cluster.endpoints())
        };
        gateways.push(Gateway::start(&plan).await?);
    }
    let mut world = World::new(Installation::without_machines(
        &Plan::default(),
        vec![cluster],
    )?)?;
    world.direct_gateways = gateways;
    Ok(world)
}

async fn run(campaign: Campaign) -> Result<()> {
    let mut world = start().await?;
    let urls: Vec<_> = world
        .direct_gateways
        .iter()
        .map(Gateway::endpoint)
        .collect();

    let watchers = [0, 0, 1, 1].map(|n| Watcher::start(&urls[n], &urls[n], PREFIX, 1));
    let registers = Registers::new(urls, campaign.seed, REGISTERS, CALL_TIMEOUT);
    let clients = RegisterClients::start(registers.clone(), 6);
    let readers =
        [0, 1].map(|n| tokio::spawn(registers::check_monotonic_reads(registers.clone(), n)));

    inject_faults(&mut world).await?;

    let histories = clients.stop().await?;
    for reader in readers {
        reader.await??;
    }
    let home = world.installation.clusters[0].connect(0)?;
    let last = eventually(TIMEOUT, "the final write", || {
        home.write(format!("{PREFIX}end"), "1")
    })
    .await?;
    let expected = home_events(&home, PREFIX, 1, last).await?;
    for watcher in watchers {
        watcher.check(&expected, last).await?;
    }
    registers::check_linearizable(&histories, 500)
}

async fn inject_faults(world: &mut World) -> Result<()> {
    let runner = Runner::new(world);
    let seconds = env_number("MERIDIAN_SECONDS").unwrap_or(DEFAULT_SECONDS);
    let length = runner.campaign.at_most(Duration::from_secs(seconds));
    runner.run(async |_| Ok(Cycle { length })).await
}

/// Cycles through five faults for this long.
struct Cycle {
    length: Duration,
}

impl<'w> Preset<&'w mut World> for Cycle {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner<&'w mut World>) -> Result<Option<Round>> {
        if runner.elapsed() >= self.length {
            return Ok(None);
        }
        let cluster = &runner.world.installation.clusters[0];
        let turn = (runner.campaign.seed % 5) as usize + runner.summary.rounds;
        let gateway = |action, index| Fault::new(action, Target::DirectGateway, [index]);
        let member = |action, index| Fault::new(action, Target::Member(0), [index]);
        let (fault, hold_ms) = match turn % 5 {
            0 => (member(Kill, cluster.leader().await?), HOLD_MS),
            1 => (gateway(Kill, 0), 0..0),
            2 => {
                // The leader and a follower are frozen in turn.
                let index = (cluster.leader().await? + turn % 2) % cluster.size();
                (member(Freeze, index), HOLD_MS)
            }
            3 => (gateway(Kill, 1), 0..0),
            _ => (gateway(Freeze, 0), HOLD_MS),
        };
        let round = Round::new(fault.label(), [fault], ());
        Ok(Some(round.holding(hold_ms).ending(End::HealAndWait)))
    }

    async fn after_healing(&mut self, runner: &mut Runner<&'w mut World>, _: &Round) -> Result<()> {
        runner.hold(HOLD_MS).await;
        Ok(())
    }
}
