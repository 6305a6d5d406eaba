//! `cargo xtask lint deny`: checks the licences, sources and security advisories of all dependencies.

use std::time::Duration;

use anyhow::Result;

use crate::{
    process::{self, OnTimeout},
    setup,
    workspace::Workspace,
};

const VERSION: &str = "0.19.0";

const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs cargo-deny with `deny.toml`, installing it first if necessary. If the advisory database cannot be
/// downloaded, `offline` gets the error, and may let the other checks run.
pub(crate) fn run(
    workspace: &Workspace,
    offline: impl FnOnce(anyhow::Error) -> Result<()>,
) -> Result<()> {
    let program = setup::cargo_tool(workspace, "cargo-deny", VERSION)?;
    let mut check = workspace.program(&program);
    check.args(["--locked", "check", "licenses", "sources"]);
    let mut fetch = workspace.program(&program);
    let fetched = process::run_within(fetch.args(["fetch", "db"]), FETCH_TIMEOUT, OnTimeout::Kill);
    match fetched {
        Ok(()) => drop(check.arg("advisories")),
        Err(error) => offline(error.context("cannot download the RustSec advisory database"))?,
    }
    process::run(&mut check)
}
