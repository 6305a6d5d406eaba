//! Keeps this machine's record and settings those of the hubs, and sends the hubs its report.
//!
//! Every machine keeps one request open at every hub, and a hub responds when it has news. The exchange with each hub
//! is a duty of its own, which repeats these steps:
//!
//! 1. It sends the machine's report and the versions that the machine has, and waits. A new report restarts the request.
//! 2. It adopts the hub's record, and then merges the hub's settings. If the hub has refused the request, it reacts to
//!    that instead, which ends the duty if the machine has been removed.
//! 3. It pauses, unless the hub may have more news.
//!
//! All these duties start again whenever the record or the trust in a hub changes.

pub(crate) mod drive;
mod plan;
