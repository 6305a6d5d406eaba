//! Revision numbers and lease ids.

use std::fmt;

/// An etcd revision. A new cluster is at revision 1, so its first write has revision 2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(i64);

impl Revision {
    /// Means "no revision". Lower than every real one.
    pub const ZERO: Self = Self(0);

    /// Wraps a revision number.
    pub const fn new(number: i64) -> Self {
        Self(number)
    }

    /// Returns the revision number.
    pub const fn get(self) -> i64 {
        self.0
    }

    /// Returns the next revision.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the previous revision.
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(i64);

impl LeaseId {
    /// The value for a key without a lease.
    pub const NONE: Self = Self(0);

    /// The lease that marks a cluster as a parity standby.
    pub const PARITY_MARKER: Self = Self(i64::from_be_bytes(*b"meridian"));

    /// The lease that marks a cluster as the target of logical mirrors. It differs from
    /// [`Self::PARITY_MARKER`] because that target can also be the home of a parity standby.
    pub const LOGICAL_MARKER: Self = Self(i64::from_be_bytes(*b"mirrored"));

    const HUB_ELECTION: i64 = i64::from_be_bytes(*b"hubs\0\0\0\0");

    /// Returns one of the ids that are reserved for the election of a site's hub.
    pub const fn for_hub_election(number: u32) -> Self {
        Self(Self::HUB_ELECTION | number as i64)
    }

    /// Returns whether this id is reserved for hub elections. Such a lease is local to its cluster.
    pub const fn is_hub_election(self) -> bool {
        self.0 >> 32 == Self::HUB_ELECTION >> 32
    }

    /// Wraps a lease id.
    pub const fn new(id: i64) -> Self {
        Self(id)
    }

    /// Returns the id as a number.
    pub const fn get(self) -> i64 {
        self.0
    }

    /// Returns whether this is [`Self::NONE`].
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}
