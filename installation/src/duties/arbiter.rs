//! The duty (control loop) that maintains the arbiter, which grants the home its lease (its time-limited right to serve) and so
//! makes failover automatic.
//!
//! The duty starts to use the arbiter once it has formed, changes between an etcd cluster and a bucket, and moves the
//! member of a dead machine to another machine. Only the home's elected hub performs it. `plan` decides, and `drive` does
//! the I/O.

pub(super) mod drive;
pub(crate) mod plan;
