//! Records a node's past: the samples for the charts, and the moves of its site.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_admin::{
    Journal, MOVES_MAX, NodeStatus,
    history::{SAMPLE_SECONDS, Sample},
};
use meridian_format::Format;
use meridian_revlog::Epoch;
use meridian_runtime::{replace_file, telemetry::requests::RequestTotals, unix_secs, unix_time};
use meridian_site::MoveStatus;

use crate::{metrics, status::Components};

const JOURNAL_FORMAT: Format = Format::UNMARKED;

/// Takes a sample in every interval. Never returns.
pub(crate) async fn record(node: Arc<Components>, mut journal_file: Option<PathBuf>) {
    let mut journal = Journal::default();
    match journal_file.as_deref().map(read_journal) {
        Some(Ok(stored)) => journal = stored,
        // The journal only observes, so the node runs without it.
        Some(Err(error)) => {
            tracing::error!(error, "moves are not recorded");
            journal_file = None;
        }
        None => {}
    }
    let mut previous = (Instant::now(), Sample::default());
    let mut last_epoch = None;
    let mut counted_epoch = Epoch::ZERO;
    loop {
        let status = node.status();
        let current = (
            Instant::now(),
            status.sample(node.upstream.wan_bytes(), RequestTotals::now()),
        );
        let (time, old) = std::mem::replace(&mut previous, current);
        node.past.lock().1.push(
            unix_secs(),
            old,
            current.1,
            (current.0 - time).as_secs_f64(),
        );
        count_failovers(&node, &mut counted_epoch);

        // Record the start of an epoch only if the home was available at the previous sample.
        // Otherwise the epoch may have begun much earlier.
        let epoch = status.engine.epoch;
        let new_epoch = last_epoch
            .is_some_and(|last| Epoch::ZERO < last && last < epoch)
            .then_some(epoch);
        last_epoch = status.engine.home_has_leader.then_some(epoch);
        let is_changed = journal_file.is_some() && update_journal(&mut journal, new_epoch, status);
        node.past.lock().0 = journal.clone();
        if is_changed
            && let Some(file) = journal_file.clone()
            && let Ok(json) = serde_json::to_vec(&journal)
            && let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || replace_file(&file, &json)).await
        {
            tracing::warn!(%error, "cannot store the history of moves");
        }
        // Sleep until the next interval starts, so that delays do not add up and skip an interval.
        let now = unix_time().as_millis() as u64;
        let interval = SAMPLE_SECONDS * 1000;
        tokio::time::sleep(Duration::from_millis(interval - now % interval)).await;
    }
}

fn read_journal(file: &Path) -> Result<Journal, String> {
    match fs::read(file) {
        Ok(json) => JOURNAL_FORMAT
            .decode(&json)
            .map_err(|error| error.explain(file.display(), "Delete it, and restart the node")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Journal::default()),
        Err(error) => Err(format!("cannot read {}: {error}", file.display())),
    }
}

/// Counts the failovers to this node's region after the epoch `counted`, which is zero until a record is known.
fn count_failovers(node: &Components, counted: &mut Epoch) {
    let Some(record) = node.upstream.topology() else {
        return;
    };
    let since = std::mem::replace(counted, record.epoch);
    let new = record
        .succession
        .iter()
        .filter(|entry| Epoch::ZERO < since && since < entry.epoch);
    metrics::count_failovers(
        new.filter(|entry| entry.lossy && entry.home == node.name.region)
            .count(),
    );
}

/// Returns whether anything was added.
fn update_journal(
    Journal { moves, epochs }: &mut Journal,
    new_epoch: Option<Epoch>,
    status: NodeStatus,
) -> bool {
    let last_move = if status.is_elected() {
        status.site.and_then(|site| site.moving)
    } else {
        None
    };
    let ended = last_move
        .filter(|last| last.ended.is_some() && moves.iter().all(|known| known.id != last.id));
    let is_changed = new_epoch.is_some() || ended.is_some();
    moves.extend(ended.map(|status| MoveStatus {
        steps: Vec::new(),
        ..status
    }));
    moves.drain(..moves.len().saturating_sub(MOVES_MAX));
    epochs.extend(new_epoch.map(|epoch| (epoch, unix_secs())));
    if epochs.len() > MOVES_MAX {
        epochs.pop_first();
    }
    is_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_journal_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("moves.json");
        assert!(read_journal(&file).unwrap().moves.is_empty());
        for (contents, problem) in [(r#"{"format": 3}"#, "has format 3"), ("{", "is damaged")] {
            fs::write(&file, contents).unwrap();
            assert!(read_journal(&file).unwrap_err().contains(problem));
        }
    }
}
