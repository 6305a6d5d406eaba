//! `meridian move drill`: tests a takeover and saves the result.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Args;
use indicatif::ProgressBar;
use meridian_conf::Conf;
use meridian_node::drill::{prepare, result_file, summary};
use meridian_runtime::TaskGroup;
use meridian_site::drill::{
    DrillConfig, Progress, {self},
};

use crate::command::{Exit, report, show_note};

#[derive(Args)]
#[command(after_help = "\
Copies the standby into a temporary etcd on loopback, compares etcd's hashes, promotes the copy, \
writes to it and removes it. The standby and the home are not changed. The machine needs etcd and \
etcdutl (etcdctl for 3.4) of the standby's version, and disk space for twice its database.

Given the configuration of a site's hub, it tests that site's etcd, which must be a standby.

The result is stored in mirror.drill_record or move.state_dir. The node reports it as \
meridian_drill_age_seconds, meridian_drill_duration_seconds and meridian_drill_takeover_seconds.

Examples:
  meridian move drill --config standby.toml
  meridian move drill --config standby.toml --scratch /var/tmp/drill --json")]
pub(crate) struct Options {
    /// The configuration of the node that runs the mirror, or of a site's hub
    #[arg(long, value_name = "FILE")]
    pub(super) config: PathBuf,
    /// Empty or new working directory, removed afterwards [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Path to etcd, if it is not in PATH
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    etcd: PathBuf,
    /// Path to etcdutl (etcdctl for etcd 3.4), if it is not in PATH
    #[arg(long, value_name = "PATH")]
    tool: Option<PathBuf>,
    /// The mirror's lease_hold; needed only if the standby has lost its marker lease
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    hold: Option<Duration>,
}

pub(super) async fn run(options: &Options, conf: &Conf, tasks: &TaskGroup) -> Result<Exit> {
    let (standby, mut promote) = prepare(conf, tasks).await?;
    if let Some(promote) = &mut promote {
        promote.hold = options.hold;
    }
    let temporary = || std::env::temp_dir().join(format!("meridian-drill-{}", std::process::id()));
    let config = DrillConfig {
        scratch: options.scratch.clone().unwrap_or_else(temporary),
        etcd: options.etcd.clone(),
        tool: options.tool.clone(),
        promote,
    };
    let bar = ProgressBar::no_length();
    let progress = |progress: Progress<'_>| match progress {
        Progress::Download(received, total) => {
            bar.set_length(total);
            bar.set_position(received);
        }
        Progress::Finished(step) => {
            bar.finish_and_clear();
            show_note(&format!("{:>8} ms  {}", step.ms, step.name));
        }
    };
    let record = tokio::select! {
        record = drill::run(&config, &standby.cluster, progress) => record?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted; the temporary copy was removed"),
    };
    report(&summary(&record), &record);
    match result_file(conf) {
        Ok(path) => record
            .save(&path)
            .with_context(|| format!("cannot write {}", path.display()))?,
        Err(reason) => show_note(&format!("The result was not saved: {reason}.")),
    }
    Ok(Exit::Success)
}
