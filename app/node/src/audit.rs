//! Writes the audit records of the process to a file, and rotates it.
//!
//! A file that fails or blocks loses records. It never keeps the node from starting, serving or stopping.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use meridian_conf::{Audit, Conf};
use meridian_runtime::{TaskGroup, audit, tick, unix_ms};
use rustix::fs::{Access, access};
use serde::Serialize;
use serde_json::json;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// A crash loses the records of this long.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node that is stopping waits for a write.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const OLD_FILES: u32 = 7;

#[derive(Serialize)]
struct Line<'a, T> {
    time: String,
    node: &'a str,
    #[serde(flatten)]
    fields: T,
}

/// Checks that the file can be written.
pub(crate) fn check_writable(Audit { file, .. }: &Audit) -> Result<()> {
    let existing = if file.exists() {
        file.clone()
    } else {
        file.with_file_name("")
    };
    access(&existing, Access::WRITE_OK).with_context(|| {
        format!(
            "audit.file: create {}, and let the node's user write there",
            existing.display()
        )
    })
}

/// Checks that appending to the file and rotating it would destroy nothing else.
pub(crate) fn check_contents(Audit { file, .. }: &Audit) -> Result<()> {
    const LINE_START: &[u8] = b"{\"time\":";
    let mut start = Vec::new();
    if file.is_file() {
        File::open(file)?
            .take(LINE_START.len() as u64)
            .read_to_end(&mut start)?;
    }
    // The node creates and deletes such files later.
    let name = file.to_string_lossy();
    let is_reserved = name.ends_with(".key")
        || name.ends_with(".new")
        || file.parent().is_some_and(|dir| dir.ends_with("settings"));
    ensure!(
        LINE_START.starts_with(&start) && !is_reserved && !file.is_dir(),
        "audit.file: {} is not an audit log. Choose another name",
        file.display()
    );
    Ok(())
}

/// Starts the audit log if it is configured. `tasks` must stop after the frontends.
pub(crate) fn start(conf: &Conf, tasks: &TaskGroup) {
    let Some(settings) = conf.audit.clone() else {
        return;
    };
    audit::enable();
    // An alert on the counter's increase needs a sample from before the first loss.
    audit::note_dropped(0);
    let node = crate::config::node_name(conf).to_string();
    let stop = tasks.token();
    tasks.spawn("audit", async move {
        // The dropped records that the file does not mention yet, and when the log may warn of them.
        let mut unreported = 0;
        let mut next_warning = Instant::now();
        // The first batch creates the file even without records, so that a wrong path is reported at once.
        let mut is_first = true;
        let mut is_last = false;
        while !is_last {
            is_last = stop
                .run_until_cancelled(tick(WRITE_INTERVAL))
                .await
                .is_none();
            let (entries, dropped) = audit::take();
            unreported += dropped;
            let is_due = unreported > 0 && (is_last || next_warning <= Instant::now());
            if entries.is_empty() && !is_due && !is_first {
                continue;
            }
            is_first = false;
            let count = entries.len() as u64;
            let settings = settings.clone();
            let node = node.clone();
            let writing = spawn_blocking(move || append(&settings, &node, &entries, unreported));
            let written = tokio::select! {
                written = writing => written,
                () = async { stop.cancelled().await; sleep(STOP_TIMEOUT).await } => {
                    tracing::warn!("audit.file does not respond; its last records are lost");
                    return;
                }
            };
            let error = written
                .unwrap_or_else(|error| Err(io::Error::other(error)))
                .err();
            if (unreported > 0 || error.is_some()) && next_warning <= Instant::now() {
                next_warning = Instant::now() + WARNING_INTERVAL;
                let error = error.as_ref().map(tracing::field::display);
                tracing::warn!(
                    error,
                    "cannot write all audit records; check audit.file and its disk"
                );
            }
            match error {
                None => unreported = 0,
                Some(_) => {
                    unreported += count;
                    audit::note_dropped(count);
                }
            }
        }
    });
}

/// The file is opened for each batch, so that other programs can rename or delete it.
fn open(path: &Path) -> io::Result<File> {
    File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn append(settings: &Audit, node: &str, entries: &[audit::Entry], dropped: u64) -> io::Result<()> {
    fn push(
        text: &mut Vec<u8>,
        time_ms: i64,
        node: &str,
        fields: impl Serialize,
    ) -> io::Result<()> {
        let time = humantime::format_rfc3339_millis(
            UNIX_EPOCH + Duration::from_millis(time_ms.unsigned_abs()),
        );
        serde_json::to_writer(
            &mut *text,
            &Line {
                time: time.to_string(),
                node,
                fields,
            },
        )?;
        text.write_all(b"\n")
    }
    let mut text = Vec::new();
    if dropped > 0 {
        push(
            &mut text,
            unix_ms(),
            node,
            json!({"event": "dropped", "count": dropped}),
        )?;
    }
    for entry in entries {
        push(&mut text, entry.time_ms, node, entry)?;
    }
    let path = &settings.file;
    if fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() >= settings.file_bytes) {
        let old = |number: u32| path.with_added_extension(number.to_string());
        for number in (1..OLD_FILES).rev().filter(|number| old(*number).exists()) {
            fs::rename(old(number), old(number + 1))?;
        }
        fs::rename(path, old(1))?;
    }
    let mut file = open(path)?;
    let length = file.metadata()?.len();
    // A full disk must not leave half a line.
    file.write_all(&text)
        .inspect_err(|_| _ = file.set_len(length))
}
