//! `meridian import consul`: moves data from Consul to Meridian, through the HTTP API of both.

mod client;
mod records;
mod source;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use clap::{CommandFactory, FromArgMatches, Parser};
use meridian_frontend::command::{Command, ImportProgress, Output};
use meridian_runtime::tls::Identity;
use serde::Serialize;
use serde_json::json;

use self::{
    client::Client,
    records::{Collection, Kind, Records},
    source::Source,
};

/// How many of the records that only the target has are named.
const EXTRAS_SHOWN_MAX: usize = 5;

/// Copy KV entries, prepared queries, ACLs and external services to a gateway, and compare both sides
#[derive(Parser)]
#[command(name = "consul")]
struct Import {
    /// The HTTP API of a Consul agent
    #[arg(long, value_name = "URL")]
    from: String,
    /// The Consul HTTP API of a gateway
    #[arg(long, value_name = "URL")]
    to: String,
    /// A datacenter to copy, and its region if the name differs (repeatable) [default: all]
    #[arg(long, value_name = "NAME[=REGION]")]
    datacenter: Vec<String>,
    /// File with a management token of the source
    #[arg(long, value_name = "FILE")]
    from_token_file: Option<PathBuf>,
    /// File with a management token of the gateway
    #[arg(long, value_name = "FILE")]
    to_token_file: Option<PathBuf>,
    /// Connect to the source with TLS, and trust this CA
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Connect to the gateway with TLS, and trust this CA
    #[arg(long, value_name = "FILE")]
    to_ca: Option<PathBuf>,
    /// Client certificate for TLS connections
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Leave out tokens, policies and roles
    #[arg(long)]
    skip_acls: bool,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Only compare both sides
    #[arg(long, conflicts_with_all = ["dry_run", "overwrite"])]
    check: bool,
    /// Replace records that the gateway has with other content
    #[arg(long)]
    overwrite: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Inspect,
    Copy,
    Compare,
}

/// The source's records of one kind, by their state at the target.
#[derive(Default, Serialize)]
struct Counts {
    equal: usize,
    new: usize,
    different: usize,
}

pub(crate) fn command() -> Command {
    Command {
        definition: Import::command(),
        run: |arguments, output| {
            Box::pin(async move { run(&Import::from_arg_matches(&arguments)?, output).await })
        },
    }
}

async fn run(import: &Import, output: Output) -> Result<()> {
    let identity = import.cert.clone().zip(import.key.clone());
    let identity = identity.map(|(cert, key)| Identity { cert, key });
    let source = Client::new(
        &import.from,
        &import.from_token_file,
        &import.from_ca,
        &identity,
    );
    let target = Client::new(&import.to, &import.to_token_file, &import.to_ca, &identity);
    let source = source.context("--from")?;
    let mut target = target.context("--to")?;
    let mut source = Source::open(source, &import.datacenter, target.token.clone()).await?;
    target
        .get("catalog/datacenters", "")
        .await
        .context("--to")?;
    for region in source.regions.values() {
        let advice = || {
            format!(
                "cannot reach the region {region} through {}. Send a Consul request to one of its gateways first, \
                 or choose another with --datacenter NAME=REGION",
                import.to
            )
        };
        target.get("query", region).await.with_context(advice)?;
    }
    let collections = source.collections(&mut target, import.skip_acls).await?;
    let passes = match (import.check, import.dry_run) {
        (true, _) => &[Pass::Compare][..],
        (_, true) => &[Pass::Inspect],
        _ => &[Pass::Inspect, Pass::Copy, Pass::Compare],
    };
    for pass in passes {
        import
            .run_pass(*pass, &collections, &mut source, &mut target, output)
            .await?;
    }
    (output.note)(if import.dry_run {
        "Dry run: nothing was written."
    } else {
        "The gateway has all records of the source."
    });
    Ok(())
}

