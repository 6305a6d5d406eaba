//! `meridian mirror verify`: asks the node that runs the mirror, or reads both clusters itself where
//! none does.
//!
//! Invariant: it says equal only of a verification that ended so.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;
use meridian_conf::Conf;
use meridian_mirror::status::{StatusTracker, Mode};
use meridian_runtime::TaskGroup;

use super::{
    lines::Line,
    status::PATH,
    verify::{self, Sight},
};
use crate::{
    Exit, command, runtime, show,
    status::fetch,
    wire::{self, VerifyRequest, NO_HASHKV, COMPONENT_STOP_TIMEOUT, Verification, HomeClient},
};

/// Options of `mirror verify`.
#[derive(Args)]
#[command(after_help = "\
Reads all keys of both clusters, each at one revision, while writes continue.

Exit codes: 0 the clusters are equal, 1 they differ or could not be compared.

Examples:
  meridian mirror verify
  # Repeat until Ctrl-C, printing one line per run
  meridian mirror verify --continuous
  # Also compare etcd's hashes. Writes to the home and COMPACTS BOTH CLUSTERS
  meridian mirror verify --hashkv
  # Verify the mirror or standby site that has this configuration
  meridian mirror verify --config standby.toml")]
pub(crate) struct Options {
    #[command(flatten)]
    admin: fetch::AdminClient,
    /// Configuration file of the node. If the node is not running, connect to both clusters directly
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,
    /// Repeat until Ctrl-C
    #[arg(long, conflicts_with = "hashkv")]
    continuous: bool,
    /// Also compare etcd's HashKV. WARNING: writes to the home and compacts the history of both
    /// clusters
    #[arg(long)]
    hashkv: bool,
    /// Print each report as one line of JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let asked = VerifyRequest {
        hashkv: options.hashkv,
        continuous: options.continuous,
    };
    let conf = match &options.config {
        Some(file) => match command::read_config(file) {
            Some(conf) => Some(conf),
            None => return Ok(Exit::InvalidConfig),
        },
        None => None,
    };
    let mut reader = Reader::new(options);
    let runtime = runtime().context("start the runtime")?;
    runtime.block_on(async {
        let verifying = async {
            match &conf {
                Some(conf) => ask_or_read(&options.admin, conf, asked, &mut reader).await,
                None => ask(&options.admin, asked, &mut reader).await,
            }
        };
        tokio::select! {
            ended = verifying => ended,
            stop = tokio::signal::ctrl_c() => stop.context("wait for Ctrl-C"),
        }
    })?;
    reader.outcome()
}

/// Asks the node at `admin`.
async fn ask(admin: &fetch::AdminClient, asked: VerifyRequest, reader: &mut Reader) -> Result<()> {
    let path = format!("/mirror/verify?{}", asked.query());
    fetch::lines(admin, &path, &mut |line| reader.take(line)).await
}

/// Asks the node of `conf` if it runs, and reads both clusters otherwise.
async fn ask_or_read(
    admin: &fetch::AdminClient,
    conf: &Conf,
    asked: VerifyRequest,
    reader: &mut Reader,
) -> Result<()> {
    if conf.roles.mirror().is_none() && conf.roles.moving().is_none() {
        bail!(
            "this configuration has no [mirror] and no [move]; give the file of the node that runs the mirror, \
             or of a site's hub"
        );
    }
    let admin = admin.or_configured(&conf.admin)?;
    if fetch::get(&admin, PATH).await.is_ok() {
        return ask(&admin, asked, reader).await;
    }
    let tasks = TaskGroup::root("verify");
    let verification = verification(conf, asked, &tasks)?;
    let board = StatusTracker::new(conf.node.name.clone(), Mode::Parity);
    let mut lines = verification.start(asked, &board, &tasks);
    while let Some(line) = lines.recv().await {
        reader.take(line.trim_end())?;
    }
    tasks.stop(COMPONENT_STOP_TIMEOUT).await;
    Ok(())
}

/// Of a node that does not run, from here.
fn verification(conf: &Conf, asked: VerifyRequest, tasks: &TaskGroup) -> Result<Verification> {
    let HomeClient { home, .. } = HomeClient::open(conf, tasks)?;
    if let Some(mirror) = conf.roles.mirror() {
        let standby = wire::standby(&mirror.standby, tasks).context("use [mirror.standby]")?;
        let at_home = (conf.roles.home(), wire::home_login(conf)?);
        return Verification::new(mirror, at_home, &home, &standby);
    }
    if asked.hashkv {
        bail!(NO_HASHKV);
    }
    let own = wire::of_site(conf, tasks)?.context("a site has [home]")?;
    Ok(Verification::between(&home, &own))
}

/// Takes a verification's lines and shows them.
struct Reader {
    sight: Sight,
    json: bool,
    continuous: bool,
    /// The last end; none before the first.
    ended: Option<Exit>,
    failed: Option<String>,
}

impl Reader {
    fn new(options: &Options) -> Self {
        Self {
            sight: Sight::new(),
            json: options.json,
            continuous: options.continuous,
            ended: None,
            failed: None,
        }
    }

    fn take(&mut self, line: &str) -> Result<()> {
        // A newer node may say more than we know.
        let Ok(line) = serde_json::from_str::<Line>(line) else {
            return Ok(());
        };
        if let Some(progress) = line.progress() {
            self.sight.show(&progress);
            return Ok(());
        }
        self.sight.clear();
        match line {
            Line::Ended { report } => {
                // One that was different stays so, whatever comes after it.
                let outcome = verify::outcome(&report);
                self.ended = match self.ended {
                    Some(Exit::Failure) => Some(Exit::Failure),
                    Some(_) | None => Some(outcome),
                };
                let is_short = self.continuous && outcome == Exit::Success;
                show(&match (self.json, is_short) {
                    (true, _) => serde_json::to_string(&report).context("write the report")?,
                    (false, true) => report.result(),
                    (false, false) => verify::text(&report).trim_end().to_owned(),
                });
            }
            Line::Failed { reason } if self.continuous => show(&format!("not proven: {reason}")),
            Line::Failed { reason } => self.failed = Some(reason),
            Line::Begun { .. }
            | Line::Compared { .. }
            | Line::BeginsAgain { .. }
            | Line::Hash { .. } => {}
        }
        Ok(())
    }

    fn outcome(self) -> Result<Exit> {
        self.sight.clear();
        match (self.failed, self.ended) {
            (Some(reason), _) => bail!("{reason}"),
            (None, Some(outcome)) => Ok(outcome),
            (None, None) => bail!("it was stopped before anything was proven"),
        }
    }
}

#[cfg(test)]
mod tests;
