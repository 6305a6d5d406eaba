//! Decides whether a machine that has started during an outage counts as ready (decision 0043).
//!
//! An upgrade waits for each machine to be ready. If the release that it replaces has broken all of them, the first one
//! with the fix cannot become healthy alone.

pub(super) mod drive;
pub(crate) mod plan;
