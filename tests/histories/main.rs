//! Concurrent clients on two gateways before a three-member etcd, with the leader killed, a follower frozen
//! and gateways restarted in the middle; what the clients saw is then judged.
//!
//! Method: every operation on a key is recorded with its call and its return, and the linearizable ones of
//! each key must have an order (`linearize`). Watches are compared with the home's own history: in order,
//! nothing missing, nothing twice. Connections may not go back at any level.
//!
//! `MERIDIAN_SECONDS` makes it long, `MERIDIAN_MINUTES` is the most. `MERIDIAN_SEED` decides what the clients try
//! and which trouble comes first; what comes of it hangs on the machine as well. The leader is only frozen if `MERIDIAN_FREEZE_LEADER` is set: etcd's
//! own reads can be stale then (etcd #20418).
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod chaos;
mod watchers;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::{Cluster, UnplannedElection},
    gateway::{Gateway, GatewayPlan},
    registers::{self, Histories, Registers},
    release::Release,
};
use tokio::sync::Mutex;

/// Time of trouble, unless told otherwise: three kinds of it fit in.
const SECONDS: u64 = 14;

/// Runs, of which all but the last may be spoiled by a machine that stands still.
const RUNS: usize = 3;

/// A call is given up after this.
const PATIENCE: Duration = Duration::from_secs(3);

/// Keys the clients meet on.
pub(crate) const KEYS: u64 = 5;

/// What all parts of the test share.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) cluster: Mutex<Cluster>,
    pub(crate) gateways: [Mutex<Gateway>; 2],
    pub(crate) urls: [String; 2],
    pub(crate) seed: u64,
    pub(crate) registers: Arc<Registers>,
}

impl World {
    async fn start(release: &'static Release, seed: u64) -> Result<Arc<Self>> {
        let cluster = Cluster::triple(release).await?;
        let first = Gateway::start(&GatewayPlan::new(cluster.endpoints())).await?;
        let second = GatewayPlan {
            node: "gw-2".to_owned(),
            ..GatewayPlan::new(cluster.endpoints())
        };
        let second = Gateway::start(&second).await?;
        let urls = [first.endpoint(), second.endpoint()];
        let gateways = [Mutex::new(first), Mutex::new(second)];
        let registers = Registers::new(urls.to_vec(), seed, KEYS, PATIENCE);
        Ok(Arc::new(Self {
            cluster: Mutex::new(cluster),
            gateways,
            urls,
            seed,
            registers,
        }))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trouble_at_the_home_and_at_gateways_shows_in_no_history() -> Result<()> {
    let campaign = Campaign::from_env();
    println!("MERIDIAN_SEED={}", campaign.seed);
    for _ in 1..RUNS {
        match run(campaign).await {
            Err(refusal) if refusal.is::<UnplannedElection>() => println!("void, {refusal:#}"),
            told => return told.with_context(|| format!("MERIDIAN_SEED={}", campaign.seed)),
        }
    }
    run(campaign)
        .await
        .with_context(|| format!("MERIDIAN_SEED={}", campaign.seed))
}

async fn run(campaign: Campaign) -> Result<()> {
    let seconds = env_number("MERIDIAN_SECONDS").unwrap_or(SECONDS);
    let world = World::start(Release::newest()?, campaign.seed).await?;
    let term = world.cluster.lock().await.term().await?;
    let mut writing = Vec::new();
    for client in 0..6 {
        writing.push(tokio::spawn(registers::run_client(
            world.registers.clone(),
            client,
        )));
    }
    let mut reading = Vec::new();
    for gateway in 0..2 {
        reading.push(tokio::spawn(registers::read_levels(
            world.registers.clone(),
            gateway,
        )));
    }
    let mut watching = Vec::new();
    for gateway in [0, 0, 1, 1] {
        watching.push(tokio::spawn(watchers::follow(world.clone(), gateway)));
    }
    let time = campaign.at_most(Duration::from_secs(seconds));
    let elections = chaos::make(&world, time).await?;
    world.registers.stop();
    let mut history = Histories::new();
    for client in writing {
        for (key, operation) in client.await?? {
            history.entry(key).or_default().push(operation);
        }
    }
    for reader in reading {
        reader.await??;
    }
    let truth = watchers::truth(&world).await?;
    for watcher in watching {
        watchers::compare(&truth, &watcher.await??)?;
    }
    let judged = registers::check_linearizable(&history, 500);
    let unmeant = world.cluster.lock().await.term().await? - term > elections;
    match judged {
        Err(refusal) if unmeant => Err(refusal.context(UnplannedElection)),
        judged => judged,
    }
}
