//! The commands that create and change an installation: `init`, `token`, `join`, `credentials`, `leave` and
//! `remove`.

mod archive;
mod credentials;
mod end;
mod machine;
mod remove;
mod service;
mod token;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use meridian_admin::client::DEFAULT_DIR;
use meridian_advice::Advice;
use meridian_installation::{
    Departure, Directory, HubRequest, Record, Refusal, Role, setup::HUB_TIMEOUT,
};
use meridian_runtime::os;
use serde_json::json;

pub(crate) use self::{
    archive::ArchiveInUse,
    machine::{BUCKET_CAVEAT, PORT, Prepared, Start, found, hub_address},
    service::check_archive_lasts,
    token::record_at_home,
};
use crate::command::{Exit, become_owner, block_on, report, show_note, show_warning, with_config};

/// How long `leave` waits for the node to drain, to take its etcd members out of their clusters, and to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Longer than an etcd member waits for its turn to restart.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(120);
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

#[derive(Args)]
pub(crate) struct Dir {
    /// The node's directory
    #[arg(long, value_name = "DIR", env = "MERIDIAN_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Set up the first machine of an installation, with a new etcd cluster or an existing one
    Init {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: Box<machine::Init>,
    },
    /// Create, list or revoke the tokens with which other machines join
    Token {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: token::Options,
    },
    /// Add this machine to an installation
    Join {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: machine::Join,
    },
    /// Create, list or revoke the certificates of clients, or rotate the root that they trust
    Credentials {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: credentials::Options,
    },
    /// Remove this machine from the installation, or end the installation and keep plain etcd
    #[command(after_help = "\
Without --all, this machine's node stops, and its data stays on disk.

With --all, run the command on a machine of the site whose etcd cluster you want to keep. It shows its \
plan and asks. It then moves the home there, stops all machines, gives the leases their original TTLs, \
and deletes Meridian's own keys, leases, users and roles. For managed etcd, it prints the commands that \
start plain etcd on the same data. After an interruption, repeat it.

Examples:
  meridian leave
  meridian leave --all --dry-run
  meridian leave --all")]
    Leave {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: end::Options,
    },
    /// Remove a dead or stolen machine from the installation, and revoke its keys
    ///
    /// The etcd members that it could reach restart. After the removal of a site's machine, writes can pause for a few seconds.
    Remove {
        #[command(flatten)]
        dir: Dir,
        #[command(flatten)]
        options: remove::Options,
    },
}

pub(crate) fn execute(command: Command) -> Result<Exit> {
    let open = |Dir { dir }: &Dir| Directory::new(dir);
    ensure!(
        os::IS_LINUX || !matches!(command, Command::Init { .. } | Command::Join { .. }),
        "the machines of an installation need Linux. To try Meridian on this one, run `{}`",
        Advice::Dev
    );
    match command {
        Command::Init { dir, options } => {
            machine::init(&open(&dir)?, &options, || become_owner(&dir.dir))?
        }
        Command::Join { dir, options } => {
            machine::join(&open(&dir)?, &options, || become_owner(&dir.dir))?
        }
        Command::Token { dir, options } => {
            block_on(async |_| token::run(&open(&dir)?, &options).await)?
        }
        Command::Credentials { dir, options } => {
            block_on(async |_| credentials::run(&open(&dir)?, &options).await)?
        }
        Command::Leave { dir, options } => {
            become_owner(&dir.dir)?;
            let dir = open(&dir)?;
            if options.all {
                dir.record()?;
                return with_config(&dir.path(Directory::CONFIG), async |spec, tasks| {
                    end::run(&dir, spec, &options, tasks).await
                });
            }
            block_on(async |_| leave(&dir, options.dry_run).await)?;
        }
        Command::Remove { dir, options } => {
            block_on(async |_| remove::run(&open(&dir)?, &options).await)?
        }
    }
    Ok(Exit::Success)
}

/// Parses the name of a region, a machine or a client.
pub(crate) fn name(text: &str) -> Result<String, String> {
    meridian_conf::check_name(text).map(|()| text.to_owned())
}

/// Waits until all running machines enforce the revocations and roots in `record`. The hub `suspect` is not asked.
async fn wait_for_machines(dir: &Directory, record: &Record, suspect: Option<&str>) -> Result<()> {
    let started = Instant::now();
    let request = HubRequest::Lagging(record.access_version);
    let mut shown = String::new();
    loop {
        let reply = dir.call_except(suspect, &request, HUB_TIMEOUT).await;
        let reply = reply.context("the change is stored, but not confirmed")?;
        let lagging = reply.lagging.context("the site sent no list of machines")?;
        let running = lagging.running.join(", ");
        if running.is_empty() {
            if !lagging.unreachable.is_empty() {
                show_warning(&format!(
                    "these machines follow only when they reach a site again: {}",
                    lagging.unreachable.join(", ")
                ));
            }
            return Ok(());
        }
        ensure!(
            started.elapsed() < ENFORCEMENT_TIMEOUT,
            "the change is stored, but not in force on {running}. See `{}`, and repeat this command",
            Advice::Status
        );
        if running != shown && started.elapsed() > PROGRESS_DELAY {
            show_note(&format!(
                "Waiting for {running}. An etcd member waits up to a minute for its turn to restart"
            ));
            shown = running;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn leave(dir: &Directory, is_dry_run: bool) -> Result<()> {
    let (before, machine) = dir.record()?;
    ensure!(
        !before.has_ended,
        "the installation is ending or has ended. Run `{}`",
        Advice::LeaveAll
    );
    let id = machine.id().to_string();
    if is_dry_run {
        let request = HubRequest::DryRun(Box::new(HubRequest::Leave));
        dir.call(&request, HUB_TIMEOUT).await?;
        report(
            &format!("{id} can leave. Nothing was changed."),
            json!({ "can_leave": id }),
        );
        return Ok(());
    }
    let mut record = None;
    if dir.departure().is_none() {
        match dir.call(&HubRequest::Leave, HUB_TIMEOUT).await {
            Ok(reply) => record = reply.record,
            Err(Refusal::Removed) => {}
            Err(refusal) => return Err(refusal.into()),
        }
    }
    dir.set_departure(&Departure::Removed)?;
    if machine.role != Role::Gateway {
        wait_for_stop(dir).await?;
    }
    let has_sibling =
        |record: &Record| record.hubs().iter().any(|hub| hub.region == machine.region);
    if machine.is_external && record.as_ref().is_some_and(|record| !has_sibling(record)) {
        show_warning(&format!(
            "the etcd cluster in {} gets no more writes, and most of its leases never expire. Stop it, and do not point clients at it",
            machine.region
        ));
    }
    show_removed(&id, record);
    Ok(())
}

/// The node hands over its clients and its roles before it stops, so the machine should stay on until then.
async fn wait_for_stop(dir: &Directory) -> Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while dir.try_lock()?.is_none() {
        ensure!(
            Instant::now() < deadline,
            "this machine is removed, but its node has not stopped. Check its log, and repeat `{}` before you turn it off",
            Advice::Leave
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn show_removed(id: &str, record: Option<Record>) {
    if let Some(record) = record
        && record.uses_arbiter_cluster
        && record
            .started()
            .filter(|machine| machine.state.in_arbiter)
            .count()
            < 3
    {
        show_warning(
            "the arbiter has fewer than three members, so automatic failover does not survive the loss of a region. Join a site or a witness in a third region",
        );
    }
    report(
        &format!("Removed {id}. Its certificate is revoked, and its node stops if it is running."),
        json!({ "removed": id }),
    );
}
