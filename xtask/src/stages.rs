//! Runs the stages of a command, and reports their results.

use std::{collections::BTreeMap, fs, path::Path, thread, time::Instant};

use anyhow::{Context, Result, anyhow};
use tempfile::NamedTempFile;

use crate::{
    setup::{self, Tests},
    workspace::Workspace,
};

/// Checks the prerequisites of `tests`, and runs `stages`. The last line says what did not run, and why.
///
/// The stages get a file, to which they add a line for each test that they skip: its name, what it needs and the
/// error, separated by tabs.
pub(crate) fn report(
    workspace: &Workspace,
    tests: Tests,
    stages: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let started = Instant::now();
    stage("prerequisites", || setup::check(workspace, tests))?;
    let skipped = NamedTempFile::new()?;
    let result = stages(skipped.path());
    let skipped = fs::read_to_string(skipped)?;
    for line in skipped.lines() {
        println!(
            "SKIPPED {}",
            line.replacen('\t', " needs ", 1).replace('\t', ": ")
        );
    }
    result?;
    let summary = summarize(&skipped, setup::advice(tests));
    println!("passed in {:.0?}{summary}", started.elapsed());
    Ok(())
}

fn summarize(skipped: &str, advice: Option<String>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for needed in skipped.lines().filter_map(|line| line.split('\t').nth(1)) {
        *counts.entry(needed).or_default() += 1;
    }
    if counts.is_empty() {
        return ", and nothing was skipped".to_owned();
    }
    let reasons: Vec<_> = counts
        .iter()
        .map(|(needed, count)| format!("{count} for lack of {needed}"))
        .collect();
    let advice = advice.unwrap_or_else(|| "The lines above have the errors.".to_owned());
    format!(", but SKIPPED tests: {}. {advice}", reasons.join("; "))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_skipped_tests_by_what_they_lack() {
        let advice = || Some("Run this".to_owned());
        assert_eq!(summarize("", advice()), ", and nothing was skipped");
        assert_eq!(
            summarize(
                "a\tJava\tabsent\nb\tConsul\tbroken\nc\tJava\tabsent\n",
                advice()
            ),
            ", but SKIPPED tests: 1 for lack of Consul; 2 for lack of Java. Run this"
        );
    }
}
