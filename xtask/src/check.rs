//! `cargo xtask check`: what to run before a commit.

use std::path::Path;

use anyhow::Result;

use crate::{
    nextest::Nextest,
    process,
    setup::Tests,
    stages::{report, stage},
    test,
    workspace::Workspace,
};

/// The package whose tests read the documentation.
const DOCS_PACKAGE: &str = "meridian-cli";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run the unit tests whose name contains this text instead, in all crates.
    filter: Option<String>,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    report(workspace, Tests::Unit, |skipped| {
        test::lint(workspace, || test::install(workspace, Tests::Unit))?;
        let selection = match &options.filter {
            Some(filter) => ["--".to_owned(), filter.clone()],
            None => {
                let files = changed_files(workspace)?;
                if files.is_empty() {
                    println!("no tests to run: nothing has changed since the last commit");
                    return Ok(());
                }
                // A crate may have no unit tests.
                let filterset = filterset(workspace, &files);
                [
                    "--no-tests=warn".to_owned(),
                    format!("--filterset={filterset}"),
                ]
            }
        };
        let tests = Nextest::prepare(workspace, skipped)?;
        let mut command = tests.command("default");
        command.args(["--lib", "--bins", "--status-level=fail"]);
        stage("test", || process::run(command.args(selection)))
    })
}

/// Returns the files that differ from the last commit, relative to the workspace.
fn changed_files(workspace: &Workspace) -> Result<Vec<String>> {
    let git = |args: &[&str]| process::output(workspace.program("git").args(args));
    let changed = git(&["diff", "-z", "--name-only", "--no-renames", "HEAD"])?;
    let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    let files = changed
        .split_terminator('\0')
        .chain(new.split_terminator('\0'));
    Ok(files.map(str::to_owned).collect())
}

/// Returns nextest's filter for the packages that contain `files`.
fn filterset(workspace: &Workspace, files: &[String]) -> String {
    let mut sets: Vec<_> = files
        .iter()
        .map(|file| match package_of(workspace, file) {
            Some(package) => format!("package(={package})"),
            None if file.ends_with(".md") => format!("package(={DOCS_PACKAGE})"),
            None => "all()".to_owned(),
        })
        .collect();
    sets.sort();
    sets.dedup();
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
            ("mirror/standby/src/lib.rs", "package(=meridian-standby)"),
            (
                "mirror/archive/src/deleted.rs",
                "package(=meridian-archive)",
            ),
            ("docs/install.md", "package(=meridian-cli)"),
            ("Cargo.lock", "all()"),
        ] {
            let filter = filterset(&workspace, &[file.to_owned()]);
            assert_eq!(filter, selected);
        }
    }
}
