//! `meridian lost-writes`: lists the writes that only a former home has.

use std::{
    fs::{File, Permissions},
    io::{BufWriter, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use meridian_admin::{
    Observation,
    client::{self, AdminClient},
    moves::{Line, Query},
};
use meridian_advice::Advice;

use crate::{
    command::{Exit, is_json, report, show_note, show_warning},
    moving::request_at,
};

#[derive(Args)]
#[command(after_help = "\
Lists each revision that exists only at a former home: the keys, their old and new values, and whether \
the new home has written them since. It names the other machines that have such writes.

Examples:
  meridian lost-writes
  # Write those of another machine to a file, one revision per line
  meridian lost-writes --machine us/us-1 --export lost.jsonl")]
pub(crate) struct Options {
    /// The machine that has the writes [default: this one]
    #[arg(long, value_name = "REGION/NAME")]
    machine: Option<String>,
    /// Also write the list to this new file, one revision per line
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Take the writes that a repair has saved on the machine out of its status, instead of listing them. Of the old data
    /// directories, this deletes all but the last, which the next repair deletes
    #[arg(long, conflicts_with = "export")]
    acknowledge: bool,
    #[command(flatten)]
    admin: AdminClient,
}

pub(crate) async fn run(options: &Options) -> Result<Exit> {
    let admin = &options.admin;
    let path = |query: Query| match &options.machine {
        Some(machine) => format!("/move?on={machine}&{query}"),
        None => format!("/move?{query}"),
    };
    if options.acknowledge {
        let print = |line: &Line| {
            if !line.is_failure() {
                report(&line.to_string(), line);
            }
            Ok(())
        };
        return request_at(admin, &path(Query::Acknowledge), print).await;
    }
    const EXPORT: &str = "cannot write the --export file";
    let file = options.export.as_deref().map(create_private).transpose();
    let mut file = file.context(EXPORT)?.map(BufWriter::new);
    let print = |line: &Line| {
        if let Line::Lost(lost) = line {
            let text = serde_json::to_string(lost)?;
            if let Some(file) = &mut file {
                writeln!(file, "{text}").context(EXPORT)?;
            }
            report(&line.to_string(), lost);
        } else if !is_json() && !line.is_failure() {
            show_note(&line.to_string());
        }
        Ok(())
    };
    let result = request_at(admin, &path(Query::LostTail), print).await;
    // An incomplete list is worth keeping too.
    if let Some(mut file) = file {
        file.flush().context(EXPORT)?;
        // Pipes and terminals cannot be synced.
        if file.get_ref().metadata().context(EXPORT)?.is_file() {
            file.get_ref().sync_all().context(EXPORT)?;
        }
    }
    warn_of_unlisted(admin, options.machine.as_ref()).await;
    result
}

/// A list has neither the writes that other machines have saved, nor those in a kept data directory.
async fn warn_of_unlisted(admin: &AdminClient, listed: Option<&String>) {
    let Ok(all) = client::get_json::<Observation>(admin, "/status-all.json").await else {
        return;
    };
    for node in all.responding() {
        let name = &node.name;
        for path in &node.status.unacknowledged {
            if !path.ends_with(".jsonl") {
                show_warning(&format!(
                    "not listed: the etcd data directory {path} on {name}. docs/runbook.md shows how to examine it"
                ));
            } else if name != listed.unwrap_or(&all.observer) {
                show_warning(&format!(
                    "not listed: {path} on {name}. Run `{}`",
                    Advice::LostWritesOf(&name)
                ));
            }
        }
    }
}

/// Creates a file that only its owner can read: the export contains values. Never overwrites an earlier export,
/// which may be the only copy of the lost writes.
fn create_private(path: &Path) -> Result<File> {
    let file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_file() {
        ensure!(
            metadata.len() == 0,
            "{} is not empty. Choose another file",
            path.display()
        );
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}
