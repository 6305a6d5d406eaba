//! What ends a home's log: the revision by which it is handed over. What follows on that cluster (a
//! lease that runs out) is of no epoch; the log goes on where the other site begins the next one.
//!
//! Invariant: after a revision that hands the home over only one that begins a later epoch is the
//! next. A record that is not authentic has no effect.

use meridian_keyspace::{Commit, Record};
use meridian_revlog::topology::{KEY, Phase, Topology, Trust};

/// What a commit says of where the home is.
pub(super) fn told(commit: &Commit, trust: &Trust) -> Option<Topology> {
    let puts = |record: &&Record| record.key() == KEY && !record.is_tombstone();
    trust.read_key(commit.records.iter().find(puts)?)
}

/// To which region the home is handed over by this, if it is.
pub(super) fn to(told: &Topology) -> Option<&str> {
    match &told.phase {
        Phase::Handed { to, .. } => Some(to),
        Phase::Open | Phase::Fenced { .. } => None,
    }
}

/// Whether a revision that says `next` may follow one that said `last`.
pub(super) fn may_follow(last: Option<&Topology>, next: Option<&Topology>) -> bool {
    let Some(last) = last.filter(|last| to(last).is_some()) else {
        return true;
    };
    next.is_some_and(|next| next.epoch > last.epoch)
}

#[cfg(test)]
mod tests;
