//! `meridian run`: runs a node until a signal arrives or a task fails.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use futures_util::future::OptionFuture;
use meridian_conf::{Conf, Roles};
use meridian_node::{
    Node, Ports,
    installation::{Agent, Directory},
    systemd,
};
use meridian_runtime::{TaskGroup, telemetry::Metrics};

use crate::{
    command::{Exit, Signals, read_config, show_error, with_config},
    logging,
    mirror::dry_run::show_startup_plan,
    setup::DEFAULT_DIR,
};

#[derive(Args)]
#[command(after_help = "\
Environment variables override any key, as in MERIDIAN__GATEWAY__ETCD__LISTEN=127.0.0.1:2379. \
MERIDIAN_LOG overrides the log level.

SIGTERM or SIGINT drains and stops the node; a second signal stops it at once.")]
pub(crate) struct Options {
    /// The configuration file [default: /var/lib/meridian/meridian.toml if it exists, else /etc/meridian/meridian.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Run the node that `meridian init` or `join` has set up in this directory, unless --config is given
    #[arg(long, value_name = "DIR", env = "MERIDIAN_DIR")]
    dir: Option<PathBuf>,
    /// Show what the configured mirror would do at start; change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let installed = options
        .dir
        .as_deref()
        .unwrap_or(Path::new(DEFAULT_DIR))
        .join(Directory::CONFIG);
    let file = options.config.clone().unwrap_or_else(|| {
        match options.dir.is_some() || installed.exists() {
            true => installed,
            false => "/etc/meridian/meridian.toml".into(),
        }
    });
    with_config(&file, async |conf, tasks| {
        logging::install(conf.log.format, &conf.log.level)?;
        let dir = match &conf.node.installation {
            _ if options.dry_run => return show_startup_plan(conf, tasks).await,
            None => return run(conf, None).await,
            Some(dir) => dir,
        };
        match Agent::open(dir, &file).await {
            Ok(agent) => match read_config(&file) {
                Some(conf) => run(&conf, Some(agent)).await,
                None => Ok(Exit::InvalidConfig),
            },
            // A service manager must not restart a removed node.
            Err(error) if error.is::<meridian_node::installation::Refusal>() => {
                show_error(&error.to_string());
                Ok(Exit::InvalidConfig)
            }
            Err(error) => Err(error),
        }
    })
}

async fn run(conf: &Conf, agent: Option<Agent>) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let ports = (conf.roles != Roles::Witness).then(|| Ports::open(conf));
    let ports = ports.transpose()?;
    let metrics = Metrics::install(&conf.node.name, &conf.node.region)?;
    let root = TaskGroup::root(conf.node.name.clone());
    let etcd = meridian_node::etcd::start(conf).await?;
    let node = ports.map(|ports| Node::start(conf, ports, metrics, &root, &etcd));
    let node = OptionFuture::from(node).await.transpose()?;

    let removed = async {
        match &agent {
            Some(agent) => agent.run(conf, node.as_ref(), &etcd, &root).await,
            None => std::future::pending().await,
        }
    };
    let failed = tokio::select! {
        result = removed => result.inspect_err(|error| tracing::error!("{error:#}")).is_err(),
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
        if let Some(agent) = &agent {
            agent.leave_clusters(&etcd).await;
        }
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
