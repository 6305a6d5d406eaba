//! `meridian move switchover`: the home goes to another region, planned, and nothing is lost.

use std::time::Duration;

use anyhow::Result;
use clap::Args;

use super::ask::At;
use crate::{Exit, wire::AskedMove as MoveQuery};

/// Options of `move switchover`.
#[derive(Args)]
#[command(after_help = "\
Run this against the hub of the home region. The hub runs its checks, pauses writes, waits for the \
standby to catch up and hands over. The former home then becomes a standby. If the pause would \
exceed --max-pause, the switchover is rolled back.

Examples:
  # Run the checks only
  meridian move switchover --to eu --dry-run
  # Switch over from another machine
  meridian move switchover --to eu \\
      --admin hub-1.us.example.org:19379 --admin-token-file token")]
pub(crate) struct Options {
    /// Region that becomes the home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// Roll back if writes would be paused for longer than this [default: move.max_pause of the hub]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    max_pause: Option<Duration>,
    /// Proceed although clients wrote to the home's etcd directly in the last 5 minutes. Whatever they
    /// write there after the switchover is lost
    #[arg(long)]
    allow_direct_writes: bool,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    at: At,
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let Options {
        to,
        max_pause,
        allow_direct_writes,
        dry_run,
        at,
    } = options;
    at.shown(&MoveQuery::Switchover {
        to,
        max_pause,
        allow_direct_writes,
        dry_run,
    })
}
