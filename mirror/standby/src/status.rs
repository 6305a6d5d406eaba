//! The status of a mirror, for `meridian status --details`, metrics and `/readyz`.

pub(crate) mod tracker;

pub use tracker::{
    CompactionStatus, MirrorStatus, Mode, State, StatusTracker, VerifySummary, VerifyVerdict,
};
