//! Keeps this machine's record and settings those of the hubs, and sends the hubs its report.
//!
//! Every machine keeps one request open at every hub, and a hub responds when it has news.

pub(crate) mod drive;
mod plan;
