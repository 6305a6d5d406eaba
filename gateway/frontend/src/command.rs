//! The subcommands that a protocol adds to the binary.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ArgMatches;
use futures_util::future::LocalBoxFuture;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const PROBLEMS_SHOWN_MAX: usize = 50;

/// A subcommand.
pub struct Command {
    /// Its name, help and arguments.
    pub definition: clap::Command,
    /// Runs it.
    pub run: Run,
}

/// Runs a subcommand with its parsed arguments.
pub type Run = fn(ArgMatches, Output) -> LocalBoxFuture<'static, Result<()>>;

/// Prints in the format that the user has chosen, without control characters.
#[derive(Clone, Copy)]
pub struct Output {
    /// Prints a result, as the text or as the JSON.
    pub report: fn(&str, serde_json::Value),
    /// Prints progress or advice.
    pub note: fn(&str),
    /// Prints an error.
    pub error: fn(&str),
}

/// Prints the progress and the first problems of one pass over the data.
pub struct ImportProgress {
    output: Output,
    last_report: Instant,
    /// How many problems there have been.
    pub problems: usize,
}

impl ImportProgress {
    /// Starts a pass.
    pub fn start(output: Output) -> Self {
        Self {
            output,
            last_report: Instant::now(),
            problems: 0,
        }
    }

    /// Counts a problem.
    pub fn problem(&mut self, text: &str) {
        self.problems += 1;
        if self.problems <= PROBLEMS_SHOWN_MAX {
            (self.output.error)(text);
        }
    }

    /// Prints `summary` every few seconds.
    pub fn update(&mut self, summary: impl FnOnce() -> String) {
        if self.last_report.elapsed() >= PROGRESS_INTERVAL {
            self.last_report = Instant::now();
            (self.output.note)(&format!("{} ...", summary()));
        }
    }
}
