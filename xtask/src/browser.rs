//! `cargo xtask suite browser`: tests the status page and the data page in Chromium, with `tests/browser`.

use anyhow::{Context, Result};

use crate::{long_test::Binary, process, setup::languages, workspace::Workspace};

/// Options of `browser`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Also replace the screenshots in docs/images. Needs pngquant.
    #[arg(long)]
    screenshots: bool,
    #[command(flatten)]
    binary: Binary,
    /// The tests to run. Each is a file NAME.test.mjs in tests/browser.
    #[arg(default_values = ["text", "editor", "tokens", "users", "instances", "files", "data", "page"])]
    names: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, options: Options) -> Result<()> {
    languages::NODE.require()?;
    let find = |name| {
        process::on_path(name).with_context(|| {
            format!("{name} is not in PATH. Install npm, Chromium, etcd and etcdctl")
        })
    };
    let mut npm = workspace.program(find("npm")?);
    let mut node = workspace.program(find("node")?);
    find("etcd")?;
    if std::env::var_os("CHROMIUM").is_none() {
        node.env("CHROMIUM", find("chromium")?);
    }
    if options.screenshots {
        node.env("SCREENSHOTS", "docs/images");
    }
    process::run(npm.args([
        "ci",
        "--ignore-scripts",
        "--no-audit",
        "--prefix",
        "tests/browser",
    ]))?;
    node.env("MERIDIAN", options.binary.resolve(workspace)?);
    node.args(["--test", "--test-concurrency=1", "--test-reporter=spec"]);
    for name in &options.names {
        node.arg(format!("tests/browser/{name}.test.mjs"));
    }
    process::run(&mut node)
}
