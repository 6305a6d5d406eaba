//! The duty (control loop) that applies new shared settings on one machine.
//!
//! A few settings are reloaded while the node runs. All other settings need a restart, and machines restart one at a time.
//!
//! - `plan` decides when this machine reloads, restarts, or goes back to its previous settings. `drive` does the I/O.
//! - `editor` checks settings on this machine.
//! - `serve` handles the requests about settings at a hub, and `turn` decides there which machine may restart next.

pub(super) mod drive;
pub(crate) mod editor;
pub(crate) mod plan;
pub(super) mod serve;
pub(crate) mod turn;
