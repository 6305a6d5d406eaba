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
mod long_test;
mod macos;
mod nextest;
mod process;
mod scripts;
mod setup;
mod sim;
mod stages;
mod suite;
mod test;
mod tidy;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::{setup::Tests, workspace::Workspace};

/// The headings of `--help`, and the commands under each.
const GROUPS: [(&str, &[&str]); 3] = [
    (
        "Check a change",
        &["setup", "check", "test", "test-all", "lint"],
    ),
    (
        "Run long tests",
        &["campaign", "sim", "suite", "fuzz", "bench"],
    ),
    (
        "Make a release",
        &["test-release", "dist", "test-dist", "publish"],
    ),
];

/// Meridian's automation.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
#[command(disable_help_subcommand = true)]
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
    /// Run one of the project's own linters. `test-all` runs them all.
    #[command(subcommand)]
    Lint(Linter),
    /// Inject faults into real processes, and check what their clients observe.
    #[command(subcommand)]
    Campaign(campaign::Campaign),
    /// Run a deterministic simulation with many seeds, on virtual time.
    #[command(subcommand)]
    Sim(sim::Simulation),
    /// Test with Prometheus, Chromium, Helm, Kubernetes or an earlier release.
    #[command(subcommand)]
    Suite(suite::Suite),
    /// Fuzz the decoders with libFuzzer.
    Fuzz(fuzz::Options),
    /// Compare Meridian's performance with other systems.
    Bench(bench::Options),
    /// Run `test-all`, and test the fault campaigns, the alerts and Kubernetes.
    TestRelease,
    /// Build the binaries, packages, image and Helm chart of a release.
    Dist(dist::Options),
    /// Install and run what `dist` has built. Needs root.
    TestDist(dist::test::DistOptions),
    /// Sign and upload what `dist` has built. The workflow runs this for a tag.
    Publish,
}

#[derive(Debug, Subcommand)]
enum Linter {
    /// Check dependencies between components, import cycles, source conventions and shell scripts.
    Tidy,
    /// Lint the JavaScript, Python and shell scripts, and check the types of JavaScript.
    Scripts,
    /// Build the docs into target/book, and check their links.
    Book,
    /// Check dependencies for security advisories, licences and sources.
    Deny,
    /// Type-check the workspace for macOS. On a Mac, also build and start the binary.
    Macos,
}

fn main() -> ExitCode {
    let matches = command_with_groups().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the command line with [`GROUPS`] in its help, because clap has no headings for subcommands.
fn command_with_groups() -> clap::Command {
    let command = Cli::command();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{heading}:\n");
        for name in names {
            let about = command
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .expect("each group lists commands that have a description");
            template += &format!("  {name:<14}{about}\n");
        }
    }
    template += "\nRun `cargo xtask COMMAND --help` to list a command's names and options.\n";
    command.help_template(template)
}

fn run(cli: Cli) -> Result<()> {
    let workspace = Workspace::open()?;
    match cli.command {
        Command::Setup => setup::check(&workspace, Tests::All)
            .and_then(|()| setup::install(&workspace, Tests::All)),
        Command::Check(options) => check::run(&workspace, &options),
        Command::Test => test::run(&workspace),
        Command::TestAll(options) => test::run_all(&workspace, &options),
        Command::Lint(linter) => lint(&workspace, &linter),
        Command::Campaign(campaign) => campaign.run(&workspace),
        Command::Sim(simulation) => simulation.run(&workspace),
        Command::Suite(suite) => suite.run(&workspace),
        Command::Fuzz(options) => fuzz::run(&workspace, &options),
        Command::Bench(options) => bench::run(&workspace, &options),
        Command::TestRelease => test::run_release(&workspace),
        Command::Dist(options) => dist::run(&workspace, &options),
        Command::TestDist(options) => dist::test::artifacts(&workspace, &options),
        Command::Publish => dist::publish::run(&workspace),
    }
}

fn lint(workspace: &Workspace, linter: &Linter) -> Result<()> {
    match linter {
        Linter::Tidy => tidy::run(workspace),
        Linter::Scripts => scripts::run(workspace),
        Linter::Book => book::build(workspace, &book::install_tools(workspace)?),
        Linter::Deny => deny::run(workspace, Err),
        Linter::Macos => macos::install_target(workspace).and_then(|()| macos::check(workspace)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_command_once() {
        let command = command_with_groups();
        let defined: Vec<_> = command
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect();
        assert_eq!(GROUPS.map(|(_, names)| names).concat(), defined);
        command.debug_assert();
    }
}
