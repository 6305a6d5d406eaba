//! `meridian run`: the roles of a configuration file, until a signal.
//!
//! Order: read everything and report everything, then bind, then start. It stops in the order
//! doors, engine, home, admin port; readiness turns first.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use meridian_conf::Conf;
use meridian_runtime::{TaskGroup, telemetry::Metrics};

use crate::{
    Exit, config, logging,
    mirror::dry_run::show_start,
    runtime,
    signals::Signals,
    wire::{self, Ports},
};

/// What the runtime's own threads get after everything has stopped.
const LAST_THREADS: Duration = Duration::from_secs(1);

/// Options of `run`.
#[derive(Args)]
#[command(after_help = "\
Environment variables override any key, as in MERIDIAN__GATEWAY__ETCD__LISTEN=127.0.0.1:2379. \
MERIDIAN_LOG overrides the log level.

SIGTERM or SIGINT drains and stops the node; a second signal stops it at once.")]
pub(crate) struct Options {
    /// The configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Show what the configured mirror would do at start; change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let Some(conf) = config::read(&options.config) else {
        return Ok(Exit::InvalidConfig);
    };
    logging::install(conf.log.format, &conf.log.level)?;
    let runtime = runtime().context("start the runtime")?;
    let outcome = match options.dry_run {
        true => runtime.block_on(show_start(&conf)),
        false => runtime.block_on(run(conf)),
    };
    runtime.shutdown_timeout(LAST_THREADS);
    outcome
}

async fn run(conf: Conf) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let ports = Ports::open(&conf)?;
    let metrics = Metrics::install(&conf.node.name, &conf.node.region)?;
    let root = TaskGroup::root(conf.node.name.clone());
    let node = wire::start_node(&conf, ports, metrics, &root).await?;

    let failed = tokio::select! {
        signal = signals.next() => {
            tracing::info!(signal, "stopping in order; a second signal stops at once");
            false
        }
        failure = root.failed() => {
            tracing::error!(%failure, "stopping in order after a failure");
            true
        }
    };
    tokio::select! {
        ended = node.stop(root) => {
            Ok(if failed || !ended { Exit::Failure } else { Exit::Success })
        }
        signal = signals.next() => {
            tracing::warn!(signal, "stopping at once");
            Ok(Exit::Interrupted)
        }
    }
}
