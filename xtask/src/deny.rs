//! `cargo xtask deny`: checks the licences, sources and security advisories of all dependencies.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result};

use crate::{
    process::{self, OnTimeout},
    workspace::Workspace,
};

const VERSION: &str = "0.19.0";

const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// What to do when the advisory database cannot be downloaded.
#[derive(Clone, Copy)]
pub(crate) enum Offline {
    Fail,
    SkipAdvisories,
}

/// Runs cargo-deny with `deny.toml`, installing it first if necessary.
pub(crate) fn run(workspace: &Workspace, offline: Offline) -> Result<()> {
    let program = install(workspace).context("install cargo-deny")?;
    let mut check = workspace.program(&program);
    check.args(["--locked", "check", "licenses", "sources"]);
    let mut fetch = workspace.program(&program);
    let fetched = process::run_within(fetch.args(["fetch", "db"]), FETCH_TIMEOUT, OnTimeout::Kill);
    match (fetched, offline) {
        (Ok(()), _) => process::run(check.arg("advisories")),
        (Err(error), Offline::Fail) => Err(error.context("download the RustSec advisory database")),
        (Err(_), Offline::SkipAdvisories) => {
            println!(
                "deny: advisories NOT CHECKED: the RustSec database is unreachable. Run `cargo xtask deny` on a machine with internet access."
            );
            process::run(&mut check)
        }
    }
}

fn install(workspace: &Workspace) -> Result<PathBuf> {
    let root = workspace.tools().join(format!("cargo-deny-{VERSION}"));
    let program = process::on_path("cargo-deny").unwrap_or(root.join("bin/cargo-deny"));
    if program.exists() {
        return Ok(program);
    }
    // conda-forge has a binary; compiling takes ten minutes on two cores.
    let mut download = workspace.program("micromamba");
    download.args([
        "create",
        "--quiet",
        "--yes",
        "--channel",
        "conda-forge",
        "--prefix",
    ]);
    if process::output(download.arg(&root).arg(format!("cargo-deny={VERSION}"))).is_err() {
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
