//! `meridian recover`: asks this machine's node to bring its site back.

use std::io::{IsTerminal, stdin};

use anyhow::{Context, Result};
use clap::Args;
use meridian_admin::{client::AdminClient, moves::Line};
use meridian_advice::Advice;
use meridian_installation::{Order, OrderProgress, Proposal, Role};
use meridian_node::RECOVER_PATH;

use crate::{
    command::{Exit, block_on, is_json, report, show_note},
    moving::request_with_json,
    status::local_record,
};

#[derive(Args)]
#[command(after_help = "\
Run this on a site's machine whose node is running. It asks all machines that it can reach, shows who \
has which data and what may be lost, and asks for confirmation. After an interruption the node \
continues, and the command can be repeated.

Without a working home, it makes this site the home, unless another machine has newer data. Machines \
that were left out rejoin by themselves. If another site is the home and this one cannot follow it, it \
rebuilds this site and keeps the old data. At a home that cannot use its arbiter, it replaces that.

Examples:
  meridian recover --dry-run
  meridian recover --yes")]
pub(crate) struct Options {
    /// Show the plan only; change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let admin = &options.admin;
    if let Some((_, me)) = local_record(admin) {
        anyhow::ensure!(
            me.role == Role::Site,
            "a {} has no copy of the data. Run the command on a site's machine",
            me.role
        );
    }
    let mut order = Order::Recover;
    if !options.yes {
        let proposal = send(admin, &Order::DryRun)?;
        if options.dry_run {
            return Ok(Exit::Success);
        }
        let Some(proposal) = proposal else {
            return Ok(Exit::Success);
        };
        order = Order::Confirmed(proposal);
        if !confirm()? {
            show_note("Nothing was changed. Add --yes to recover.");
            return Ok(Exit::Failure);
        }
    }
    send(admin, &order)?;
    if !is_json() {
        show_note(&format!(
            "Machines that return rejoin by themselves. For each site's machine or witness that is lost for good, run \
             `{}`. Only then make tokens for their replacements.",
            Advice::RemoveMachine(&"REGION/NAME")
        ));
    }
    Ok(Exit::Success)
}

/// Prints the node's progress. Returns what a dry run has found to do.
fn send(admin: &AdminClient, order: &Order) -> Result<Option<Proposal>> {
    let mut proposal = None;
    let print = |line: &Line, json: &str| {
        proposal = serde_json::from_str::<OrderProgress>(json)?.proposal;
        if is_json() || !line.is_failure() {
            report(&line.to_string(), line);
        }
        Ok(())
    };
    block_on(async |_| {
        let running = meridian_admin::client::get(admin, "/healthz").await;
        running.context("the node must be running. Start it, and repeat the command")?;
        request_with_json(admin, &format!("{RECOVER_PATH}?{order}"), print).await
    })?;
    Ok(proposal)
}

/// Asks the operator. Returns false without a terminal.
pub(crate) fn confirm() -> Result<bool> {
    let mut answer = String::new();
    if stdin().is_terminal() {
        show_note("Type yes to continue:");
        stdin().read_line(&mut answer)?;
    }
    Ok(answer.trim() == "yes")
}
