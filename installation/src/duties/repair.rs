//! The duty (control loop) that makes a diverged, outdated or empty site a standby again, without an operator (decision 0021).
//!
//! etcd cannot undo a revision, so such a site needs new data. A repair has three steps:
//!
//! 1. It saves the revisions that only this site has.
//! 2. It prepares the new data, while etcd keeps running.
//! 3. It replaces the data.
//!
//! All checks are repeated before each step, and the repair starts again if the facts have changed.

pub(super) mod drive;
pub(crate) mod plan;
