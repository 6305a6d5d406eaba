//! What a hub may do right now. The `site` crate decides it; the hub's links and its gate read it.

use std::{collections::BTreeSet, time::Duration};

use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_runtime::ClockJumps;
use tokio::time::Instant;

use crate::VirtualCluster;

/// What a hub may do with calls and with its cluster's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Authority {
    /// Nothing: calls wait. This is the result of any doubt.
    #[default]
    Closed,
    /// Forward calls to the hub that serves.
    Forward,
    /// Serve its own cluster as the home.
    Serve {
        /// The epoch, and the cluster id that clients see.
        cluster: VirtualCluster,
        /// The limits within which no other hub or site serves.
        validity: Validity,
        /// Whether writes are admitted.
        writes: Writes,
        /// The standbys that must store a revision before clients see it, in synchronous mode.
        required: RequiredStandbys,
    },
}

impl Authority {
    /// The epoch that the hub serves, if any.
    pub fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Serve { cluster, .. } => Some(cluster.epoch),
            Self::Closed | Self::Forward => None,
        }
    }

    /// The validity of [`Authority::Serve`]. Otherwise the default, which covers nothing.
    pub fn validity(&self) -> Validity {
        match self {
            Self::Serve { validity, .. } => *validity,
            Self::Closed | Self::Forward => Validity::default(),
        }
    }

    /// Whether the hub may send its cluster's log to anyone.
    pub fn serves_log(&self) -> bool {
        self.validity().history != History::Unchecked
    }

    /// Whether the home is here, and is not about to move.
    pub fn leads(&self) -> bool {
        matches!(self, Self::Serve { writes, .. } if *writes != Writes::Drained)
    }
}

/// A hub's [`Authority`], and the two facts behind it that its links report to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HubState {
    /// What the hub may do.
    pub authority: Authority,
    /// Whether it is the elected hub of its site.
    pub is_elected: bool,
    /// Whether it has read its site's topology record, so that no newer one can be in its cluster.
    pub has_read_record: bool,
}

/// The limits of [`Authority::Serve`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// No other hub of this site is elected before this time.
    pub election: Deadline,
    /// No other site takes over before this time.
    pub lease: Deadline,
    /// Whether the cluster has every revision that its standbys have.
    pub history: History,
}

impl Validity {
    /// The time after which no write may be sent to the own cluster. `grace` extends only the election.
    pub fn send_deadline(self, grace: Duration) -> Deadline {
        let jumps = ClockJumps::now();
        let election = self.election.extended_by(grace);
        self.lease.less(&jumps).min(election.less(&jumps))
    }
}

/// The end of a period during which other machines wait. Later deadlines compare as greater.
///
/// The period ends as soon as either the monotonic clock or the wall clock says so, because the others keep counting while this
/// machine is suspended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Deadline {
    /// The period has ended, or never began.
    #[default]
    Expired,
    /// The period ends on the monotonic clock.
    At {
        /// The end, unless the wall clock jumps.
        end: Instant,
        /// The time from which such jumps count.
        start: Instant,
    },
    /// It has no end.
    Never,
}

impl Deadline {
    /// Returns the deadline of a period that ends at `end`, and is at most `length` long.
    pub fn at(end: Instant, length: Duration) -> Self {
        let start = end - length;
        Self::At { end, start }
    }

    /// Whether `time` is before the deadline.
    pub fn covers(self, time: Instant) -> bool {
        match self {
            Self::Expired => false,
            Self::At { end, start } => end.duration_since(time) > ClockJumps::now().since(start),
            Self::Never => true,
        }
    }

    /// Returns the deadline that is left after the `jumps` of the wall clock.
    #[must_use]
    pub fn less(self, jumps: &ClockJumps) -> Self {
        let Self::At { end, start } = self else {
            return self;
        };
        let rest = (end - start).checked_sub(jumps.since(start));
        rest.map_or(Self::Expired, |rest| Self::at(start + rest, rest))
    }

    /// Returns a deadline that is later by `time`.
    #[must_use]
    pub fn extended_by(self, time: Duration) -> Self {
        match self {
            Self::At { end, start } => Self::At {
                end: end + time,
                start,
            },
            Self::Expired | Self::Never => self,
        }
    }
}

/// The result of comparing the home's cluster with its standbys. A cluster can lose revisions only while it is
/// down, so a comparison is valid until the hub opens a new connection to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum History {
    /// The comparison is not finished, or the cluster lacks revisions.
    #[default]
    Unchecked,
    /// The cluster had all revisions after this number of [connections](crate::Home::connections).
    CheckedAt(u64),
}

impl History {
    /// Whether the comparison still holds after this number of connections.
    pub fn holds(self, connections: u64) -> bool {
        self == Self::CheckedAt(connections)
    }
}

/// Whether a hub that serves admits writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// It does.
    Open,
    /// New writes wait, because the home or the elected hub is about to change.
    Paused,
    /// All writes have finished. The next epoch may begin at any time, so reads wait too.
    Drained,
}

/// The standbys that [`Durability::Standby`](crate::Durability::Standby) waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RequiredStandbys {
    /// Any one standby.
    #[default]
    Any,
    /// Each of these regions. An empty set waits for none.
    All(BTreeSet<String>),
}

impl RequiredStandbys {
    /// Returns the highest revision that may be released, given each connected standby's position.
    pub fn releasable_revision<'a>(
        &self,
        positions: impl Iterator<Item = (&'a str, Revision)> + Clone,
    ) -> Revision {
        let highest = |region: Option<&str>| {
            let matching = positions
                .clone()
                .filter(|(name, _)| region.is_none_or(|region| region == *name));
            matching.map(|(_, at)| at).max().unwrap_or(Revision::ZERO)
        };
        match self {
            Self::Any => highest(None),
            Self::All(regions) => {
                let lowest = regions.iter().map(|region| highest(Some(region))).min();
                lowest.unwrap_or(Revision::new(i64::MAX))
            }
        }
    }

    /// Whether the hub may wait for the standby in `region`. If so, that region's mirror needs unreleased revisions.
    pub fn includes(&self, region: &str) -> bool {
        match self {
            Self::Any => true,
            Self::All(regions) => regions.contains(region),
        }
    }
}
