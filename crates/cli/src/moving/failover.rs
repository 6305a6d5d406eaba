//! `meridian move failover`: another region becomes home because the home is lost.

use anyhow::Result;
use clap::Args;
use meridian_mirror::site::Loss;

use super::{ask::At, loss};
use crate::{Outcome, wire::AskedMove as Asked};

/// Options of `move failover`.
#[derive(Args)]
#[command(after_help = "\
Asked of a hub of the region that is to be home. What the old home had acknowledged and this region's
mirror had not yet got is lost: how much is known is shown, and it is refused if that is more than
--accept-loss, or is not known and nothing was accepted. Revisions can be counted only of a home that was
heard until just now: some seconds later say a time, too. With two regions nobody can tell a home that is gone
from one that cannot be heard: make sure that it is gone, or cut off from its clients.

When the old home comes back, it stands by the new one: `meridian move lost-tail` at its hub lists what was
lost, and `meridian move rebuild` makes it a standby.

Examples:
  meridian move failover --to eu --dry-run
  meridian move failover --to eu --accept-loss 1000revs,10m --admin http://hub-1.eu.example.org:9379
  meridian move failover --to eu --accept-loss 30s")]
pub(crate) struct Options {
    /// The region that is to be home
    #[arg(long, value_name = "REGION")]
    to: String,
    /// What may be lost: so many revisions (1000revs), all of so long (30s), no more than either
    /// (1000revs,30s), or any, known or not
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

pub(crate) fn execute(options: Options) -> Result<Outcome> {
    let Options {
        to,
        accept_loss,
        force,
        dry_run,
        at,
    } = options;
    at.shown(&Asked::Failover {
        to,
        accept_loss,
        force,
        dry_run,
    })
}
