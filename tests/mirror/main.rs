//! Goal: whatever is written at the home and whatever is killed, frozen or cut off, the standby is at
//! every revision what the home was there, and etcd's own hash says so; what cannot be is said, with
//! what to do.
//!
//! Method: a home of three etcds, a standby of three restored from it by `meridian mirror bootstrap`,
//! the mirror a process between them with a forwarder on each way. Writers make every kind of revision
//! at the home while faults come one after the other, drawn from the seed; then every event of every
//! revision and every key with all its fields are compared, and HashKV on all members.
//!
//! `MERIDIAN_SEED` reruns a seed; `MERIDIAN_MINUTES` makes it go on so long, `MERIDIAN_FAULTS` up to so
//! many faults; `cargo xtask mirror-faults` is for long runs. `MERIDIAN_ETCD` = a prefix of a version
//! picks the release of both sides.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod auth;
mod campaign;
mod fault;
mod judge;
mod operator;
mod workload;
mod world;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign as Told, env_number},
    release::Release,
};

use campaign::Campaign;
use world::World;

/// Faults of a run that is told nothing: one of each kind.
const FAULTS: u64 = fault::KINDS as u64;

/// Writes a second of each writer; a quarter of it in a run that only counts faults, as CI's: eight processes
/// of etcd share two processors there with the mirror.
const WRITES_PER_SECOND: u32 = 60;

/// Fewer would prove nothing: a run of all faults goes on until there are more.
pub(crate) const REVISIONS: i64 = 1_000;

/// What has not happened by then does not happen.
pub(crate) const STUCK: Duration = Duration::from_secs(60);

/// The release that is asked for, else the newest.
fn release() -> Result<&'static Release> {
    let Ok(wanted) = std::env::var("MERIDIAN_ETCD") else {
        return Release::newest();
    };
    let found = Release::installed()?.iter();
    let mut found = found.filter(|release| release.version.to_string().starts_with(&wanted));
    found.next().context("the release of MERIDIAN_ETCD")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_standby_is_the_home_through_all_faults() -> Result<()> {
    let told = Told::from_env();
    let most = env_number("MERIDIAN_FAULTS");
    let most = most.unwrap_or(if told.is_timed() { u64::MAX } else { FAULTS });
    println!("MERIDIAN_SEED={}", told.seed);
    run(
        told,
        most,
        World::start(release()?, 3, in_rows(told)).await?,
    )
    .await
    .with_context(|| format!("MERIDIAN_SEED={}", told.seed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_release_is_mirrored_too() -> Result<()> {
    let oldest = Release::installed()?.last().context("a release")?;
    if oldest.version == release()?.version {
        println!("skipped: only one release of etcd is installed");
        return Ok(());
    }
    let told = Told::from_env();
    run(told, 3, World::start(oldest, 1, !in_rows(told)).await?)
        .await
        .with_context(|| format!("MERIDIAN_SEED={}", told.seed))
}

/// Which of its two ways the mirror takes: both have to hold.
fn in_rows(told: Told) -> bool {
    told.seed.is_multiple_of(2)
}

async fn run(told: Told, most: u64, world: World) -> Result<()> {
    let mut campaign = Campaign::new(world, told)?;
    let ended = campaign.run(told, most).await;
    let ended = ended.with_context(|| campaign.world.log_tails())?;
    println!("{ended}");
    ensure!(
        ended.revisions > REVISIONS || ended.faults < FAULTS,
        "only {} revisions: this proves nothing",
        ended.revisions
    );
    Ok(())
}
