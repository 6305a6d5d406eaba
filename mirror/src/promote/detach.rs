//! The first half: keys are taken off their leases, and written down in the same revision.
//!
//! Invariant: after it, every lease with a hold on it is in a record, and no key is attached to one
//! but those that someone attached meanwhile.

use std::collections::HashSet;

use futures_util::StreamExt;
use meridian_home::cluster::{Cluster, KeyCondition, LeaseChange, LeaseMove, LeaseState, MoveMarker, RangeRead};
use meridian_keyspace::LeaseId;

use super::{
    Intent, LogicalScope, Progress, PromoteError, PromoteOptions, Promoted, Step,
    record::{self, Filling, Record},
    retry::settled,
};
use crate::leases::{listed, note_of, noted, original_ttl};

/// Leases asked for their keys at one time.
const AT_ONCE: usize = 32;

pub(super) async fn run(
    standby: &Cluster,
    (intent, options): (&Intent, &PromoteOptions),
    progress: &(dyn Fn(Progress) + Sync),
    promoted: &mut Promoted,
) -> Result<(), PromoteError> {
    let ids = all_leases(standby, intent).await?;
    let total = ids.len() as u64;
    let all: HashSet<LeaseId> = ids.iter().copied().collect();
    let mut notes = Vec::new();
    let mut next = next_number(standby, intent).await?;
    let mut filling = Filling::default();
    let mut asked = futures_util::stream::iter(ids)
        .map(|id| ask(standby, id, &all))
        .buffered(AT_ONCE);
    let mut done = 0;
    let is_unheld = |id: LeaseId, lease: &LeaseState| {
        let unheld = options.without_hold.get(&id);
        unheld.is_some_and(|ttl| *ttl == lease.granted_ttl)
    };
    while let Some(answer) = asked.next().await {
        done += 1;
        let (id, Some(lease), beside) = answer? else {
            continue;
        };
        if beside.is_some() && noted(lease.granted_ttl).is_some() {
            // It tells of the other.
            continue;
        }
        let told = beside.and_then(noted);
        match told.or_else(|| original_ttl(lease.granted_ttl, intent.hold())) {
            Some(ttl) if is_wanted(&lease, options.logical.as_ref()) && !is_unheld(id, &lease) => {
                notes.extend(told.map(|_| note_of(id)));
                let here = told.map(|_| lease.granted_ttl);
                for full in filling.take((id, ttl, here), lease.keys) {
                    next = detach((standby, intent), next, &full).await?;
                }
            }
            Some(_) | None => promoted.leases_skipped += 1,
        }
        progress(Progress {
            step: Step::Detaching,
            done,
            total,
        });
    }
    if let Some(last) = filling.finish() {
        detach((standby, intent), next, &last).await?;
    }
    // The records tell it now.
    for note in notes {
        settled(|| standby.lease_revoke(note)).await?;
    }
    Ok(())
}

/// Every lease that was granted before the promotion began.
async fn all_leases(standby: &Cluster, intent: &Intent) -> Result<Vec<LeaseId>, PromoteError> {
    let written = intent.written();
    let mut ids = settled(|| listed::since(written, || standby.leases())).await?;
    ids.retain(|id| !intent.is_marker(*id));
    Ok(ids)
}

/// A lease, and the TTL of the one that may be a note beside it, or of which it may be the note.
async fn ask(
    standby: &Cluster,
    id: LeaseId,
    all: &HashSet<LeaseId>,
) -> Result<(LeaseId, Option<LeaseState>, Option<i64>), PromoteError> {
    let lease = settled(|| standby.lease_time_to_live(id, true)).await?;
    let beside = note_of(id);
    let note = match all.contains(&beside) {
        true => settled(|| standby.lease_time_to_live(beside, false)).await?,
        false => None,
    };
    Ok((id, lease, note.map(|note| note.granted_ttl)))
}

fn is_wanted(lease: &LeaseState, part: Option<&LogicalScope>) -> bool {
    let Some(LogicalScope { within, .. }) = part else {
        return true;
    };
    let is_within = |key: &Vec<u8>| within.iter().any(|range| range.contains(key));
    !lease.keys.is_empty() && lease.keys.iter().all(is_within)
}

/// After those of an earlier run.
async fn next_number(standby: &Cluster, intent: &Intent) -> Result<u32, PromoteError> {
    let read = RangeRead {
        keys_only: true,
        ..RangeRead::of(record::all(intent.key()))
    };
    let page = settled(|| standby.range(read.clone())).await?;
    let numbers = page
        .records
        .iter()
        .filter_map(|found| record::number(intent.key(), found.key()));
    Ok(numbers.max().map_or(0, |last| last + 1))
}

/// Detaches the keys of a record, written down under `number` or the first free number after it;
/// the next number.
async fn detach(
    (standby, intent): (&Cluster, &Intent),
    mut number: u32,
    record: &Record,
) -> Result<u32, PromoteError> {
    let value = record::encode(record);
    loop {
        let key = record::key(intent.key(), number);
        number += 1;
        let moved = LeaseMove {
            marker: MoveMarker::Put {
                key: key.clone(),
                value: value.clone(),
            },
            changes: changes(record),
        };
        if settled(|| standby.move_leases(&moved)).await?.is_some() {
            return Ok(number);
        }
        // Ours, with a lost answer; or that of a promotion that runs beside this one.
        let (_, there) = settled(|| standby.get(&key)).await?;
        if there.is_some_and(|there| there.fields().value == value) {
            return Ok(number);
        }
    }
}

fn changes(record: &Record) -> Vec<LeaseChange> {
    let of = |id: LeaseId, key: &Vec<u8>| LeaseChange {
        key: key.clone(),
        only_if: KeyCondition::HasLease(id),
        lease: LeaseId::NONE,
    };
    let leases = record.leases.iter();
    leases
        .flat_map(|lease| lease.keys.iter().map(move |key| of(lease.id, key)))
        .collect()
}
