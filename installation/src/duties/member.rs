//! The duty (control loop) that keeps one managed etcd member running and in its cluster. A machine has one for its site, and one
//! for the arbiter.
//!
//! Before each start, the duty asks the cluster's other machines. If they have a quorum that does not list this member, or
//! if the member's files are missing or damaged, the member joins them as a learner. That one path serves a new machine, a
//! lost disk and a repair. `plan` decides, and `drive` does the I/O.

pub(super) mod drive;
mod hand_over;
pub(crate) mod plan;
pub(super) mod state;
