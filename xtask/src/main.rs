//! `cargo xtask`: setup, checks, tests and benchmarks, for developers and CI.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool"
)]

mod bench;
mod book;
mod browser;
mod build;
mod campaign;
mod chart;
mod check;
mod deny;
mod dist;
mod fuzz;
mod macos;
mod nextest;
mod process;
mod setup;
mod stages;
mod test;
mod tidy;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::{setup::Tests, workspace::Workspace};

/// Meridian's automation.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install the servers and clients that the tests need.
    Setup,
    /// Run the linters, and the unit tests of the crates that have uncommitted changes.
    Check(check::Options),
    /// Run the linters, the unit tests, the simulations and a sample of the tests on real processes, as CI does.
    Test,
    /// Run every test with a new seed and with older etcd releases too, and check the docs and dependencies.
    TestAll(test::AllOptions),
    /// Run `test-all`, and test the fault campaigns, the alerts and Kubernetes.
    TestRelease,
    /// Operate the Helm chart in three Kubernetes clusters, as root. Installs Kubernetes and Helm with micromamba.
    Chart(chart::Options),
    /// Build the binaries, packages, image and Helm chart of a release.
    Dist(dist::Options),
    /// Sign and upload what `dist` has built. The workflow runs this for a tag.
    Publish,
    /// Install and run what `dist` has built. Needs root.
    TestDist(dist::test::DistOptions),
    /// Upgrade three regions from an earlier release, while clients write.
    TestUpgrade(dist::test::PreviousRelease),
    /// Check dependencies between components, import cycles and source conventions.
    Tidy,
    /// Build the docs into target/book, and check their links.
    Book,
    /// Type-check the workspace for macOS. On a Mac, also build and start the binary.
    CheckMacos,
    /// Check dependencies for security advisories, licences and sources.
    Deny,
    /// Compare Meridian's performance with other systems.
    Bench(bench::Options),
    /// Test the status page in Chromium.
    Browser(browser::Options),
    /// Fuzz the decoders with libFuzzer.
    Fuzz(fuzz::Options),
    #[command(flatten)]
    Campaign(campaign::Campaign),
}

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<()> {
    let workspace = Workspace::open()?;
    match cli.command {
        Command::Setup => setup::check(&workspace, Tests::All)
            .and_then(|()| setup::install(&workspace, Tests::All)),
        Command::Check(options) => check::run(&workspace, &options),
        Command::Test => test::run(&workspace),
        Command::TestAll(options) => test::run_all(&workspace, &options),
        Command::TestRelease => test::run_release(&workspace),
        Command::Chart(options) => chart::run(&workspace, &options),
        Command::Dist(options) => dist::run(&workspace, &options),
        Command::Publish => dist::publish::run(&workspace),
        Command::TestDist(options) => dist::test::artifacts(&workspace, &options),
        Command::TestUpgrade(previous) => dist::test::upgrade(&workspace, &previous),
        Command::Deny => deny::run(&workspace, Err),
        Command::CheckMacos => {
            macos::install_target(&workspace).and_then(|()| macos::check(&workspace))
        }
        Command::Book => book::build(&workspace, &book::install_tools(&workspace)?),
        Command::Tidy => tidy::run(&workspace),
        Command::Bench(options) => bench::run(&workspace, &options),
        Command::Browser(options) => browser::run(&workspace, &options),
        Command::Fuzz(options) => fuzz::run(&workspace, &options),
        Command::Campaign(campaign) => campaign.run(&workspace),
    }
}
