//! `meridian status`: what a running node says of itself, or all of them through one.

pub(crate) mod all;
pub(crate) mod fetch;
pub(crate) mod link;
mod page;
mod seen;
mod table;
mod units;

use anyhow::{Context, Result};
use clap::Args;

use crate::{Exit, show};

/// Options of `status`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  # Show every node of every region
  meridian status --all
  # Query a node on another machine
  meridian status --admin 10.0.0.7:19379 --json \\
      --admin-ca ca.crt --admin-token-file token")]
pub(crate) struct Options {
    #[command(flatten)]
    admin: fetch::AdminClient,
    /// Show every node of every region, queried through the hub
    #[arg(long)]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let path = match options.all {
        true => "/status-all.json",
        false => "/status.json",
    };
    let document = runtime.block_on(fetch::get(&options.admin, path))?;
    if options.json {
        show(document.trim_end());
        return Ok(Exit::Success);
    }
    let page = match options.all {
        true => table::of(&document),
        false => page::of(&document),
    };
    let page = page
        .with_context(|| format!("{} is no Meridian admin port, by its answer", options.admin))?;
    show(&page);
    Ok(Exit::Success)
}
