//! `meridian move`: moves the home, and pauses automatic failover.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use meridian_admin::{
    client::{self, AdminClient},
    moves::{Failover, Line, Query, Switchover},
};
use meridian_advice::Advice;
use meridian_node::NodeSpec;
use meridian_runtime::TaskGroup;

use crate::command::{Exit, become_owner, block_on, is_json, report};

#[derive(Args)]
#[command(after_help = "\
Run these commands on any machine of any site. Gateways and witnesses may not move the home.

Examples:
  # Move the home without losing writes
  meridian move switchover --to eu
  # Recover from losing the home
  meridian move failover --to eu --accept-loss 30s")]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Move the home to another region, without losing a write
    #[command(after_help = "\
The home runs its checks, pauses writes, waits for the \
standby to catch up and hands over. The former home then becomes a standby. If the pause would \
exceed --max-pause, the switchover is rolled back.

Examples:
  # Run the checks only
  meridian move switchover --to eu --dry-run
  # Switch over from another machine
  meridian move switchover --to eu \\
      --admin hub-1.us.example.org:19379 --admin-token-file token")]
    Switchover(Remote<Switchover>),
    /// Make another region the home after the home is lost
    #[command(after_help = "\
Writes that have not reached that \
region's standby are lost. The failover is refused if the loss exceeds --accept-loss, or if it is \
unknown and no loss was accepted. Lost revisions can be counted only for a few seconds after the \
last contact with the home; after that, also give a time.

From another site, a failed home looks the same as a network partition. Make sure that the home is \
down or cut off from its clients.

When the former home returns, `meridian lost-writes` lists the lost writes. If a failover is \
not possible, use `meridian recover`.

Examples:
  meridian move failover --to eu --dry-run
  meridian move failover --to eu --accept-loss 30s
  meridian move failover --to eu --accept-loss 1000revs,10m \\
      --admin hub-1.eu.example.org:19379 --admin-token-file token")]
    Failover(Remote<Failover>),
    /// Suspend automatic failover and repair at all sites
    #[command(after_help = "\
This also works while the home or its etcd is down. The pause lasts until `meridian \
move resume`, even if hubs restart. A failover that has already begun continues, and operators can \
still move the home.")]
    Pause(AdminClient),
    /// Allow automatic failover and repair again
    Resume(AdminClient),
}

// A subcommand's own arguments, and the admin port of the hub that executes it.
#[derive(Args)]
struct Remote<T: Args> {
    #[command(flatten)]
    args: T,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    match &options.command {
        Command::Switchover(Remote { args, admin }) => run(admin, Query::Switchover(args.clone())),
        Command::Failover(Remote { args, admin }) => run(admin, Query::Failover(args.clone())),
        Command::Pause(admin) => run(admin, Query::Pause(true)),
        Command::Resume(admin) => run(admin, Query::Pause(false)),
    }
}

/// Like `with_config`, for a command that writes to the node's directory `dir`. Root must not follow links that the
/// node's user has put there. That user may also be able to replace `dir` or edit the configuration.
pub(crate) fn as_node_user(
    config: &Path,
    dir: impl FnOnce(&NodeSpec) -> Option<&PathBuf>,
    command: impl AsyncFnOnce(&NodeSpec, &TaskGroup) -> Result<Exit>,
) -> Result<Exit> {
    let Some(spec) = crate::command::read_config(config) else {
        return Ok(Exit::InvalidConfig);
    };
    if let Some(dir) = dir(&spec) {
        let config = std::path::absolute(config)?;
        let mut paths = dir.ancestors().take(2).chain(config.parent());
        paths.try_for_each(become_owner)?;
    }
    block_on(async |tasks| command(&spec, tasks).await)
}

/// Starts the action at `path` and passes each line to `each`. A failure line is also returned as an error.
pub(crate) async fn request_at(
    admin: &AdminClient,
    path: &str,
    mut each: impl FnMut(&Line) -> Result<()> + Send,
) -> Result<Exit> {
    request_with_json(admin, path, |line, _| each(line)).await
}

/// Like [`request_at`], and also passes the JSON of each line.
pub(crate) async fn request_with_json(
    admin: &AdminClient,
    path: &str,
    mut each: impl FnMut(&Line, &str) -> Result<()> + Send,
) -> Result<Exit> {
    let mut last = None;
    let mut parse = |text: &str| {
        let line =
            serde_json::from_str(text).with_context(|| format!("invalid response {text}"))?;
        each(last.insert(line), text)
    };
    client::stream_lines(admin, path, &mut parse).await?;
    match last {
        Some(line) if line.is_failure() => bail!("{line}"),
        Some(line) if line.is_last() => Ok(Exit::Success),
        _ => bail!(
            "the site's response ended early. A move may be active: check `{}`",
            Advice::Status
        ),
    }
}

fn run(admin: &AdminClient, query: Query) -> Result<Exit> {
    let print = |line: &Line| {
        if is_json() || !line.is_failure() {
            report(&line.to_string(), line);
        }
        Ok(())
    };
    block_on(async |_| request_at(admin, &format!("/move?{query}"), print).await)
}
