//! The full copy of a logical mirror: makes the mirrored prefixes on the standby equal to a snapshot of the home.
//!
//! The mirror copies when it first starts, and whenever it cannot continue from its checkpoint, the position that it has stored. It
//! reads both sides in key order and writes only the differences, so watchers on the standby see no event for an unchanged key.
//! [`dry_run`] makes the same comparison without writing.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
};

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{
    ResponseHeader,
    cluster::{RangePage, WriteOp},
};
use meridian_keyspace::{KeyRange, Record};
use meridian_revlog::{Epoch, LogError};

use super::{
    checkpoint::{Checkpoint, Phase},
    context::{Context, History, LogicalConfig, Stop},
    rules::Rules,
    writer::Writer,
};
use crate::{
    clusters::{Side, Source, Standby, replay_op, topology_in},
    merge::{Merge, Pages, Pair},
    status::tracker::{Mode, State, StatusTracker},
};

/// The standby is read in pages of about this size.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_KEYS_FIRST: i64 = 256;
const PAGE_KEYS_MAX: i64 = 4096;
const LISTED_KEYS_MAX: usize = 20;

/// Copies a snapshot. The checkpoint is in phase `copying` until the last write.
pub(super) async fn copy_snapshot(
    context: &Context,
    writer: &mut Writer<'_>,
    home: &ResponseHeader,
) -> Result<(), Stop> {
    context.tracker.set_state(State::Copying, "");
    let snapshot = context.source.log.snapshot().await?;
    context.tracker.set_home_revision(snapshot.revision);
    let mut next = Checkpoint {
        home_revision: snapshot.revision.get(),
        part: 0,
        keys: 0,
        phase: Phase::Copying,
        home_cluster: format!("{:x}", home.cluster_id),
        // Read this first, because the home could be restored during the copy.
        commit: context.digest_at(snapshot.revision, None).await?,
        ..writer.checkpoint.clone()
    };
    let epoch = AtomicU64::new(0);
    let total = snapshot.keys_total;
    let pages = snapshot.pages.inspect_ok(|page| {
        if let Some(topology) = topology_in(page, &context.source.trust) {
            epoch.store(topology.epoch.get(), Ordering::Relaxed);
        }
    });
    let mut merge = merge_with_standby(context, pages.boxed());
    let limits = context.limits();
    let mut pending = Vec::new();
    let mut is_complete = false;
    loop {
        if writer.is_idle() && !pending.is_empty() {
            let count = limits.count_fitting(pending.iter());
            writer.start(pending.drain(..count).collect(), next.clone());
        }
        let has_capacity = limits.count_fitting(pending.iter()) >= pending.len();
        tokio::select! {
            result = writer.flush(), if !writer.is_idle() => {
                result?;
                let progress = format!("{} of up to {total} keys copied", next.keys);
                context.tracker.set_state(State::Copying, progress);
            }
            pairs = merge.next(), if has_capacity && !is_complete => {
                is_complete = matches!(pairs, Ok(None));
                for pair in pairs?.unwrap_or_default() {
                    next.keys += i64::from(pair.home.is_some());
                    pending.extend(repair_op(&context.config.rules, &pair));
                }
            }
            else => break,
        }
    }
    next.epoch = Some(Epoch::new(epoch.load(Ordering::Relaxed)));
    next.phase = Phase::Following;
    writer.start(Vec::new(), next);
    writer.flush().await
}

fn merge_with_standby<'a>(context: &'a Context, home: Pages<'a, LogError>) -> Merge<'a, LogError> {
    let rules = &context.config.rules;
    let start = (VecDeque::from(rules.ranges(Side::Standby)), PAGE_KEYS_FIRST);
    let standby = stream::unfold(start, move |(mut ranges, mut limit)| async move {
        let range = ranges.pop_front()?;
        let RangePage { records, more, .. } = context.read_page(range.clone(), limit).await;
        if more && let Some(last) = records.last() {
            let after = [last.key(), &[0]].concat();
            ranges.push_front(KeyRange::from_wire(&after, range.to_wire().1));
            let bytes: usize = records.iter().map(|record| record.encoded().len()).sum();
            limit = ((PAGE_BYTES * records.len() / bytes) as i64).clamp(1, PAGE_KEYS_MAX);
        }
        Some((Ok(records), (ranges, limit)))
    });
    Merge::new(home, standby.boxed(), |side, key| rules.home_key(side, key))
}

