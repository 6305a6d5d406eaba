//! Moves of the home: the checks before one, its steps, and what a failover has lost.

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
