//! `cargo xtask campaign losses`: installations of six shapes lose every subset of their machines for good, and remove every
//! subset with `meridian leave`. The verdict must agree with the prediction of [`cases`], and its advice must work.
//!
//! `MERIDIAN_CASES` selects cases, and `MERIDIAN_JOBS` sets how many installations run at once.

mod cases;
mod trial;

use std::{cell::RefCell, env, time::Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use meridian_tests::{
    campaign::env_number,
    installation::{Disks, Installation, Plan},
};

use self::{cases::Case, trial::Trial};

/// An installation that serves for all cases of one shape.
struct Fixture {
    shape: String,
    installation: Installation,
    /// Its state before the first case.
    disks: Option<Disks>,
}

#[tokio::test]
#[ignore = "run `cargo xtask campaign losses`"]
async fn every_loss_ends_as_predicted() -> Result<()> {
    let cases = select(&env::var("MERIDIAN_CASES").unwrap_or_default())?;
    println!("{} cases", cases.len());
    let queue = RefCell::new(cases.iter());
    let next = || queue.borrow_mut().next();
    let jobs = env_number("MERIDIAN_JOBS").unwrap_or(1_usize).max(1);
    let failed = join_all((0..jobs).map(|_| work(next))).await.concat();
    ensure!(
        failed.is_empty(),
        "{} of {} cases failed: {}",
        failed.len(),
        cases.len(),
        failed.join(" ")
    );
    Ok(())
}

/// `filters` are separated by commas. Each is the name of a case, or its first one or two parts.
fn select(filters: &str) -> Result<Vec<Case>> {
    let filters: Vec<_> = filters.split_terminator(',').collect();
    let matches = |case: &Case, filter: &str| format!("{case}/").starts_with(&format!("{filter}/"));
    let mut cases = cases::all();
    for filter in &filters {
        ensure!(
            cases.iter().any(|case| matches(case, filter)),
            "no case matches {filter}"
        );
    }
    cases.retain(|case| filters.is_empty() || filters.iter().any(|filter| matches(case, filter)));
    Ok(cases)
}

/// Runs cases until none is left. Returns the names of those that failed.
async fn work<'a>(next: impl Fn() -> Option<&'a Case>) -> Vec<String> {
    let mut fixture = None;
    let mut failed = Vec::new();
    while let Some(case) = next() {
        let started = Instant::now();
        match run(case, &mut fixture).await {
            Ok(steps) => println!("ok {case} in {:.0?}: {steps}", started.elapsed()),
            Err(error) => {
                println!("FAILED {case}: {error:#}");
                if let Some(Ok(logs)) = fixture.as_ref().map(|it| it.installation.keep_logs()) {
                    println!("  the logs are in {}", logs.display());
                }
                failed.push(case.to_string());
            }
        }
    }
    failed
}

/// Returns the steps of the case.
async fn run(case: &Case, last: &mut Option<Fixture>) -> Result<String> {
    let shape = case.shape_name();
    let reused = last
        .take()
        .filter(|it| it.shape == shape && it.disks.is_some());
    let Fixture {
        installation,
        disks,
        ..
    } = last.insert(match reused {
        Some(fixture) => fixture,
        None => Fixture {
            shape,
            installation: Installation::launch(&Plan::new(case.shape), Vec::new()).await?,
            disks: None,
        },
    });
    let disks = match disks {
        Some(disks) => disks,
        None => {
            Trial::new(installation, case).prepare().await?;
            disks.insert(installation.save().await?)
        }
    };
    installation.restore(disks).await?;
    Trial::new(installation, case).run().await
}
