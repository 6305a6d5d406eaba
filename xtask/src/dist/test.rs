//! `cargo xtask test-dist`: installs and runs the files of a release.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::release::{VERSION, output_dir};
use crate::{chart, long_test::Binary, process, workspace::Workspace};

/// The scripts in `tests/deploy`.
const SUITES: [&str; 8] = [
    "archive",
    "deb",
    "rpm",
    "image",
    "chart",
    "kubelet",
    "kubernetes",
    "patroni",
];

#[derive(Debug, clap::Args)]
pub(crate) struct DistOptions {
    /// The tests to run.
    #[arg(value_parser = SUITES, default_values = SUITES)]
    suites: Vec<String>,
    /// The binary in the package from which `deb` and `rpm` upgrade. With the default, this commit's debug build, they test
    /// only the package's scripts.
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
}

pub(crate) fn artifacts(workspace: &Workspace, options: &DistOptions) -> Result<()> {
    let artifacts = output_dir(workspace);
    ensure!(
        artifacts.join("SHA256SUMS").exists(),
        "run `cargo xtask dist` first"
    );
    ensure!(
        rustix::process::geteuid().is_root(),
        "these tests create namespaces. Run them as root"
    );
    for suite in &options.suites {
        let mut script = workspace.program("bash");
        script.arg(format!("tests/deploy/{suite}.sh"));
        script.env("ARTIFACTS", &artifacts).env("VERSION", VERSION);
        if ["deb", "rpm"].contains(&suite.as_str()) {
            let previous = options.previous.clone().map(Binary::from);
            script.env("PREVIOUS", previous.unwrap_or_default().resolve(workspace)?);
        }
        if ["chart", "kubelet"].contains(&suite.as_str()) {
            chart::install_tools(workspace)?;
        }
        process::run(&mut script)?;
        println!("test-dist: {suite} passed");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn chart_and_changelog_have_the_current_version() {
        let read = |path| fs::read_to_string(format!("../{path}")).unwrap();
        let versions = format!("\nversion: {VERSION}\nappVersion: {VERSION}\n");
        assert!(read("deploy/helm/meridian/Chart.yaml").contains(&versions));
        let changelog = read("CHANGELOG.md");
        assert!(
            super::super::release::notes(&changelog)
                .unwrap()
                .contains("### What you must do")
        );
    }
}
