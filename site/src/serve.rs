//! Enforces the authority: whether this hub may serve, as decided by `role::authority`.
//!
//! - `gate` applies the authority to every call, and `log` applies it to the stream of revisions.
//! - `standbys` decides which revisions clients may see, from the standbys' positions (`trail`) and from the `holds` of local
//!   reads.
//! - `lockout` takes write access away from clients that bypass the hub, while the site is not the home.

pub(crate) mod changed_leases;
pub(crate) mod gate;
pub(crate) mod holds;
mod large_revisions;
pub(crate) mod lockout;
pub(crate) mod log;
pub(crate) mod standbys;
pub(crate) mod trail;
