//! Tests the status page and the data page in Chromium, with `tests/browser`.

use std::{env, path::Path, process::Command};

use anyhow::{Context, Result};

use crate::{long_test::Binary, process, setup, workspace::Workspace};

/// The file with one test of each page, for `cargo xtask test`.
pub(crate) const SAMPLE: &str = "pages";

/// Selects all files.
pub(crate) const ALL: &str = "*";

/// Options of `cargo xtask suite browser`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Also replace the screenshots in docs/images. Needs pngquant.
    #[arg(long)]
    screenshots: bool,
    #[command(flatten)]
    binary: Binary,
    /// The tests to run. Each is a file NAME.test.mjs in tests/browser.
    #[arg(default_value = ALL)]
    names: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, options: Options) -> Result<()> {
    let mut node = command(
        workspace,
        &options.binary.resolve(workspace)?,
        &options.names,
    )?;
    if options.screenshots {
        node.env("SCREENSHOTS", "docs/images");
    }
    process::run(&mut node)
}

/// Returns the command that tests `binary` with the files `names`. Fails if this machine lacks a program.
pub(crate) fn command(
    workspace: &Workspace,
    binary: &Path,
    names: &[impl AsRef<str>],
) -> Result<Command> {
    setup::node_packages(workspace)?;
    let chromium =
        setup::chromium().context("chromium is not in PATH. Install it, or set CHROMIUM")?;
    let tools = workspace.tools();
    let mut path = vec![setup::etcd_for(&tools, None)?, tools.join("consul/bin")];
    path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    let mut node = workspace.program("node");
    node.env("CHROMIUM", chromium)
        .env("MERIDIAN", binary)
        .env("PATH", env::join_paths(path)?);
    node.args(["--test", "--test-concurrency=1", "--test-reporter=spec"]);
    for name in names {
        node.arg(format!(
            "{}/{}.test.mjs",
            setup::NODE_PROJECT,
            name.as_ref()
        ));
    }
    Ok(node)
}
