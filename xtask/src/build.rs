//! The debug build that all tests use.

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
