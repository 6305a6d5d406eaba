//! `cargo xtask failures`: runs the scenarios behind `docs/failures.md`.

use anyhow::Result;

use crate::{process, test, workspace::Workspace};

/// Which scenarios to run.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run only scenarios whose name contains one of these words.
    names: Vec<String>,
    /// How many scenarios run at the same time.
    #[arg(long, default_value_t = 4)]
    jobs: usize,
}

/// Runs them, including those that CI skips.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    test::build(workspace)?;
    let mut command = workspace.cargo(["test", "--workspace", "--locked", "--test", "moves"]);
    command
        .args(["--", "--nocapture", "failures::scenarios"])
        .env("MERIDIAN_SCENARIOS", options.names.join(","))
        .env("MERIDIAN_JOBS", options.jobs.to_string())
        .env(test::BINARY_VARIABLE, workspace.binary("debug", "meridian"));
    process::run(&mut command)
}
