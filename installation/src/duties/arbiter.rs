//! Looks after the arbiter: turns automatic failover on, and moves the seat of a dead machine. Only the home's hub does.

pub(super) mod drive;
pub(crate) mod plan;
