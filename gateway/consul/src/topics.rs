//! What blocking queries wait for, besides the catalog's records and KV entries.

use crate::{catalog::Topic, keys::Lowercase};

/// The kind of [`sessions`].
pub(crate) const SESSIONS: &str = "sessions";

/// A region's sessions and their leases.
pub(crate) fn sessions(region: Lowercase) -> Topic {
    Topic::Named(SESSIONS, region)
}

/// A region's user events.
pub(crate) fn events(region: Lowercase) -> Topic {
    Topic::Named("events", region)
}

/// All ACL records.
pub(crate) fn acls() -> Topic {
    Topic::Named("acls", Lowercase::new(""))
}

/// The ACL token with this accessor id.
pub(crate) fn token(id: &str) -> Topic {
    Topic::Named("token", Lowercase::new(id))
}

/// The ACL records that can affect any token: policies, roles and settings.
pub(crate) fn permissions() -> Topic {
    Topic::Named("permissions", Lowercase::new(""))
}
