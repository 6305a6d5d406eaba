//! Fault campaigns for a parity mirror, with real processes.
//!
//! A three-member standby is bootstrapped from a three-member home. Writers produce every kind of revision
//! while processes are killed, frozen and disconnected. Afterwards, every event, key and hash must be equal.
//!
//! `MERIDIAN_SEED` repeats a run. `MERIDIAN_MINUTES` and `MERIDIAN_FAULTS` set its length, and
//! `MERIDIAN_ETCD` selects an etcd release by a prefix of its version.
#![allow(clippy::print_stdout, reason = "campaigns print their progress")]

mod auth;
mod campaign;
mod compare;
mod fault;
mod fixture;
mod operator;
mod workload;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::{Campaign as Options, env_number},
    release::Release,
};

use campaign::Campaign;
use fixture::Fixture;

/// By default, a run has one fault of each kind.
const FAULTS: u64 = fault::KINDS as u64;

/// The rate of each writer. Runs without a time limit use a quarter of it, to suit CI's two cores.
const WRITES_PER_SECOND: u32 = 60;

/// A full run continues until it has more revisions than this.
pub(crate) const REVISIONS_MIN: i64 = 1_000;

pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the release selected by `MERIDIAN_ETCD`, or the newest.
fn release() -> Result<&'static Release> {
    let Ok(expected) = std::env::var("MERIDIAN_ETCD") else {
        return Release::newest();
    };
    let found = Release::installed()?.iter();
    let mut found = found.filter(|release| release.version.to_string().starts_with(&expected));
    found.next().context("the release of MERIDIAN_ETCD")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_matches_the_home_after_all_faults() -> Result<()> {
    let options = Options::from_env();
    let faults_max = env_number("MERIDIAN_FAULTS");
    let faults_max = faults_max.unwrap_or(if options.is_timed() { u64::MAX } else { FAULTS });
    println!("MERIDIAN_SEED={}", options.seed);
    run(
        options,
        faults_max,
        Fixture::start(release()?, 3, raft_proposals(options)).await?,
    )
    .await
    .with_context(|| format!("MERIDIAN_SEED={}", options.seed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_release_is_mirrored_too() -> Result<()> {
    let older = Release::installed()?[1..]
        .last()
        .context("only one is installed");
    let Some(oldest) = meridian_tests::prerequisite::require("two releases of etcd", older)? else {
        return Ok(());
    };
    let options = Options::from_env();
    run(
        options,
        3,
        Fixture::start(oldest, 1, !raft_proposals(options)).await?,
    )
    .await
    .with_context(|| format!("MERIDIAN_SEED={}", options.seed))
}

/// Decides whether the mirror sends raft proposals or pipelined transactions.
fn raft_proposals(options: Options) -> bool {
    options.seed.is_multiple_of(2)
}

async fn run(options: Options, faults_max: u64, fixture: Fixture) -> Result<()> {
    let mut campaign = Campaign::new(fixture, options)?;
    let summary = campaign.run(options, faults_max).await;
    let summary = summary.with_context(|| campaign.fixture.log_tails())?;
    println!("{summary}");
    ensure!(
        summary.revisions > REVISIONS_MIN || summary.faults < FAULTS,
        "only {} revisions were written",
        summary.revisions
    );
    Ok(())
}
