//! Lists the leases or sessions with their keys, and who holds each lock.
//!
//! It starts from the keys, so it shows nothing outside the ranges that the operator may read.

use std::{collections::BTreeMap, ops::ControlFlow};

use futures_util::{StreamExt, stream};
use meridian_history::{
    Error, Item, Job, LockState, Ownership, format_time,
    protocol::{Holder, Line},
    recent_stamps,
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::escape;

use crate::scan;

/// The limit for the keys of one owner, and for the holders of one semaphore.
const KEYS_SHOWN_MAX: usize = 10;

/// Each owner costs a call to the home.
const OWNERS_MAX: usize = 1000;
const CALLS_IN_FLIGHT: usize = 16;

/// The first owners and locks by name.
#[derive(Default)]
struct Listing {
    owners: BTreeMap<String, OwnedKeys>,
    locks: BTreeMap<Vec<u8>, Lock>,
    more: bool,
}

#[derive(Default)]
struct OwnedKeys {
    lease: LeaseId,
    first: Vec<String>,
    count: usize,
}

#[derive(Default)]
struct Lock {
    holders: Vec<Contender>,
    count: usize,
    waiting: Option<usize>,
}

struct Contender {
    state: LockState,
    name: Vec<u8>,
    owner: String,
    since: Revision,
}

pub(crate) async fn list(job: &Job<'_>) -> Result<Line, Error> {
    let Listing {
        owners,
        locks,
        more,
    } = collect(job).await?;
    let holders = locks.values().flat_map(|lock| &lock.holders);
    let changes: Vec<_> = holders
        .map(|holder| (holder.since, &holder.name[..]))
        .collect();
    let mut stamps = recent_stamps(job, &changes).await?.into_iter();
    for (name, lock) in locks {
        let holders = lock.holders.into_iter().zip(&mut stamps);
        let holders = holders.map(|(holder, stamp)| Holder {
            key: escape(&holder.name),
            owner: holder.owner,
            author: stamp.author.map(|author| author.escaped()),
            time: stamp.time_ms.map(format_time),
        });
        let line = Line::Lock {
            name: escape(&name),
            holders: holders.collect(),
            count: lock.count,
            waiting: lock.waiting,
        };
        job.send(line).await?;
    }
    let lines = owners
        .into_iter()
        .map(|(owner, keys)| describe(job, owner, keys));
    let mut lines = stream::iter(lines).buffered(CALLS_IN_FLIGHT);
    while let Some(line) = lines.next().await {
        job.send(line?).await?;
    }
    Ok(Line::End { more })
}

async fn describe(job: &Job<'_>, owner: String, keys: OwnedKeys) -> Result<Line, Error> {
    let state = if keys.lease.is_none() {
        None
    } else {
        job.cluster.lease_time_to_live(keys.lease, false).await?
    };
    Ok(Line::Owner {
        owner,
        ttl: state.map(|state| (state.remaining_ttl, state.granted_ttl)),
        keys: keys.first,
        count: keys.count,
    })
}

async fn collect(job: &Job<'_>) -> Result<Listing, Error> {
    let mut listing = Listing::default();
    let mut add = |name: Vec<u8>, item: Item| {
        if item.is_owned
            && let Some(mut ownership) = job.space.ownership(&name, &item, &job.replica)
        {
            // With only some of a lock's keys, the first one need not be the holder's.
            ownership.lock.take_if(|(lock, _)| !job.selects(lock));
            listing.add(&name, ownership, job.limit.min(OWNERS_MAX));
        }
        ControlFlow::Continue(())
    };
    scan::run(job, b"", &mut add).await?;
    Ok(listing)
}

impl Listing {
    /// An entry that was dropped is last again when it returns, so the ones that stay are complete.
    fn add(&mut self, name: &[u8], ownership: Ownership, limit: usize) {
        let owner = escape(ownership.owner.as_bytes());
        let keys = self.owners.entry(owner.clone()).or_default();
        keys.lease = ownership.lease;
        keys.count += 1;
        if keys.first.len() < KEYS_SHOWN_MAX {
            keys.first.push(escape(name));
        }
        if let Some((lock, state)) = ownership.lock {
            self.locks.entry(lock).or_default().add(Contender {
                state,
                name: name.to_vec(),
                owner,
                since: ownership.since,
            });
        }
        if self.owners.len() > limit {
            self.owners.pop_last();
            self.more = true;
        }
        if self.locks.len() > limit {
            self.locks.pop_last();
            self.more = true;
        }
    }
}

impl Lock {
    fn add(&mut self, new: Contender) {
        if new.state != LockState::Exclusive {
            self.waiting.get_or_insert(0);
        }
        match (new.state, self.holders.first_mut()) {
            (LockState::Queued(position), Some(holder)) => {
                if matches!(holder.state, LockState::Queued(first) if position < first) {
                    *holder = new;
                }
            }
            (LockState::Waiting, _) => {}
            (LockState::Queued(_) | LockState::Exclusive | LockState::Holding, _) => {
                self.count += 1;
                if self.holders.len() < KEYS_SHOWN_MAX {
                    self.holders.push(new);
                }
                return;
            }
        }
        self.waiting = self.waiting.map(|count| count + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_contender_holds_a_lock_even_if_its_lease_is_not_listed() {
        let mut listing = Listing::default();
        for (lock, owner, position) in [
            ("y", "b", 1),
            ("x", "a", 9),
            ("x", "c", 4),
            ("y", "a", 7),
            ("x", "b", 5),
        ] {
            let ownership = Ownership {
                owner: owner.to_owned(),
                lease: LeaseId::NONE,
                lock: Some((lock.into(), LockState::Queued(position))),
                since: Revision::ZERO,
            };
            listing.add(format!("{lock}/{owner}").as_bytes(), ownership, 1);
        }
        let lock = &listing.locks[&b"x"[..]];
        assert_eq!(
            (&*lock.holders[0].name, lock.count, lock.waiting),
            (&b"x/c"[..], 1, Some(2))
        );
        assert_eq!(listing.owners["a"].first, ["x/a", "y/a"]);
        assert!(listing.more && listing.owners.len() == 1 && listing.locks.len() == 1);
    }
}
