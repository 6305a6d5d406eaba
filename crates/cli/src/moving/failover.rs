//! `meridian move failover`: another region becomes home because the home is lost.

use anyhow::Result;
use clap::Args;
use meridian_mirror::site::Loss;

use super::{ask::At, loss};
use crate::{Exit, wire::AskedMove as MoveQuery};

/// Options of `move failover`.
#[derive(Args)]
#[command(after_help = "\
Run this against the hub of the region that becomes the home. Writes that have not reached this \
region's standby are lost. The failover is refused if the loss exceeds --accept-loss, or if it is \
unknown and no loss was accepted. Lost revisions can be counted only for a few seconds after the \
last contact with the home; after that, also give a time.

With two regions, a failed home looks the same as a network partition. Make sure that the home is \
down or cut off from its clients.

When the former home returns, `meridian move lost-tail` lists the lost writes and `meridian move \
rebuild` makes it a standby.

Examples:
  meridian move failover --to eu --dry-run
  meridian move failover --to eu --accept-loss 30s
  meridian move failover --to eu --accept-loss 1000revs,10m \\
      --admin hub-1.eu.example.org:19379 --admin-token-file token")]
pub(crate) struct Options {
    /// Region that becomes the home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// Accept the loss of at most this many revisions (1000revs), this much time (30s), or set both
    /// limits (1000revs,30s). "any" accepts every loss, even an unknown one
    #[arg(long, value_name = "LOSS", value_parser = loss::parse)]
    accept_loss: Option<Loss>,
    /// Proceed although the home responds. Writes that it acknowledges during the failover are lost too
    #[arg(long)]
    force: bool,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    at: At,
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let Options {
        to,
        accept_loss,
        force,
        dry_run,
        at,
    } = options;
    at.shown(&MoveQuery::Failover {
        to,
        accept_loss,
        force,
        dry_run,
    })
}
