//! `cargo xtask check`: the tests to run after each edit.

use std::path::Path;

use anyhow::{Context, Result};

use crate::{build, nextest::Nextest, process, setup, test, workspace::Workspace};

/// The simulations and one installation from `init` and `join`, which run whatever has changed.
const ALWAYS: &str = "(package(meridian-site) | package(meridian-installation)) & test(/^tests::/) | test(/(^|::)sim(ulation)?::/) | binary_id(meridian-tests::it)";

/// The package whose tests read the documentation.
const DOCS_PACKAGE: &str = "meridian-cli";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Test what has changed since the current branch left this branch or commit.
    #[arg(long, default_value = "main")]
    base: String,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let files = changed_files(workspace, &options.base)?;
    let tools = setup::Options {
        required_only: true,
    };
    test::report(|skipped| {
        setup::run(workspace, &tools)?;
        build::run(workspace)?;
        let tests = Nextest::prepare(workspace, skipped)?;
        process::run(
            tests
                .command("check")
                .args(["--filterset", &filterset(workspace, &files)]),
        )
    })
}

/// Returns the files that differ from `base`, committed or not, relative to the workspace.
fn changed_files(workspace: &Workspace, base: &str) -> Result<Vec<String>> {
    let git = |args: &[&str]| process::output(workspace.program("git").args(args));
    let changed = git(&[
        "diff",
        "-z",
        "--name-only",
        "--no-renames",
        "--merge-base",
        base,
    ])
    .with_context(|| format!("cannot compare with {base}. Name another branch with --base"))?;
    let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files = changed
        .split_terminator('\0')
        .chain(new.split_terminator('\0'));
    Ok(files.map(str::to_owned).collect())
}

/// Returns nextest's filter for the packages that contain `files`, and for the packages that depend on them.
fn filterset(workspace: &Workspace, files: &[String]) -> String {
    let mut sets: Vec<_> = files
        .iter()
        .map(|file| match package_of(workspace, file) {
            Some(package) => format!("rdeps(={package})"),
            None if file.ends_with(".md") => format!("package(={DOCS_PACKAGE})"),
            None => "all()".to_owned(),
        })
        .collect();
    sets.sort();
    sets.dedup();
    sets.push(ALWAYS.to_owned());
    sets.join(" | ")
}

/// Returns the innermost package whose directory contains `file`.
fn package_of<'a>(workspace: &'a Workspace, file: &str) -> Option<&'a str> {
    let packages = &workspace.metadata().packages;
    Path::new(file).ancestors().find_map(|dir| {
        let manifest = workspace.root().join(dir).join("Cargo.toml");
        let package = packages
            .iter()
            .find(|package| package.manifest_path == manifest)?;
        Some(package.name.as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_selects_its_innermost_package_or_else_everything() {
        let workspace = Workspace::open().unwrap();
        for (file, selected) in [
            ("mirror/standby/src/lib.rs", "rdeps(=meridian-standby)"),
            ("mirror/archive/src/deleted.rs", "rdeps(=meridian-archive)"),
            ("docs/install.md", "package(=meridian-cli)"),
            ("Cargo.lock", "all()"),
        ] {
            let filter = filterset(&workspace, &[file.to_owned()]);
            assert_eq!(filter, format!("{selected} | {ALWAYS}"));
        }
        assert_eq!(filterset(&workspace, &[]), ALWAYS);
    }
}
