//! `meridian status`: shows one node, or all nodes through one of them.

pub(crate) mod render;

use anyhow::{Context, Result};
use clap::Args;
use meridian_admin::{client, printable::parse_printable};

use crate::command::{Exit, is_json, show, show_formatted};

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
    admin: client::AdminClient,
    /// Show every node of every region, queried through the hub
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(options: &Options) -> Result<Exit> {
    let path = match options.all {
        true => "/status-all.json",
        false => "/status.json",
    };
    let document = client::get(&options.admin, path).await?;
    if is_json() {
        show_formatted(document.trim_end());
        return Ok(Exit::Success);
    }
    let status = parse_printable(&document).unwrap_or_default();
    let text = match options.all {
        true => render::table(&status),
        false => render::page(&status),
    };
    show(&text.with_context(|| format!("{} is not a Meridian admin port", options.admin))?);
    Ok(Exit::Success)
}
