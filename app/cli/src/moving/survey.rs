//! `meridian move survey`: shows the state of each member of a cluster without a quorum, and how to recover.
//! It changes nothing.

mod members;
mod recovery;

use std::{fmt, path::PathBuf};

use anyhow::{Result, bail};
use clap::Args;
use futures_util::future::join_all;
use indicatif::HumanBytes;
use members::{MemberState, Probe, QuorumLoss, Verdict, with_timeout};
use meridian_conf::Endpoint;
use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{ReadIndex, cluster::Cluster};
use meridian_keyspace::Revision;
use meridian_runtime::{TaskGroup, tls::Identity};
use serde::Serialize;

use crate::command::{
    Exit, {self},
};

const KEYS_SHOWN: i64 = 20;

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
}

#[derive(Serialize)]
struct Report<'a> {
    probes: &'a [Probe],
    #[serde(skip)]
    newest: &'a MemberState,
    #[serde(flatten)]
    verdict: Verdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_revision: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<Result<ChangedKeys, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rebuild: Option<[recovery::Procedure; 2]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    takeover: Option<Vec<String>>,
}

/// Existing keys that were written after the standby's revision.
#[derive(Serialize)]
struct ChangedKeys {
    keys: Vec<String>,
    more: bool,
}

pub(super) async fn run(options: &Options, tasks: &TaskGroup) -> Result<Exit> {
    let urls = &options.endpoints;
    let clients = urls.chunks(1).map(|url| connect(options, url, tasks));
    let clients: Vec<Cluster> = clients.collect::<Result<_>>()?;
    let probes = urls
        .iter()
        .zip(&clients)
        .map(|(url, client)| members::probe(url.to_string(), client));
    let (probes, standby) = tokio::join!(join_all(probes), standby_revision(options, tasks));
    let standby_revision = *standby.as_ref().unwrap_or(&None);
    let (verdict, newest) = members::evaluate(&probes, standby_revision)?;
    let mut report = Report {
        probes: &probes,
        newest,
        verdict,
        standby_revision,
        standby_error: standby.err().map(|error| format!("{error:#}")),
        changed: None,
        rebuild: None,
        takeover: None,
    };
    let mut exit = Exit::Success;
    if let Verdict::Lost(loss) = &report.verdict {
        exit = Exit::Failure;
        let (client, members) = (&clients[loss.newest], members::member_list(&probes));
        let dir = options.data_dir.as_deref().unwrap_or("DATA_DIR");
        report.rebuild = Some(recovery::rebuild(newest, members, dir));
        report.takeover = Some(recovery::takeover(recovery::other_sites(client).await));
        if let (Some(revision), Some(1..)) = (standby_revision, loss.standby_lacks) {
            report.changed = Some(changed_since(client, Revision::new(revision)).await);
        }
    }
    command::report(report.to_string().trim_end(), &report);
    Ok(exit)
}

async fn changed_since(member: &Cluster, revision: Revision) -> Result<ChangedKeys, String> {
    let page = with_timeout(member.changed_since(revision, KEYS_SHOWN)).await?;
    let keys = page.records.iter().map(|record| record.key());
    Ok(ChangedKeys {
        keys: keys.map(|key| key.escape_ascii().to_string()).collect(),
        more: page.more,
    })
}

async fn standby_revision(options: &Options, tasks: &TaskGroup) -> Result<Option<i64>> {
    match options.standby_revision {
        Some(..1) => bail!("--standby-revision must be at least 1"),
        None if !options.standby.is_empty() => {
            let standby = connect(options, &options.standby, tasks)?;
            Ok(Some(
                standby
                    .home()
                    .read_index(ReadIndex::Anonymous)
                    .await?
                    .revision
                    .get(),
            ))
        }
        given => Ok(given),
    }
}

fn connect(options: &Options, urls: &[Endpoint], tasks: &TaskGroup) -> Result<Cluster> {
    let identity = options.cert.clone().zip(options.key.clone());
    let config = RemoteConfig {
        tls: Some(RemoteTls {
            ca: options.cacert.clone(),
            identity: identity.map(|(cert, key)| Identity { cert, key }),
        }),
        ..RemoteConfig::of(urls.iter().map(Endpoint::to_string))
    };
    Ok(Cluster::new(RemoteHome::connect(config, tasks)?, None))
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for probe in self.probes {
            match &probe.response {
                Ok(state) => writeln!(f, "{}  {}", probe.endpoint, describe_member(state))?,
                Err(error) => writeln!(f, "{}  does not respond: {error}", probe.endpoint)?,
            }
        }
        let Verdict::Lost(loss) = &self.verdict else {
            return writeln!(f, "\nThe cluster has a quorum. No recovery is needed.");
        };
        writeln!(f, "\n{}", describe_quorum(loss))?;
        let (url, revision) = (&self.probes[loss.newest].endpoint, self.newest.revision);
        writeln!(f, "{url} has the newest data, at revision {revision}.")?;
        for lag in &loss.behind {
            let (url, revisions) = (&self.probes[lag.index].endpoint, lag.revisions);
            writeln!(
                f,
                "{url} is {} entries and {revisions} revisions behind.",
                lag.entries
            )?;
        }
        if let Some(error) = &self.standby_error {
            writeln!(f, "The standby's revision is unknown: {error}")?;
        }
        if let Some(standby) = self.standby_revision {
            write!(f, "The standby is at revision {standby}: ")?;
            match revision - standby {
                0 => writeln!(f, "neither a rebuild nor a takeover loses a revision.")?,
                lag @ 1.. => writeln!(f, "a takeover loses {lag} revisions.")?,
                lead => writeln!(f, "a rebuild loses {} revisions.", -lead)?,
            }
        }
        match &self.changed {
            Some(Ok(ChangedKeys { keys, more })) => {
                for key in keys {
                    writeln!(f, "  written since: {key}")?;
                }
                let more = if *more { "further keys and " } else { "" };
                writeln!(f, "  ({more}deleted keys are not shown)")?;
            }
            Some(Err(error)) => writeln!(f, "  cannot list the keys that would be lost: {error}")?,
            None => {}
        }
        for recovery::Procedure { what, commands } in self.rebuild.iter().flatten() {
            writeln!(f, "\n{what}:\n  {}", commands.join("\n  "))?;
        }
        let takeover = self.takeover.as_deref().unwrap_or_default().join("\n  ");
        writeln!(f, "\nOr let a standby take over:\n  {takeover}")
    }
}

fn describe_member(state: &MemberState) -> String {
    format!(
        "{} {}, etcd {}: revision {}, committed {}, applied {}, term {}, {}, last known leader {}{}",
        if state.is_learner {
            "learner"
        } else {
            "member"
        },
        state.member_id,
        state.version,
        state.revision,
        state.committed,
        state.applied,
        state.raft_term,
        HumanBytes(state.db_bytes.unsigned_abs()),
        state.leader.as_deref().unwrap_or("none"),
        String::from_iter(state.errors.iter().map(|error| format!("; {error}"))),
    )
}

fn describe_quorum(loss: &QuorumLoss) -> String {
    let (voters, quorum, up) = (loss.voters, loss.quorum, loss.responding_voters);
    if voters == 0 {
        format!("No leader; {up} voters responded.")
    } else if up < quorum {
        format!("No quorum: {up} of {voters} voters responded, {quorum} are needed.")
    } else {
        format!(
            "No leader, although {up} of {voters} voters responded. Check the network between them first."
        )
    }
}
