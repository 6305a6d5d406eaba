//! Keeps one etcd member running and in its cluster.
//!
//! Each start asks the other machines first. If they have a quorum that does not list this member, or its files are
//! missing or damaged, it joins them as a learner. That one path serves a new machine, a lost disk and a repair.

pub(super) mod drive;
mod hand_over;
pub(crate) mod plan;
pub(super) mod state;
