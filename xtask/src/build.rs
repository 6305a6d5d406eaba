//! The builds that all commands share. Each selects the whole workspace, because `--package` chooses other features.

use std::path::PathBuf;

use anyhow::Result;

use crate::{process, workspace::Workspace};

/// The variable that gives tests the path of `meridian`.
pub(crate) const BINARY_VARIABLE: &str = "MERIDIAN_BIN";

/// Building the binaries together with the tests gives both the same features, so nothing is compiled twice.
const BUILD: [&str; 5] = ["build", "--workspace", "--bins", "--tests", "--locked"];

/// Builds all binaries and tests.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    process::run(&mut workspace.cargo(BUILD))
}

/// Builds one binary with an optimizing `profile` and without the features of the tests, and returns its path.
pub(crate) fn optimized(workspace: &Workspace, profile: &str, name: &str) -> Result<PathBuf> {
    let mut build = workspace.cargo(["build", "--workspace", "--locked"]);
    build.args(["--exclude", "meridian-test-features"]);
    process::run(build.args(["--profile", profile, "--bin", name]))?;
    Ok(workspace.binary(profile, name))
}
