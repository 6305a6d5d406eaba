//! Which revision on the standby is nobody's of ours.
//!
//! Reads the standby's own history; changes nothing.

use std::time::Duration;

use futures_util::StreamExt;
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::{Log, topology::KEY as RECORD};
use tokio::time::timeout;

use crate::{Standby, reserved::GUARD};

/// How long the standby's history may take to tell.
const TOLD: Duration = Duration::from_secs(5);

/// Keys that are named.
const KEYS_SHOWN: usize = 8;

/// The first revision from `from` on that no mirror made, and its keys, in words; what is known
/// instead where the history cannot be read.
pub(super) async fn first(standby: &Standby, from: Revision) -> String {
    match timeout(TOLD, find(standby, from)).await {
        Ok(Ok(commit)) => format!(
            "the first foreign revision is {}, of {}",
            commit.revision,
            keys(&commit)
        ),
        Ok(Err(why)) => format!("which revision from {from} on is foreign cannot be told: {why}"),
        Err(_) => format!("no revision from {from} on without the guard has been found"),
    }
}

async fn find(standby: &Standby, from: Revision) -> Result<Commit, String> {
    let told = standby.cluster.follow(from, None).await;
    let mut commits = told.map_err(|error| error.to_string())?;
    while let Some(batch) = commits.next().await {
        let batch = batch.map_err(|error| error.to_string())?;
        let foreign = |commit: &Commit| commit.records.iter().all(|r| !is_mirrors(r));
        if let Some(commit) = batch.into_iter().find(foreign) {
            return Ok(commit);
        }
    }
    Err("the standby's history ended".to_owned())
}

/// What is in each revision that a mirror makes: the guard, or the record in whose revision it goes.
fn is_mirrors(record: &Record) -> bool {
    record.key() == GUARD || record.key() == RECORD
}

fn keys(commit: &Commit) -> String {
    let shown = commit.records.iter().take(KEYS_SHOWN);
    let mut text: Vec<String> = shown
        .map(|record| {
            let what = if record.is_tombstone() {
                "delete"
            } else {
                "put"
            };
            format!("{what} \"{}\"", record.key().escape_ascii())
        })
        .collect();
    if commit.records.len() > KEYS_SHOWN {
        text.push(format!("{} more", commit.records.len() - KEYS_SHOWN));
    }
    text.join(", ")
}
