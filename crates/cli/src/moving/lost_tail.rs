//! `meridian move lost-tail`: what a former home has alone.

use std::{
    fs::{File, Permissions},
    io::{BufWriter, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::Args;

use super::{ask::At, lines::Line};
use crate::{Exit, show_error, show, wire::AskedMove as MoveQuery};

/// Options of `move lost-tail`.
#[derive(Args)]
#[command(after_help = "\
Run this against the hub of the former home. It lists each revision that exists only there: the \
keys, their old and new values, and whether the new home has written them since.

Examples:
  meridian move lost-tail --admin 127.0.0.1:29379
  # Also write them to a file, one revision per line
  meridian move lost-tail --export lost.jsonl")]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    /// Also write the list to this file, one revision per line
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
}

/// Creates or truncates a file that only its owner can read: the export contains values.
fn create_private(path: &Path) -> std::io::Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let Options { at, export } = options;
    let mut file = export
        .as_ref()
        .map(|path| {
            let file = create_private(path).with_context(|| format!("make {}", path.display()))?;
            anyhow::Ok(BufWriter::new(file))
        })
        .transpose()?;
    let json = at.json;
    // The lines of the tail are this command's own form: a revision each, and nothing else.
    let plain = At {
        admin: at.admin.clone(),
        json: false,
    };
    let outcome = plain.each(&MoveQuery::LostTail, &mut |line| {
        if let Line::Lost(lost) = &line {
            let text = serde_json::to_string(lost).context("write a revision")?;
            if let Some(file) = &mut file {
                writeln!(file, "{text}").context("write the export")?;
            }
            if json {
                show(&text);
                return Ok(());
            }
        }
        match line.text_for_people() {
            Ok(_) if json => {}
            Ok(text) => show(&text),
            Err(why) => show_error(&why),
        }
        Ok(())
    })?;
    if let Some(file) = file {
        let whole = file
            .into_inner()
            .map_err(std::io::IntoInnerError::into_error);
        whole
            .and_then(|file| file.sync_all())
            .context("write the export")?;
    }
    Ok(outcome)
}
