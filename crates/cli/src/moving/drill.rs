//! `meridian move drill`: rehearses the standby's takeover, and keeps what it came to.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar};
use meridian_conf::Conf;
use meridian_mirror::{
    Standby,
    drill::{self, DrillConfig, Record, Step, Watcher},
    promote::PromoteOptions,
    site,
};
use meridian_runtime::TaskGroup;

use crate::{
    Exit, config, runtime, show,
    wire::{self, COMPONENT_STOP_TIMEOUT},
};

/// Options of `move drill`.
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
    config: PathBuf,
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
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let Some(conf) = config::read(&options.config) else {
        return Ok(Exit::InvalidConfig);
    };
    let runtime = runtime().context("start the runtime")?;
    runtime.block_on(async {
        let tasks = TaskGroup::root("drill");
        let ended = tokio::select! {
            ended = run(options, &conf, &tasks) => ended,
            // What is dropped here takes its scratch and its etcd with it.
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("stopped; the scratch is removed")),
        };
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        ended
    })
}

async fn run(options: &Options, conf: &Conf, tasks: &TaskGroup) -> Result<Exit> {
    let Rehearsed {
        standby,
        promote,
        record: kept_in,
    } = Rehearsed::of(options, conf, tasks).await?;
    let temporary = || std::env::temp_dir().join(format!("meridian-drill-{}", std::process::id()));
    let wanted = DrillConfig {
        scratch: options.scratch.clone().unwrap_or_else(temporary),
        etcd: options.etcd.clone(),
        tool: options.tool.clone(),
        promote,
    };
    let seen = Seen {
        bar: ProgressBar::no_length(),
        quiet: options.json,
    };
    let ended = drill::run(&wanted, &standby.cluster, &seen).await;
    seen.bar.finish_and_clear();
    let record = ended?;
    match options.json {
        true => show(&serde_json::to_string_pretty(&record).context("write the record")?),
        false => show(&told(&record)),
    }
    match kept_in {
        Ok(path) => record.save(&path).context("keep the record")?,
        Err(_) if options.json => {}
        Err(why) => show(&format!("not kept: {why}")),
    }
    Ok(Exit::Success)
}

/// What takes over.
struct Rehearsed {
    standby: Standby,
    promote: PromoteOptions,
    /// Where the record is kept, or why it is not.
    record: Result<PathBuf, &'static str>,
}

impl Rehearsed {
    /// The standby of a mirror, or the own cluster of a site that stands by.
    async fn of(options: &Options, conf: &Conf, tasks: &TaskGroup) -> Result<Self> {
        if let Some(mirror) = conf.roles.mirror() {
            let record = mirror.drill_record.clone();
            return Ok(Self {
                standby: wire::standby(&mirror.standby, tasks).context("use [mirror.standby]")?,
                promote: PromoteOptions {
                    hold: options.hold,
                    logical: wire::part(mirror)?,
                    ..PromoteOptions::default()
                },
                record: record.ok_or("mirror.drill_record names no file"),
            });
        }
        let (Some(standby), Some(moving)) = (wire::of_site(conf, tasks)?, conf.roles.moving())
        else {
            bail!(
                "{} has no [mirror] and no [move]; give the file of the node that runs the mirror, or of a \
                 site's hub",
                options.config.display()
            );
        };
        let trust = wire::trust(conf)?;
        let of_site = site::rehearsal(
            &standby.cluster,
            &trust,
            &conf.node.region,
            &moving.state_dir,
        );
        let is_here = moving.state_dir.is_dir();
        let record = is_here.then(|| wire::drill_record(moving));
        Ok(Self {
            promote: PromoteOptions {
                hold: options.hold,
                ..of_site.await?
            },
            standby,
            record: record.ok_or(
                "move.state_dir is not on this machine; the hub's metrics show what is there",
            ),
        })
    }
}

fn told(record: &Record) -> String {
    let compared = match record.compared {
        true => "its history is the standby's, by etcd's own hash",
        false => "its history could not be compared: the standby compacted it meanwhile",
    };
    format!(
        "The standby at revision {} ({}) could take over in {:.2} s, {} leases with their own time; {compared}. The whole drill took {:.1} s.",
        record.revision,
        HumanBytes(record.bytes),
        record.takeover_ms as f64 / 1e3,
        record.leases,
        record.total_ms() as f64 / 1e3,
    )
}

/// Shows each step: a bar on a terminal, and a line when it has ended.
struct Seen {
    bar: ProgressBar,
    quiet: bool,
}

impl Watcher for Seen {
    fn begins(&self, step: &str) {
        self.bar.set_message(step.to_owned());
        self.bar.tick();
    }

    fn bytes(&self, here: u64, remaining: u64) {
        self.bar.set_length(here + remaining);
        self.bar.set_position(here);
    }

    fn ended(&self, step: &Step) {
        if !self.quiet {
            let line = format!("{:>8} ms  {}", step.ms, step.name);
            self.bar.suspend(|| show(&line));
        }
    }
}