impl Import {
    async fn run_pass(
        &self,
        pass: Pass,
        collections: &[Collection],
        source: &mut Source,
        target: &mut Client,
        output: Output,
    ) -> Result<()> {
        let (verb, advice) = match pass {
            Pass::Inspect => ("Checked", "Nothing was written."),
            Pass::Copy => ("Copied", "Fix them, and run the import again."),
            Pass::Compare => (
                "Compared",
                "Make sure that no application writes to either side.",
            ),
        };
        let mut progress = ImportProgress::start(output);
        let mut counts = BTreeMap::<Kind, Counts>::new();
        let settings = target.get("agent/self", "").await?["DebugConfig"].take();
        let prefixes = records::items(&settings["GlobalPrefixes"]).map(records::text);
        let prefixes: Vec<_> = prefixes.collect();
        // The hash and the first datacenter of each entry that all regions will share.
        let mut extras = Vec::new();
        let mut shared = BTreeMap::new();
        let hasher = RandomState::new();
        for collection in collections {
            let Collection {
                kind,
                datacenter,
                region,
            } = collection;
            let names = kind.list(&mut source.client, datacenter, true).await?;
            let present = BTreeSet::from_iter(kind.list(target, region, false).await?);
            let mut unmatched = present.clone();
            let counts = counts.entry(*kind).or_default();
            for names in names.chunks(records::BATCH_SIZE) {
                let wanted = source.read(collection, names).await?;
                let names: Vec<_> = names
                    .iter()
                    .filter(|name| present.contains(*name))
                    .cloned()
                    .collect();
                names.iter().for_each(|name| _ = unmatched.remove(name));
                let existing = kind.read(target, region, &names).await?;
                let mut changes = Records::new();
                for (name, record) in wanted {
                    let is_shared =
                        *kind == Kind::Keys && prefixes.iter().any(|start| name.starts_with(start));
                    if is_shared {
                        let own = (hasher.hash_one(record.to_string()), datacenter);
                        let (hash, first) = *shared.entry(name.clone()).or_insert(own);
                        if hash != own.0 {
                            progress.problem(&format!(
                                "{}: it differs in {first}, and global_prefixes makes them one entry. Make them equal in Consul",
                                collection.label(&name)
                            ));
                            continue;
                        }
                    }
                    let old = existing.get(&name);
                    let Some(difference) = records::difference(&record, old) else {
                        counts.equal += 1;
                        continue;
                    };
                    counts.new += usize::from(old.is_none());
                    counts.different += usize::from(old.is_some());
                    let may_write = self.overwrite || old.is_none_or(records::is_placeholder);
                    let problem = match pass {
                        Pass::Compare => Some(difference),
                        _ if !may_write && is_shared => Some(format!(
                            "{difference}. It is under global_prefixes, so --overwrite replaces it in all regions"
                        )),
                        _ if !may_write => {
                            Some(format!("{difference}. Pass --overwrite to replace it"))
                        }
                        _ => records::obstacle(&record, &settings),
                    };
                    match problem {
                        Some(problem) => {
                            progress.problem(&format!("{}: {problem}", collection.label(&name)))
                        }
                        None if pass == Pass::Copy => drop(changes.insert(name, record)),
                        None => {}
                    }
                }
                for (name, error) in kind.write(target, region, changes, &existing).await? {
                    progress.problem(&format!("{}: {error}", collection.label(&name)));
                }
                progress.update(|| {
                    format!(
                        "{verb} {} in {datacenter}: {}",
                        kind.plural(),
                        counts.summary()
                    )
                });
            }
            // Agents and gateways add nodes of their own.
            if !kind.is_catalog() {
                extras.extend(unmatched.iter().map(|name| collection.label(name)));
            }
        }
        let line = |(kind, counts): (&Kind, &Counts)| {
            format!("\n  {:<18} {}", kind.plural(), counts.summary())
        };
        let mut text = format!("{verb}:{}", counts.iter().map(line).collect::<String>());
        if pass == Pass::Inspect && !source.omissions.is_empty() {
            text += "\nNot copied:";
            text.extend(
                source
                    .omissions
                    .iter()
                    .map(|omission| format!("\n  {omission}")),
            );
        }
        if pass == Pass::Inspect {
            for warning in source.warnings.iter() {
                text += &format!("\nWarning: {warning}.");
            }
        }
        let shown = &extras[..extras.len().min(EXTRAS_SHOWN_MAX)];
        if pass == Pass::Compare && !extras.is_empty() {
            text += &format!(
                "\nOnly at the gateway, and kept: {}, such as {}",
                extras.len(),
                shown.join(", ")
            );
        }
        let result = json!({
            "pass": verb.to_lowercase(),
            "records": counts,
            "not_copied": source.omissions,
            "warnings": source.warnings,
            "only_at_target": extras.len(),
            "problems": progress.problems,
        });
        (output.report)(&text, result);
        ensure!(
            progress.problems == 0,
            "problems found: {}. {advice}",
            progress.problems
        );
        Ok(())
    }
}

impl Counts {
    fn summary(&self) -> String {
        format!(
            "{} new, {} different, {} equal",
            self.new, self.different, self.equal
        )
    }
}
