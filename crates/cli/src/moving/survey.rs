//! `meridian move survey`: asks the survivors of a cluster that lost its quorum, and tells what each
//! has, what a rebuild would keep and lose, and the commands for either way.
//!
//! Invariant: it writes nowhere. Whether the cluster is rebuilt or the standby takes over is an
//! operator's decision.

mod page;
mod takeover;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;
use meridian_conf::Endpoint;
use meridian_home::{
    cluster::Cluster,
    remote::{RemoteConfig, RemoteHome, RemoteTls},
};
use meridian_keyspace::Revision;
use meridian_mirror::survey::{self, Changed, QuorumLoss, Rebuild, Survey, Verdict};
use meridian_runtime::{TaskGroup, tls::Identity};
use serde::Serialize;

use crate::{Exit, runtime, show, wire::COMPONENT_STOP_TIMEOUT};
use takeover::Elsewhere;

/// Options of `move survey`.
#[derive(Args)]
#[command(after_help = "\
Queries the members without logging in, because a login needs a quorum. A write acknowledged just \
before the failure is not counted if no surviving member has recorded its commit.

Exit codes: 0 the cluster has a quorum, 1 it has none.

Examples:
  meridian move survey --endpoints http://10.0.0.1:2379,http://10.0.0.3:2379
  meridian move survey --endpoints http://10.0.0.1:2379 \\
      --standby http://10.9.0.1:2379 --json")]
pub(crate) struct Options {
    /// Client URLs of the surviving members; each is queried separately
    #[arg(long, value_name = "URL", value_delimiter = ',', required = true)]
    endpoints: Vec<Endpoint>,
    /// The standby's client URLs, to compare with
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    standby: Vec<Endpoint>,
    /// The standby's revision, if the standby is unreachable from here
    #[arg(long, value_name = "N", conflicts_with = "standby")]
    standby_revision: Option<i64>,
    /// Data directory of the surviving members, used in the printed commands
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// CA certificates (PEM) for https endpoints [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate for https endpoints
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

/// All that was found out.
#[derive(Serialize)]
struct Report<'a> {
    asked: &'a [survey::Probe],
    #[serde(flatten)]
    verdict: &'a Verdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_revision: Option<i64>,
    /// Why that is not known, though it was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_error: Option<String>,
    /// What the standby lacks, as far as live keys show it.
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<Result<Changed, String>>,
    /// How to make a cluster of the newest survivor again.
    #[serde(skip_serializing_if = "Option::is_none")]
    rebuild: Option<[survey::Procedure; 2]>,
    /// How to let another cluster take over.
    #[serde(skip_serializing_if = "Option::is_none")]
    takeover: Option<Vec<String>>,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let runtime = runtime().context("start the runtime")?;
    runtime.block_on(async {
        let tasks = TaskGroup::root("survey");
        let ended = run(options, &tasks).await;
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        ended
    })
}

async fn run(options: &Options, tasks: &TaskGroup) -> Result<Exit> {
    let survivors: Vec<(String, Cluster)> = options
        .endpoints
        .iter()
        .map(|endpoint| {
            let name = endpoint.to_string();
            anyhow::Ok((name.clone(), cluster(options, [name], tasks)?))
        })
        .collect::<Result<_>>()?;
    let (surveyed, standby) = tokio::join!(survey::run(&survivors), standby(options, tasks));
    let (standby_revision, standby_error) = match standby {
        Ok(revision) => (revision, None),
        Err(error) => (None, Some(format!("{error:#}"))),
    };
    let verdict = surveyed.verdict(standby_revision)?;
    let (mut changed, mut rebuild, mut takeover) = (None, None, None);
    if let Verdict::Lost(lost) = &verdict {
        rebuild = procedures(options, &surveyed, lost);
        takeover = Some(Elsewhere::of(&survivors[lost.newest].1).await.commands());
        if let (Some(revision), Some(1..)) = (standby_revision, lost.standby_lacks) {
            changed = Some(survey::changed_since(&survivors[lost.newest].1, revision).await);
        }
    }
    let report = Report {
        asked: &surveyed.probes,
        verdict: &verdict,
        standby_revision: standby_revision.map(Revision::get),
        standby_error,
        changed,
        rebuild,
        takeover,
    };
    match options.json {
        true => show(&serde_json::to_string_pretty(&report).context("write the survey")?),
        false => show(page::of(&report).trim_end()),
    }
    Ok(match verdict {
        Verdict::Serving { .. } => Exit::Success,
        Verdict::Lost(_) => Exit::Failure,
    })
}

fn procedures(options: &Options, surveyed: &Survey, lost: &QuorumLoss) -> Option<[survey::Procedure; 2]> {
    let state = surveyed.probes[lost.newest].answer.as_ref().ok()?;
    let mut members = surveyed.members.iter();
    let rebuild = Rebuild {
        state,
        member: members.find(|member| member.id == state.member_id),
        data_dir: options.data_dir.as_deref(),
    };
    Some(rebuild.procedures())
}

/// The standby's revision; none where no standby was named.
async fn standby(options: &Options, tasks: &TaskGroup) -> Result<Option<Revision>> {
    match options.standby_revision {
        Some(revision) if revision < 1 => bail!("--standby-revision: a cluster begins at 1"),
        Some(revision) => Ok(Some(Revision::new(revision))),
        None if options.standby.is_empty() => Ok(None),
        None => {
            let urls = options.standby.iter().map(ToString::to_string);
            let header = cluster(options, urls, tasks)?.home().read_index(meridian_home::ReadIndex::Anonymous).await;
            let header = header.context("ask the standby for its revision")?;
            Ok(Some(header.revision))
        }
    }
}

fn cluster(
    options: &Options,
    urls: impl IntoIterator<Item = String>,
    tasks: &TaskGroup,
) -> Result<Cluster> {
    let identity = options.cert.clone().zip(options.key.clone());
    let config = RemoteConfig {
        tls: Some(RemoteTls {
            ca: options.cacert.clone(),
            identity: identity.map(|(cert, key)| Identity { cert, key }),
        }),
        ..RemoteConfig::of(urls)
    };
    Ok(Cluster::new(RemoteHome::connect(config, tasks)?, None))
}
