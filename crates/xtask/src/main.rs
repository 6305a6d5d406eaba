//! The automation: `cargo xtask setup|test|tidy|bench|sim|soak|failures|faults|mirror-faults|moves|consul-cut|fuzz`, a file per
//! subcommand.
//!
//! Owns what a person or CI types to check, test and measure this workspace. Everything it starts has
//! no standard input, so it runs the same in a terminal and in CI. It knows nothing of what the rooms do:
//! only their names, their edges and their binaries.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command tells what it does"
)]

mod bench;
mod consul_cut;
mod deny;
mod failures;
mod faults;
mod fuzz;
mod process;
mod setup;
mod sim;
mod soak;
mod test;
mod tidy;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::workspace::Workspace;

/// Meridian's automation.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Get what the tests need: etcd (Debian's and a current one), Python's etcd3.
    Setup(setup::Options),
    /// Everything CI runs: fmt, clippy, tidy, deny, doc, setup, build, test.
    Test(test::Options),
    /// Check the edges between rooms and the layout rules.
    Tidy,
    /// Check dependencies for security advisories, licences and sources.
    Deny,
    /// Run one benchmark against its peers.
    Bench(bench::Options),
    /// Run the simulated world of the link with one seed after another.
    Sim(sim::Options),
    /// Run the seeded tests with one seed after another for a time.
    Soak(soak::Options),
    /// Fuzz the decoders with libFuzzer.
    Fuzz(fuzz::Options),
    /// Kill, freeze, cut and restart hubs, delegates, members and the home for a time.
    Faults(faults::Options),
    /// Run the scenarios of docs/failures.md and print what was observed.
    Failures(failures::Options),
    /// Freeze the home of a Consul door for a time, while instances die and come back.
    ConsulCut(consul_cut::Options),
    /// Kill, freeze and cut a mirror, its home and its standby for a time, and compare both.
    MirrorFaults(faults::Options),
    /// Move the home from region to region, with somebody killed in the middle, for a time.
    Moves(faults::Options),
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
        Command::Setup(options) => setup::run(&workspace, &options),
        Command::Test(options) => test::run(&workspace, &options),
        Command::Deny => deny::run(&workspace, deny::Offline::Fail),
        Command::Tidy => tidy::run(&workspace),
        Command::Bench(options) => bench::run(&workspace, &options),
        Command::Sim(options) => sim::run(&workspace, &options),
        Command::Soak(options) => soak::run(&workspace, &options),
        Command::Fuzz(options) => fuzz::run(&workspace, &options),
        Command::Faults(options) => faults::run(&workspace, &faults::FAULTS, &options),
        Command::MirrorFaults(options) => faults::run(&workspace, &faults::MIRROR_FAULTS, &options),
        Command::Moves(options) => faults::run(&workspace, &faults::MOVES, &options),
        Command::Failures(options) => failures::run(&workspace, &options),
        Command::ConsulCut(options) => consul_cut::run(&workspace, &options),
    }
}
