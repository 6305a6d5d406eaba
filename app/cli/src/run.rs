//! `meridian run`: runs a node until a signal arrives or a task fails.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use futures_util::future::OptionFuture;
use meridian_conf::{Conf, Roles};
use meridian_node::{Node, Ports, systemd};
use meridian_runtime::{TaskGroup, telemetry::Metrics};

use crate::{
    command::{Exit, Signals, with_config},
    logging,
    mirror::dry_run::show_startup_plan,
};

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
    with_config(&options.config, async |conf, tasks| {
        logging::install(conf.log.format, &conf.log.level)?;
        match options.dry_run {
            true => show_startup_plan(conf, tasks).await,
            false => run(conf).await,
        }
    })
}

async fn run(conf: &Conf) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let ports = (conf.roles != Roles::Witness).then(|| Ports::open(conf));
    let ports = ports.transpose()?;
    let metrics = Metrics::install(&conf.node.name, &conf.node.region)?;
    let root = TaskGroup::root(conf.node.name.clone());
    let etcd = meridian_node::etcd::start(conf).await?;
    let node = ports.map(|ports| Node::start(conf, ports, metrics, &root, &etcd));
    let node = OptionFuture::from(node).await.transpose()?;

    let failed = tokio::select! {
        signal = signals.next() => {
            tracing::info!(signal, "shutting down; a second signal stops at once");
            false
        }
        failure = async { tokio::select! { one = root.failed() => one, one = etcd.failed() => one } } => {
            tracing::error!(%failure, "shutting down after a failure");
            true
        }
        never = systemd::report_readiness(|| node.as_ref()?.not_ready()) => match never {},
    };
    systemd::report_stopping();
    let stop = async {
        let is_clean = OptionFuture::from(node.map(Node::stop)).await;
        etcd.stop().await;
        is_clean.unwrap_or(true)
    };
    tokio::select! {
        is_clean = stop => {
            Ok(if failed || !is_clean { Exit::Failure } else { Exit::Success })
        }
        signal = signals.next() => {
            tracing::warn!(signal, "stopping at once");
            Ok(Exit::Interrupted)
        }
    }
}
