//! Lists the leases or sessions with their keys, and who holds each lock.
//!
//! It starts from the keys, so it shows nothing outside the ranges that the operator may read.

use std::{collections::BTreeMap, ops::ControlFlow};

use futures_util::{StreamExt, stream};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::{escape, unescape};

use crate::{
    job::Job,
    past::Stamp,
    point::format_time,
    protocol::Line,
    shared,
    space::{Error, Item, Ownership},
};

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

struct Lock {
    holder: Contender,
    waiting: usize,
}

struct Contender {
    position: i64,
    key: String,
    owner: String,
    since: Revision,
}

pub(crate) async fn list(job: &Job<'_>) -> Result<Line, Error> {
    let Listing {
        owners,
        locks,
        more,
    } = collect(job).await?;
    let revisions: Vec<_> = locks.values().map(|lock| lock.holder.since).collect();
    let mut stamps = job.stamps[0].stamps(&revisions).await;
    let names: Vec<_> = (locks.values().map(|lock| unescape(&lock.holder.key))).collect();
    let changes = (revisions.iter().zip(&names).zip(&mut stamps))
        .filter(|((since, _), _)| **since > Revision::ZERO)
        .map(|((since, name), stamp)| (*since, &name[..], stamp));
    // Only the replica is asked, as for the stamps.
    let coverage = job.coverage(job.now, job.now).await;
    shared::attribute(job, &coverage, changes.collect()).await?;
    let mut stamps = stamps.into_iter();
    for (name, Lock { holder, waiting }) in locks {
        let stamp = match stamps.next() {
            Some(stamp) if holder.since > Revision::ZERO => stamp,
            Some(_) | None => Stamp::default(),
        };
        let line = Line::Lock {
            name: escape(&name),
            key: holder.key,
            owner: holder.owner,
            author: stamp.author.map(|author| author.escaped()),
            time: stamp.time_ms.map(format_time),
            waiting,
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
            && let Some(mut ownership) = job.space.ownership(&name, &item)
        {
            // With only some of a lock's keys, the first one need not be the holder's.
            ownership.lock.take_if(|(lock, _)| !job.selects(lock));
            listing.add(&name, ownership, job.limit.min(OWNERS_MAX));
        }
        ControlFlow::Continue(())
    };
    job.scan(&mut add).await?;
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
        if let Some((lock, position)) = ownership.lock {
            let new = Contender {
                position,
                key: escape(name),
                owner,
                since: ownership.since,
            };
            match self.locks.get_mut(&lock) {
                Some(Lock { holder, waiting }) => {
                    *waiting += 1;
                    if new.position < holder.position {
                        *holder = new;
                    }
                }
                None => {
                    _ = self.locks.insert(
                        lock,
                        Lock {
                            holder: new,
                            waiting: 0,
                        },
                    )
                }
            }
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
                lock: Some((lock.into(), position)),
                since: Revision::ZERO,
            };
            listing.add(format!("{lock}/{owner}").as_bytes(), ownership, 1);
        }
        let lock = &listing.locks[&b"x"[..]];
        assert_eq!((&*lock.holder.key, lock.waiting), ("x/c", 2));
        assert_eq!(listing.owners["a"].first, ["x/a", "y/a"]);
        assert!(listing.more && listing.owners.len() == 1 && listing.locks.len() == 1);
    }
}
