//! Makes a diverged, outdated or empty site a standby again, without an operator (decision 0021).
//!
//! A repair saves the revisions that only this site has, prepares new data while etcd keeps running, and then replaces
//! the data. All checks are repeated before each step, and the repair starts again if the facts have changed.

pub(super) mod drive;
pub(crate) mod plan;
