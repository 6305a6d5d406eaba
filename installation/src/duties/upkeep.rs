//! The small duties: applying the record to the node, and what a hub changes in the record by itself.

pub(super) mod drive;
pub(crate) mod plan;
