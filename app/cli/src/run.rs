//! `meridian run`: runs a node until a signal arrives or a task fails.

use std::{
    cell::Cell, env, fs::File, os::unix::process::CommandExt, path::Path, process::Command,
    sync::Arc, time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Arg, Args};
use futures_util::future::{LocalBoxFuture, OptionFuture};
use meridian_installation::{Departure, Directory, Driver, Editor, Layout, LocalRecord, OpenError};
use meridian_node::{
    ConfiguredNode, Node, NodeSpec, Ports, StopReason, Witness, installation, systemd,
};
use meridian_runtime::{TaskGroup, log_queue, telemetry::Metrics};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use crate::{
    allocator,
    command::{Exit, NodeFile, Signals, block_on, read_config, show_error, with_config},
    logging,
    mirror::dry_run::show_startup_plan,
    setup::{Prepared, Start},
};

/// How long a node waits for a command that has locked its directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the first process of a container outlives its node after `meridian leave --all`.
const COMMAND_END_TIME: Duration = Duration::from_secs(3);

#[derive(Args)]
#[group(skip)]
#[command(
    mut_args(describe),
    after_help = "\
Examples:
  meridian run
  # The same command for all machines of a site, also after the loss of a disk
  MERIDIAN_TOKEN=$(cat token.txt) meridian run --hub hubs.us.example.org

Environment variables override any key, as in MERIDIAN__GATEWAY__ETCD__LISTEN=127.0.0.1:2379. \
MERIDIAN_LOG overrides the log level.

SIGTERM or SIGINT hands the node's work over to other machines and stops it; a second signal stops it at once. \
SIGHUP reloads certificates, passwords and service files, so closing the terminal does not stop it."
)]
pub(crate) struct Options {
    #[command(flatten)]
    node: NodeFile,
    #[command(flatten)]
    start: Start,
}

/// Adapts the options that `run` shares with `join`.
fn describe(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "dry_run" => arg
            .help("Show what the configured mirror would do at start; change nothing")
            .help_heading(None),
        "token" => arg.conflicts_with_all(["config", "dry_run"]),
        id if Start::NEED_TOKEN.contains(&id) => arg.requires("token"),
        _ => arg,
    }
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    if let Some(token) = options.start.token() {
        // The package's file in /etc/meridian is for a machine without an installation, so a token never selects that file.
        match options.start.prepare(options.node.dir.installed(), token)? {
            Prepared::Resumes => {}
            // The wait for a hub has taken over the signals, and only a new process gets their defaults back.
            Prepared::HasJoined => return End::Restart.finish(),
            Prepared::Stopped => return Ok(Exit::Success),
        }
    }
    let file = options.node.path();
    let dry_run = options.start.is_dry_run();
    let installation = if dry_run {
        None
    } else {
        meridian_conf::installation_of(&file)
    };
    let Some(path) = installation else {
        return with_config(&file, async |spec, tasks| {
            logging::install(spec.conf.log.format, &spec.conf.log.level)?;
            if dry_run {
                show_startup_plan(spec, tasks).await
            } else {
                reload_on_hangup(&file, tasks)?;
                run(&file, spec, None, None).await?.finish()
            }
        });
    };
    block_on(async |tasks| run_machine(&file, &path, None, tasks).await)?.finish()
}

/// Awaited after a signal. The node keeps running until it returns.
pub(crate) type BeforeStop = Box<dyn for<'a> FnOnce(&'a Node) -> LocalBoxFuture<'a, ()>>;

/// Runs the node that has its configuration in `file`, and its part of an installation in the directory `path`.
pub(crate) async fn run_machine(
    file: &Path,
    path: &Path,
    before_stop: Option<BeforeStop>,
    tasks: &TaskGroup,
) -> Result<End> {
    // The errors of a configuration come before the log is set up, and must not delay the return to other settings.
    log_queue::start().context("cannot start the thread that writes the log")?;
    reload_on_hangup(file, tasks)?;
    let dir = Directory::new(path)?;
    let lock = lock(&dir).await?;
    let editor = Editor::new(dir.clone(), ConfiguredNode::stopped(file));
    editor.prepare_start().await?;
    let result = start_installed(file, path, before_stop).await;
    let failure = match &result {
        Ok(End::Exit(Exit::InvalidConfig)) => {
            "the configuration is invalid. See the node's log".to_owned()
        }
        // The end of this process would kill `meridian leave --all`, which runs in its container and waits for the lock.
        Ok(_) if std::process::id() == 1 && dir.departure() == Some(Departure::Ended) => {
            drop(lock);
            sleep(COMMAND_END_TIME).await;
            return result;
        }
        Ok(_) => return result,
        Err(error) => format!("{error:#}"),
    };
    if !editor.find_other_settings(failure.clone()).await? {
        return result;
    }
    tracing::error!(failure, "cannot start; trying other settings");
    Ok(End::Restart)
}

