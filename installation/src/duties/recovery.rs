//! Decides what `meridian recover` and `meridian restore` do (decision 0035).
//!
//! Each action is one new record. The members and the hubs follow it as they follow any other, so it finishes even if
//! the command or the node is interrupted.

mod drive;
pub(crate) mod order;
mod plan;
