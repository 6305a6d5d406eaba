//! `meridian mirror`: creates, verifies and promotes a standby.

mod bootstrap;
pub(crate) mod dry_run;
pub(crate) mod promote;
mod verify;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::command::Exit;

/// Only a node that runs a mirror serves this document.
const PATH: &str = "/mirror.json";

#[derive(Args)]
#[command(after_help = "\
Examples:
  meridian mirror bootstrap --config standby.toml --dry-run \\
      --member s1=http://127.0.0.1:2390
  meridian status --watch
  # Compare the standby with the home
  meridian mirror verify
  # Let the standby take over, after stopping the mirror
  meridian mirror promote --config standby.toml")]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a standby from a snapshot of the home cluster
    Bootstrap(bootstrap::Options),
    /// Compare the standby with the home while writes continue
    Verify(verify::Options),
    /// Make a standby independent by restoring its leases' original TTLs. Stop the mirror first
    Promote(promote::Options),
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    match options.command {
        Command::Bootstrap(options) => bootstrap::execute(&options),
        Command::Verify(options) => verify::execute(&options),
        Command::Promote(options) => promote::execute(&options),
    }
}