/// Makes SIGHUP reload the files that the configuration in `file` names.
fn reload_on_hangup(file: &Path, tasks: &TaskGroup) -> Result<()> {
    let mut hangups = signal(SignalKind::hangup()).context("cannot listen for signals")?;
    let file = file.to_owned();
    let at_start = std::fs::read(&file).ok();
    tasks.spawn_until_stopped("reload", async move {
        while hangups.recv().await.is_some() {
            tracing::info!(signal = "SIGHUP", "reloading files");
            let _ = tokio::task::spawn_blocking(meridian_runtime::reload::request).await;
            if tokio::fs::read(&file).await.ok() != at_start {
                tracing::warn!(file = %file.display(), "the configuration has changed; restart the node to apply it");
            }
        }
    });
    Ok(())
}

/// What follows when a node has stopped.
pub(crate) enum End {
    Exit(Exit),
    /// The program starts again in the same process, so that no service manager is needed.
    Restart,
}

impl End {
    pub(crate) fn finish(self) -> Result<Exit> {
        if let Self::Exit(exit) = self {
            return Ok(exit);
        }
        // If an upgrade has replaced the file, only the link leads to this release.
        let program = env::current_exe().ok().filter(|path| path.exists());
        let mut arguments = env::args_os();
        log_queue::flush();
        let error = Command::new(program.map_or_else(meridian_runtime::os::own_program, Ok)?)
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .exec();
        Err(error).context("cannot restart. Start the node again")
    }
}

async fn lock(dir: &Directory) -> Result<File> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        if let Some(lock) = dir.try_lock()? {
            return Ok(lock);
        }
        ensure!(
            Instant::now() < deadline,
            "another node runs in {}. Stop it, or choose another --dir",
            dir.path("").display()
        );
        sleep(LOCK_TIMEOUT / 100).await;
    }
}

async fn start_installed(file: &Path, dir: &Path, before_stop: Option<BeforeStop>) -> Result<End> {
    let invalid = Ok(End::Exit(Exit::InvalidConfig));
    let Some(log) = read_config(file).map(|spec| spec.conf.log) else {
        return invalid;
    };
    logging::install(log.format, &log.level)?;
    match LocalRecord::open(dir).await {
        Ok(local) => match read_config(file) {
            Some(NodeSpec { conf, .. }) => {
                let layout = local.layout()?;
                let spec = NodeSpec { conf, layout };
                if local.get().has_ended {
                    return run_after_end(&spec, local).await;
                }
                run(file, &spec, Some(local), before_stop).await
            }
            None => invalid,
        },
        // A service manager must not restart a removed node.
        Err(error @ (OpenError::Departed(_) | OpenError::Refused(_))) => {
            show_error(&error.to_string());
            invalid
        }
        Err(OpenError::Failed(error)) => Err(error),
    }
}

