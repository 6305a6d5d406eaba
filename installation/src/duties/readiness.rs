//! Decides whether the machine is ready, which means that the next machine of a rolling restart may be stopped (decision 0043).
//!
//! Normally a machine is ready when it is healthy. But if a release has broken all machines, the first machine with the fix
//! cannot become healthy alone, and the upgrade would wait for ever. So from its start until it is healthy for the first
//! time, a machine probes the other machines. If they have the same problem, the machine reports that it is ready.

pub(super) mod drive;
pub(crate) mod plan;
