//! `meridian import nacos`: moves data from Nacos to Meridian, through the HTTP API of both.

mod server;

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{CommandFactory, FromArgMatches, Parser};
use meridian_frontend::{
    command::{Command, ImportProgress, Output},
    remote::Remote,
};
use meridian_runtime::tls::Identity;
use serde::Serialize;
use serde_json::json;

use self::server::{Contents, Fields, Kind, Server};
use crate::names::{ConfigName, ServiceName};

/// etcd's default limit for a request, less room for the name and the attributes.
const CONTENT_BYTES_USUAL_MAX: usize = (3 << 19) - (10 << 10);

/// Copy namespaces, configs and persistent instances to a gateway, and compare both sides
#[derive(Parser)]
#[command(name = "nacos")]
struct Import {
    /// The HTTP port of a Nacos server, such as nacos.example.org:8848
    #[arg(long, value_name = "URL")]
    from: String,
    /// The Nacos port of a gateway. The instances go to its region
    #[arg(long, value_name = "URL")]
    to: String,
    /// The id of a namespace to copy (repeatable) [default: all that the source lists]
    #[arg(long, value_name = "ID")]
    namespace: Vec<String>,
    /// File with USER:PASSWORD for the source
    #[arg(long, value_name = "FILE")]
    from_login_file: Option<PathBuf>,
    /// File with USER:PASSWORD for the gateway
    #[arg(long, value_name = "FILE")]
    to_login_file: Option<PathBuf>,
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

/// The source's records of one kind, by their state at the target.
#[derive(Default, Serialize)]
struct Counts {
    new: usize,
    different: usize,
    equal: usize,
}

pub(crate) fn command() -> Command {
    Command {
        definition: Import::command(),
        run: |arguments, output| {
            Box::pin(async move { Import::from_arg_matches(&arguments)?.run(output).await })
        },
    }
}

impl Import {
    async fn connect(
        &self,
        url: &str,
        ca: &Option<PathBuf>,
        login: &Option<PathBuf>,
    ) -> Result<Server> {
        let identity = self
            .cert
            .clone()
            .zip(self.key.clone())
            .map(|(cert, key)| Identity { cert, key });
        let url = url.trim_end_matches('/').trim_end_matches("/nacos");
        Server::open(Remote::new(url, ca.as_deref(), identity)?, login.as_deref()).await
    }

    async fn run(&self, output: Output) -> Result<()> {
        let mut source = self
            .connect(&self.from, &self.from_ca, &self.from_login_file)
            .await
            .context("--from")?;
        let mut target = self
            .connect(&self.to, &self.to_ca, &self.to_login_file)
            .await
            .context("--to")?;
        if !self.check {
            let [wanted, present] = self.read(&mut source, &mut target, output).await?;
            self.compare(&wanted, &present, false, output)?;
            if self.dry_run {
                (output.note)("Dry run: nothing was written.");
                return Ok(());
            }
            let mut progress = ImportProgress::start(output);
            for (number, (key, fields)) in wanted.records.iter().enumerate() {
                if present.records.get(key) != Some(fields)
                    && let Err(refusal) = target.write(key.0, fields).await?
                {
                    progress.problem(&format!("{}: {refusal}", key.1));
                }
                progress.update(|| format!("Copied {number} of {} records", wanted.records.len()));
            }
            ensure!(
                progress.problems == 0,
                "problems found: {}. Fix them, and run the import again.",
                progress.problems
            );
        }
        let [wanted, present] = self.read(&mut source, &mut target, output).await?;
        self.compare(&wanted, &present, true, output)?;
        (output.note)("The gateway has all records of the source.");
        Ok(())
    }

    async fn read(
        &self,
        source: &mut Server,
        target: &mut Server,
        output: Output,
    ) -> Result<[Contents; 2]> {
        let mut progress = ImportProgress::start(output);
        let wanted = source
            .read(&self.namespace, &mut progress)
            .await
            .context("--from")?;
        ensure!(
            !wanted.records.is_empty(),
            "--from has nothing to copy. Check --from-login-file, and that --namespace is an id, not a title"
        );
        let present = target
            .read(&wanted.namespaces, &mut progress)
            .await
            .context("--to")?;
        Ok([wanted, present])
    }

    /// Reports how both sides differ. Before the copy, only what prevents it is a problem.
    fn compare(
        &self,
        wanted: &Contents,
        present: &Contents,
        is_copied: bool,
        output: Output,
    ) -> Result<()> {
        let mut progress = ImportProgress::start(output);
        let mut counts = BTreeMap::from(Kind::ALL.map(|kind| (kind.plural(), Counts::default())));
        let mut warnings = wanted.warnings.clone();
        for (key @ (kind, name), fields) in &wanted.records {
            let counts = counts.entry(kind.plural()).or_default();
            let old = present.records.get(key);
            if old == Some(fields) {
                counts.equal += 1;
                continue;
            }
            counts.new += usize::from(old.is_none());
            counts.different += usize::from(old.is_some());
            let field = old.and_then(|old| {
                fields
                    .keys()
                    .find(|field| old.get(*field) != fields.get(*field))
            });
            let problem = match field {
                None if is_copied => Some("the gateway lacks it".to_owned()),
                Some(field) if is_copied => Some(format!("its {field} differs")),
                Some(field) if !self.overwrite => Some(format!(
                    "its {field} differs. Pass --overwrite to replace it"
                )),
                _ => invalid_name(*kind, fields),
            };
            problem
                .into_iter()
                .for_each(|problem| progress.problem(&format!("{name}: {problem}")));
            if fields
                .get("content")
                .is_some_and(|content| content.len() > CONTENT_BYTES_USUAL_MAX)
            {
                warnings.push(format!(
                    "{name} is larger than the 1.5 MiB that etcd accepts by default"
                ));
            }
        }
        let (verb, advice) = if is_copied {
            (
                "Compared",
                "Make sure that no application writes to either side.",
            )
        } else {
            ("Checked", "Nothing was written.")
        };
        let mut text = format!("{verb}:");
        for (
            kind,
            Counts {
                new,
                different,
                equal,
            },
        ) in &counts
        {
            text += &format!("\n  {kind:<22} {new} new, {different} different, {equal} equal");
        }
        let extras = present
            .records
            .keys()
            .filter(|key| !wanted.records.contains_key(key))
            .count();
        if !is_copied {
            text += "\nNot copied: ephemeral instances, which register themselves; users; the history and tagged variants of configs.";
            text.extend(
                warnings
                    .iter()
                    .map(|warning| format!("\nWarning: {warning}.")),
            );
        } else if extras > 0 {
            text += &format!("\nOnly at the gateway, and kept: {extras}");
        }
        let result = json!({"pass": verb.to_lowercase(), "records": counts, "warnings": warnings, "only_at_target": extras, "problems": progress.problems});
        (output.report)(&text, result);
        ensure!(
            progress.problems == 0,
            "problems found: {}. {advice}",
            progress.problems
        );
        Ok(())
    }
}

/// Older releases of Nacos accept more names.
fn invalid_name(kind: Kind, fields: &Fields) -> Option<String> {
    let error = match kind {
        Kind::Namespace => None,
        Kind::Config | Kind::Beta => {
            ConfigName::new(&fields["tenant"], &fields["group"], &fields["dataId"]).err()
        }
        Kind::Service | Kind::Instance => {
            ServiceName::new(&fields["namespaceId"], "", &fields["serviceName"]).err()
        }
    };
    error.map(|error| error.message)
}
