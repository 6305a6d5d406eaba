//! `meridian`, the one binary: parses the command line and hands over to a subcommand's file.
//!
//! Owns the exit codes: 0 well, 1 could not start or failed, 2 wrong configuration or arguments,
//! 130 stopped by a second signal before the drain was over. It knows no room; `wire` does.

mod config;
mod dev;
mod logging;
mod mirror;
mod moving;
mod pki;
mod run;
mod signals;
mod status;
mod wire;

use std::{
    io::Write,
    process::{ExitCode, Termination},
};

use clap::{Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// All is well.
    Success,
    /// It could not start, or failed.
    Failure,
    /// The configuration is wrong.
    InvalidConfig,
    /// A second signal cut the drain short.
    Interrupted,
}

impl Termination for Exit {
    fn report(self) -> ExitCode {
        match self {
            Self::Success => ExitCode::SUCCESS,
            Self::Failure => ExitCode::FAILURE,
            Self::InvalidConfig => ExitCode::from(2),
            Self::Interrupted => ExitCode::from(130),
        }
    }
}

/// Carries one etcd keyspace across regions: local reads and watches, writes to the home cluster.
#[derive(Parser)]
#[command(name = "meridian", version, arg_required_else_help = true, after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  # Try three regions on this machine
  meridian dev
  # Check a configuration, then run it
  meridian config check conf/examples/gateway.toml
  meridian run --config conf/examples/gateway.toml
  # Create certificates for conf/examples/{home,region}.toml
  meridian pki init
  # Show the status of a node and of its mirror
  meridian status --admin 127.0.0.1:19379
  meridian mirror status --watch

Exit codes: 0 success, 1 failure, 2 invalid configuration or arguments, 130 stopped by a second \
signal.";

#[derive(Subcommand)]
enum Command {
    /// Run a node from a configuration file
    Run(run::Options),
    /// Run an embedded home and three regions in one process, to try things out
    Dev(dev::Options),
    /// Create and revoke certificates for the links between nodes
    Pki(pki::Options),
    /// Check configuration files
    Config(config::Options),
    /// Show the status of a running node
    Status(status::Options),
    /// Create, monitor, verify or promote a standby cluster
    Mirror(mirror::Options),
    /// Move the home region, or recover from losing it
    Move(moving::Options),
}

fn main() -> Exit {
    meridian_runtime::tls::install_provider();
    let command = Arguments::parse().command;
    // Snapshots, exports and state files hold cluster data, and so do the files that child processes
    // such as etcdutl create. `pki` sets its own modes, because certificates are public.
    if !matches!(command, Command::Pki(_)) {
        rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    }
    let exit = match command {
        Command::Run(options) => run::execute(&options),
        Command::Dev(options) => dev::execute(options),
        Command::Pki(options) => pki::execute(options),
        Command::Config(options) => config::execute(options),
        Command::Status(options) => status::execute(&options),
        Command::Mirror(options) => mirror::execute(options),
        Command::Move(options) => moving::execute(options),
    };
    exit.unwrap_or_else(|error| {
        show_error(&format!("{error:#}"));
        Exit::Failure
    })
}

/// One line to the person who started us, on standard error.
pub(crate) fn show_error(text: &str) {
    // If nobody reads it, nobody can be told.
    let _ = writeln!(std::io::stderr(), "error: {text}");
}

/// What a command was asked for, on standard output.
pub(crate) fn show(text: &str) {
    // A reader that went away (`| head`) has seen enough.
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// The runtime that nodes run on.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("meridian")
        .build()
}

#[cfg(test)]
mod tests;
