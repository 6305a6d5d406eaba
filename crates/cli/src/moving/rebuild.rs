//! `meridian move rebuild`: a former home begins again as a standby of the home.

use anyhow::{Context, Result, bail};
use clap::Args;
use meridian_runtime::TaskGroup;

use super::{ask::At, lines::Line};
use crate::{
    Exit, config,
    mirror::bootstrap::{self, Target},
    runtime, show,
    status::fetch,
    wire::{AskedMove as MoveQuery, COMPONENT_STOP_TIMEOUT},
};

/// Options of `move rebuild`.
#[derive(Args)]
#[group(skip)]
#[command(after_help = "\
Counts the writes that exist only in this site's etcd. Stop direct clients first and leave etcd \
running, so that the count is exact. With --discard, it then fetches a new snapshot of the home \
and restores it, or prints the commands to do so. Restart etcd on the new data directory \
afterwards. The old directory is never changed.

Examples:
  # Show what would be discarded
  meridian move rebuild --config us.toml --member default=http://10.0.0.1:2380
  # Discard it and rebuild
  meridian move rebuild --config us.toml --member default=http://10.0.0.1:2380 \\
      --data-dir /var/lib/etcd-new --discard")]
pub(crate) struct Options {
    #[command(flatten)]
    bootstrap: bootstrap::Options,
    /// Discard the writes that exist only on the former home
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    admin: fetch::AdminClient,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let file = options.bootstrap.config.display();
    let Some(conf) = config::read(&options.bootstrap.config) else {
        return Ok(Exit::InvalidConfig);
    };
    let (Some(_), Some(target)) = (conf.roles.moving(), Target::of(&conf)) else {
        bail!("{file} has no [move]; give the file of the site's hub");
    };
    let admin = options.admin.or_configured(&conf.admin)?;
    let at = At { admin, json: false };
    let (mut revisions, mut failed) = (0_u64, None);
    let told = at.each(&MoveQuery::LostTail, &mut |line| {
        match line {
            Line::Lost(_) => revisions += 1,
            Line::Failed { why, what_to_do } => failed = Some(format!("{why}; {what_to_do}")),
            Line::Step { .. } | Line::Done { .. } | Line::End { .. } => {}
        }
        Ok(())
    });
    let discarded = match (told, failed) {
        (Ok(_), None) if revisions == 0 => {
            "nothing is discarded: this cluster has no revision that the home has not".to_owned()
        }
        (Ok(_), None) => format!(
            "{revisions} revisions that only this cluster has would be discarded: `meridian move lost-tail --export FILE` keeps them"
        ),
        (Ok(_), Some(why)) if revisions > 0 => format!(
            "at least {revisions} revisions would be discarded, and the rest is not known: {why}"
        ),
        (Ok(_), Some(why)) => format!("what would be discarded is not known: {why}"),
        (Err(error), _) => format!("what would be discarded is not known: {error:#}"),
    };
    show(&discarded);
    if !options.discard && !options.bootstrap.dry_run {
        show("nothing was done: say --discard to go on");
        return Ok(Exit::Failure);
    }
    let runtime = runtime().context("start the runtime")?;
    runtime.block_on(async {
        let tasks = TaskGroup::root("rebuild");
        let ended = bootstrap::run(&options.bootstrap, &conf, &target, &tasks).await;
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        ended
    })
}
