//! `meridian move`: where the home is, and where it can go.

mod ask;
mod drill;
mod failover;
pub(crate) mod lines;
pub(crate) mod loss;
mod lost_tail;
mod rebuild;
mod repair;
mod survey;
mod switchover;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::Exit;

/// Options of `move`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  # Move the home without losing writes
  meridian move switchover --to eu
  # Recover from losing the home
  meridian move failover --to eu --accept-loss 30s
  # List writes that exist only on the former home
  meridian move lost-tail
  # Inspect a cluster that has lost its quorum
  meridian move survey --endpoints http://10.0.0.1:2379,http://10.0.0.3:2379
  # Test whether the standby can take over, and how fast
  meridian move drill --config standby.toml")]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Move the home to another region, without losing a write or a watch
    Switchover(switchover::Options),
    /// Make another region the home after the home is lost
    Failover(failover::Options),
    /// List writes that exist only on the former home after a failover
    LostTail(lost_tail::Options),
    /// Make a former home a standby again, from a snapshot of the home
    Rebuild(rebuild::Options),
    /// Repair a site whose topology record or state file is unsigned or damaged
    Repair(repair::Options),
    /// Inspect a cluster that has lost its quorum and show the recovery options
    Survey(survey::Options),
    /// Test a takeover on a temporary copy of the standby
    Drill(drill::Options),
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    match options.command {
        Command::Switchover(options) => switchover::execute(options),
        Command::Failover(options) => failover::execute(options),
        Command::LostTail(options) => lost_tail::execute(&options),
        Command::Rebuild(options) => rebuild::execute(&options),
        Command::Repair(options) => repair::execute(&options),
        Command::Survey(options) => survey::execute(&options),
        Command::Drill(options) => drill::execute(&options),
    }
}