/// Returns the write that gives the standby's key the home's value and lease, or `None` if the key already has them.
fn repair_op(rules: &Rules, pair: &Pair) -> Option<WriteOp> {
    let [home, standby] = [&pair.home, &pair.standby].map(|record| {
        record
            .as_ref()
            .map(Record::fields)
            .map(|f| (f.value, f.lease))
    });
    if home == standby {
        return None;
    }
    let key = rules.target(&pair.key)?;
    Some(match &pair.home {
        Some(record) => replay_op(key, record),
        None => WriteOp::Delete { key: key.into() },
    })
}

/// The keys affected by one kind of change.
#[derive(Debug, Default, serde::Serialize)]
pub struct AffectedKeys {
    /// The number of keys.
    pub count: u64,
    /// The first few keys, by their names on the standby.
    pub first: Vec<String>,
}

/// What a logical mirror would do if it started now.
#[derive(Debug, Default, serde::Serialize)]
pub struct DryRun {
    /// The home's revision that was compared.
    pub home_revision: i64,
    /// The revision from which the mirror would follow the log, or `None` if it would copy first.
    pub follows_from: Option<i64>,
    /// Why the mirror would refuse to start.
    pub refused: Option<String>,
    /// The number of keys that are already equal.
    pub equal: u64,
    /// Keys that only the home has.
    pub created: AffectedKeys,
    /// Keys with a different value or lease.
    pub changed: AffectedKeys,
    /// Keys that only the standby has.
    pub deleted: AffectedKeys,
    /// The size of the writes.
    pub bytes: u64,
}

/// Compares the clusters without writing. Fails if the home is down, and waits if the standby is.
pub async fn dry_run(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
) -> Result<DryRun, String> {
    let tracker = StatusTracker::new(&config.name, Mode::Logical);
    let context = Context::new(config, source, standby, tracker);
    preview(&context).await.map_err(|stop| stop.to_string())
}

async fn preview(context: &Context) -> Result<DryRun, Stop> {
    let mut report = DryRun::default();
    match resume_revision(context).await {
        Err(Stop::Fatal(error)) => report.refused = Some(error.to_string()),
        result => report.follows_from = result?,
    }
    let snapshot = context.source.log.snapshot().await?;
    report.home_revision = snapshot.revision.get();
    let mut merge = merge_with_standby(context, snapshot.pages);
    while let Some(pairs) = merge.next().await? {
        for pair in pairs {
            let Some(op) = repair_op(&context.config.rules, &pair) else {
                report.equal += 1;
                continue;
            };
            let affected = match (pair.home, pair.standby) {
                (None, _) => &mut report.deleted,
                (_, None) => &mut report.created,
                _ => &mut report.changed,
            };
            report.bytes += op.bytes() as u64;
            affected.count += 1;
            if affected.first.len() < LISTED_KEYS_MAX {
                affected.first.push(op.key().escape_ascii().to_string());
            }
        }
    }
    Ok(report)
}

/// Returns the revision from which the mirror would follow the log, or `None` if it would copy first.
async fn resume_revision(context: &Context) -> Result<Option<i64>, Stop> {
    let home = context.home_header().await?;
    let stored = context.read_checkpoint(Some(&home)).await?;
    super::loops::check(context).await?;
    let (Some(checkpoint), home) = context.validate(stored).await? else {
        return Ok(None);
    };
    match context.check_history(&checkpoint, &home).await {
        Ok(History::Lost(change)) => return Err(context.home_changed(change).into()),
        Ok(History::NeedsCopy(_)) => return Ok(None),
        // A dry run may have no access to the log. The mirror checks again when it starts.
        Ok(History::Intact) | Err(_) => {}
    }
    let copy_reason = checkpoint.copy_reason(context.max_checkpoint_age().await);
    if copy_reason.is_some() {
        return Ok(None);
    }
    Ok(Some(checkpoint.home_revision + 1))
}
