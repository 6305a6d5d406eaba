//! Enforces who may serve: the gate that applies the authority to every call, and which revisions clients may see.

pub(crate) mod changed_leases;
pub(crate) mod gate;
pub(crate) mod holds;
mod large_revisions;
pub(crate) mod lockout;
pub(crate) mod log;
pub(crate) mod standbys;
pub(crate) mod trail;
