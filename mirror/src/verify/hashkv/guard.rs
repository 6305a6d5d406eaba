//! The guard's deletion and its put in two revisions of the home that follow one another.
//!
//! On a busy home another write may come between the two, so several are sent at once: each deletes
//! the guard if it is there and puts it if not, whichever comes first, and of all their revisions
//! two neighbours are taken. Invariant: between the two of a [`Pin`] there is no revision, and both
//! wrote the guard.

use std::time::SystemTime;

use bytes::Bytes;
use futures_util::future::try_join_all;
use meridian_home::cluster::{Cluster, ExpectedKey, WriteOp, RangeRead, Step};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision};

use super::{Side, VerifyError, gone_or_failed};
use crate::reserved::{GUARD, MARK};

/// Writes at once, in one try after another: four in a row hold a deletion and the put after it
/// whether the guard was there or not; the last, 64, find neighbours among 60 other writers.
const VOLLEYS: [usize; 6] = [4, 8, 16, 32, 64, 64];

/// Two revisions that follow one another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pin {
    /// The guard was deleted: the histories end here.
    pub(super) compact: Revision,
    /// The guard was put: here they are hashed.
    pub(super) hash: Revision,
}

/// What one write did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Did {
    Delete,
    Put,
}

/// Writes the guard until there are such two; the newest of them.
pub(super) async fn write(home: &Cluster) -> Result<Pin, VerifyError> {
    for at_once in VOLLEYS {
        let writes = (0..at_once).map(|_| toggle(home));
        let mut done = try_join_all(writes).await?;
        done.sort_unstable();
        if let Some(pin) = neighbours(&done) {
            return Ok(pin);
        }
    }
    Err(VerifyError::Hash(
        "the home is so busy that no two revisions of ours follow one another; verify when there \
         are fewer writes"
            .to_owned(),
    ))
}

/// The newest deletion with a put right behind it.
fn neighbours(done: &[(Revision, Did)]) -> Option<Pin> {
    done.windows(2).rev().find_map(|two| match two {
        [(compact, Did::Delete), (hash, Did::Put)] if compact.next() == *hash => Some(Pin {
            compact: *compact,
            hash: *hash,
        }),
        _ => None,
    })
}

/// Puts the guard if it is not there, else deletes it; the mark says so to the replay.
async fn toggle(home: &Cluster) -> Result<(Revision, Did), VerifyError> {
    let key = Bytes::from_static(GUARD);
    let put = |key: &'static [u8]| WriteOp::Put {
        key: Bytes::from_static(key),
        value: format!("verified at {} s since 1970", unix_now()).into(),
        lease: LeaseId::NONE,
    };
    let is_absent = ExpectedKey {
        key: key.clone(),
        mod_revision: Revision::ZERO,
        version: None,
        value: None,
    };
    let create = Step {
        expect: vec![is_absent],
        ops: vec![put(GUARD)],
    };
    let delete = Step {
        expect: Vec::new(),
        ops: vec![WriteOp::Delete { key }, put(MARK)],
    };
    let done = home
        .step(&[&create, &delete])
        .await
        .map_err(|error| VerifyError::call(Side::Home, "write the guard", error))?;
    let did = match done.taken {
        Some(0) => Did::Put,
        Some(_) | None => Did::Delete,
    };
    Ok((done.header.revision, did))
}

/// Both guards must have become one.
pub(super) async fn check(
    home: &Cluster,
    standby: &Cluster,
    at: Revision,
) -> Result<(), VerifyError> {
    let (on_home, on_standby) = tokio::try_join!(
        read(Side::Home, home, at),
        read(Side::Standby, standby, at)
    )?;
    if on_home == on_standby {
        return Ok(());
    }
    Err(VerifyError::Hash(format!(
        "the standby's guard at revision {at} is not the home's: home {on_home:?}, standby \
         {on_standby:?}; look with `meridian mirror status` whether the mirror is at parity"
    )))
}

async fn read(
    place: Side,
    cluster: &Cluster,
    at: Revision,
) -> Result<Option<Record>, VerifyError> {
    let read = RangeRead {
        at: Some(at),
        ..RangeRead::of(KeyRange::from_wire(GUARD, &[]))
    };
    let page = cluster.range(read).await;
    page.map(|page| page.records.into_iter().next())
        .map_err(|error| gone_or_failed(place, at, "read the guard", error))
}

fn unix_now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests;
