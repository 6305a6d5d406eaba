//! `meridian move switchover`: the home goes to another region, planned, and nothing is lost.

use std::time::Duration;

use anyhow::Result;
use clap::Args;

use super::ask::At;
use crate::{Outcome, wire::AskedMove as Asked};

/// Options of `move switchover`.
#[derive(Args)]
#[command(after_help = "\
Asked of a hub of the region that is home. It checks first, makes writes wait, lets the other region's
mirror come to the last revision, hands the home over, and follows it as its standby. Clients of gateways
notice a pause in their writes. If the pause would be longer than --max-pause, it is undone.

Examples:
  meridian move switchover --to eu --dry-run       what would be checked
  meridian move switchover --to eu --admin http://hub-1.us.example.org:9379")]
pub(crate) struct Options {
    /// The region that is to be home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// How long writes may wait before it is undone [default: move.max_pause of the hub]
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

pub(crate) fn execute(options: Options) -> Result<Outcome> {
    let Options {
        to,
        max_pause,
        allow_direct_writes,
        dry_run,
        at,
    } = options;
    at.shown(&Asked::Switchover {
        to,
        max_pause,
        allow_direct_writes,
        dry_run,
    })
}
