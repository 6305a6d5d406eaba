//! Switchovers: planned, without loss.

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    ask,
    campaign::{Campaign, number},
    regions::{Follower, compare, truth},
    sites::{PATIENCE, REGIONS, Sites},
};

use crate::{
    alone, equal,
    load::{PREFIX, Told, Writer},
    unhurt, watched,
};

/// Moves one after the other, unless told otherwise: out, on and back.
const MOVES: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_goes_round_and_no_client_notices() -> Result<()> {
    let _machine = alone().await;
    let told = Campaign::told();
    println!("MERIDIAN_SEED={}", told.seed);
    unhurt(async |world| go_round(world, fastrand::Rng::with_seed(told.seed)).await).await
}

async fn go_round(world: &Sites, mut chances: fastrand::Rng) -> Result<()> {
    let from = world.mark("us").await?;
    let followers = watched(world, from);
    let writers = world
        .nodes
        .iter()
        .map(|node| Writer::start(&node.region, &node.endpoint()));
    let writers: Vec<Writer> = writers.collect();
    let mut home = "us";
    let mut terms = raft_terms(world).await?;
    for turn in 0..number("MERIDIAN_MOVES").unwrap_or(MOVES) {
        let others: Vec<&str> = REGIONS.into_iter().filter(|r| *r != home).collect();
        let to = others[chances.usize(..others.len())];
        let moved = world.site(home).moves(&["switchover", "--to", to]).await?;
        let said = moved.well().with_context(|| world.log_tails())?;
        println!("{turn}: {home} to {to}\n{said}");
        world.settled(to).await?;
        home = to;
        // Each move is one under load: every gateway has written at the new home.
        for region in REGIONS {
            world.mark(region).await?;
        }
        let before = std::mem::replace(&mut terms, raft_terms(world).await?);
        ensure!(
            terms.iter().min() > before.iter().max(),
            "raft terms went from {before:?} to {terms:?}"
        );
    }
    let mut all: Vec<Told> = Vec::new();
    for writer in writers {
        all.push(writer.end().await?);
    }
    for (told, region) in all.iter().zip(REGIONS) {
        let (count, longest) = (told.acknowledged.len(), told.longest);
        println!("{region}: {count} writes, the longest took {longest:?}");
        told.only_acknowledged().with_context(|| region)?;
    }
    judge(world, home, from, followers, &all).await?;
    proved(world, home).await
}

/// The raft term in a forwarded and in a local response of every gateway.
async fn raft_terms(world: &Sites) -> Result<Vec<u64>> {
    let mut terms = Vec::new();
    for node in &world.nodes {
        let client = node.connect()?;
        terms.push(client.status(Default::default()).await?.raft_term);
        let header = client.range(ask::get("term")).await?.header;
        terms.push(header.unwrap_or_default().raft_term);
    }
    Ok(terms)
}

/// A site that stands by is verified at its own hub, and the home's hub knows of it before a move.
async fn proved(world: &Sites, home: &str) -> Result<()> {
    let standby = world.sites.iter().find(|site| site.region != home);
    let standby = standby.context("two sites")?;
    let said = standby.verified().await?.well()?;
    println!("{said}");
    let to = standby.region.as_str();
    let home = world.site(home);
    let checked = home
        .moves(&["switchover", "--to", to, "--dry-run"])
        .await?
        .well()?;
    println!("{checked}");
    for told in [" members of", "was verified to equal the home", "flags"] {
        ensure!(checked.contains(told), "nothing of {told:?} in:\n{checked}");
    }
    let refused = home.verified().await?;
    ensure!(
        !refused.well
            && refused
                .said
                .contains("ask the hub of a site that stands by"),
        "the home was verified: {}",
        refused.said
    );
    Ok(())
}

/// Everything acknowledged is there, once; all clusters are equal; no watcher missed anything.
async fn judge(
    world: &Sites,
    home: &str,
    from: i64,
    followers: Vec<Follower>,
    all: &[Told],
) -> Result<()> {
    let until = world.mark(home).await?;
    world.all_have(&REGIONS, until).await?;
    let client = world.site(home).cluster.connect(0)?;
    for region in REGIONS {
        let other = world.site(region).cluster.connect(0)?;
        equal(&client, &other, until)
            .await
            .with_context(|| format!("{home} and {region}"))?;
    }
    let truth = truth(&client, PREFIX, from, last_of(all)).await?;
    for follower in followers {
        follower.sees(last_of(all), PATIENCE).await?;
        let name = follower.name.clone();
        compare(&name, &follower.end().await?, &truth)?;
    }
    let written: usize = all.iter().map(|told| told.acknowledged.len()).sum();
    ensure!(
        written == truth.len(),
        "{written} writes were acknowledged, {} revisions were made",
        truth.len()
    );
    Ok(())
}

fn last_of(all: &[Told]) -> i64 {
    let written = all.iter().flat_map(|told| &told.acknowledged);
    written.map(|write| write.revision).max().unwrap_or(0)
}
