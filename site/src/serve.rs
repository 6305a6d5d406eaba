//! Enforces who may serve: the authority, the gate that applies it to every call, and which revisions clients may see.

pub(crate) mod authority;
pub(crate) mod changed_leases;
pub(crate) mod continuity;
pub(crate) mod gate;
pub(crate) mod holds;
pub(crate) mod local_reads;
pub(crate) mod lockout;
pub(crate) mod log;
pub(crate) mod standbys;
pub(crate) mod trail;
