//! The status of a mirror, for `meridian mirror status`, metrics and `/readyz`.

pub(crate) mod tracker;

pub use tracker::{
    CompactionStatus, MirrorStatus, Mode, State, StatusTracker, VerifySummary, VerifyVerdict,
};
