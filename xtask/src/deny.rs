//! `cargo xtask deny`: checks the licences, sources and security advisories of all dependencies.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result};

use crate::{
    process::{self, OnTimeout},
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
    let program = install(workspace).context("install cargo-deny")?;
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

fn install(workspace: &Workspace) -> Result<PathBuf> {
    let root = workspace.tools().join(format!("cargo-deny-{VERSION}"));
    let program = process::on_path("cargo-deny").unwrap_or(root.join("bin/cargo-deny"));
    if program.exists() {
        return Ok(program);
    }
    // conda-forge has a binary; compiling takes ten minutes on two cores.
    if crate::setup::conda_install(&root, &format!("cargo-deny={VERSION}")).is_err() {
        let mut compile = workspace.cargo([
            "install",
            "cargo-deny",
            "--locked",
            "--debug",
            "--version",
            VERSION,
        ]);
        process::run(compile.arg("--root").arg(&root))?;
    }
    Ok(program)
}
