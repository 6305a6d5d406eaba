//! The conditions under which the home's hub may release a response or a revision to clients.

use std::{collections::BTreeSet, time::Instant};

use meridian_keyspace::Revision;
use serde::{Deserialize, Serialize};

/// Where a revision must be stored before a client sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// In the home cluster.
    #[default]
    Home,
    /// Also in the [`RequiredStandbys`].
    Standby,
}

/// The time during which no other site can take over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HomeLease {
    /// There is no arbiter, so the home needs no lease.
    #[default]
    Unlimited,
    /// The lease ends at this time.
    Until(Instant),
    /// The site has no lease.
    None,
}

impl HomeLease {
    /// Whether the hub may release a response. Read `now` after etcd has responded.
    pub fn is_valid(self, now: Instant) -> bool {
        match self {
            Self::Unlimited => true,
            Self::Until(end) => now < end,
            Self::None => false,
        }
    }
}

/// The standbys that [`Durability::Standby`] waits for.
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

/// What a site currently allows its hub to release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleasePolicy {
    /// The hub releases responses only while this lease is valid.
    pub lease: HomeLease,
    /// With [`Durability::Standby`], these standbys must store a revision before it is released.
    pub standbys: RequiredStandbys,
}
