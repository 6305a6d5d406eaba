//! The state of one period in which this hub is elected, and the tasks that keep it current.

pub(crate) mod context;
pub(crate) mod continuity;
pub(crate) mod jwt;
pub(crate) mod local_reads;
pub(crate) mod monitor;
pub(crate) mod progress;
pub(crate) mod users;
