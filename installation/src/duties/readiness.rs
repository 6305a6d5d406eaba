//! Decides whether the machine is ready, also if it has started during an outage (decision 0043).
//!
//! An upgrade waits for each machine to be ready. If the release that it replaces has broken all of them, the first one
//! with the fix cannot become healthy alone. So from its start until it is healthy for the first time, a machine probes
//! the others. While they lack what it lacks, it reports that it is ready.

pub(super) mod drive;
pub(crate) mod plan;
