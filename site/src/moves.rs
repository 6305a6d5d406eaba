//! Moves of the home from one site to another: the checks before a move, its steps, and what a failover has lost.
//!
//! - A *switchover* is planned and loses nothing. After `checks`, the home copies its `leases` and its last `compaction` to the
//!   target. It then pauses writes, and `drain` waits until the target has everything.
//! - A *failover* makes a standby the home without the old home. `takeover` checks that the standby is a usable copy. An operator
//!   must state the `accepted_loss`, unless the failover is `automatic`. Operators can `pause` automatic failover.
//! - A `recovery` starts a new epoch when neither is possible, if necessary from a restored backup (`adopt`).
//! - Afterwards, `lost` lists the revisions that only the former home has. `comparison` compares a site's data with the home's, so
//!   that the installation can decide whether to rebuild the site's etcd, and whether to save those revisions first.
//!
//! The state machine that orders the steps is `role::machine`.

pub(crate) mod accepted_loss;
pub(crate) mod adopt;
pub(crate) mod automatic;
pub(crate) mod checks;
pub(crate) mod compaction;
pub(crate) mod comparison;
pub(crate) mod drain;
pub(crate) mod leases;
pub(crate) mod lost;
pub(crate) mod pause;
pub(crate) mod recovery;
pub(crate) mod takeover;
