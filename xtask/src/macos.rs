//! `cargo xtask lint macos`: runs clippy for macOS, on any system. Only a Mac links and starts the binary too.

use anyhow::{Context, Result};

use crate::{process, workspace::Workspace};

const TARGET: &str = "aarch64-apple-darwin";

/// Installs Rust's standard library for macOS.
pub(crate) fn install_target(workspace: &Workspace) -> Result<()> {
    let mut rustup = workspace.program("rustup");
    process::output(rustup.args(["target", "add", TARGET]))
        .map(drop)
        .context("cannot install the standard library for macOS")
}

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut clippy = workspace.cargo(["clippy", "--workspace", "--all-targets", "--locked"]);
    clippy.args(["--target", TARGET, "--", "-D", "warnings"]);
    if cfg!(target_os = "macos") {
        process::run(&mut clippy)?;
        return process::run(&mut workspace.cargo([
            "run",
            "--locked",
            "--bin",
            "meridian",
            "--",
            "--version",
        ]));
    }
    // The C code of dependencies needs Apple's headers, and a type check does not need that code.
    let stand_in = workspace.root().join("xtask/no-compiler");
    for tool in ["CC", "AR"] {
        clippy.env(format!("{tool}_{}", TARGET.replace('-', "_")), &stand_in);
    }
    process::run(&mut clippy)
}
