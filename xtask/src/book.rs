//! `cargo xtask lint book`: builds the docs, and checks their links.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::{process, setup, workspace::Workspace};

/// The pages that are not part of the book.
const OTHER_PAGES: [&str; 3] = ["*.md", "bench/README.md", "deploy/examples/*/README.md"];

pub(crate) struct Tools {
    mdbook: PathBuf,
    lychee: PathBuf,
}

pub(crate) fn install_tools(workspace: &Workspace) -> Result<Tools> {
    Ok(Tools {
        mdbook: setup::conda_program(workspace, "mdbook", "0.5.2")?,
        lychee: setup::conda_program(workspace, "lychee", "0.23.0")?,
    })
}

pub(crate) fn build(workspace: &Workspace, tools: &Tools) -> Result<()> {
    let book = workspace.metadata().target_directory.join("book");
    let mut mdbook = workspace.program(&tools.mdbook);
    let output = mdbook
        .args(["build", "--dest-dir", book.as_str()])
        .env("MDBOOK_LOG", "warn")
        .output()?;
    // It succeeds in spite of warnings.
    ensure!(
        output.status.success() && output.stderr.is_empty(),
        "mdbook: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let mut lychee = workspace.program(&tools.lychee);
    lychee.args([
        "--offline",
        "--include-fragments",
        "--no-progress",
        "--root-dir",
        book.as_str(),
    ]);
    process::run(lychee.arg(&book).args(OTHER_PAGES))?;
    println!("book: open {book}/index.html");
    Ok(())
}
