//! The status of a mirror, which replicates the home into a standby: its state, its lag and its last verification.
//!
//! `meridian status --details`, the metrics and `/readyz` all use this status.

pub(crate) mod tracker;

pub use tracker::{
    CompactionStatus, MirrorStatus, Mode, State, StatusTracker, VerifySummary, VerifyVerdict,
};
