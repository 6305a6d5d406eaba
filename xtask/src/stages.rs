//! Runs the stages of a command, and reports their results.

use std::{fs, path::Path, thread, time::Instant};

use anyhow::{Context, Result, anyhow};
use tempfile::NamedTempFile;

/// Runs `stages` with a file in which they list everything that does not run, and prints that list.
pub(crate) fn report(stages: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let started = Instant::now();
    let skipped = NamedTempFile::new()?;
    let result = stages(skipped.path());
    let skipped = fs::read_to_string(skipped)?;
    skipped.lines().for_each(|line| println!("SKIPPED {line}"));
    result?;
    let count = skipped.lines().count();
    println!(
        "all stages passed in {:.0?}, {count} skipped",
        started.elapsed()
    );
    Ok(())
}

/// Runs `work`, and prints its result and duration.
pub(crate) fn stage(name: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("==> {name}");
    let started = Instant::now();
    let result = work();
    let verdict = if result.is_ok() { "passed" } else { "FAILED" };
    println!("<== {name} {verdict} in {:.1?}", started.elapsed());
    result.with_context(|| format!("stage {name} failed"))
}

/// Runs both to completion and reports the errors of both.
pub(crate) fn concurrently(
    first: impl FnOnce() -> Result<()>,
    second: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    thread::scope(|scope| {
        let second = scope.spawn(second);
        match (first(), second.join().expect("stages do not panic")) {
            (Err(first), Err(second)) => Err(anyhow!("{first:#}\n{second:#}")),
            (first, second) => first.and(second),
        }
    })
}
