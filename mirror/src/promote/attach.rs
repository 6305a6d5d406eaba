//! The second half: leases are granted anew for their original TTL, and their keys attached.
//!
//! Invariant: a lease is revoked only when it has no keys, and only if it is as the mirror granted
//! it; a key is attached only if nobody wrote it since it was taken off.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use meridian_home::cluster::{
    Cluster, KeyCondition, LeaseChange, LeaseMove, MoveMarker, RangeRead, is_lease_missing, is_lease_present,
};
use meridian_keyspace::Revision;
use meridian_runtime::Backoff;

use super::{
    Intent, Kept, Progress, PromoteError, Promoted, Step,
    record::{self, LeaseRecord, Record},
    retry::settled,
};
use crate::leases::{Hold, standby_ttl};

/// Leases granted anew at one time.
const AT_ONCE: usize = 16;

/// A leader that has not applied yet what it has committed shows old keys for some milliseconds.
const LOOKS: u32 = 8;
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Attaching again after a lease ran out between its grant and its keys.
const ATTACH_ATTEMPTS: u32 = 8;

pub(super) async fn run(
    (standby, kept): (&Cluster, &Kept),
    intent: &Intent,
    progress: &(dyn Fn(Progress) + Sync),
    promoted: &mut Promoted,
) -> Result<(), PromoteError> {
    let first = RangeRead {
        limit: 1,
        ..RangeRead::of(record::all(intent.key()))
    };
    let mut total = None;
    loop {
        let page = settled(|| standby.range(first.clone())).await?;
        let left = page.count.max(0).unsigned_abs();
        let total = *total.get_or_insert(left);
        progress(Progress {
            step: Step::Granting,
            done: total.saturating_sub(left),
            total,
        });
        let Some(found) = page.records.first() else {
            return Ok(());
        };
        let fields = found.fields();
        // An empty record only deletes its key.
        let record = record::decode(fields.value).unwrap_or_else(|| {
            crate::reserved::report_ignored(fields.key, "it is not a promotion record");
            Record::default()
        });
        let taken_off = (fields.key.to_vec(), fields.mod_revision);
        attach((standby, kept), intent, (&record, taken_off), promoted).await?;
    }
}

/// Grants a record's leases and attaches its keys; the record is gone then.
async fn attach(
    (standby, kept): (&Cluster, &Kept),
    intent: &Intent,
    (record, (key, written)): (&Record, (Vec<u8>, Revision)),
    promoted: &mut Promoted,
) -> Result<(), PromoteError> {
    let changes = changes(record, written);
    let keys = changes.len();
    let note = MoveMarker::Remove { key, written };
    let moved = LeaseMove { marker: note, changes };
    let mut attempts = 0;
    loop {
        promoted.leases += grant_all((standby, kept), record, intent.hold()).await?;
        attempts += 1;
        match settled(|| standby.move_leases(&moved)).await {
            Ok(Some(done)) => {
                promoted.keys += done.keys as u64;
                promoted.keys_skipped += keys.saturating_sub(done.keys) as u64;
                return Ok(());
            }
            // Done before, and the answer lost; or by a promotion that runs beside this one.
            Ok(None) => return Ok(()),
            Err(error) if is_lease_missing(&error) && attempts < ATTACH_ATTEMPTS => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn changes(record: &Record, written: Revision) -> Vec<LeaseChange> {
    let of = |lease: &LeaseRecord, key: &Vec<u8>| LeaseChange {
        key: key.clone(),
        only_if: KeyCondition::ModifiedAt(written),
        lease: lease.id,
    };
    let leases = record.leases.iter();
    leases
        .flat_map(|lease| lease.keys.iter().map(move |key| of(lease, key)))
        .collect()
}

async fn grant_all(
    (standby, kept): (&Cluster, &Kept),
    record: &Record,
    hold: Hold,
) -> Result<u64, PromoteError> {
    let granting = |lease| async move {
        let is_new = grant(standby, lease, hold).await?;
        kept.has_own_time(lease.id);
        Ok::<_, PromoteError>(is_new)
    };
    let grants: Vec<_> = record.leases.iter().map(granting).collect();
    futures_util::stream::iter(grants)
        .buffer_unordered(AT_ONCE)
        .try_fold(0, async |granted, is_new| Ok(granted + u64::from(is_new)))
        .await
}

/// Gives a lease its original TTL; whether it was not so already.
async fn grant(standby: &Cluster, lease: &LeaseRecord, hold: Hold) -> Result<bool, PromoteError> {
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    let mut has_keys = false;
    for _ in 0..LOOKS {
        let there = settled(|| standby.lease_time_to_live(lease.id, true)).await?;
        let held = lease.here.unwrap_or_else(|| standby_ttl(lease.ttl, hold));
        let is_held = |granted: i64| granted == held;
        has_keys = match there {
            Some(there) if !is_held(there.granted_ttl) => return Ok(false),
            Some(there) if !there.keys.is_empty() => true,
            Some(_) => {
                settled(|| standby.lease_revoke(lease.id)).await?;
                false
            }
            None => false,
        };
        if !has_keys {
            match settled(|| standby.lease_grant(lease.id, lease.ttl)).await {
                Ok(_) => return Ok(true),
                // A repeated grant whose first answer was lost, or someone else's.
                Err(error) if is_lease_present(&error) => continue,
                Err(error) => return Err(error.into()),
            }
        }
        backoff.pause().await;
    }
    Err(match has_keys {
        true => PromoteError::Busy(lease.id),
        false => PromoteError::Contested(lease.id),
    })
}
