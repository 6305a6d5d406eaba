//! Campaigns that consist of named cases, each with a runner of its own.
//!
//! `MERIDIAN_CASES` selects the cases, and `MERIDIAN_JOBS` sets how many run at once.

use std::{cell::RefCell, env, fmt::Display, time::Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;

use super::report::Journal;
use crate::campaign::env_number;

/// Returns the cases that `MERIDIAN_CASES` selects, or that `default` selects if the variable is not set.
///
/// Both are lists of filters with commas between them, and an empty list selects all cases. The parts of a name are
/// separated by slashes, and a filter is one part or several consecutive parts. Fails if a filter matches no case.
pub fn select_cases<C: Display>(mut cases: Vec<C>, default: &str) -> Result<Vec<C>> {
    let filters = env::var("MERIDIAN_CASES").unwrap_or_else(|_| default.to_owned());
    let filters: Vec<_> = filters.split_terminator(',').collect();
    let matches = |case: &C, filter: &str| format!("/{case}/").contains(&format!("/{filter}/"));
    for filter in &filters {
        ensure!(
            cases.iter().any(|case| matches(case, filter)),
            "no case matches {filter}"
        );
    }
    cases.retain(|case| filters.is_empty() || filters.iter().any(|filter| matches(case, filter)));
    Ok(cases)
}

/// Runs all `cases`, and prints the journal of each when it ends. Fails if any case has failed.
///
/// Each job has a value of type `S`, in which `run` can keep an installation for that job's next case.
pub async fn run_cases<C: Display, S: Default>(
    cases: &[C],
    default_jobs: usize,
    run: impl AsyncFn(&C, &mut S, Journal) -> Result<()>,
) -> Result<()> {
    println!("{} cases", cases.len());
    let queue = RefCell::new(cases.iter());
    let next = || queue.borrow_mut().next();
    let work = async || {
        let mut state = S::default();
        let mut failed = Vec::new();
        while let Some(case) = next() {
            let started = Instant::now();
            let journal = Journal::buffered();
            let result = run(case, &mut state, journal.clone()).await;
            print!("## {case}\n{journal}");
            match result {
                Ok(()) => println!("ok {case} in {:.0?}\n", started.elapsed()),
                Err(error) => {
                    println!("FAILED {case}: {error:#}\n");
                    failed.push(case.to_string());
                }
            }
        }
        failed
    };
    let jobs = env_number("MERIDIAN_JOBS").unwrap_or(default_jobs).max(1);
    let failed = join_all((0..jobs).map(|_| work())).await.concat();
    ensure!(
        failed.is_empty(),
        "{} of {} cases failed: {}",
        failed.len(),
        cases.len(),
        failed.join(" ")
    );
    Ok(())
}