async fn run(
    file: &Path,
    spec: &NodeSpec,
    local: Option<Arc<LocalRecord>>,
    before_stop: Option<BeforeStop>,
) -> Result<End> {
    let conf = &spec.conf;
    let mut signals = Signals::listen()?;
    allocator::release_periodically().context("cannot start the thread that releases memory")?;
    let is_witness = matches!(spec.layout, Layout::Witness(_));
    let ports = (!is_witness).then(|| Ports::open(spec));
    let ports = ports.transpose()?;
    let metrics = Metrics::install(&conf.node.name, &conf.node.region)?;
    let root = TaskGroup::root(conf.node.name.clone());
    let driver = local.map(|local| installation::start_driver(spec, local));
    let driver = OptionFuture::from(driver).await.transpose()?;
    let driver = driver.as_ref();
    let witness = match driver {
        Some(driver) if is_witness => Some(Witness::start(spec, driver, metrics.clone(), &root)?),
        Some(_) | None => None,
    };
    let node = ports.map(|ports| Node::start(spec, ports, metrics, &root, driver));
    let node = OptionFuture::from(node).await.transpose()?;

    let following = driver.map(|driver| follow(driver, file, spec, node.as_ref(), &root));
    let mut reason = StopReason::Ended;
    let has_signal = Cell::new(false);
    let signalled = async {
        let signal = signals.next().await;
        tracing::info!(signal, "shutting down; a second signal stops at once");
        has_signal.set(true);
        if let Some((before_stop, node)) = before_stop.zip(node.as_ref()) {
            tokio::select! {
                () = before_stop(node) => {}
                _ = signals.next() => {}
            }
        }
    };
    let mut end = tokio::select! {
        Some(end) = OptionFuture::from(following) => end,
        () = signalled => {
            reason = StopReason::Signal;
            End::Exit(Exit::Success)
        }
        failure = root.failed() => {
            tracing::error!(%failure, "shutting down after a failure");
            End::Exit(Exit::Failure)
        }
        never = systemd::report_readiness(|| node.as_ref().map_or_else(|| witness.as_ref()?.not_ready(), Node::not_ready)) => match never {},
    };
    // A new process would not know of the signal.
    if has_signal.get() && matches!(end, End::Restart) {
        reason = StopReason::Signal;
        end = End::Exit(Exit::Success);
    }
    let has_ended = driver.is_some_and(|driver| driver.record().has_ended);
    if has_ended {
        reason = StopReason::Ended;
    } else if matches!(end, End::Restart) {
        reason = StopReason::Restart;
    }
    let stop = async {
        let is_clean = OptionFuture::from(node.map(|node| node.stop(reason))).await;
        OptionFuture::from(driver.map(|driver| driver.stop())).await;
        OptionFuture::from(witness.map(Witness::stop)).await;
        is_clean.unwrap_or(true)
    };
    let mut stopping = std::pin::pin!(stop);
    let exit = match end {
        End::Exit(exit) => exit,
        End::Restart => tokio::select! {
            _ = &mut stopping => return Ok(End::Restart),
            _ = signals.next() => Exit::Success,
        },
    };
    systemd::report_stopping().await;
    tokio::select! {
        is_clean = stopping => Ok(End::Exit(if is_clean { exit } else { Exit::Failure })),
        signal = signals.next() => {
            tracing::warn!(signal, "stopping at once");
            Ok(End::Exit(Exit::Interrupted))
        }
    }
}

/// Runs only the machine's etcd member, so that `meridian leave --all` can finish.
async fn run_after_end(spec: &NodeSpec, local: Arc<LocalRecord>) -> Result<End> {
    let mut signals = Signals::listen()?;
    let tasks = TaskGroup::root(spec.conf.node.name.clone());
    let driver = installation::start_driver(spec, local).await?;
    let not_ready = || Some("the installation is ending".to_owned());
    let result = tokio::select! {
        result = driver.serve_until_exit(&spec.conf, &tasks) => result,
        _ = signals.next() => Ok(()),
        failure = driver.failed() => Err(anyhow!("shutting down after a failure: {failure}")),
        never = systemd::report_readiness(not_ready) => match never {},
    };
    systemd::report_stopping().await;
    driver.stop().await;
    result.map(|()| End::Exit(Exit::Success))
}

/// Keeps the machine in step with its installation, until it is removed, has to restart or fails.
async fn follow(
    driver: &Arc<Driver>,
    file: &Path,
    spec: &NodeSpec,
    node: Option<&Node>,
    tasks: &TaskGroup,
) -> End {
    let removed = driver.run(installation::follower(driver, &spec.layout, node), tasks);
    let outdated = async {
        let configured = ConfiguredNode::running(file, &spec.conf, node);
        driver.follow_settings(configured, tasks).await?;
        OptionFuture::from(node.map(Node::wait_for_turn_to_restart)).await;
        anyhow::Ok(())
    };
    let result = tokio::select! {
        result = removed => result.map(|()| End::Exit(Exit::Success)),
        result = outdated => result.map(|()| End::Restart),
        () = driver.ended() => Ok(End::Restart),
        failure = driver.failed() => Err(anyhow!("shutting down after a failure: {failure}")),
    };
    result.unwrap_or_else(|error| {
        tracing::error!("{error:#}");
        End::Exit(Exit::Failure)
    })
}
